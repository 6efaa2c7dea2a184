//! `AUTH`, which moves a connection to the `RespServer` of its user.

use std::rc::Rc;

use bytes::Bytes;
use tandem_client::Session;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_session::pipeline::ConnectionId;

use super::queue::CommandQueue;
use super::subscriptions::Subscriptions;
use super::yielding::AwaitedKeys;
use super::{RespConnection, executor_on};
use crate::commands::syntax_error;
use crate::resp::reply::RespReply;
use crate::state::RespServer;
use crate::state::users::DEFAULT_USER;

impl RespConnection {
    pub(super) fn auth(&mut self, args: &[Bytes]) -> Result<RespReply, RespReply> {
        let shared = self.server.shared.clone();
        let (name, given) = match args {
            [_] if !shared.options.needs_auth() => {
                return Err(RespReply::error(
                    "ERR AUTH <password> called without any password configured for the default \
                     user. Are you sure your configuration is correct?",
                ));
            }
            [password] => (Some(DEFAULT_USER), password),
            [name, password] => (str::from_utf8(name).ok(), password),
            _ => return Err(syntax_error()),
        };
        let user = match (name, &shared.options.password) {
            (Some(DEFAULT_USER), Some(password)) => {
                constant_time_eq(given, password).then(|| shared.default_user.clone())
            }
            (Some(DEFAULT_USER), None) => {
                (!shared.options.has_users).then(|| shared.default_user.clone())
            }
            (name, _) => {
                let found = name.and_then(|name| shared.users.read().get(name).cloned());
                found.filter(|(_, accepts)| accepts(given)).map(|(user, _)| user)
            }
        };
        let user = user.ok_or_else(|| {
            RespReply::error("WRONGPASS invalid username-password pair or user is disabled.")
        })?;
        let server = self.server.for_user(&user);
        self.move_to(server.map_err(|cause| {
            RespReply::no_effect(format!("cannot connect as this user: {cause}"))
        })?);
        self.socket.needs_auth = false;
        Ok(RespReply::OK)
    }

    /// Ends everything that the connection has started as its previous user. No command is queued.
    pub(super) fn move_to(&mut self, server: Rc<RespServer>) {
        if Rc::ptr_eq(&server, &self.server) {
            return;
        }
        let record = self.socket.record.clone();
        self.database = server.cluster.user().keyspace().database(self.database.number());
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
        record.stats.replace(server.stats.clone());
        self.socket.unanswered.move_to(server.clone());
        self.socket.server = server.clone();
        self.server = server;
    }
}

pub(super) fn take_session(server: &RespServer) -> Session {
    let cluster = &server.cluster;
    let spare = server.sessions.borrow_mut().pop();
    spare.unwrap_or_else(|| cluster.client.session().with_timeout(cluster.options.timeout))
}

fn constant_time_eq(one: &[u8], other: &[u8]) -> bool {
    let differ = one.iter().zip(other).fold(0, |all, (one, other)| all | (one ^ other));
    one.len() == other.len() && differ == 0
}
