//! Panics of tasks: the runtime catches them, and the tests must still fail.

use std::cell::Cell;
use std::panic;
use std::sync::Once;

thread_local! {
    static SEEN: Cell<u32> = const { Cell::new(0) };
}

/// Counts the panics of this thread, and prints how to run a failed seed again.
pub struct PanicCounter {
    seed: u64,
    before: u32,
}

impl PanicCounter {
    pub fn new(seed: u64) -> PanicCounter {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let printed = panic::take_hook();
            panic::set_hook(Box::new(move |panicked| {
                SEEN.set(SEEN.get() + 1);
                printed(panicked);
            }));
        });
        PanicCounter { seed, before: SEEN.get() }
    }

    /// # Panics
    /// If a task panicked.
    pub fn assert_none(&self) {
        assert_eq!(SEEN.get(), self.before, "a task panicked; its message is above");
    }
}

impl Drop for PanicCounter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "failed with seed {}; once more: TANDEM_VIRTUAL_SEED={} tools/test virtual_time",
                self.seed, self.seed
            );
        }
    }
}
