//! The simulator's event queue: a priority queue ordered by true time.
//!
//! Events with equal times run in FIFO order, so that a run depends only on its seed.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use tandem_protocol::time::Time;

/// Identifies a scheduled event, so that it can be cancelled.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct EventId {
    pub at: Time,
    number: u64,
    slot: u32,
}

/// A binary heap of events with lazy deletion.
///
/// Events are large, so they stay in their slots, and the heap orders only their identifiers. The
/// identifier of a cancelled event stays in the heap until it reaches the top.
#[derive(Clone, Debug)]
pub struct EventQueue<E> {
    order: BinaryHeap<Reverse<EventId>>,
    slots: Vec<Option<(u64, E)>>,
    free: Vec<u32>,
    number_next: u64,
    now: Time,
}

impl<E> Default for EventQueue<E> {
    fn default() -> EventQueue<E> {
        EventQueue {
            order: BinaryHeap::new(),
            slots: Vec::new(),
            free: Vec::new(),
            number_next: 0,
            now: Time(0),
        }
    }
}

impl<E> EventQueue<E> {
    /// True time: the time of the most recent event.
    #[must_use]
    pub fn now(&self) -> Time {
        self.now
    }

    /// Schedules an event. A time in the past means now.
    pub fn schedule(&mut self, at: Time, event: E) -> EventId {
        let number = self.number_next;
        self.number_next += 1;
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() as u32 - 1
        });
        self.slots[slot as usize] = Some((number, event));
        let event_id = EventId { at: at.max(self.now), number, slot };
        self.order.push(Reverse(event_id));
        event_id
    }

    pub fn cancel(&mut self, event_id: EventId) {
        self.remove(event_id);
        self.drop_stale();
    }

    fn is_pending(&self, event_id: EventId) -> bool {
        let slot = self.slots.get(event_id.slot as usize).and_then(Option::as_ref);
        slot.is_some_and(|(number, _)| *number == event_id.number)
    }

    fn remove(&mut self, event_id: EventId) -> Option<E> {
        if !self.is_pending(event_id) {
            return None;
        }
        self.free.push(event_id.slot);
        self.slots[event_id.slot as usize].take().map(|(_, event)| event)
    }

    /// Removes identifiers without an event from the head of the heap.
    fn drop_stale(&mut self) {
        while self.order.peek().is_some_and(|Reverse(head)| !self.is_pending(*head)) {
            self.order.pop();
        }
    }

    /// The time of the next event.
    #[must_use]
    pub fn next_time(&self) -> Option<Time> {
        self.order.peek().map(|Reverse(head)| head.at)
    }

    /// Removes the next event, and advances true time to it.
    pub fn pop(&mut self) -> Option<E> {
        let Reverse(event_id) = self.order.pop()?;
        let event = self.remove(event_id);
        self.drop_stale();
        self.now = event_id.at;
        event
    }

    /// Advances true time to `at`, unless an event is due earlier.
    pub fn advance(&mut self, at: Time) {
        if self.next_time().is_none_or(|next| next >= at) {
            self.now = self.now.max(at);
        }
    }

    /// All pending events, by time.
    pub fn iter(&self) -> impl Iterator<Item = (EventId, &E)> + '_ {
        let mut pending: Vec<EventId> = self.order.iter().map(|it| it.0).collect();
        pending.retain(|it| self.is_pending(*it));
        pending.sort_unstable();
        pending.into_iter().filter_map(|it| {
            let (_, event) = self.slots[it.slot as usize].as_ref()?;
            Some((it, event))
        })
    }
}

#[cfg(test)]
mod tests {
    //! Goal: events are ordered by time, then FIFO, and can be cancelled.
    //! Method: a handful of events with equal and unequal times.

    use super::*;

    #[test]
    fn events_come_in_order() {
        let mut events = EventQueue::default();
        events.schedule(Time(5), "c");
        let taken = events.schedule(Time(1), "never");
        events.schedule(Time(1), "a");
        events.schedule(Time(1), "b");
        events.cancel(taken);
        let order: Vec<_> = std::iter::from_fn(|| events.pop()).collect();
        assert_eq!(order, ["a", "b", "c"]);
        assert_eq!(events.now(), Time(5));
        assert_eq!(events.schedule(Time(2), "late").at, Time(5));
    }
}
