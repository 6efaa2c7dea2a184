//! `AUTH`, which moves a connection to the `RespServer` of its user or its namespace.

use std::rc::Rc;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use tandem_client::Session;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::NamespacePassword;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_session::pipeline::ConnectionId;

use super::queue::CommandQueue;
use super::subscriptions::Subscriptions;
use super::yielding::AwaitedKeys;
use super::{RespConnection, executor_on};
use crate::commands::{is_keyword, syntax_error};
use crate::resp::reply::RespReply;
use crate::state::RespServer;
use crate::state::namespaces::too_many_clients;
use crate::state::shared::SharedSidecar;
use crate::state::users::{DEFAULT_USER, SharedUser};

impl RespConnection {
    pub(super) async fn auth(&mut self, args: &[Bytes]) -> Result<RespReply, RespReply> {
        let result = self.log_in(args).await;
        if let Err(error) = &result {
            Box::pin(self.on_login_failed(args, error)).await;
        }
        result
    }

    /// A command has failed, possibly before it ran. That is a failed login if it has credentials.
    pub(super) async fn on_refused(&mut self, args: &[Bytes], error: &RespReply) {
        let searched = if is_keyword(&args[0], "hello") { args } else { &args[..1] };
        if let Some(login) = searched.iter().position(|word| is_keyword(word, "auth")) {
            self.on_login_failed(&args[login + 1..], error).await;
        }
    }

    /// Libraries pipeline their commands behind `AUTH` or `HELLO`. If a namespace may have been
    /// meant, those must not run in the shared keyspace. `credentials` are as for `AUTH`.
    async fn on_login_failed(&mut self, credentials: &[Bytes], error: &RespReply) {
        // As in Redis. The connection would otherwise keep its place.
        self.socket.is_closing |= *error == too_many_clients();
        if self.server.shared.options.needs_auth()
            || self.socket.needs_auth
            || !Arc::ptr_eq(&self.server.user, &self.server.shared.default_user)
        {
            return;
        }
        let has_name = matches!(credentials, [name, _, ..] if name != DEFAULT_USER);
        self.socket.needs_auth = self.is_for_namespace(credentials).await
            || has_name && self.server.may_have_namespaces().await;
    }

    /// Also recognizes a password with the quotes or spaces of a configuration file around it. One
    /// that is too short for a namespace may be a placeholder, or left from a Redis server.
    async fn is_for_namespace(&self, words: &[Bytes]) -> bool {
        match words.iter().filter_map(|word| random_length(word)).max() {
            None => false,
            Some(NamespacePassword::RANDOM_CHARACTERS_MIN..) => true,
            Some(_) => Box::pin(self.server.may_have_namespaces()).await,
        }
    }

    async fn log_in(&mut self, args: &[Bytes]) -> Result<RespReply, RespReply> {
        let shared = self.server.shared.clone();
        let (name, given) = match args {
            [password] => (None, password),
            [name, password] => (Some(&name[..]), password),
            _ => return Err(syntax_error()),
        };
        let found = match (configured_user(&shared, name, given), NamespacePassword::new(given)) {
            (Some(user), _) => Some((user, None)),
            (None, password) if self.is_for_namespace(slice::from_ref(given)).await => {
                let password = password.ok_or_else(wrong_password)?;
                let found = Box::pin(self.server.log_in(name, &password)).await?;
                found.map(|(user, login)| (user, Some(login)))
            }
            _ if shared.options.needs_auth() => None,
            _ if name.is_none() => {
                return Err(RespReply::error(
                    "ERR AUTH <password> called without any password configured for the default \
                     user. Are you sure your configuration is correct?",
                ));
            }
            _ => {
                (name == Some(DEFAULT_USER.as_bytes())).then(|| (shared.default_user.clone(), None))
            }
        };
        let (user, login) = found.ok_or_else(wrong_password)?;
        let server = self.server.for_user(&user);
        self.move_to(server.map_err(|cause| {
            RespReply::no_effect(format!("cannot connect as this user: {cause}"))
        })?);
        self.socket.record.login.replace(login);
        self.socket.needs_auth = false;
        Ok(RespReply::OK)
    }

    /// Ends everything that the connection has started as its previous user. No command is queued.
    pub(super) fn move_to(&mut self, server: Rc<RespServer>) {
        if Rc::ptr_eq(&server, &self.server) {
            return;
        }
        let record = self.socket.record.clone();
        record.login.take();
        // A `SELECT` stays in effect, but `--resp-database` does not apply in a namespace.
        let initial = server.cluster.options.database;
        let is_selected = self.database != self.server.cluster.options.database
            && server.cluster.user().has_database(self.database.number());
        self.database = if is_selected { initial.select(self.database.number()) } else { initial };
        self.subscriptions = Subscriptions::default();
        self.watched.abandon();
        self.awaited_keys = AwaitedKeys::default();
        self.server.user.monitors.remove(&record.pushes);
        record.pushes.take();
        if let Some(tracking) = self.socket.tracking.take() {
            tracking.invalidate_all();
        }

        let session = take_session(&server);
        let recipients = self.runner.session.engine().recipients().to_vec();
        if !planted(Mutant::AuthKeepsIdentity) {
            self.runner = executor_on(&server, session.engine().with_recipients(recipients));
        }
        self.queue = CommandQueue::new(ConnectionId(record.id), self.runner.clone());
        self.server.sessions.borrow_mut().push(std::mem::replace(&mut self.session, session));
        self.server.registry.move_to(&server.registry, &record);
        if server.user.keyspace() != Keyspace::Shared {
            server.stats.borrow_mut().counters.connections += 1;
        }
        record.stats.replace(server.stats.clone());
        record.tcp.set_keepalive(server.user.keepalive_seconds.load(Relaxed));
        self.socket.move_to(&server);
        self.server = server;
    }
}

/// The number of bytes that follow the prefix of a namespace's password, if `word` contains it.
fn random_length(word: &[u8]) -> Option<usize> {
    let prefix = NamespacePassword::PREFIX.as_bytes();
    let start = word.windows(prefix.len()).position(|bytes| bytes == prefix)?;
    Some(word.len() - start - prefix.len())
}

fn wrong_password() -> RespReply {
    RespReply::error("WRONGPASS invalid username-password pair or user is disabled.")
}

/// The user of `--resp-password-file` or `--resp-users` with this password.
fn configured_user(
    shared: &SharedSidecar,
    name: Option<&[u8]>,
    given: &[u8],
) -> Option<Arc<SharedUser>> {
    match name.map_or(Ok(DEFAULT_USER), str::from_utf8).ok()? {
        DEFAULT_USER => {
            let password = shared.options.password.as_ref()?;
            constant_time_eq(given, password).then(|| shared.default_user.clone())
        }
        name => {
            let (user, accepts) = shared.users.read().get(name).cloned()?;
            accepts(given).then_some(user)
        }
    }
}

pub(super) fn take_session(server: &RespServer) -> Session {
    let cluster = &server.cluster;
    let spare = server.sessions.borrow_mut().pop();
    spare.unwrap_or_else(|| cluster.new_session())
}

fn constant_time_eq(one: &[u8], other: &[u8]) -> bool {
    let differ = one.iter().zip(other).fold(0, |all, (one, other)| all | (one ^ other));
    one.len() == other.len() && differ == 0
}
