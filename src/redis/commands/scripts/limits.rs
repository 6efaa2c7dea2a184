//! The limits of scripts, which all threads of the process share.

use std::time::Duration;

use parking_lot::Mutex;

/// A backstop for scripts that never end. `SCRIPT KILL` is the usual way to end one.
pub const DEFAULT_SCRIPT_TIME: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
pub struct ScriptLimits {
    /// The processor time of one run of a script, and of compiling one.
    pub time_max: Duration,
    /// Applies separately to Lua's heap, to the buffer of a library function and to the reply.
    pub bytes_max: usize,
}

static LIMITS: Mutex<ScriptLimits> =
    Mutex::new(ScriptLimits { time_max: DEFAULT_SCRIPT_TIME, bytes_max: 1 << 30 });

impl ScriptLimits {
    /// The stricter of each limit.
    #[must_use]
    pub fn min(self, other: ScriptLimits) -> ScriptLimits {
        let time_max = self.time_max.min(other.time_max);
        ScriptLimits { time_max, bytes_max: self.bytes_max.min(other.bytes_max) }
    }

    pub fn current() -> ScriptLimits {
        *LIMITS.lock()
    }

    pub fn install(self) {
        *LIMITS.lock() = self;
    }
}
