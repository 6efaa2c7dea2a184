//! The blocked clients of one sidecar, and when each of them attempts its command (rule 55).
//!
//! ```text
//!   Join --> one long poll per key --Observed--> Attempt --Attempted--> Leave, or wait again
//! ```
//!
//! A poll names the revision that the previous poll reported, and is answered when the key has
//! another one. It compares states, so no change is lost between two polls or at a failover.
//!
//! Invariant: every key in the table has exactly one poll in flight. A client stays idle only if
//! the latest observation of each of its keys offers it nothing, or is known to be outdated, in
//! which case the poll is about to be answered.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::Machine;
use tandem_protocol::collections::ValueKind;
use tandem_protocol::message::{Command, Reply};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, Revision};

/// A poll is answered after this time even if its key has not changed.
pub const POLL_TIMEOUT_MS: u32 = 10_000;

/// Identifies one blocking command. Clients with lower IDs are served first.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct WaiterId(pub u64);

/// The state of an existing key.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct KeyObservation {
    pub revision: Revision,
    pub kind: ValueKind,
    /// The number of elements of a collection.
    pub len: u64,
}

/// What a client waits for.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum WaitInterest {
    /// Elements of a collection, of which it removes up to `count`. It gets an attempt only if
    /// earlier clients leave an element.
    Elements { kind: ValueKind, count: u64 },
    /// Any change of a key. Every such client gets an attempt.
    Changes,
}

/// How an attempt has ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum AttemptOutcome {
    /// The command is complete, so the client leaves. It has changed the key if it waited for
    /// elements.
    Served,
    /// The key had nothing for the client, which keeps waiting.
    Empty,
    /// The attempt was not applied, and is due again.
    Failed,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum WaitInput {
    Join {
        id: WaiterId,
        keys: BTreeSet<Key>,
        interest: WaitInterest,
    },
    /// The client no longer waits. If it had an attempt, that has changed nothing.
    Leave {
        id: WaiterId,
    },
    Attempted {
        id: WaiterId,
        outcome: AttemptOutcome,
    },
    /// The reply to the poll of a key; see `observation_of`.
    Observed {
        key: Key,
        observation: Option<KeyObservation>,
    },
    PollFailed {
        key: Key,
    },
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum WaitEffect {
    /// Send this command, and report `Observed` or `PollFailed`.
    Poll { key: Key, command: Command },
    /// Run the client's command on this key without blocking, and report `Attempted` or `Leave`.
    Attempt { id: WaiterId, key: Key },
}

/// The FIFO queues of all keys that clients wait for.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct WaitQueues {
    /// A key stays until its poll is answered, so a client that blocks again needs no new poll.
    keys: BTreeMap<Key, WaitedKey>,
    clients: BTreeMap<WaiterId, WaitingClient>,
}

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
struct WaitedKey {
    /// The number of observations so far.
    version: u64,
    latest: Option<KeyObservation>,
    /// The elements of `latest` that no finished attempt is known to have taken.
    remaining: u64,
    /// The elements that the attempts in flight may take.
    claimed: u64,
    consumers: BTreeMap<ValueKind, BTreeSet<WaiterId>>,
    readers: BTreeSet<WaiterId>,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct WaitingClient {
    keys: BTreeSet<Key>,
    interest: WaitInterest,
    attempt: Option<ElementClaim>,
    /// A key that has changed since a reader's latest attempt started.
    changed: Option<Key>,
}

/// An attempt in flight.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct ElementClaim {
    key: Key,
    /// The key's version when the attempt started.
    version: u64,
    elements: u64,
}

/// The command that reads the state of a key without waiting.
#[must_use]
pub fn observe(key: Key) -> Command {
    Command::Stat { key }
}

/// The state of the key in the reply to `observe` or a poll, or `None` if the key is absent.
#[must_use]
pub fn observation_of(reply: &Reply) -> Option<KeyObservation> {
    let Reply::Stat { revision, kind, length, .. } = *reply else { return None };
    Some(KeyObservation { revision, kind, len: length })
}

impl WaitQueues {
    /// The number of blocked clients.
    #[must_use]
    pub fn clients(&self) -> usize {
        self.clients.len()
    }

