//! The driver of `WaitQueues` (rule 55): it runs the long polls, and wakes the connections.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tandem_client::Session;
use tandem_os::clock;
use tandem_protocol::Machine;
use tandem_protocol::blocking::{
    AttemptOutcome, POLL_TIMEOUT_MS, WaitEffect, WaitInput, WaitInterest, WaitQueues, WaiterId,
    observation_of, observe,
};
use tandem_protocol::collections::ValueKind;
use tandem_protocol::message::Command;
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::errors::{error_reply, is_unavailable};
use crate::commands::blocking::{BlockingMode, BlockingPlan};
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

/// The clients of this sidecar that wait in a blocking command.
pub struct BlockedClients {
    session: Session,
    queues: RefCell<WaitQueues>,
    mailboxes: RefCell<HashMap<WaiterId, Rc<WaiterMailbox>>>,
    /// The same mailboxes, by the ID of their connection.
    connections: RefCell<HashMap<u64, Rc<WaiterMailbox>>>,
    last_id: Cell<u64>,
    /// Keys that probably have elements, so that a pop need not read them first.
    backlogs: RefCell<HashSet<Bytes>>,
}

struct WaiterMailbox {
    connection: u64,
    /// The first keys of the command, in the order of their priority.
    keys: Vec<Bytes>,
    destination: Option<Bytes>,
    attempt: Cell<Option<Bytes>>,
    ending: Cell<Option<RespReply>>,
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
    mailbox: Rc<WaiterMailbox>,
}

impl BlockedClients {
    #[must_use]
    pub fn new(session: &Session) -> Rc<BlockedClients> {
        let timeout = Duration::from_millis(POLL_TIMEOUT_MS.into()) + POLL_SLACK;
        Rc::new(BlockedClients {
            session: session.for_background().with_timeout(timeout),
            queues: RefCell::default(),
            mailboxes: RefCell::default(),
            connections: RefCell::default(),
            last_id: Cell::new(0),
            backlogs: RefCell::default(),
        })
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.queues.borrow().clients() == 0
    }

