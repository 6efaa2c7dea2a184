//! The driver of `WaitQueues` (rule 55): it runs the long polls, and wakes the connections.
//!
//! All threads share the queues, so clients are served in FIFO order across threads. A poll runs on
//! the thread whose input has caused it.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tandem_client::Session;
use tandem_os::clock;
use tandem_protocol::Machine;
use tandem_protocol::collections::ValueKind;
use tandem_protocol::message::Command;
use tandem_session::blocking::{
    AttemptOutcome, POLL_TIMEOUT_MS, WaitEffect, WaitInput, WaitInterest, WaitQueues, WaiterId,
    observation_of, observe,
};
use tokio::sync::Notify;
use tokio::task::spawn_local;
use xxhash_rust::xxh3::xxh3_64;

use crate::commands::blocking::{BlockingMode, BlockingPlan};
use crate::commands::errors::{error_reply, is_unavailable};
use crate::resp::reply::RespReply;

/// The pause after a failed request. It also paces the polls that an overloaded primary answers
/// without waiting.
pub const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How much longer than its primary a poll waits.
const POLL_SLACK: Duration = Duration::from_secs(5);

/// The limit on the keys that are remembered to have a backlog.
const BACKLOGS_MAX: usize = 1_024;

/// The limit on the keys for which a connection lets blocked clients go first, and on the clients
/// whose destinations it follows.
pub const YIELDED_KEYS_MAX: usize = 8;

/// How often a connection checks whether the blocked clients have been served.
const YIELD_INTERVAL: Duration = Duration::from_millis(1);

/// The longest delay of a key's first elements in favour of keys with a higher priority.
const PRIORITY_TIMEOUT: Duration = Duration::from_millis(250);

/// The number of counters in `AwaitedKeyFilter`.
const FILTER_SLOTS: usize = 4_096;

/// One thread's access to the clients of this sidecar that wait in a blocking command.
pub struct BlockedClients {
    session: Session,
    shared: Arc<SharedWaitQueues>,
}

/// The blocked clients of all threads.
#[derive(Default)]
pub struct SharedWaitQueues {
    table: Mutex<WaiterTable>,
    /// The number of clients in `table`.
    clients: AtomicUsize,
    filter: AwaitedKeyFilter,
    last_id: AtomicU64,
    /// Keys that probably have elements, so that a pop need not read them first.
    backlogs: Mutex<HashSet<Bytes>>,
}

#[derive(Default)]
struct WaiterTable {
    queues: WaitQueues,
    mailboxes: HashMap<WaiterId, Arc<WaiterMailbox>>,
    /// The same mailboxes, by the ID of their connection.
    connections: HashMap<u64, Arc<WaiterMailbox>>,
}

/// A counting Bloom filter of the keys that clients wait for, with one hash function. It lets the
/// writes of other keys skip the mutex of the table.
struct AwaitedKeyFilter(Box<[AtomicU32]>);

impl Default for AwaitedKeyFilter {
    fn default() -> AwaitedKeyFilter {
        AwaitedKeyFilter((0..FILTER_SLOTS).map(|_| AtomicU32::new(0)).collect())
    }
}

impl AwaitedKeyFilter {
    fn counter(&self, key: &[u8]) -> &AtomicU32 {
        &self.0[xxh3_64(key) as usize % FILTER_SLOTS]
    }
}

struct WaiterMailbox {
    connection: u64,
    /// The keys of the command, in the order of their priority.
    keys: Vec<Bytes>,
    destination: Option<Bytes>,
    attempt: Mutex<Option<Bytes>>,
    ending: Mutex<Option<RespReply>>,
    notify: Notify,
}

/// Why a blocked client wakes.
pub enum WaiterSignal {
    /// It must attempt its command on this key, and then call `report`.
    Attempt(Bytes),
    /// Its command ends with this reply.
    End(RespReply),
}

/// A place in the queues, which is given up on drop.
pub struct BlockedClient {
    all: Rc<BlockedClients>,
    id: WaiterId,
    mailbox: Arc<WaiterMailbox>,
}

