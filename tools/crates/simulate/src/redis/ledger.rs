//! What the Redis clients of one round have sent and received, and the checks on it.
//!
//! Every element that a client pushes is unique, so the final lists show each command's effect.
//!
//! | Invariant | Rule | Requires |
//! |---|---|---|
//! | `redis-order` | 44 | After a write has timed out, no command of its pipeline succeeds. |
//! | `redis-isolation` | 44, 58 | Each connection in a commit uses the record key set. |
//! | `redis-abandoned` | 55 | No attempt continues a second after its client has left. |
//! | `redis-atomic` | 48 | A `MULTI` or script has all of its effects or none. |
//! | `redis-elements` | 49, 55 | An acknowledged element is delivered once, or is in one list. |

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tandem_os::clock;
use tandem_protocol::message::{Batch, BatchCommand, BatchRole, ReservationUse, StepAction};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;
use tandem_sim::stats::counts::{Count, Counts};

/// The sidecar's grace period for a half-closed client, and two late timers.
const ABANDONED_AFTER: Span = Span::from_millis(1_100);

/// The command of a client that has written the queue may first wait this long for blocked clients.
const YIELD_TIMEOUT: Span = Span::from_millis(500);

/// The name of an invariant, and how it was broken.
pub type Broken = (&'static str, String);

/// What a client was told about a write.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WriteOutcome {
    Applied,
    NotApplied,
    Unknown,
}

/// A command that pushes elements.
#[derive(Debug)]
pub struct Push {
    pub elements: Vec<Bytes>,
    /// Whether the first element goes to the queue, which is the only list that is popped from.
    pub is_first_queued: bool,
    pub outcome: WriteOutcome,
    /// The length that the reply reported for a list from which nobody pops.
    pub length: Option<usize>,
}

#[derive(Default)]
pub struct Ledger {
    key_sets: u16,
    /// The client of each key that only one client uses.
    owners: BTreeMap<Bytes, usize>,
    used_sets: BTreeSet<(usize, KeySet)>,
    /// For each client that has left, the time after which no transaction may start for it.
    abandoned_at: BTreeMap<usize, Time>,
    pub pushes: Vec<Push>,
    /// The elements in the replies to pops.
    pub delivered: Vec<Bytes>,
    may_lose_pops: bool,
    pub counts: Counts,
    pub violation: Option<Broken>,
    /// Set at the end of the round. It counts only if no key set has lost data.
    pub final_check: Option<Result<(), Broken>>,
}

impl Ledger {
    pub fn new(key_sets: u16) -> Ledger {
        Ledger { key_sets, ..Ledger::default() }
    }

    fn key_set(&self, key: &[u8]) -> KeySet {
        Partitioner::from(self.key_sets).key_set(key)
    }

    pub fn report(&mut self, invariant: &'static str, message: String) {
        self.violation.get_or_insert((invariant, message));
    }

    /// Only `client` will use `key`.
    pub fn assign(&mut self, key: &Bytes, client: usize) {
        self.owners.insert(key.clone(), client);
    }

    /// `client` sends a command on `key`.
    pub fn on_use(&mut self, key: &Bytes, client: usize) {
        self.used_sets.insert((client, self.key_set(key)));
    }

    /// A blocked client closes its connection.
    pub fn on_disconnect(&mut self, client: usize, has_written_queue: bool) {
        let delay = if has_written_queue { YIELD_TIMEOUT } else { Span::ZERO };
        self.abandoned_at.insert(client, clock::now() + delay + ABANDONED_AFTER);
        self.counts.add(Count::RedisDisconnects, 1);
    }

    /// The keys of all clients now belong to the client that reads and deletes them.
    pub fn on_clients_done(&mut self) {
        self.owners.clear();
    }

    /// A popped element may have had its only copy in a sidecar that crashed, or in a lost outcome.
    pub fn excuse_lost_pops(&mut self) {
        self.may_lose_pops = true;
    }

    /// A client that is still connected gets `UNCERTAIN` for a pop.
    pub fn on_uncertain_pop(&mut self) {
        if !self.may_lose_pops {
            self.report("redis-elements", "a pop gave up while its client was waiting".to_owned());
        }
    }

