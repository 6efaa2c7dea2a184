//! The users of a sidecar. Each namespace is one too (`namespaces.rs`).
//!
//! ```text
//!                 default user      shop           ...
//!   thread 0      RespServer        RespServer
//!   thread 1      RespServer        RespServer     each has its own cluster client
//!                 SharedUser        SharedUser
//! ```
//!
//! Invariant: users share only the threads, the listener and the limits on connections and memory.
//! `AUTH` moves a connection to another `RespServer`, so no command can reach another user's state.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tandem_client::Client;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::CertificateValidity;
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::RespServer;
use super::monitors::Monitors;
use super::parameters::AssignedParameters;
use super::shared::{SharedSidecar, SnapshotSource};
use super::slowlog::Slowlog;
use super::stats::CounterRate;
use crate::commands::user::UserState;
use crate::execution::cluster::SharedExecution;
use crate::memory::BufferBudget;
use crate::options::SidecarOptions;
use crate::pubsub::SharedPubSub;

pub const DEFAULT_USER: &str = "default";

/// The certificate under which a user's commands reach the cluster.
#[derive(Clone)]
pub struct UserIdentity {
    /// Equal for the same certificate files.
    pub description: String,
    /// Starts a client on the calling thread.
    pub connect: Arc<dyn Fn() -> Result<Client, String> + Send + Sync>,
    pub snapshots: SnapshotSource,
    /// Reads the current certificate files.
    pub certificate: Arc<dyn Fn() -> Option<CertificateValidity> + Send + Sync>,
}

/// Whether a password is the user's.
pub type PasswordCheck = Arc<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// An entry of `--resp-users`.
#[derive(Clone)]
pub struct UserDefinition {
    pub identity: UserIdentity,
    pub accepts: PasswordCheck,
}

/// The state of one user that all threads share.
pub struct SharedUser {
    pub name: String,
    /// The default user has none until the sidecar has registered.
    pub identity: OnceLock<UserIdentity>,
    pub execution: Arc<SharedExecution>,
    pub pubsub: Arc<SharedPubSub>,
    pub buffers: Arc<BufferBudget>,
    /// In a namespace, each connection holds a clone.
    pub connections: Arc<()>,
    pub slowlog: Slowlog,
    pub monitors: Monitors,
    pub parameters: Mutex<AssignedParameters>,
    /// Held while the metaserver stores parameters.
    pub configuring: tokio::sync::Mutex<()>,
    /// Of the commands, the received bytes and the sent bytes.
    pub rates: Mutex<[CounterRate; 3]>,
    /// 0 keeps idle connections forever.
    pub idle_timeout_seconds: AtomicU32,
    /// The idle time before the first keepalive probe of a new connection, or 0 for no probes.
    pub keepalive_seconds: AtomicU32,
    /// Commands wait while the first report asks for the user's permissions.
    pub is_starting: AtomicBool,
    /// The console is open, so the keys of commands are counted.
    pub is_profiled: AtomicBool,
    phase: Mutex<UserPhase>,
    /// A `watch` channel would wake its tasks in a random order, which the simulator cannot replay.
    phase_changed: Notify,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum UserPhase {
    Starting,
    Running,
    /// The user was removed, or the sidecar stops.
    Ending,
    /// The metaserver has been informed.
    Ended,
}

/// The users of `--resp-users`, by name.
pub type NamedUsers = BTreeMap<String, (Arc<SharedUser>, PasswordCheck)>;

impl SharedUser {
    pub fn new(
        name: &str,
        options: &SidecarOptions,
        buffers: Arc<BufferBudget>,
    ) -> Arc<SharedUser> {
        Arc::new(SharedUser {
            name: name.to_owned(),
            identity: OnceLock::new(),
            execution: SharedExecution::new(UserState::new(options.channel_database)),
            pubsub: Arc::default(),
            buffers,
            connections: Arc::default(),
            slowlog: Slowlog::new(options.slowlog_threshold),
            monitors: Monitors::default(),
            parameters: Mutex::default(),
            configuring: tokio::sync::Mutex::default(),
            rates: Mutex::default(),
            idle_timeout_seconds: AtomicU32::new(0),
            keepalive_seconds: AtomicU32::new(super::parameters::DEFAULT_KEEPALIVE_SECONDS),
            is_starting: AtomicBool::new(false),
            is_profiled: AtomicBool::new(false),
            phase: Mutex::new(UserPhase::Starting),
            phase_changed: Notify::new(),
        })
    }

    pub fn keyspace(&self) -> Keyspace {
        self.execution.user.keyspace()
    }

