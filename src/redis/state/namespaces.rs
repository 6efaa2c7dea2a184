//! The namespaces that this sidecar's applications have logged in to (rule 84).
//!
//! ```text
//!   AUTH --unknown password--> servers --> table --every second--> servers
//! ```
//!
//! A sidecar has no credential for a namespace until an application presents its password. Each
//! namespace is a user (`users.rs`), and all of them share one cluster client on each thread.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use parking_lot::Mutex;
use tandem_client::{Client, NamespaceLogins};
use tandem_protocol::keyspace::{Keyspace, NamespacePrefix};
use tandem_protocol::message::{NamespaceAnswer, NamespacePassword, NamespaceRequest};
use tandem_protocol::settings::{Namespace, NamespaceOptions, Namespaces, PasswordHash};
use tokio::sync::{Notify, Semaphore};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::shared::{SharedSidecar, SnapshotSource};
use super::users::{DEFAULT_USER, SharedUser, UserPhase};
use super::{RespServer, namespace_reports};
use crate::memory::SHARE_FACTOR;
use crate::resp::reply::RespReply;

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Limits the requests that wrong passwords can cause.
const CONCURRENT_LOGINS: usize = 64;

/// Starts a client on the calling thread, which presents these passwords.
pub type NamespaceConnector = Box<dyn Fn(NamespaceLogins) -> Result<Client, String> + Send + Sync>;

pub struct NamespaceTable {
    connect: NamespaceConnector,
    presented: NamespaceLogins,
    known: Mutex<KnownNamespaces>,
    login_permits: Semaphore,
    /// A namespace has been added. Only the poll for subscribers waits for this.
    pub(super) added: Notify,
}

#[derive(Default)]
struct KnownNamespaces {
    passwords: HashMap<NamespacePassword, KnownPassword>,
    /// Each has a password in `passwords`.
    users: BTreeMap<NamespacePrefix, Arc<SharedUser>>,
    has_tasks: bool,
}

struct KnownPassword {
    prefix: NamespacePrefix,
    hash: PasswordHash,
    /// The latest version of the cluster settings in which it was valid.
    version: u64,
    /// A server has refused it since, so the next login must ask again.
    was_refused: bool,
}

/// What a connection in a namespace has logged in with.
pub struct NamespaceLogin {
    hash: PasswordHash,
    _counted: Arc<()>,
}

impl SharedSidecar {
    /// Call it after `register`.
    pub fn enable_namespaces(&self, connect: NamespaceConnector) {
        self.namespaces.get_or_init(|| NamespaceTable {
            connect,
            presented: NamespaceLogins::default(),
            known: Mutex::default(),
            login_permits: Semaphore::new(CONCURRENT_LOGINS),
            added: Notify::new(),
        });
    }

    /// A client that reconnects before the next refresh must fail at `AUTH`, where libraries expect
    /// it, and not at the subscriptions that they repeat.
    pub(crate) fn on_login_refused(&self, login: &NamespaceLogin) {
        let Some(table) = self.namespaces.get() else { return };
        for password in table.known.lock().passwords.values_mut() {
            password.was_refused |= password.hash == login.hash;
        }
    }

    /// The source of a user's RDB files. That of a namespace presents only its own passwords.
    pub(crate) fn snapshot_source(&self, user: &SharedUser) -> Option<SnapshotSource> {
        let keyspace @ Keyspace::Namespace(prefix) = user.keyspace() else {
            return Some(user.identity.get()?.snapshots.clone());
        };
        let logins = NamespaceLogins::default();
        for (password, known) in &self.namespaces.get()?.known.lock().passwords {
            if known.prefix == prefix {
                logins.add(password.clone(), known.version);
            }
        }
        let source = self.namespace_snapshots.get()?.clone();
        Some(Arc::new(move || source(keyspace, logins.clone())))
    }
}

pub fn too_many_clients() -> RespReply {
    RespReply::error("ERR max number of clients reached")
}

fn set_options(user: &SharedUser, mut options: NamespaceOptions, version: u64) {
    user.assign(std::mem::take(&mut options.parameters), version);
    *user.execution.user.namespace.write() = Some(options);
}

impl NamespaceTable {
    pub(super) fn users(&self) -> BTreeMap<NamespacePrefix, Arc<SharedUser>> {
        self.known.lock().users.clone()
    }