    /// A sidecar sends a batch without the coordinator of two-phase commit.
    pub fn on_request(&mut self, BatchCommand { batch, role }: &BatchCommand) {
        match role {
            BatchRole::Upload { .. } | BatchRole::Stage { .. } if batch.is_read_only() => {}
            BatchRole::Upload { .. } | BatchRole::Stage { .. } | BatchRole::Script(_) => {
                self.on_transaction(batch)
            }
            BatchRole::Commit { .. } => self.counts.add(Count::RedisStagedCommits, 1),
            BatchRole::Standalone | BatchRole::Prepare { .. } => {
                let reserves = matches!(batch.reservation(), Some((_, ReservationUse::Extend)));
                self.counts.add(Count::RedisReservations, reserves.into());
            }
        }
    }

    /// A sidecar starts a transaction that may write, or stages some of its steps.
    pub fn on_transaction(&mut self, batch: &Batch) {
        let moves = batch.steps.iter().filter(|step| step.action == StepAction::MoveIn);
        self.counts.add(Count::RedisMoves, moves.count() as u64);
        let owners =
            BTreeSet::from_iter(batch.keys().filter_map(|key| self.owners.get(key).copied()));
        let Some(record) = batch.keys().map(|key| self.key_set(key)).max() else { return };
        self.counts.add(Count::RedisSharedCommits, (owners.len() > 1).into());
        for client in owners {
            if !self.used_sets.contains(&(client, record)) {
                let message = format!("client {client} does not use {record}, but is in {batch:?}");
                self.report("redis-isolation", message);
            }
            if let Some(&at) = self.abandoned_at.get(&client).filter(|&&at| clock::now() > at) {
                let ms = clock::now().since(at).as_millis();
                let message = format!("client {client} has left, and {batch:?} is {ms} ms late");
                self.report("redis-abandoned", message);
            }
        }
    }

    /// Checks the pushes against a snapshot of all lists.
    pub fn check(&self, lists: &[Vec<Bytes>]) -> Result<(), Broken> {
        let mut copies: BTreeMap<&Bytes, usize> = BTreeMap::new();
        for element in lists.iter().flatten().chain(&self.delivered) {
            *copies.entry(element).or_default() += 1;
        }
        for push in &self.pushes {
            let found = push.elements.iter().map(|element| copies.remove(element).unwrap_or(0));
            let found = Vec::from_iter(found);
            let broken =
                |invariant| Err((invariant, format!("{found:?} copies of {push:?} in {lists:?}")));
            let is_excused = push.is_first_queued && self.may_lose_pops && found[0] == 0;
            let checked = &found[usize::from(is_excused)..];
            let is_allowed = |count: &usize| match push.outcome {
                WriteOutcome::Applied => *count == 1,
                WriteOutcome::NotApplied => *count == 0,
                WriteOutcome::Unknown => *count <= 1,
            };
            if !checked.iter().all(is_allowed) {
                return broken("redis-elements");
            }
            if checked.iter().any(|count| *count != checked[0]) {
                return broken("redis-atomic");
            }
            let is_at = |length: usize| {
                lists.iter().any(|list| list.get(length - 1) == push.elements.first())
            };
            if push.length.is_some_and(|length| !is_at(length)) {
                return broken("redis-order");
            }
        }
        match copies.first_key_value() {
            Some((element, _)) => Err(("redis-elements", format!("nobody pushed {element:?}"))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a lost, duplicated, refused, torn or misplaced element is found.
    //! Method: one push, and final lists by hand.

    use super::WriteOutcome::{Applied, NotApplied, Unknown};
    use super::*;

    #[test]
    fn each_wrong_final_state_is_found() {
        let words = |text: &'static str| Vec::from_iter(text.split_whitespace().map(Bytes::from));
        for (pushed, outcome, length, list, expected) in [
            ("a", Applied, Some(1), "a", None),
            ("a", Unknown, None, "", None),
            ("a", Applied, None, "", Some("redis-elements")),
            ("a", Unknown, None, "a a", Some("redis-elements")),
            ("a", NotApplied, None, "a", Some("redis-elements")),
            ("a", Unknown, None, "b", Some("redis-elements")),
            ("a b", Unknown, None, "a", Some("redis-atomic")),
            ("a", Applied, Some(2), "a", Some("redis-order")),
        ] {
            let mut ledger = Ledger::new(1);
            ledger.pushes.push(Push {
                elements: words(pushed),
                is_first_queued: true,
                outcome,
                length,
            });
            let broken = ledger.check(&[words(list)]).err().map(|(invariant, _)| invariant);
            assert_eq!(broken, expected, "{pushed} is {outcome:?}, and the list is {list}");
        }
    }
}
