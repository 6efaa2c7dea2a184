//! One thread's access to the cluster, and what the thread knows about the cluster.

use std::cell::{Cell, OnceCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tandem_client::engine::MemoryShare;
use tandem_client::{Client, Session};
use tandem_protocol::database::Database;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::placement::Partitioner;
use tandem_protocol::types::KeySet;
use tokio::sync::Semaphore;
use tokio::task::spawn_local;

use super::shared::blocked_clients::{BlockedClients, SharedWaitQueues};
use super::shared::cursors::{KeySetPosition, ScanCursorTable};
use super::shared::declined_scripts::DeclinedScripts;
use super::shared::key_cache::KeyCache;
use super::shared::key_locks::KeyLocks;
use super::shared::offload::{ELEMENTS_MIN, offload};
use super::shared::pipelines::PipelineRunner;
use super::shared::waiting_scripts::WaitingScripts;
use crate::commands::databases::{CommandScope, check_name, name_bytes_max, name_too_long};
use crate::commands::parsed::ParsedCommand;
use crate::commands::scripts::may_compile_slowly;
use crate::commands::user::UserState;
use crate::commands::{CommandCall, CommandFlag};
use crate::memory::{BufferBudget, EXEMPT_BYTES};
use crate::options::SidecarOptions;
use crate::plan::Mode;
use crate::random::random_number;
use crate::resp::failure::Failure;
use crate::resp::reply::{RespReply, value_bytes};

/// The range of `stall_timeout`.
const STALL_TIMEOUT_MIN: Duration = Duration::from_millis(100);
const STALL_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// The scripts and procedures that run, or wait for a read, at the same time.
const EVALUATIONS_MAX: usize = 1_024;

/// What one user's commands share across threads.
pub struct SharedExecution {
    pub(super) cursors: Mutex<ScanCursorTable>,
    /// Where the last `RANDOMKEY` of each recently sampled database stopped reading.
    pub(super) random_key_positions: Mutex<VecDeque<(Database, KeySetPosition)>>,
    pub(super) declined_scripts: DeclinedScripts,
    pub(super) key_cache: KeyCache,
    pub(super) key_locks: KeyLocks,
    pub(super) waiting_scripts: WaitingScripts,
    /// Each evaluation holds a permit and a thread.
    pub(super) evaluation_permits: Arc<Semaphore>,
    wait_queues: Arc<SharedWaitQueues>,
    /// Only a namespace has one.
    memory_share: Option<MemoryShare>,
    pub user: Arc<UserState>,
}

impl SharedExecution {
    pub fn new(user: Arc<UserState>) -> Arc<SharedExecution> {
        Arc::new(SharedExecution {
            cursors: Mutex::new(ScanCursorTable::new(random_number())),
            random_key_positions: Mutex::default(),
            declined_scripts: DeclinedScripts::default(),
            key_cache: KeyCache::default(),
            key_locks: KeyLocks::default(),
            waiting_scripts: WaitingScripts::default(),
            evaluation_permits: Arc::new(Semaphore::new(EVALUATIONS_MAX)),
            wait_queues: Arc::default(),
            memory_share: (user.keyspace() != Keyspace::Shared).then(MemoryShare::default),
            user,
        })
    }

    fn new_session(&self, client: &Client, options: &SidecarOptions) -> Session {
        let session = client.session().with_timeout(options.timeout);
        session.engine().with_memory_share(self.memory_share.clone())
    }
}

pub struct ClusterAccess {
    pub(super) shared: Arc<SharedExecution>,
    pub options: SidecarOptions,
    pub client: Client,
    /// For requests that belong to no connection.
    pub session: Session,
    pub blocked: Rc<BlockedClients>,
    pub(super) pipelines: PipelineRunner,
    /// The buffers into which replies go, if there are connections.
    pub buffers: OnceCell<Arc<BufferBudget>>,
    /// The cluster's mapping of keys to key sets, which never changes.
    partitioner: Cell<Option<Partitioner>>,
    is_fetching_partitioner: Cell<bool>,
    /// Those of the first databases, so that a command need not clone the user.
    scopes: Vec<CommandScope>,
}

impl ClusterAccess {
    pub fn new(
        shared: Arc<SharedExecution>,
        options: SidecarOptions,
        client: Client,
    ) -> Rc<ClusterAccess> {
        let session = shared.new_session(&client, &options);
        let scope = |database| CommandScope { database, user: shared.user.clone() };
        Rc::new(ClusterAccess {
            blocked: BlockedClients::new(shared.wait_queues.clone(), &session),
            pipelines: PipelineRunner::spawn(
                session.clone(),
                options.timeout,
                options.reply_bytes_max,
            ),
            scopes: shared
                .user
                .keyspace()
                .databases(Database::COUNT)
                .into_iter()
                .map(scope)
                .collect(),
            shared,
            options,
            client,
            session,
            buffers: OnceCell::new(),
            is_fetching_partitioner: Cell::new(false),
            partitioner: Cell::new(None),
        })
    }

    /// Parses any number of commands, without delaying other connections.
    pub(super) async fn parse_all(&self, calls: &[CommandCall]) -> Vec<ParsedCommand> {
        let mut commands = Vec::with_capacity(calls.len());
        for call in calls {
            commands.push(self.parse_any_size(call).await);
            tokio::task::coop::consume_budget().await;
        }
        commands
    }

    pub fn new_session(&self) -> Session {
        self.shared.new_session(&self.client, &self.options)
    }

    pub fn user(&self) -> &UserState {
        &self.shared.user
    }

    /// The mode for a command that a client has just sent.
    pub fn mode(&self) -> Mode {
        Mode {
            knows_key_sets: self.known_partitioner().is_some(),
            is_unordered: self.options.is_unordered,
            value_bytes_max: self.session.engine().inline_bytes_max(),
            is_alone: false,
        }
    }

    /// The cluster's limit, which a client without `cluster.toml` learns when it connects.
    pub fn value_bytes_max(&self) -> usize {
        self.session.engine().value_bytes_max()
    }

    /// How long a transaction may keep other connections waiting for the cluster.
    pub fn stall_timeout(&self) -> Duration {
        (self.options.timeout / 10).clamp(STALL_TIMEOUT_MIN, STALL_TIMEOUT_MAX)
    }

    /// Parses a command at the current time. An invalid argument becomes an error reply.
    pub fn parse(&self, call: &CommandCall) -> ParsedCommand {
        self.bind(call, self.user().parse(call.spec, &call.args))
    }

    /// Like `parse`. A large command or a long script is parsed on another thread.
    pub async fn parse_any_size(&self, call: &CommandCall) -> ParsedCommand {
        let spec = call.spec;
        let may_compile = spec.has(CommandFlag::UsesScriptCache) && may_compile_slowly(&call.args);
        if call.args.len() < ELEMENTS_MIN && !may_compile {
            return self.parse(call);
        }
        let user = self.shared.user.clone();
        let args = call.args.clone();
        let parsed = Box::pin(offload(move || user.parse(spec, &args))).await;
        self.bind(call, parsed)
    }

    /// Checks the keys of a parsed command, and places them in its database.
    pub fn bind(
        &self,
        call: &CommandCall,
        parsed: Result<ParsedCommand, RespReply>,
    ) -> ParsedCommand {
        let bind = |scope: &CommandScope| scope.bind_call(call, parsed, self.key_bytes_max());
        match self.scopes.get(usize::from(call.database.index())) {
            Some(scope) => bind(scope),
            None => bind(&CommandScope { database: call.database, user: self.shared.user.clone() }),
        }
    }

    pub fn key_bytes_max(&self) -> usize {
        self.client.limits().key_bytes_max as usize
    }

    /// The valid keys that a command names, as they are stored.
    pub fn stored_keys(&self, call: &CommandCall) -> impl Iterator<Item = Bytes> {
        let valid = call.key_names().filter(|name| self.check_key(call.database, name).is_ok());
        valid.map(|name| call.database.key(name))
    }

    /// The key sets of stored keys, or none if the sidecar has not reached the cluster yet.
    pub fn sets_of<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) -> BTreeSet<KeySet> {
        let partitioner = self.known_partitioner();
        keys.into_iter().filter_map(|key| Some(partitioner?.key_set(key))).collect()
    }

    /// Whether a transaction on the key set of `key` has stalled.
    pub fn is_suspect(&self, key: &Bytes) -> bool {
        self.shared.key_locks.suspects_any(&self.sets_of([key]))
    }

    /// Whether a command writes a key that an optimistic transaction has locked.
    pub fn is_contended(&self, command: &ParsedCommand) -> bool {
        self.shared.key_locks.blocks(command)
    }

    /// Lets a write wait for the optimistic transactions on its keys, which would otherwise never
    /// commit under a stream of writes.
    pub async fn await_transactions(&self, command: &ParsedCommand) {
        let locks = &self.shared.key_locks;
        if locks.blocks(command) {
            // The write is correct without the locks, so it proceeds after a timeout too.
            let locked = locks.lock(locks.contended_keys(command).cloned().collect());
            drop(Box::pin(tokio::time::timeout(self.options.timeout, locked)).await);
        }
    }

    /// # Errors
    /// Neither the metaserver nor a server is reachable.
    pub async fn partitioner(&self) -> Result<Partitioner, RespReply> {
        if let Some(partitioner) = self.partitioner.get() {
            return Ok(partitioner);
        }
        let view = self.client.view(self.options.timeout).await;
        let partitioner = view.map_err(RespReply::no_effect)?.spread();
        // A cluster that waits for its first servers has no key sets yet.
        if partitioner.count == 0 {
            return Err(RespReply::no_effect("the cluster has not created its key sets yet"));
        }
        self.partitioner.set(Some(partitioner));
        Ok(partitioner)
    }

    /// Fetches the partitioner in the background, unless it is known.
    pub fn prefetch_partitioner(self: &Rc<ClusterAccess>) {
        if self.known_partitioner().is_none() && !self.is_fetching_partitioner.replace(true) {
            let cluster = self.clone();
            spawn_local(async move {
                // After an error, the next pipeline tries again.
                let _ = cluster.partitioner().await;
                cluster.is_fetching_partitioner.set(false);
            });
        }
    }

    pub fn known_partitioner(&self) -> Option<Partitioner> {
        self.partitioner.get()
    }

    /// # Errors
    /// The cluster cannot store this key in the database.
    pub fn check_key(&self, database: Database, key: &[u8]) -> Result<(), RespReply> {
        check_name(database, key)?;
        let fits = key.len() <= name_bytes_max(database, self.key_bytes_max());
        if fits { Ok(()) } else { Err(name_too_long(database, self.key_bytes_max())) }
    }

    /// The largest value always fits in a reply.
    pub fn reply_bytes_max(&self) -> usize {
        self.options.reply_bytes_max.max(self.value_bytes_max())
    }

    /// Replaces the reply to a read by an error if it cannot be buffered.
    pub fn limit_reply(&self, reply: RespReply) -> RespReply {
        let bytes = value_bytes(&reply);
        let buffers = self.buffers.get().map(Arc::as_ref);
        let checked = check_reply_size(self.reply_bytes_max(), bytes)
            .and_then(|()| check_buffer_space(buffers, bytes));
        checked.err().unwrap_or(reply)
    }
}

/// # Errors
/// A reply with so many bytes of values is large, and other replies have filled the buffers.
pub fn check_buffer_space(buffers: Option<&BufferBudget>, bytes: usize) -> Result<(), RespReply> {
    if bytes > EXEMPT_BYTES && buffers.is_some_and(BufferBudget::is_overdrawn) {
        return Err(buffers_full());
    }
    Ok(())
}

pub fn buffers_full() -> RespReply {
    let cause = "not applied: unread replies have filled the sidecar's buffers; retry later";
    RespReply::Error(Failure::OutOfSpace(cause.to_owned()))
}

/// # Errors
/// A reply with so many bytes of values cannot be buffered.
pub fn check_reply_size(bytes_max: usize, bytes: usize) -> Result<(), RespReply> {
    if bytes > bytes_max {
        return Err(RespReply::error(format!(
            "ERR not applied: the reply exceeds --resp-reply-buffer ({bytes_max} bytes)"
        )));
    }
    Ok(())
}
