//! Long work gives way to threads that wait for its processor.
//!
//! The system lets a thread run for milliseconds while one that has just woken up waits on the same
//! core. A small request passes several threads, and may wait like that at each. So work on large
//! values offers its processor between two steps.

use std::cell::Cell;

use tandem_protocol::time::{Span, Time};

use crate::clock;

/// A thread gives away at most one part in this many of its time. On a busy machine others would
/// take a whole time slice at each step.
const YIELD_SHARE_DIVISOR: u64 = 5;

/// A thread saves its share of this much time.
const BURST: Span = Span::from_millis(100);

thread_local! {
    /// The thread has given away its share of all time before this.
    static SPENT_UNTIL: Cell<Time> = const { Cell::new(Time(0)) };
}

/// Lets threads run that wait for this processor.
pub fn give_way() {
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
    //! Goal: a thread always gives way to short work, and loses little time on a busy machine.
    //! Method: steps of 100 us on a clock that the test moves.

    use super::*;

    /// How often the thread gives way in 10,000 steps, where others then run for `others`.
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
        assert_eq!(turns(Span::from_millis(20)), 14, "280 ms beside a second of work");
    }
}