    fn find(&self, password: &NamespacePassword) -> Option<(Arc<SharedUser>, PasswordHash)> {
        let known = self.known.lock();
        let found = known.passwords.get(password).filter(|it| !it.was_refused)?;
        Some((known.users.get(&found.prefix)?.clone(), found.hash))
    }

    /// Returns the user if it is new.
    fn insert(
        &self,
        shared: &SharedSidecar,
        password: &NamespacePassword,
        found: KnownPassword,
        namespace: Namespace,
    ) -> Option<Arc<SharedUser>> {
        let mut known = self.known.lock();
        let KnownPassword { prefix, version, .. } = found;
        if let Some(known) = known.passwords.get_mut(password) {
            known.was_refused = false;
        } else {
            self.presented.add(password.clone(), found.version);
            known.passwords.insert(password.clone(), found);
        }
        if known.users.contains_key(&prefix) {
            return None;
        }
        let options = shared.options.in_keyspace(Keyspace::Namespace(prefix));
        let user = SharedUser::new(&namespace.name, &options, shared.buffers.share());
        set_options(&user, namespace.options, version);
        user.advance_to(UserPhase::Running);
        known.users.insert(prefix, user.clone());
        self.added.notify_one();
        Some(user)
    }

    /// Applies a list for which the passwords in `asked` were presented. Returns the passwords that
    /// are no longer valid, and the users that have none left.
    fn update(
        &self,
        asked: &BTreeSet<PasswordHash>,
        version: u64,
        listed: &Namespaces,
    ) -> (BTreeSet<PasswordHash>, Vec<Arc<SharedUser>>) {
        let KnownNamespaces { passwords, users, .. } = &mut *self.known.lock();
        let mut retired = BTreeSet::new();
        for password in passwords.values_mut() {
            if password.version >= version || !asked.contains(&password.hash) {
                continue;
            }
            password.version = version;
            match listed.live.get(&password.prefix).zip(users.get(&password.prefix)) {
                Some((namespace, user)) if namespace.passwords.contains(&password.hash) => {
                    set_options(user, namespace.options.clone(), version);
                }
                _ => retired.extend([password.hash]),
            }
        }
        passwords.retain(|_, password| !retired.contains(&password.hash));
        let used = BTreeSet::from_iter(passwords.values().map(|password| password.prefix));
        let ended = users.extract_if(.., |prefix, _| !used.contains(prefix));
        (retired, ended.map(|(_, user)| user).collect())
    }
}

impl RespServer {
    /// The client of all namespaces on this thread. It connects when it is first needed.
    pub(super) fn namespace_client(&self) -> Result<Client, String> {
        let default = self.default_server();
        if let Some(client) = default.namespace_client.get() {
            return Ok(client.clone());
        }
        let table = self.shared.namespaces.get().ok_or("this sidecar has no namespaces")?;
        let client = (table.connect)(table.presented.clone())?;
        Ok(default.namespace_client.get_or_init(|| client).clone())
    }

    /// Returns `None` if the password, or the user name that came with it, is wrong.
    ///
    /// # Errors
    /// No server has answered, or the namespace has its share of the connections.
    pub(crate) async fn log_in(
        &self,
        name: Option<&[u8]>,
        password: &NamespacePassword,
    ) -> Result<Option<(Arc<SharedUser>, NamespaceLogin)>, RespReply> {
        let Some(table) = self.shared.namespaces.get() else { return Ok(None) };
        if table.find(password).is_none() {
            let failed =
                |cause| RespReply::no_effect(format!("cannot check the password: {cause}"));
            self.look_up(table, password).await.map_err(failed)?;
        }
        // Libraries send `default` if their URL has no user name.
        let is_named = |user: &SharedUser| {
            name.is_none_or(|name| name == user.name.as_bytes() || name == DEFAULT_USER.as_bytes())
        };
        let Some((user, hash)) = table.find(password).filter(|(user, _)| is_named(user)) else {
            return Ok(None);
        };
        let held = Arc::strong_count(&user.connections) - 1;
        let free = self.shared.connection_permits.available_permits();
        if held > free.saturating_mul(SHARE_FACTOR) && !Arc::ptr_eq(&user, &self.user) {
            return Err(too_many_clients());
        }
        let login = NamespaceLogin { hash, _counted: user.connections.clone() };
        Ok(Some((user, login)))
    }

