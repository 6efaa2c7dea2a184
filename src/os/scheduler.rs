//! Cooperative yielding for long-running work, rate-limited by a token bucket.
//!
//! The kernel lets a thread run for milliseconds while a newly woken thread waits on the same core.
//! A small request passes through several threads, and can incur that delay at each. Work on large
//! values therefore yields the CPU between steps.

use std::cell::Cell;

use tandem_protocol::time::{Span, Time};

use crate::clock;

/// A thread yields at most 1/`YIELD_SHARE_DIVISOR` of its time. Without a limit, other threads on a
/// busy machine would take a full time slice at every step.
const YIELD_SHARE_DIVISOR: u64 = 5;

/// The bucket size: unused yield budget accumulates for at most this long.
const BURST: Span = Span::from_millis(100);

thread_local! {
    /// The thread has used up its yield budget until this time.
    static SPENT_UNTIL: Cell<Time> = const { Cell::new(Time(0)) };
}

/// Yields the CPU to waiting threads, if this thread has budget left.
pub fn yield_cpu() {
    yield_with(clock::now, std::thread::yield_now);
}

fn yield_with(now: impl Fn() -> Time, others_run: impl FnOnce()) {
    let begun = now();
    if begun < SPENT_UNTIL.get() {
        return;
    }
    others_run();
    let spent_until = SPENT_UNTIL.get().max(Time(begun.0.saturating_sub(BURST.0)));
    SPENT_UNTIL.set(spent_until + now().since(begun).scaled(YIELD_SHARE_DIVISOR, 1));
}

#[cfg(test)]
mod tests {
    //! Goal: a thread always yields to short work, and loses little time on a busy machine.
    //! Method: steps of 100 us on a simulated clock.

    use super::*;

    /// The number of yields in 10,000 steps, if each yield lasts `others`.
    fn turns(others: Span) -> u32 {
        let (now, mut turns) = (Cell::new(SPENT_UNTIL.get() + BURST), 0);
        for _ in 0..10_000 {
            now.update(|it| it + Span::from_micros(100));
            let others_run = || {
                now.update(|it| it + others);
                turns += 1;
            };
            yield_with(|| now.get(), others_run);
        }
        turns
    }

    #[test]
    fn a_busy_machine_costs_a_fifth() {
        assert_eq!(turns(Span::from_micros(20)), 10_000);
        assert_eq!(turns(Span::from_millis(20)), 14, "280 ms yielded per second of work");
    }
}
