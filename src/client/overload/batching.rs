//! Request batching under congestion: a variant of Nagle's algorithm.
//!
//! An application's operations spread over several servers, whose responses arrive at different
//! times. If each response immediately triggered new requests, packets would carry fewer and fewer
//! requests, and per-packet cost dominates on a busy machine.
//!
//! ```text
//!   unbatched:  16 out --5 back--> 2+2+1 out --6 back--> 2+2+2 out --5 back--> 2+1+2 out
//!   batched:    16 out --5 back--> --6 back--> --5 back--> 5+6+5 out
//! ```
//!
//! As in Nagle's algorithm, an operation waits only while earlier operations are in flight. Unlike
//! there, it waits only if all links in use have a queueing delay, and the wait is bounded.
//! Sessions that share their links form one group.

use std::collections::VecDeque;

use tandem_protocol::message;
use tandem_protocol::overload::{BatchingPolicy, OVERLOAD};
use tandem_protocol::time::{Span, Time};

use crate::connect::pool::SessionSlot;
use crate::runtime::mailbox::EventLoopMessage;

const POLICY: BatchingPolicy = OVERLOAD.batching;

/// Holds back new operations, by group.
pub(crate) struct OverloadBatcher {
    groups: Vec<BatchGroup>,
    /// The indexes of the groups that hold operations.
    waiting: Vec<usize>,
}

#[derive(Default)]
struct BatchGroup {
    /// The operations in flight for which `is_brief` holds.
    in_flight: usize,
    commands: Vec<EventLoopMessage>,
    /// The number of operations in `commands`.
    operations: usize,
    /// The latest time at which the batch is released.
    due: Time,
    /// A command was added in this turn.
    has_grown: bool,
}

impl OverloadBatcher {
    /// A batcher with one group for each of the `connections` links to a worker.
    pub(crate) fn new(connections: u16) -> OverloadBatcher {
        OverloadBatcher {
            groups: (0..connections).map(|_| BatchGroup::default()).collect(),
            waiting: Vec::new(),
        }
    }

    fn index(&self, slot: SessionSlot) -> usize {
        slot.link_number(self.groups.len() as u32) as usize
    }

    /// A session has started an operation.
    pub(crate) fn on_begin(&mut self, slot: SessionSlot, operation: &message::Command) {
        let index = self.index(slot);
        self.groups[index].in_flight += usize::from(is_brief(operation));
    }

    /// An operation has completed.
    pub(crate) fn on_end(&mut self, slot: SessionSlot, operation: &message::Command) {
        let index = self.index(slot);
        self.groups[index].in_flight -= usize::from(is_brief(operation));
    }

    /// Takes the `posted` commands, and appends to `ready` all commands that need not wait any
    /// longer. The commands of a session keep their order.
    pub(crate) fn release_ready(
        &mut self,
        now: Time,
        queueing: Span,
        posted: impl Iterator<Item = EventLoopMessage>,
        ready: &mut VecDeque<EventLoopMessage>,
    ) {
        let wait = queueing.scaled(POLICY.delay_factor, 1).min(POLICY.delay_max);
        let wait = if queueing < POLICY.queueing_min { Span::ZERO } else { wait };
        for command in posted {
            match command {
                EventLoopMessage::Submit { slot, by, .. }
                | EventLoopMessage::Begin { slot, by, .. }
                | EventLoopMessage::Transact { slot, by, .. } => {
                    let wait = wait.min(by.since(now).scaled(1, POLICY.timeout_divisor));
                    self.add(self.index(slot), command, now + wait);
                    continue;
                }
                EventLoopMessage::TransactionDropped { .. }
                | EventLoopMessage::Close { .. }
                | EventLoopMessage::Stop { .. } => self.release(ready, |_| true),
                EventLoopMessage::Open { .. }
                | EventLoopMessage::ClusterRequest { .. }
                | EventLoopMessage::View { .. }
                | EventLoopMessage::Alarm { .. }
                | EventLoopMessage::Spawn { .. } => {}
            }
            ready.push_back(command);
        }
        self.release(ready, |group| group.is_ready(now));
    }

    fn add(&mut self, index: usize, command: EventLoopMessage, due: Time) {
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

    fn release(
        &mut self,
        ready: &mut VecDeque<EventLoopMessage>,
        leaves: impl Fn(&mut BatchGroup) -> bool,
    ) {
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

    /// The latest time for the next call of `release_ready`.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.waiting.iter().map(|&index| self.groups[index].due).min()
    }
}

/// False for scan pages and long polls, which may take very long.
#[inline]
fn is_brief(operation: &message::Command) -> bool {
    operation.key().is_some() && !operation.is_long_poll()
}

impl BatchGroup {
    /// Whether the batch is released in this turn.
    fn is_ready(&mut self, now: Time) -> bool {
        let has_grown = std::mem::take(&mut self.has_grown);
        if self.in_flight == 0 {
            self.due = self.due.min(if has_grown { now } else { now + POLICY.linger });
        }
        let is_small = has_grown && self.in_flight + self.operations < POLICY.operations_min;
        self.due <= now || is_small || self.operations >= POLICY.operations_max
    }
}

#[cfg(test)]
mod tests {
    //! Goal: operations wait only under congestion, only behind enough other operations, and only
    //! for a bounded time.
    //! Method: turns at fixed times.