    pub fn advance_to(&self, phase: UserPhase) {
        let mut current = self.phase.lock();
        *current = phase.max(*current);
        self.is_starting.store(false, Relaxed);
        self.phase_changed.notify_waiters();
    }

    pub async fn until(&self, phase: UserPhase) {
        loop {
            let changed = self.phase_changed.notified();
            if *self.phase.lock() >= phase {
                return;
            }
            changed.await;
        }
    }
}

impl SharedSidecar {
    /// Replaces the named users. The connections of a user end if it is removed or gets another
    /// identity; as in Redis, they outlast a change of its password.
    pub async fn set_users(&self, definitions: BTreeMap<String, UserDefinition>) {
        let mut removed = self.users.read().clone();
        let mut users = NamedUsers::new();
        let mut added = Vec::new();
        for (name, UserDefinition { identity, accepts }) in definitions {
            let is_same = |user: &SharedUser| {
                user.identity.get().is_some_and(|it| it.description == identity.description)
            };
            let kept =
                removed.extract_if(name.clone()..=name.clone(), |_, (it, _)| is_same(it)).next();
            let user = kept.map(|(_, (user, _))| user).unwrap_or_else(|| {
                let user = SharedUser::new(&name, &self.options, self.buffers.clone());
                user.identity.get_or_init(|| identity);
                user.is_starting.store(true, Relaxed);
                added.push(user.clone());
                user
            });
            users.insert(name, (user, accepts));
        }
        *self.users.write() = users;
        for (user, _) in removed.into_values() {
            user.advance_to(UserPhase::Ending);
            self.threads.call_all(move |default| default.remove_user(&user)).await;
        }
        for user in added {
            self.start_reports(user).await;
        }
    }

    /// The default user first.
    pub(crate) fn all_users(&self) -> Vec<Arc<SharedUser>> {
        let named = Vec::from_iter(self.users.read().values().map(|(user, _)| user.clone()));
        [vec![self.default_user.clone()], named].concat()
    }

    /// Runs a function for every user on every thread.
    pub(crate) async fn call_everywhere<T: Send + 'static>(
        &self,
        call: impl Fn(&RespServer) -> T + Clone + Send + 'static,
    ) -> Vec<T> {
        let results = self.threads.call_all(move |default| {
            let others = default.others.borrow();
            Vec::from_iter([default].into_iter().chain(others.iter()).map(|server| call(server)))
        });
        results.await.into_iter().flatten().collect()
    }
}

impl RespServer {
    /// The default user's server on this thread.
    pub(crate) fn default_server(&self) -> Rc<RespServer> {
        self.default.upgrade().expect("it outlives the connections of its thread")
    }

    pub(super) fn find_user(&self, user: &Arc<SharedUser>) -> Option<Rc<RespServer>> {
        let default = self.default_server();
        let others = default.others.borrow();
        [&default].into_iter().chain(others.iter()).find(|it| Arc::ptr_eq(&it.user, user)).cloned()
    }

    /// A user's server on this thread. It connects to the cluster when it is first needed.
    pub(crate) fn for_user(&self, user: &Arc<SharedUser>) -> Result<Rc<RespServer>, String> {
        if let Some(server) = self.find_user(user) {
            return Ok(server);
        }
        let client = match user.identity.get() {
            _ if *user.phase.lock() >= UserPhase::Ending => Err("the user was removed".to_owned()),
            Some(identity) => (identity.connect)(),
            None => self.namespace_client(),
        }?;
        let default = self.default_server();
        let server = RespServer::of_user(self.shared.clone(), user.clone(), client, Some(&default));
        server.cluster.prefetch_partitioner();
        default.others.borrow_mut().push(server.clone());
        Ok(server)
    }

    pub(super) fn remove_user(&self, user: &Arc<SharedUser>) {
        let Some(server) = self.find_user(user) else { return };
        self.others.borrow_mut().retain(|other| !Rc::ptr_eq(other, &server));
        server.registry.all().iter().for_each(|client| server.registry.kill(client));
        // All namespaces share one client.
        if user.keyspace() != Keyspace::Shared {
            return;
        }
        spawn_local(async move {
            // The running commands of its connections complete.
            tokio::time::sleep(2 * server.cluster.options.timeout).await;
            server.cluster.client.clone().close().await;
        });
    }

    /// Runs a function on every thread on which this user has had a connection.
    pub(crate) async fn call_all<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Rc<RespServer>) -> T + Clone + Send + 'static,
    ) -> Vec<T> {
        let user = self.user.clone();
        let results =
            self.shared.threads.call_all(move |default| Some(call(&default.find_user(&user)?)));
        results.await.into_iter().flatten().collect()
    }
}
