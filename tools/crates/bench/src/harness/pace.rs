//! Paces a blocking client at a fixed rate. A client that was delayed catches up.

use std::time::Duration;

use tandem_protocol::time::Time;

use super::background::StopSignal;
use super::timing::seconds_since;

/// A schedule in which operation `n` is due `n / per_second` seconds after `begun`.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    pub begun: Time,
    pub per_second: f64,
}

impl Pace {
    /// Waits until an operation is due, given that `done` are complete. Returns how many are due,
    /// or `None` once `stop` is set.
    pub fn wait(self, done: u64, stop: &StopSignal) -> Option<u64> {
        let ahead = done as f64 / self.per_second - seconds_since(self.begun);
        if stop.is_set_within(Duration::from_secs_f64(ahead.max(0.0))) {
            return None;
        }
        let last_due = (seconds_since(self.begun) * self.per_second) as u64;
        Some(last_due.saturating_sub(done) + 1)
    }
}
