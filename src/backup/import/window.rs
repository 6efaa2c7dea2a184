//! The number of writes that an import keeps in flight: slow start, limited by latency.
//!
//! A large window raises throughput, but its last write waits for all the others. Under a rate
//! limit or overload, that write would time out. The window therefore doubles with each round trip
//! while writes take a small part of their timeout, and shrinks as fast when they take longer.

use std::time::Duration;

/// The initial and smallest size, unless the maximum is lower.
const WRITES_MIN: usize = 64;

/// A write is slow if it takes more than this fraction of its timeout.
const SLOW_DIVISOR: u32 = 8;

pub(super) struct ImportWindow {
    writes: usize,
    writes_max: usize,
    latency_max: Duration,
}

impl ImportWindow {
    pub fn new(writes_max: usize, timeout: Duration) -> ImportWindow {
        let writes = WRITES_MIN.min(writes_max);
        ImportWindow { writes, writes_max, latency_max: timeout / SLOW_DIVISOR }
    }

    pub fn writes(&self) -> usize {
        self.writes
    }

    pub fn on_completed(&mut self, latency: Duration) {
        let writes = if latency > self.latency_max { self.writes - 1 } else { self.writes + 1 };
        self.writes = writes.max(WRITES_MIN).min(self.writes_max);
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the window follows the latency, within its bounds.
    //! Method: many fast writes, and then many slow writes.

    use super::*;

    #[test]
    fn the_window_grows_only_while_writes_are_fast() {
        for (writes_max, expected) in [(1_024, [64, 1_024, 64]), (1, [1; 3])] {
            let mut window = ImportWindow::new(writes_max, Duration::from_secs(8));
            let initial = window.writes();
            let [fast, slow] = [1, 2].map(|seconds| {
                (0..2_000).for_each(|_| window.on_completed(Duration::from_secs(seconds)));
                window.writes()
            });
            assert_eq!([initial, fast, slow], expected);
        }
    }
}
