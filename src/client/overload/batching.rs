//! Under congestion, new operations wait for the answers to earlier ones and then leave together.
//!
//! The operations of a program spread over several servers, whose answers come one after the other.
//! If each answer were followed by new requests at once, packets would carry ever fewer of them,
//! and packets are what busy machines spend their time on.
//!
//! ```text
//!   at once:   16 out --5 back--> 2+2+1 out --6 back--> 2+2+2 out --5 back--> 2+1+2 out
//!   batched:   16 out --5 back--> --6 back--> --5 back--> 5+6+5 out
//! ```
//!
//! As in Nagle's algorithm, an operation with nothing before it never waits. Unlike there, nothing
//! waits unless packets queue on all links in use, and the wait is limited. Sessions that share
//! their links are one group.

use std::collections::VecDeque;

use tandem_protocol::message;
use tandem_protocol::time::{Span, Time};

use crate::connect::pool::SessionSlot;
use crate::runtime::mailbox::Command;

/// Packets that queue for less than this are no sign of congestion. Timers are no more exact.
const QUEUEING_MIN: Span = Span::from_millis(1);

/// A batch waits at most so many times as long as packets queue, and at most `WAIT_MAX`.
/// The slowest of several answers takes that long.
const WAIT_TIMES: u64 = 4;
const WAIT_MAX: Span = Span::from_millis(50);

/// An operation spends at most one part in this many of its timeout in a batch.
const TIMEOUT_SHARE: u64 = 8;

/// After the last answer, a batch waits this long for the operations that follow that answer.
const FOLLOW_UP: Span = Span::from_micros(500);

/// A group with fewer operations than this would save few packets.
const GROUP_MIN: usize = 8;

/// So many operations fill their packets, and leave at once.
const BATCH_FULL: usize = 64;

/// The operations that wait, by group.
pub(crate) struct Batches {
    groups: Vec<Group>,
    /// The groups that have a batch.
    waiting: Vec<usize>,
}

#[derive(Default)]
struct Group {
    /// Operations on keys that have begun and not ended. Pages and watches may take very long.
    awaited: usize,
    commands: Vec<Command>,
    /// The number of operations in `commands`.
    operations: usize,
    /// The batch leaves by this time.
    due: Time,
    /// A command was added in this turn.
    has_grown: bool,
}

impl Batches {
    /// A client with so many links to each worker has as many groups.
    pub(crate) fn new(connections: u16) -> Batches {
        Batches {
            groups: (0..connections).map(|_| Group::default()).collect(),
            waiting: Vec::new(),
        }
    }

    fn index(&self, slot: SessionSlot) -> usize {
        slot.link_number(self.groups.len() as u32) as usize
    }

    /// A session begins an operation.
    pub(crate) fn on_begin(&mut self, slot: SessionSlot, operation: &message::Command) {
        let index = self.index(slot);
        self.groups[index].awaited += usize::from(operation.key().is_some());
    }

    /// An operation that has begun ends.
    pub(crate) fn on_end(&mut self, slot: SessionSlot, operation: &message::Command) {
        let index = self.index(slot);
        self.groups[index].awaited -= usize::from(operation.key().is_some());
    }

    /// Takes the commands that were `posted`, and adds those to `ready` that need not wait. Packets
    /// wait for `queueing` in queues. The commands of a session keep their order.
    pub(crate) fn pass(
        &mut self,
        (now, queueing): (Time, Span),
        posted: impl Iterator<Item = Command>,
        ready: &mut VecDeque<Command>,
    ) {
        let wait = queueing.scaled(WAIT_TIMES, 1).min(WAIT_MAX);
        let wait = if queueing < QUEUEING_MIN { Span::ZERO } else { wait };
        for command in posted {
            match command {
                Command::Submit { slot, by, .. } | Command::Begin { slot, by, .. } => {
                    let wait = wait.min(by.since(now).scaled(1, TIMEOUT_SHARE));
                    self.add(self.index(slot), command, now + wait);
                    continue;
                }
                Command::Close { .. } | Command::Stop { .. } => self.release(ready, |_| true),
                Command::Open { .. }
                | Command::Ask { .. }
                | Command::View { .. }
                | Command::Alarm { .. } => {}
            }
            ready.push_back(command);
        }
        self.release(ready, |group| group.is_ready(now));
    }

    fn add(&mut self, index: usize, command: Command, due: Time) {
        let group = &mut self.groups[index];
        if group.commands.is_empty() {
            self.waiting.push(index);
            group.due = due;
        }
        group.due = group.due.min(due);
        group.operations += command.operations();
        group.commands.push(command);
        group.has_grown = true;
    }

    fn release(&mut self, ready: &mut VecDeque<Command>, leaves: impl Fn(&mut Group) -> bool) {
        self.waiting.retain(|&index| {
            let group = &mut self.groups[index];
            let leaves = leaves(group);
            if leaves {
                group.operations = 0;
                ready.extend(group.commands.drain(..));
            }
            !leaves
        });
    }

    /// When `pass` has to be called at the latest.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.waiting.iter().map(|&index| self.groups[index].due).min()
    }
}

