//! Timers for handles, which have no runtime. Unlike a runtime's timers, they also count the time
//! during which the machine is suspended, as the validity of a lock requires.

use std::collections::BTreeMap;

use tandem_protocol::time::{Span, Time};
use tokio::sync::oneshot;

/// While an alarm is set, the clock is read at this interval to detect a suspension.
const CHECK_INTERVAL: Span = Span::from_millis(250);

/// Cancelled alarms are not removed while there are fewer alarms than this.
const PRUNE_LENGTH_MIN: usize = 64;

/// The pending alarms of one client.
#[derive(Default)]
pub(crate) struct Alarms {
    /// By time, and then by order of arrival.
    pending: BTreeMap<(Time, u64), oneshot::Sender<()>>,
    added: u64,
    /// Cancelled alarms are removed when `pending` has doubled, which takes amortized constant
    /// time.
    prune_at_length: usize,
    check_at: Time,
}

impl Alarms {
    pub(crate) fn add(&mut self, at: Time, ring: oneshot::Sender<()>) {
        if self.pending.len() >= self.prune_at_length {
            self.pending.retain(|_, ring| !ring.is_closed());
            self.prune_at_length = PRUNE_LENGTH_MIN.max(2 * self.pending.len());
        }
        self.added += 1;
        self.pending.insert((at, self.added), ring);
    }

    /// Rings the alarms that are due.
    pub(crate) fn on_time(&mut self, now: Time) {
        while let Some(first) = self.pending.first_entry()
            && (first.key().0 <= now || first.get().is_closed())
        {
            // The handle may have stopped waiting.
            let _ = first.remove().send(());
        }
        if self.check_at <= now {
            self.check_at = now + CHECK_INTERVAL;
        }
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        self.pending.first_key_value().map(|(&(at, _), _)| at.min(self.check_at))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: an alarm rings at its time, and cancelled alarms use bounded memory.
    //! Method: a clock that the test sets.

    use super::*;

    const HOUR: Span = Span::from_millis(3_600_000);

    #[test]
    fn alarms_ring_on_time_and_cancelled_ones_are_removed() {
        let mut alarms = Alarms::default();
        let (ring, mut rung) = oneshot::channel();
        alarms.add(Time(0) + HOUR, ring);
        (0..10_000).for_each(|_| alarms.add(Time(1) + HOUR, oneshot::channel().0));
        assert!(alarms.pending.len() <= PRUNE_LENGTH_MIN);

        alarms.on_time(Time(0));
        assert_eq!(alarms.deadline(), Some(Time(0) + CHECK_INTERVAL));
        alarms.on_time(Time(HOUR.0 - 1));
        assert!(rung.try_recv().is_err());
        assert_eq!(alarms.deadline(), Some(Time(0) + HOUR));
        alarms.on_time(Time(0) + HOUR);
        assert_eq!((rung.try_recv(), alarms.deadline()), (Ok(()), None));
    }
}
