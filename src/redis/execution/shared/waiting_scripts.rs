//! The scripts and procedures that wait for locks, and which of them share a commit (rule 58).
//!
//! Scripts on the same keys must run one after the other. If each had its own commit, a hot queue
//! would process one script per replicated write. The connection that gets the keys' locks
//! therefore runs the scripts that wait for those keys too, in one transaction.
//! Reservations alone cannot do that: see "Scripts on a hot key" in `docs/performance.md`.
//!
//! A connection must not depend on another connection's key sets. So every member of a group has
//! used its record key set, and a group that stalls before its commit is disbanded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;
use tandem_client::engine::Recipient;
use tandem_protocol::database::Database;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::KeySet;
use tandem_session::pipeline::RecentKeySets;
use tokio::sync::oneshot;

use super::key_locks::KeyLocks;
use crate::commands::parsed::ParsedCommand;
use crate::resp::reply::RespReply;

/// The most commands in a group. A stopped script makes the others run again.
pub const GROUP_COMMANDS_MAX: usize = 64;

/// A connection that gets its locks looks at so many waiting connections.
const CANDIDATES_MAX: usize = 1_024;

/// A command, and the database of its connection.
pub type BoundCommand = (ParsedCommand, Database);

/// Consecutive scripts and procedures of one connection.
#[derive(Clone, Debug, Default)]
pub struct OptimisticCommands {
    pub commands: Vec<BoundCommand>,
    pub may_write: bool,
    /// The keys that the commands declare.
    pub keys: BTreeSet<Bytes>,
    /// The key sets of `keys`.
    pub sets: BTreeSet<KeySet>,
    /// The key sets that their connection uses.
    pub recent_sets: RecentKeySets,
    /// The recipients of their connection's session.
    pub recipients: Vec<Recipient>,
}

impl OptimisticCommands {
    /// Whether the commands may share a commit in the key set `record`.
    #[must_use]
    pub fn may_depend_on(&self, record: KeySet) -> bool {
        self.sets.contains(&record)
            || self.recent_sets.contains(record)
            || planted(Mutant::ScriptsShareRecordSet)
    }
}

/// For each of a connection's commands, its reply or the error of its transaction. `None` if the
/// group was disbanded, and the connection must run its commands itself.
pub type GroupResults = Option<Vec<Result<RespReply, RespReply>>>;

pub type GroupReplies = oneshot::Receiver<GroupResults>;

/// The commands of all connections that wait for locks, in order of arrival.
#[derive(Default)]
pub struct WaitingScripts {
    waiting: Mutex<BTreeMap<u64, (OptimisticCommands, oneshot::Sender<GroupReplies>)>>,
    next_ticket: AtomicU64,
}

/// Offers commands to other connections until it is dropped.
pub struct ScriptOffer<'a> {
    all: &'a WaitingScripts,
    ticket: u64,
    /// Completes when another connection has taken the commands.
    pub taken: oneshot::Receiver<GroupReplies>,
}

/// Another connection's commands, and where their replies go.
pub struct GroupMember {
    pub commands: OptimisticCommands,
    pub replies: oneshot::Sender<GroupResults>,
}