impl BlockedClients {
    #[must_use]
    pub fn new(shared: Arc<SharedWaitQueues>, session: &Session) -> Rc<BlockedClients> {
        let timeout = Duration::from_millis(POLL_TIMEOUT_MS.into()) + POLL_SLACK;
        Rc::new(BlockedClients {
            session: session.engine().for_background().with_timeout(timeout),
            shared,
        })
    }

    fn table(&self) -> MutexGuard<'_, WaiterTable> {
        self.shared.table.lock()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.shared.clients.load(Relaxed) == 0
    }

    /// The number of keys that clients wait for.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.table().queues.key_count()
    }

    #[must_use]
    pub fn is_blocked(&self, connection: u64) -> bool {
        self.table().connections.contains_key(&connection)
    }

    /// Ends the wait of a connection with `reply`, unless an attempt in flight serves it. Returns
    /// false if the connection is not blocked.
    pub fn unblock(&self, connection: u64, reply: RespReply) -> bool {
        self.table().connections.get(&connection).inspect(|it| it.end(reply)).is_some()
    }

    /// The rank of a command that has just arrived.
    pub fn next_id(&self) -> WaiterId {
        WaiterId(self.shared.last_id.fetch_add(1, Relaxed) + 1)
    }

    #[must_use]
    pub fn consumers(&self, key: &Bytes, kind: ValueKind) -> u64 {
        self.table().queues.consumers(key, kind) as u64
    }

    #[must_use]
    pub fn has_backlog(&self, key: &Bytes) -> bool {
        self.shared.backlogs.lock().contains(key)
    }

    pub fn set_backlog(&self, key: &Bytes, has_backlog: bool) {
        let mut backlogs = self.shared.backlogs.lock();
        if !has_backlog {
            backlogs.remove(key);
        } else if !backlogs.contains(key) {
            if backlogs.len() >= BACKLOGS_MAX {
                backlogs.clear();
            }
            backlogs.insert(detached(key));
        }
    }

    #[must_use]
    pub fn join(
        self: &Rc<BlockedClients>,
        id: WaiterId,
        connection: u64,
        plan: &BlockingPlan,
    ) -> BlockedClient {
        let (interest, destination) = match &plan.mode {
            BlockingMode::Pop(pop) => (
                WaitInterest::Elements { kind: pop.kind, count: pop.count },
                pop.destination.clone(),
            ),
            BlockingMode::Read(_) => (WaitInterest::Changes, None),
        };
        let (attempt, ending, notify) = Default::default();
        let keys = Vec::from_iter(plan.keys.iter().map(detached));
        for key in &keys {
            self.shared.filter.counter(key).fetch_add(1, Relaxed);
        }
        let join = WaitInput::Join { id, keys: keys.iter().cloned().collect(), interest };
        let mailbox =
            Arc::new(WaiterMailbox { connection, keys, destination, attempt, ending, notify });
        let mut table = self.table();
        table.mailboxes.insert(id, mailbox.clone());
        table.connections.insert(connection, mailbox.clone());
        self.feed(table, join);
        BlockedClient { all: self.clone(), id, mailbox }
    }

    /// Adds a written key to `keys` if clients wait for it, and likewise the keys to which those
    /// clients move elements.
    pub fn note_write(&self, key: &Bytes, keys: &mut Vec<Bytes>) {
        if self.shared.filter.counter(key).load(Relaxed) > 0 {
            self.table().note_write(key, keys);
        }
    }

    /// Waits until each key in turn is empty, or all clients that wait for it now are served.
    pub async fn until_served(&self, keys: Vec<Bytes>) {
        let newest = WaiterId(self.shared.last_id.load(Relaxed));
        for key in keys {
            let has_older = || self.table().queues.waiters(&key).any(|id| id <= newest);
            while has_older() {
                let reply = self.session.engine().execute(observe(key.clone())).await;
                let observation = reply.ok().as_ref().and_then(observation_of);
                if observation.is_none_or(|it| self.consumers(&key, it.kind) == 0) {
                    break;
                }
                tokio::time::sleep(YIELD_INTERVAL).await;
            }
        }
    }

    fn feed(self: &Rc<BlockedClients>, mut table: MutexGuard<'_, WaiterTable>, input: WaitInput) {
        let mut effects = Vec::new();
        table.queues.handle(clock::now(), input, &mut effects);
        self.shared.clients.store(table.queues.clients(), Relaxed);
        for effect in effects {
            match effect {
                WaitEffect::Poll { key, command } => {
                    spawn_local(self.clone().poll(key, command));
                }
                WaitEffect::Attempt { id, key } => {
                    if let Some(mailbox) = table.mailboxes.get(&id) {
                        *mailbox.attempt.lock() = Some(key);
                        mailbox.notify.notify_one();
                    }
                }
            }
        }
    }

    async fn poll(self: Rc<BlockedClients>, key: Bytes, command: Command) {
        let started = clock::now();
        let unchanged = match &command {
            Command::AwaitChange { seen, .. } => Some(*seen),
            _ => None,
        };
        let input =
            match self.session.engine().execute(command).await.map_err(|it| error_reply(&it)) {
                Ok(reply) => {
                    let observation = observation_of(&reply);
                    if unchanged == Some(observation.map(|it| it.revision)) {
                        let elapsed = clock::now().since(started).into();
                        tokio::time::sleep(RETRY_DELAY.saturating_sub(elapsed)).await;
                    }
                    if unchanged == Some(None) && observation.is_some() {
                        // One transaction may have filled several keys, whose polls race.
                        let served = self.until_served(self.preferred_keys(&key));
                        let _ = tokio::time::timeout(PRIORITY_TIMEOUT, served).await;
                    }
                    WaitInput::Observed { key, observation }
                }
                Err(error) => {
                    if !is_unavailable(&error) {
                        self.end_waits(&key, &error);
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                    WaitInput::PollFailed { key }
                }
            };
        self.feed(self.table(), input);
    }

    /// The keys that the oldest client that waits for `key` names before it.
    fn preferred_keys(&self, key: &Bytes) -> Vec<Bytes> {
        let table = self.table();
        let oldest = table.queues.waiters(key).next().and_then(|id| table.mailboxes.get(&id));
        let keys = oldest.iter().flat_map(|it| it.keys.iter().take(YIELDED_KEYS_MAX));
        keys.take_while(|it| *it != key).cloned().collect()
    }

    fn end_waits(&self, key: &Bytes, reply: &RespReply) {
        let table = self.table();
        let mailboxes = table.queues.waiters(key).filter_map(|id| table.mailboxes.get(&id));
        mailboxes.for_each(|it| it.end(reply.clone()));
    }
}

