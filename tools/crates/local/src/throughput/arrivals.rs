//! The arrival process of an open loop: one schedule, distributed round-robin over all sessions.
//!
//! All operations that became due since the last tick are dispatched at once. A session gets up to
//! one batch of consecutive arrivals, then the next session gets its batch. Batching is cheaper for
//! every system, so an open loop uses the same batch size as the closed loop that it is compared
//! with. Waiting for a tick gives no advantage, because latency is measured from each operation's
//! due time.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::task::{Context, Waker};
use std::time::Duration;

use anyhow::{Context as _, Result};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tokio::sync::Notify;

/// The dispatch interval. Tokio's timers have a resolution of a millisecond, which exceeds most
/// latencies. A shorter interval would take CPU time from the measured systems.
const TICK: Duration = Duration::from_micros(250);

/// The operations that are due for one session.
#[derive(Clone, Default)]
pub(super) struct Inbox(Rc<RefCell<DueQueue>>);

#[derive(Default)]
struct DueQueue {
    times: VecDeque<Time>,
    over: bool,
    listener: Option<Waker>,
}

impl Inbox {
    /// The oldest due time of an operation that has not begun.
    pub(super) fn take(&self) -> Option<Time> {
        self.0.borrow_mut().times.pop_front()
    }

    /// Registers the task to be woken when more is due; returns whether the run is over.
    pub(super) fn listen(&self, context: &Context<'_>) -> bool {
        let mut due = self.0.borrow_mut();
        if !due.listener.as_ref().is_some_and(|it| it.will_wake(context.waker())) {
            due.listener = Some(context.waker().clone());
        }
        due.over
    }

    fn change(&self, change: impl FnOnce(&mut DueQueue)) {
        let mut due = self.0.borrow_mut();
        change(&mut due);
        if let Some(listener) = &due.listener {
            listener.wake_by_ref();
        }
    }
}

/// Distributes the due operations to the sessions.
pub(super) struct Pacer {
    ticks: Arc<Notify>,
    schedule: Schedule,
    inboxes: Vec<Inbox>,
    /// Number of consecutive arrivals for one session.
    batch: u64,
    end: Time,
}

/// Evenly spaced times: the k-th is `begun + k / rate`.
struct Schedule {
    begun: Time,
    rate: f64,
    count: u64,
}

impl Schedule {
    /// The next due time, unless it is after `now`.
    fn next(&mut self, now: Time) -> Option<(u64, Time)> {
        let after = Span((self.count as f64 / self.rate * 1e9) as u64);
        let due = self.begun + after;
        if due > now {
            return None;
        }
        self.count += 1;
        Some((self.count - 1, due))
    }
}

/// Creates a pacer of `rate` operations per second until `end`, in batches of up to `batch`, and
/// each session's inbox.
///
/// # Errors
/// The system cannot start a thread.
pub(super) fn pacer(
    rate: f64,
    batch: usize,
    sessions: usize,
    end: Time,
) -> Result<(Pacer, Vec<Inbox>)> {
    let ticks = Arc::new(Notify::new());
    let weak = Arc::downgrade(&ticks);
    std::thread::Builder::new()
        .name("ticks".to_owned())
        .spawn(move || tick(&weak))
        .context("starting a thread")?;
    let inboxes: Vec<Inbox> = (0..sessions).map(|_| Inbox::default()).collect();
    let schedule = Schedule { begun: clock::now(), rate, count: 0 };
    let batch = batch.max(1) as u64;
    Ok((Pacer { ticks, schedule, inboxes: inboxes.clone(), batch, end }, inboxes))
}

impl Pacer {
    /// Distributes due operations until the end.
    pub(super) async fn run(mut self) -> Result<()> {
        loop {
            let now = clock::now().min(self.end);
            while let Some((number, due)) = self.schedule.next(now) {
                let inbox = session_of(number, self.batch, self.inboxes.len());
                self.inboxes[inbox].change(|it| it.times.push_back(due));
            }
            if now == self.end {
                self.inboxes.iter().for_each(|inbox| inbox.change(|it| it.over = true));
                return Ok(());
            }
            self.ticks.notified().await;
        }
    }
}

/// The session that does arrival `number`.
fn session_of(number: u64, batch: u64, sessions: usize) -> usize {
    (number / batch) as usize % sessions
}

/// Ticks until the pacer is dropped.
fn tick(ticks: &Weak<Notify>) {
    while let Some(ticks) = ticks.upgrade() {
        ticks.notify_one();
        drop(ticks);
        std::thread::sleep(TICK);
    }
}

#[cfg(test)]
mod tests {
    //! Goal: arrivals keep their rate however late they are dispatched, and are distributed
    //! round-robin.
    //! Method: poll a schedule rarely, with synthetic times.

    use super::*;

    #[test]
    fn a_late_poll_returns_every_due_arrival() {
        let mut schedule = Schedule { begun: Time(1_000), rate: 1e6, count: 0 };
        assert_eq!(schedule.next(Time(999)), None);
        assert_eq!(schedule.next(Time(1_000)), Some((0, Time(1_000))));
        assert_eq!(schedule.next(Time(1_999)), None);
        let late: Vec<_> =
            std::iter::from_fn(|| schedule.next(Time(5_500))).map(|it| it.1.0).collect();
        assert_eq!(late, [2_000, 3_000, 4_000, 5_000]);
    }

    #[test]
    fn batches_are_distributed_round_robin() {
        let turns: Vec<usize> = (0..14).map(|number| session_of(number, 4, 3)).collect();
        assert_eq!(turns, [0, 0, 0, 0, 1, 1, 1, 1, 2, 2, 2, 2, 0, 0]);
    }
}