    /// The number of keys that clients wait for.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.queues.borrow().key_count()
    }

    #[must_use]
    pub fn is_blocked(&self, connection: u64) -> bool {
        self.connections.borrow().contains_key(&connection)
    }

    /// Ends the wait of a connection with `reply`, unless an attempt in flight serves it. Returns
    /// false if the connection is not blocked.
    pub fn unblock(&self, connection: u64, reply: RespReply) -> bool {
        self.connections.borrow().get(&connection).inspect(|it| it.end(reply)).is_some()
    }

    /// The rank of a command that has just arrived.
    pub fn next_id(&self) -> WaiterId {
        self.last_id.set(self.last_id.get() + 1);
        WaiterId(self.last_id.get())
    }

    #[must_use]
    pub fn consumers(&self, key: &Bytes, kind: ValueKind) -> u64 {
        self.queues.borrow().consumers(key, kind) as u64
    }

    #[must_use]
    pub fn has_backlog(&self, key: &Bytes) -> bool {
        self.backlogs.borrow().contains(key)
    }

    pub fn set_backlog(&self, key: &Bytes, has_backlog: bool) {
        let mut backlogs = self.backlogs.borrow_mut();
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
        let keys: Vec<Bytes> = plan.keys.iter().take(YIELDED_KEYS_MAX).cloned().collect();
        let mailbox =
            Rc::new(WaiterMailbox { connection, keys, destination, attempt, ending, notify });
        self.mailboxes.borrow_mut().insert(id, mailbox.clone());
        self.connections.borrow_mut().insert(connection, mailbox.clone());
        let keys = plan.keys.iter().map(detached).collect();
        self.feed(WaitInput::Join { id, keys, interest });
        BlockedClient { all: self.clone(), id, mailbox }
    }

    /// Adds a written key to `keys` if clients wait for it, and likewise the keys to which those
    /// clients move elements.
    pub fn note_write(&self, key: &Bytes, keys: &mut Vec<Bytes>) {
        let (queues, mailboxes) = (self.queues.borrow(), self.mailboxes.borrow());
        let mut waiters = queues.waiters(key).take(YIELDED_KEYS_MAX).peekable();
        if waiters.peek().is_some() && keys.len() < YIELDED_KEYS_MAX && !keys.contains(key) {
            keys.push(detached(key));
            let destinations = waiters.filter_map(|id| mailboxes.get(&id)?.destination.as_ref());
            destinations.for_each(|destination| self.note_write(destination, keys));
        }
    }

    /// Waits until each key in turn is empty, or all clients that wait for it now are served.
    pub async fn until_served(&self, keys: Vec<Bytes>) {
        let newest = WaiterId(self.last_id.get());
        for key in keys {
            while self.queues.borrow().waiters(&key).any(|id| id <= newest) {
                let reply = self.session.execute(observe(key.clone())).await;
                let observation = reply.ok().as_ref().and_then(observation_of);
                if observation.is_none_or(|it| self.consumers(&key, it.kind) == 0) {
                    break;
                }
                tokio::time::sleep(YIELD_INTERVAL).await;
            }
        }
    }

    fn feed(self: &Rc<BlockedClients>, input: WaitInput) {
        let mut effects = Vec::new();
        self.queues.borrow_mut().handle(clock::now(), input, &mut effects);
        for effect in effects {
            match effect {
                WaitEffect::Poll { key, command } => {
                    spawn_local(self.clone().poll(key, command));
                }
                WaitEffect::Attempt { id, key } => {
                    if let Some(mailbox) = self.mailboxes.borrow().get(&id) {
                        mailbox.attempt.set(Some(key));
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
        let input = match self.session.execute(command).await.map_err(|it| error_reply(&it)) {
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
        self.feed(input);
    }

    /// The keys that the oldest client that waits for `key` names before it.
    fn preferred_keys(&self, key: &Bytes) -> Vec<Bytes> {
        let oldest = self.queues.borrow().waiters(key).next();
        let mailbox = oldest.and_then(|id| self.mailboxes.borrow().get(&id).cloned());
        let keys = mailbox.iter().flat_map(|it| &it.keys);
        keys.take_while(|it| *it != key).cloned().collect()
    }

    fn end_waits(&self, key: &Bytes, reply: &RespReply) {
        let (queues, mailboxes) = (self.queues.borrow(), self.mailboxes.borrow());
        queues
            .waiters(key)
            .filter_map(|id| mailboxes.get(&id))
            .for_each(|it| it.end(reply.clone()));
    }
}

/// A copy that does not keep a connection's input buffer alive.
fn detached(key: &Bytes) -> Bytes {
    Bytes::copy_from_slice(key)
}

impl WaiterMailbox {
    fn end(&self, reply: RespReply) {
        self.ending.set(Some(reply));
        self.notify.notify_one();
    }
}

impl BlockedClient {
    /// Cancel safe.
    pub async fn signal(&self) -> WaiterSignal {
        loop {
            if let Some(reply) = self.mailbox.ending.take() {
                return WaiterSignal::End(reply);
            }
            if let Some(key) = self.mailbox.attempt.take() {
                return WaiterSignal::Attempt(key);
            }
            self.mailbox.notify.notified().await;
        }
    }

    pub fn report(&self, outcome: AttemptOutcome) {
        self.all.feed(WaitInput::Attempted { id: self.id, outcome });
    }
}

impl Drop for BlockedClient {
    fn drop(&mut self) {
        self.all.mailboxes.borrow_mut().remove(&self.id);
        self.all.connections.borrow_mut().remove(&self.mailbox.connection);
        // Leaving starts no poll, so it needs no runtime.
        self.all.feed(WaitInput::Leave { id: self.id });
    }
}
