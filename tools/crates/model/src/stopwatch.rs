//! Measures how long a search takes. The state machines get their time from their world, never from
//! here.

use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::time::Time;

/// Measures elapsed real time.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch(Time);

impl Stopwatch {
    #[must_use]
    pub fn start() -> Stopwatch {
        Stopwatch(clock::now())
    }

    #[must_use]
    pub fn elapsed(&self) -> Duration {
        clock::now().since(self.0).into()
    }
}