    /// False only if a server has answered that the cluster has no namespace.
    pub(crate) async fn may_have_namespaces(&self) -> bool {
        let Some(table) = self.shared.namespaces.get() else { return false };
        let Ok(_permit) = table.login_permits.try_acquire() else { return true };
        let request = NamespaceRequest::List { known_version: 0 };
        let timeout = self.shared.options.timeout;
        match self.default_server().cluster.client.ask_about_namespaces(request, timeout).await {
            Ok(NamespaceAnswer::List { namespaces, hidden, .. }) => {
                hidden > 0 || !namespaces.live.is_empty()
            }
            answer => answer.is_err(),
        }
    }

    /// Adds a password to the table, if a server knows it.
    async fn look_up(
        &self,
        table: &NamespaceTable,
        password: &NamespacePassword,
    ) -> Result<(), String> {
        let timeout = self.shared.options.timeout;
        let permit = tokio::time::timeout(timeout, table.login_permits.acquire()).await;
        let _permit = permit.map_err(|_| "too many connections are logging in")?;
        let request = NamespaceRequest::LogIn { password: password.clone(), version: 0 };
        let answer = self.namespace_client()?.ask_about_namespaces(request, timeout).await?;
        let NamespaceAnswer::Login { version, hash, found: Some((prefix, namespace)) } = answer
        else {
            return Ok(());
        };
        if namespace.options.is_offline {
            return Err("the namespace is offline while `tandem namespace reshard` runs".to_owned());
        }
        let found = KnownPassword { prefix, hash, version, was_refused: false };
        if let Some(user) = table.insert(&self.shared, password, found, namespace) {
            let is_first = !std::mem::replace(&mut table.known.lock().has_tasks, true);
            let start = move |default: &Rc<RespServer>| start_tasks(default, user, is_first);
            self.shared.threads.post(0, start).await;
        }
        Ok(())
    }
}

/// Runs on the first thread. The first namespace also starts the tasks that all of them share.
fn start_tasks(default: &Rc<RespServer>, user: Arc<SharedUser>, is_first: bool) {
    let default = default.clone();
    spawn_local(async move {
        let shared = &default.shared;
        let (client, table, &id) = loop {
            match (default.namespace_client(), shared.namespaces.get(), shared.report_id.get()) {
                (Ok(client), Some(table), Some(id)) => break (client, table, id),
                _ => sleep(REFRESH_INTERVAL).await,
            }
        };
        spawn_local(namespace_reports::send_subscribers(client.clone(), user, id));
        if is_first {
            let reports = namespace_reports::run(&default, table, &client, id);
            Box::pin(join(refresh(shared, table, &client), reports)).await;
        }
    });
}

/// Follows changes of options, and ends the connections whose password is no longer valid.
async fn refresh(shared: &SharedSidecar, table: &NamespaceTable, client: &Client) {
    loop {
        sleep(REFRESH_INTERVAL).await;
        let (asked, oldest) = {
            let passwords = &table.known.lock().passwords;
            let asked = BTreeSet::from_iter(passwords.values().map(|password| password.hash));
            (asked, passwords.values().map(|password| password.version).min())
        };
        let Some(known_version) = oldest else { continue };
        let request = NamespaceRequest::List { known_version };
        let Ok(NamespaceAnswer::List { version, namespaces, .. }) =
            client.ask_about_namespaces(request, REFRESH_INTERVAL).await
        else {
            continue;
        };
        let (retired, ended) = table.update(&asked, version, &namespaces);
        shared.call_everywhere(|server| server.on_parameters_changed()).await;
        if retired.is_empty() {
            continue;
        }
        ended.iter().for_each(|user| user.advance_to(UserPhase::Ending));
        let disconnect = move |default: &Rc<RespServer>| {
            ended.iter().for_each(|user| default.remove_user(user));
            for server in default.others.borrow().iter() {
                for record in server.registry.all() {
                    if record.login.borrow().as_ref().is_some_and(|it| retired.contains(&it.hash)) {
                        server.registry.kill(&record);
                    }
                }
            }
        };
        shared.threads.call_all(disconnect).await;
    }
}