    /// The number of keys that clients wait for.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.keys.keys().filter(|key| self.waiters(key).next().is_some()).count()
    }

    /// The number of clients that wait for elements of this type in `key`.
    #[must_use]
    pub fn consumers(&self, key: &Key, kind: ValueKind) -> usize {
        self.keys.get(key).and_then(|it| it.consumers.get(&kind)).map_or(0, BTreeSet::len)
    }

    /// All clients that wait for `key`.
    pub fn waiters(&self, key: &Key) -> impl Iterator<Item = WaiterId> + use<'_> {
        let key = self.keys.get(key).into_iter();
        key.flat_map(|it| it.consumers.values().flatten().chain(&it.readers)).copied()
    }

    fn join(
        &mut self,
        id: WaiterId,
        keys: BTreeSet<Key>,
        interest: WaitInterest,
        effects: &mut Vec<WaitEffect>,
    ) {
        // The observation of a key may be later than a new reader's own first attempt.
        let mut changed = None;
        for key in &keys {
            let waited = self.keys.entry(key.clone()).or_insert_with(|| {
                effects.push(WaitEffect::Poll { key: key.clone(), command: observe(key.clone()) });
                WaitedKey::default()
            });
            waited.queue(interest).insert(id);
            if waited.version > 0 && interest == WaitInterest::Changes {
                changed = Some(key.clone());
            }
        }
        let client = WaitingClient { keys: keys.clone(), interest, attempt: None, changed };
        self.clients.entry(id).insert_entry(client).get_mut().wake_reader(id, effects);
        keys.iter().for_each(|key| self.serve_consumers(key, effects));
    }

    /// Ends the attempt of a client, if it has one, and passes its turn on.
    fn finish(
        &mut self,
        id: WaiterId,
        outcome: AttemptOutcome,
        leaves: bool,
        effects: &mut Vec<WaitEffect>,
    ) {
        let Some(client) = self.clients.get_mut(&id) else { return };
        let keeps_claim =
            planted(Mutant::PopAbandoned) && leaves && outcome == AttemptOutcome::Failed;
        if let Some(claim) = client.attempt.take().filter(|_| !keeps_claim) {
            if let Some(waited) = self.keys.get_mut(&claim.key) {
                waited.release(&claim, outcome);
            }
            if outcome == AttemptOutcome::Failed && client.interest == WaitInterest::Changes {
                client.changed = Some(claim.key);
            }
        }
        let (keys, interest) = (client.keys.clone(), client.interest);
        if leaves {
            self.clients.remove(&id);
            for key in &keys {
                if let Some(waited) = self.keys.get_mut(key) {
                    waited.queue(interest).remove(&id);
                }
            }
        } else {
            client.wake_reader(id, effects);
        }
        keys.iter().for_each(|key| self.serve_consumers(key, effects));
    }

    fn on_observed(
        &mut self,
        key: &Key,
        observation: Option<KeyObservation>,
        effects: &mut Vec<WaitEffect>,
    ) {
        let Some(waited) = self.keys.get_mut(key) else { return };
        let is_new = waited.version == 0 || waited.latest != observation;
        waited.version += 1;
        waited.latest = observation;
        waited.remaining = observation.map_or(0, |it| it.len);
        for id in waited.readers.iter().take_while(|_| is_new) {
            if let Some(client) = self.clients.get_mut(id) {
                client.changed = Some(key.clone());
                client.wake_reader(*id, effects);
            }
        }
        self.serve_consumers(key, effects);
    }

    /// Sends the next poll of a key, or forgets the key if nobody waits for it.
    fn poll_again(&mut self, key: Key, effects: &mut Vec<WaitEffect>) {
        let Some(waited) = self.keys.get(&key).filter(|_| self.waiters(&key).next().is_some())
        else {
            self.keys.remove(&key);
            return;
        };
        let seen = waited.latest.map(|it| it.revision);
        let command = match waited.version {
            0 => observe(key.clone()),
            _ => Command::AwaitChange { key: key.clone(), seen, timeout_ms: POLL_TIMEOUT_MS },
        };
        effects.push(WaitEffect::Poll { key, command });
    }

    /// Starts attempts for the oldest idle clients, as long as elements are unclaimed.
    fn serve_consumers(&mut self, key: &Key, effects: &mut Vec<WaitEffect>) {
        let Some(waited) = self.keys.get_mut(key) else { return };
        let queue = waited.latest.and_then(|it| waited.consumers.get(&it.kind));
        for id in queue.into_iter().flatten() {
            let unclaimed = waited.remaining.saturating_sub(waited.claimed);
            if unclaimed == 0 {
                break;
            }
            if let Some(client) = self.clients.get_mut(id).filter(|it| it.attempt.is_none())
                && let WaitInterest::Elements { count, .. } = client.interest
            {
                let (version, elements) = (waited.version, count.clamp(1, unclaimed));
                waited.claimed += elements;
                client.attempt = Some(ElementClaim { key: key.clone(), version, elements });
                effects.push(WaitEffect::Attempt { id: *id, key: key.clone() });
            }
        }
    }
}

impl WaitedKey {
    fn queue(&mut self, interest: WaitInterest) -> &mut BTreeSet<WaiterId> {
        match interest {
            WaitInterest::Elements { kind, .. } => self.consumers.entry(kind).or_default(),
            WaitInterest::Changes => &mut self.readers,
        }
    }

    /// An attempt that was served or found nothing proves that the observation from which it
    /// started is outdated. It says nothing about a later observation, which may include a push.
    fn release(&mut self, claim: &ElementClaim, outcome: AttemptOutcome) {
        self.claimed -= claim.elements;
        if claim.version == self.version && claim.elements > 0 {
            self.remaining = match outcome {
                AttemptOutcome::Served => self.remaining.saturating_sub(claim.elements),
                AttemptOutcome::Empty => 0,
                AttemptOutcome::Failed => self.remaining,
            };
        }
    }
}

impl WaitingClient {
    fn wake_reader(&mut self, id: WaiterId, effects: &mut Vec<WaitEffect>) {
        if let Some(key) = self.changed.take_if(|_| self.attempt.is_none()) {
            self.attempt = Some(ElementClaim { key: key.clone(), version: 0, elements: 0 });
            effects.push(WaitEffect::Attempt { id, key });
        }
    }
}

impl Machine for WaitQueues {
    type Input = WaitInput;
    type Effect = WaitEffect;

    fn handle(&mut self, _: Time, input: WaitInput, effects: &mut Vec<WaitEffect>) {
        match input {
            WaitInput::Join { id, keys, interest } => self.join(id, keys, interest, effects),
            WaitInput::Leave { id } => self.finish(id, AttemptOutcome::Failed, true, effects),
            WaitInput::Attempted { id, outcome } => {
                self.finish(id, outcome, outcome == AttemptOutcome::Served, effects);
            }
            WaitInput::Observed { key, observation } => {
                self.on_observed(&key, observation, effects);
                self.poll_again(key, effects);
            }
            WaitInput::PollFailed { key } => self.poll_again(key, effects),
        }
    }

    fn deadline(&self) -> Option<Time> {
        None
    }
}
