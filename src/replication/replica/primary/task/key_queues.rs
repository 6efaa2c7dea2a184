//! The latches on keys, and the FIFO queues of the tasks that wait for keys (rule 37).
//!
//! A task latches its keys while the store reads them. It waits while one of its keys has a
//! conflicting latch, lock or earlier waiter, and takes all of its keys at once. All queues have
//! the same order, so waiters never deadlock among themselves.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::types::Key;

use super::Task;
use super::rows::TaskRow;

/// Identifies a task, and orders the waiting tasks by arrival.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct Ticket(pub u64);

/// At most one later segment of a large transaction waits, so one ticket is enough for them.
const FIRST_TICKET: Ticket = Ticket(0);

/// A set of shared and exclusive locks on keys. The caller checks for conflicts.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct KeyLocks(BTreeMap<Key, KeyLock>);

#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
struct KeyLock {
    is_exclusive: bool,
    holders: u32,
}

/// The waiting tasks.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct KeyQueues {
    tasks: BTreeMap<Ticket, Task>,
    queues: BTreeMap<Key, KeyQueue>,
    /// The tasks that may be able to start, because one of their keys was released.
    woken: BTreeSet<Ticket>,
    /// The woken tasks that wait until the log accepts entries again.
    deferred: BTreeSet<Ticket>,
    bytes: usize,
}

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
struct KeyQueue {
    all: BTreeSet<Ticket>,
    exclusive: BTreeSet<Ticket>,
}

impl KeyLocks {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a lock on `key` excludes an access of this kind.
    #[inline]
    pub fn excludes(&self, key: &Key, is_exclusive: bool) -> bool {
        self.0.get(key).is_some_and(|lock| is_exclusive || lock.is_exclusive)
    }

    pub fn acquire(&mut self, key: &Key, is_exclusive: bool) {
        self.0.entry(key.clone()).or_insert(KeyLock { is_exclusive, holders: 0 }).holders += 1;
    }

    pub fn release(&mut self, key: &Key) {
        if let Entry::Occupied(mut lock) = self.0.entry(key.clone()) {
            lock.get_mut().holders -= 1;
            if lock.get().holders == 0 {
                lock.remove();
            }
        }
    }
}

impl KeyQueues {
    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    pub fn len(&self) -> usize {
        self.tasks.len()
    }

    /// The size of the waiting requests.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn tasks(&self) -> impl Iterator<Item = (Ticket, &Task)> {
        self.tasks.iter().map(|(&ticket, task)| (ticket, task))
    }

    pub fn get(&self, ticket: Ticket) -> Option<&Task> {
        self.tasks.get(&ticket)
    }

    /// The ticket that `task` would get. A large transaction that has locks already goes before all
    /// requests, because they may be waiting for those locks (rule 61).
    pub fn next_ticket(&self, task: &Task) -> Ticket {
        if task.is_later_segment() && task.awaits_expiry.is_none() {
            return FIRST_TICKET;
        }
        Ticket(self.tasks.last_key_value().map_or(FIRST_TICKET, |(last, _)| *last).0 + 1)
    }

    /// Whether a task ahead of `ticket` waits for a conflicting access to `key`.
    #[inline]
    pub fn has_earlier_waiter(&self, key: &Key, is_exclusive: bool, ticket: Ticket) -> bool {
        self.queues.get(key).is_some_and(|queue| {
            let conflicting = if is_exclusive { &queue.all } else { &queue.exclusive };
            conflicting.first().is_some_and(|&first| first < ticket)
        })
    }

    /// The tasks ahead of `ticket` that wait for a conflicting access to `key`.
    pub fn earlier_waiters(
        &self,
        key: &Key,
        is_exclusive: bool,
        ticket: Ticket,
    ) -> impl Iterator<Item = Ticket> {
        let queue = self.queues.get(key);
        let conflicting = queue.map(|it| if is_exclusive { &it.all } else { &it.exclusive });
        conflicting.into_iter().flat_map(move |tickets| tickets.range(..ticket).copied())
    }

    pub fn push(&mut self, task: Task) -> Ticket {
        let ticket = self.next_ticket(&task);
        for TaskRow { key, access, .. } in task.rows.as_slice() {
            let queue = self.queues.entry(key.clone()).or_default();
            if ticket == FIRST_TICKET {
                // A prepare that may only wait for a latch now has an earlier waiter, and must end.
                let passed = queue
                    .all
                    .iter()
                    .filter(|it| self.tasks.get(it).is_some_and(|task| !task.job.may_wait()));
                self.woken.extend(passed);
            }
            queue.all.insert(ticket);
            if access.is_exclusive {
                queue.exclusive.insert(ticket);
            }
        }
        self.bytes += task.bytes();
        self.tasks.insert(ticket, task);
        ticket
    }

    /// Removes a task, and wakes the tasks behind it.
    pub fn remove(&mut self, ticket: Ticket) -> Option<Task> {
        let task = self.tasks.remove(&ticket)?;
        self.bytes -= task.bytes();
        self.woken.remove(&ticket);
        self.deferred.remove(&ticket);
        for TaskRow { key, .. } in task.rows.as_slice() {
            let Entry::Occupied(mut queue) = self.queues.entry(key.clone()) else { continue };
            queue.get_mut().all.remove(&ticket);
            let was_exclusive = queue.get_mut().exclusive.remove(&ticket);
            let KeyQueue { all, exclusive } = queue.get();
            if all.is_empty() {
                queue.remove();
            } else if was_exclusive || exclusive.first() == all.first() {
                self.wake_key(key);
            }
        }
        Some(task)
    }

    /// Removes and returns the tasks that match `predicate`.
    pub fn extract(&mut self, predicate: impl Fn(&Task) -> bool) -> Vec<Task> {
        let matching = self.tasks().filter(|(_, task)| predicate(task));
        let tickets: Vec<Ticket> = matching.map(|(ticket, _)| ticket).collect();
        tickets.into_iter().filter_map(|ticket| self.remove(ticket)).collect()
    }

    pub fn into_tasks(self) -> impl Iterator<Item = Task> {
        self.tasks.into_values()
    }

    /// Wakes the head of a key's queue: one exclusive waiter, or all shared waiters ahead of it.
    #[inline]
    pub fn wake_key(&mut self, key: &Key) {
        let Some(KeyQueue { all, exclusive }) = self.queues.get(key) else { return };
        match exclusive.first() {
            Some(first) if all.first() == Some(first) => self.woken.extend([first]),
            Some(first) => self.woken.extend(all.range(..first)),
            None => self.woken.extend(all),
        }
    }

    pub fn wake(&mut self, ticket: Ticket) {
        self.woken.insert(ticket);
    }

    #[inline]
    pub fn has_woken(&self) -> bool {
        !(self.woken.is_empty() && self.deferred.is_empty())
    }

    /// The first woken task. A deferred task counts only if the log accepts entries.
    pub fn pop_woken(&mut self, can_append: bool) -> Option<Ticket> {
        if can_append
            && self
                .deferred
                .first()
                .is_some_and(|it| self.woken.first().is_none_or(|woken| it < woken))
        {
            return self.deferred.pop_first();
        }
        self.woken.pop_first()
    }

    pub fn defer(&mut self, ticket: Ticket) {
        self.deferred.insert(ticket);
    }
}