    use tandem_protocol::types::KeySet;
    use tokio::sync::oneshot;

    use super::*;
    use crate::runtime::mailbox::ConsistencyOptions;

    const SLOT: SessionSlot = SessionSlot(0);
    const CONGESTED: Span = Span::from_millis(4);

    fn get() -> message::Command {
        message::Command::Get { key: "key".into() }
    }

    fn submit(slot: SessionSlot) -> EventLoopMessage {
        let (terms, by, reply) =
            (ConsistencyOptions::default(), at(1_000_000), oneshot::channel().0);
        EventLoopMessage::Submit { slot, command: get(), terms, by, reply }
    }

    fn at(us: u64) -> Time {
        Time(0) + Span::from_micros(us)
    }

    /// Two groups, of which the first has `count` operations in flight.
    fn awaiting(count: usize) -> OverloadBatcher {
        let mut batcher = OverloadBatcher::new(2);
        (0..count).for_each(|_| batcher.on_begin(SLOT, &get()));
        batcher
    }

    /// The number of operations released in a turn in which `count` are posted.
    fn turn(batcher: &mut OverloadBatcher, now: Time, queueing: Span, count: usize) -> usize {
        let mut ready = VecDeque::new();
        batcher.release_ready(now, queueing, (0..count).map(|_| submit(SLOT)), &mut ready);
        ready.len()
    }

    #[test]
    fn operations_are_released_immediately_if_waiting_saves_little() {
        let calm = Span::from_micros(900);
        assert_eq!(turn(&mut awaiting(11), at(0), calm, 5), 5, "no congestion");
        assert_eq!(turn(&mut awaiting(0), at(0), CONGESTED, 16), 16, "nothing before them");
        assert_eq!(turn(&mut awaiting(4), at(0), CONGESTED, 3), 3, "a small group");
        assert_eq!(turn(&mut awaiting(700), at(0), CONGESTED, 64), 64, "a full batch");
    }

    #[test]
    fn a_batch_includes_the_operations_that_follow_the_last_response() {
        let mut batcher = awaiting(16);
        for (us, answers, leave) in [(0, 5, 0), (100, 6, 0), (200, 5, 16)] {
            (0..answers).for_each(|_| batcher.on_end(SLOT, &get()));
            assert_eq!(turn(&mut batcher, at(us), CONGESTED, 0), 0);
            assert_eq!(turn(&mut batcher, at(us + 10), CONGESTED, answers), leave);
        }
        assert_eq!(batcher.deadline(), None);
    }

    #[test]
    fn a_batch_waits_for_a_limited_time() {
        for (queueing, due) in [(CONGESTED, at(16_000)), (Span::from_millis(900), at(50_000))] {
            let mut batcher = awaiting(11);
            assert_eq!(turn(&mut batcher, at(0), queueing, 5), 0);
            assert_eq!(turn(&mut batcher, at(3_000), queueing, 1), 0);
            assert_eq!(batcher.deadline(), Some(due));
            assert_eq!(turn(&mut batcher, due, queueing, 0), 6);
        }
        let mut batcher = awaiting(11);
        assert_eq!(turn(&mut batcher, at(992_000), CONGESTED, 1), 0);
        assert_eq!(batcher.deadline(), Some(at(993_000)), "its timeout is near");
        let mut batcher = awaiting(1);
        assert_eq!(turn(&mut batcher, at(0), CONGESTED, 15), 0);
        batcher.on_end(SLOT, &get());
        assert_eq!(turn(&mut batcher, at(100), CONGESTED, 0), 0);
        assert_eq!(batcher.deadline(), Some(at(600)), "nothing may follow the last answer");
    }

    #[test]
    fn other_groups_and_scan_pages_do_not_delay_an_operation() {
        let (mut batcher, mut ready) = (awaiting(11), VecDeque::new());
        let (set, prefix) = (KeySet(0), "".into());
        let page = message::Command::Scan {
            set,
            prefix,
            after: None,
            items_max: 1,
            bytes_max: 1,
            keys_only: false,
            may_skip: false,
        };
        (0..100).for_each(|_| batcher.on_begin(SessionSlot(1), &page));
        batcher.release_ready(at(0), CONGESTED, [submit(SessionSlot(1))].into_iter(), &mut ready);
        assert_eq!(ready.len(), 1);
    }

    #[test]
    fn closing_does_not_overtake_a_batch() {
        for end in [EventLoopMessage::Close { slot: SLOT }, EventLoopMessage::Stop { done: None }] {
            let (mut batcher, mut ready) = (awaiting(11), VecDeque::new());
            batcher.release_ready(at(0), CONGESTED, [submit(SLOT), end].into_iter(), &mut ready);
            assert_eq!(ready.iter().map(EventLoopMessage::operations).collect::<Vec<_>>(), [1, 0]);
        }
    }
}