impl WaiterTable {
    fn note_write(&self, key: &Bytes, keys: &mut Vec<Bytes>) {
        let mut waiters = self.queues.waiters(key).take(YIELDED_KEYS_MAX).peekable();
        if waiters.peek().is_some() && keys.len() < YIELDED_KEYS_MAX && !keys.contains(key) {
            keys.push(detached(key));
            let destinations =
                waiters.filter_map(|id| self.mailboxes.get(&id)?.destination.as_ref());
            destinations.for_each(|destination| self.note_write(destination, keys));
        }
    }
}

/// A copy that does not keep a connection's input buffer alive.
fn detached(key: &Bytes) -> Bytes {
    Bytes::copy_from_slice(key)
}

impl WaiterMailbox {
    fn end(&self, reply: RespReply) {
        *self.ending.lock() = Some(reply);
        self.notify.notify_one();
    }
}

impl BlockedClient {
    /// Cancel safe.
    pub async fn signal(&self) -> WaiterSignal {
        loop {
            if let Some(reply) = self.mailbox.ending.lock().take() {
                return WaiterSignal::End(reply);
            }
            if let Some(key) = self.mailbox.attempt.lock().take() {
                return WaiterSignal::Attempt(key);
            }
            self.mailbox.notify.notified().await;
        }
    }

    pub fn report(&self, outcome: AttemptOutcome) {
        self.all.feed(self.all.table(), WaitInput::Attempted { id: self.id, outcome });
    }
}

impl Drop for BlockedClient {
    fn drop(&mut self) {
        for key in &self.mailbox.keys {
            self.all.shared.filter.counter(key).fetch_sub(1, Relaxed);
        }
        let mut table = self.all.table();
        table.mailboxes.remove(&self.id);
        table.connections.remove(&self.mailbox.connection);
        // Leaving starts no poll, so it needs no runtime.
        self.all.feed(table, WaitInput::Leave { id: self.id });
    }
}