impl WaitingScripts {
    pub fn offer(&self, commands: OptimisticCommands) -> ScriptOffer<'_> {
        let ticket = self.next_ticket.fetch_add(1, Relaxed);
        let (sender, taken) = oneshot::channel();
        self.waiting.lock().insert(ticket, (commands, sender));
        ScriptOffer { all: self, ticket, taken }
    }

    /// Takes the oldest commands that share a key with `own`, as far as they fit in one group.
    /// Skips those with a suspect key set, and those that would give the group a record key set
    /// that a member does not use.
    pub fn take_overlapping(&self, own: &OptimisticCommands, locks: &KeyLocks) -> Vec<GroupMember> {
        let mut waiting = self.waiting.lock();
        let mut size = own.commands.len();
        let overlapping =
            waiting.iter().take(CANDIDATES_MAX).filter(|(_, it)| !it.0.keys.is_disjoint(&own.keys));
        let mut group = vec![own];
        // The highest key set of a transaction has its record.
        let mut record = own.sets.last().copied();
        let independent = overlapping.filter(|&(_, (next, _))| {
            let highest = record.max(next.sets.last().copied());
            let accepts = |it: &OptimisticCommands| highest.is_none_or(|set| it.may_depend_on(set));
            let joins = accepts(next)
                && (highest == record || group.iter().copied().all(accepts))
                && !locks.suspects_any(&next.sets);
            if joins {
                record = highest;
                group.push(next);
            }
            joins
        });
        let fitting = independent.take_while(|(_, it)| {
            size += it.0.commands.len();
            size <= GROUP_COMMANDS_MAX
        });
        let tickets = Vec::from_iter(fitting.map(|(ticket, _)| *ticket));
        let member = |(commands, taken): (_, oneshot::Sender<GroupReplies>)| {
            let (replies, receiver) = oneshot::channel();
            taken.send(receiver).expect("an offer is withdrawn when it is dropped");
            GroupMember { commands, replies }
        };
        tickets.iter().filter_map(|it| waiting.remove(it)).map(member).collect()
    }
}

impl ScriptOffer<'_> {
    /// Ends the offer. If another connection has taken the commands, returns their replies. The
    /// caller has not received them from `taken`.
    pub fn withdraw(&mut self) -> Option<GroupReplies> {
        // `take_overlapping` removes an offer and notifies it under one lock.
        self.all.waiting.lock().remove(&self.ticket);
        self.taken.try_recv().ok()
    }
}

impl Drop for ScriptOffer<'_> {
    fn drop(&mut self) {
        self.all.waiting.lock().remove(&self.ticket);
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a group takes only current offers that share a key, oldest first and up to its size.
    //! Method: offers of constant replies.

    use super::*;

    fn commands(count: usize, key: &'static str) -> OptimisticCommands {
        let commands = vec![(ParsedCommand::Reply(RespReply::OK), Default::default()); count];
        OptimisticCommands { commands, keys: [Bytes::from(key)].into(), ..Default::default() }
    }

    #[test]
    fn a_group_takes_the_oldest_overlapping_offers() {
        let waiting = WaitingScripts::default();
        drop(waiting.offer(commands(1, "a")));
        let mut offers = [(2, "b"), (3, "a"), (60, "a"), (1, "a")]
            .map(|(count, key)| waiting.offer(commands(count, key)));
        let members = waiting.take_overlapping(&commands(1, "a"), &KeyLocks::default());
        assert_eq!(Vec::from_iter(members.iter().map(|it| it.commands.commands.len())), [3, 60]);
        assert_eq!(offers.each_mut().map(|it| it.withdraw().is_some()), [false, true, true, false]);
        assert!(waiting.take_overlapping(&commands(1, "a"), &KeyLocks::default()).is_empty());
    }

    #[test]
    fn every_member_uses_the_record_key_set_and_no_suspect_one() {
        let on = |sets: &[u16]| OptimisticCommands {
            sets: sets.iter().copied().map(KeySet).collect(),
            ..commands(1, "a")
        };
        let (waiting, locks) = (WaitingScripts::default(), KeyLocks::default());
        locks.suspect(&[KeySet(0)].into());
        let mut regular = on(&[1]);
        regular.recent_sets.insert(KeySet(3));
        let offered = [on(&[1, 4]), on(&[1]), on(&[0, 1, 3]), on(&[1, 2, 3]), regular];
        let mut offers = offered.map(|it| waiting.offer(it));
        waiting.take_overlapping(&on(&[1, 3]), &locks);
        let taken = offers.each_mut().map(|it| it.withdraw().is_some());
        assert_eq!(taken, [false, false, false, true, true]);
    }
}
