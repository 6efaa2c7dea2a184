//! The limits that apply both to compiling a script and to running it.

use std::cell::Cell;
use std::time::Duration;

/// The default limit on a script's processor time. The rest of a second is left for the
/// instructions between two checks and for freeing the script's memory.
pub const DEFAULT_SCRIPT_TIME: Duration = Duration::from_millis(400);

thread_local! {
    static TIME_MAX: Cell<Duration> = const { Cell::new(DEFAULT_SCRIPT_TIME) };
}

/// Processor time for all attempts of one script.
pub fn time_max() -> Duration {
    TIME_MAX.get()
}

/// Sets [`time_max`] for the scripts that run on this thread.
pub fn set_time_max(time: Duration) {
    TIME_MAX.set(time);
}

/// Applies separately to Lua's heap, the reply, the written values and the undeclared keys.
pub const BYTES_MAX: usize = 64 << 20;