impl Group {
    /// Whether the batch leaves in this turn.
    fn is_ready(&mut self, now: Time) -> bool {
        let has_grown = std::mem::take(&mut self.has_grown);
        if self.awaited == 0 {
            self.due = self.due.min(if has_grown { now } else { now + FOLLOW_UP });
        }
        let is_small = has_grown && self.awaited + self.operations < GROUP_MIN;
        self.due <= now || is_small || self.operations >= BATCH_FULL
    }
}

#[cfg(test)]
mod tests {
    //! Goal: operations wait only under congestion, behind enough others, and for a limited time.
    //! Method: turns at times that the test chooses.

    use tandem_protocol::types::KeySet;
    use tokio::sync::oneshot;

    use super::*;
    use crate::runtime::mailbox::Terms;

    const SLOT: SessionSlot = SessionSlot(0);
    const CONGESTED: Span = Span::from_millis(4);

    fn get() -> message::Command {
        message::Command::Get { key: "key".into() }
    }

    fn submit(slot: SessionSlot) -> Command {
        let (terms, by, reply) = (Terms::default(), at(1_000_000), oneshot::channel().0);
        Command::Submit { slot, command: get(), terms, by, reply }
    }

    fn at(us: u64) -> Time {
        Time(0) + Span::from_micros(us)
    }

    /// Two groups, the first of which awaits so many answers.
    fn awaiting(count: usize) -> Batches {
        let mut batches = Batches::new(2);
        (0..count).for_each(|_| batches.on_begin(SLOT, &get()));
        batches
    }

    /// How many operations leave in a turn in which `count` are posted.
    fn turn(batches: &mut Batches, when: (Time, Span), count: usize) -> usize {
        let mut ready = VecDeque::new();
        batches.pass(when, (0..count).map(|_| submit(SLOT)), &mut ready);
        ready.len()
    }

    #[test]
    fn operations_leave_at_once_where_a_wait_saves_little() {
        let calm = Span::from_micros(900);
        assert_eq!(turn(&mut awaiting(11), (at(0), calm), 5), 5, "no congestion");
        assert_eq!(turn(&mut awaiting(0), (at(0), CONGESTED), 16), 16, "nothing before them");
        assert_eq!(turn(&mut awaiting(4), (at(0), CONGESTED), 3), 3, "a small group");
        assert_eq!(turn(&mut awaiting(700), (at(0), CONGESTED), 64), 64, "a full batch");
    }

    #[test]
    fn a_batch_leaves_with_what_follows_the_last_answer() {
        let mut batches = awaiting(16);
        for (us, answers, leave) in [(0, 5, 0), (100, 6, 0), (200, 5, 16)] {
            (0..answers).for_each(|_| batches.on_end(SLOT, &get()));
            assert_eq!(turn(&mut batches, (at(us), CONGESTED), 0), 0);
            assert_eq!(turn(&mut batches, (at(us + 10), CONGESTED), answers), leave);
        }
        assert_eq!(batches.deadline(), None);
    }

    #[test]
    fn a_batch_waits_for_a_limited_time() {
        for (queueing, due) in [(CONGESTED, at(16_000)), (Span::from_millis(900), at(50_000))] {
            let mut batches = awaiting(11);
            assert_eq!(turn(&mut batches, (at(0), queueing), 5), 0);
            assert_eq!(turn(&mut batches, (at(3_000), queueing), 1), 0);
            assert_eq!(batches.deadline(), Some(due));
            assert_eq!(turn(&mut batches, (due, queueing), 0), 6);
        }
        let mut batches = awaiting(11);
        assert_eq!(turn(&mut batches, (at(992_000), CONGESTED), 1), 0);
        assert_eq!(batches.deadline(), Some(at(993_000)), "its timeout is near");
        let mut batches = awaiting(1);
        assert_eq!(turn(&mut batches, (at(0), CONGESTED), 15), 0);
        batches.on_end(SLOT, &get());
        assert_eq!(turn(&mut batches, (at(100), CONGESTED), 0), 0);
        assert_eq!(batches.deadline(), Some(at(600)), "nothing may follow the last answer");
    }

    #[test]
    fn other_groups_and_pages_hold_nothing_up() {
        let (mut batches, mut ready) = (awaiting(11), VecDeque::new());
        let (set, prefix) = (KeySet(0), "".into());
        let page = message::Command::Scan {
            set,
            prefix,
            after: None,
            items_max: 1,
            bytes_max: 1,
            keys_only: false,
        };
        (0..100).for_each(|_| batches.on_begin(SessionSlot(1), &page));
        batches.pass((at(0), CONGESTED), [submit(SessionSlot(1))].into_iter(), &mut ready);
        assert_eq!(ready.len(), 1);
    }

    #[test]
    fn an_end_does_not_overtake_a_batch() {
        for end in [Command::Close { slot: SLOT }, Command::Stop { done: None }] {
            let (mut batches, mut ready) = (awaiting(11), VecDeque::new());
            batches.pass((at(0), CONGESTED), [submit(SLOT), end].into_iter(), &mut ready);
            assert_eq!(ready.iter().map(Command::operations).collect::<Vec<_>>(), [1, 0]);
        }
    }
}
