//! The limits on a script's processor time and memory.
//!
//! The interpreter's hook checks the budget before every function call and every few instructions,
//! and library functions check it inside their loops. An exceeded limit is sticky: every later
//! check fails too, so `pcall` and coroutines cannot continue the script.

use std::cell::Cell;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::TRANSACTION_KEYS_MAX;

use crate::commands::scripts::limits::{BYTES_MAX, time_max};
use crate::resp::reply::RespReply;

/// Replies are written and dropped recursively.
pub const REPLY_DEPTH_MAX: usize = 128;

/// Keys that are not in `KEYS`. Each may cost a round trip and a restart.
pub const UNDECLARED_KEYS_MAX: usize = TRANSACTION_KEYS_MAX;

/// A heap limit, and the interval between checks that is safe with it.
///
/// One instruction takes time in proportion to its operands, for example a comparison of two long
/// strings. The product of both fields therefore bounds the time between two checks. A script
/// starts in the small tier, and restarts in the large tier if it needs more memory.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ScriptHeapTier {
    pub heap_bytes: usize,
    pub instructions_per_check: u32,
}

impl ScriptHeapTier {
    pub const SMALL: ScriptHeapTier =
        ScriptHeapTier { heap_bytes: BYTES_MAX / 8, instructions_per_check: 8 };
    pub const LARGE: ScriptHeapTier =
        ScriptHeapTier { heap_bytes: BYTES_MAX, instructions_per_check: 1 };
}

/// Why an attempt was stopped.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ScriptStopReason {
    /// The script needs keys that the transaction has not read.
    MissingKeys,
    Exceeded(ScriptLimit),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ScriptLimit {
    Time,
    Memory,
    ReplyBytes,
    ReplyDepth,
    WrittenBytes,
    UndeclaredKeys,
}

impl ScriptLimit {
    pub fn reply(self) -> RespReply {
        let (milliseconds, mebibytes) = (time_max().as_millis(), BYTES_MAX >> 20);
        let cause = match self {
            ScriptLimit::Time => format!("ran for too long (over {milliseconds} ms of CPU time)"),
            ScriptLimit::Memory => format!("needs over {mebibytes} MiB of memory"),
            ScriptLimit::ReplyBytes => format!("returned a reply of over {mebibytes} MiB"),
            ScriptLimit::ReplyDepth => {
                format!("returned a reply nested over {REPLY_DEPTH_MAX} levels deep")
            }
            ScriptLimit::WrittenBytes => format!("wrote over {mebibytes} MiB"),
            ScriptLimit::UndeclaredKeys => format!(
                "reads too many keys that are not in KEYS (over {UNDECLARED_KEYS_MAX} keys or \
                 {mebibytes} MiB)"
            ),
        };
        RespReply::error(format!("ERR the script {cause}; its writes were not applied"))
    }
}

/// The budget of the attempt that runs in one interpreter.
pub struct ScriptBudget {
    heap_bytes: usize,
    /// On the thread's processor clock, so that a busy or paused machine fails no script.
    deadline: Cell<Duration>,
    /// Reading the processor clock is a system call. The deadline cannot pass before this reading
    /// of the cheap clock, in nanoseconds.
    earliest_deadline: Cell<u64>,
    stop: Cell<Option<ScriptStopReason>>,
}

impl ScriptBudget {
    pub fn new(tier: ScriptHeapTier) -> ScriptBudget {
        ScriptBudget {
            heap_bytes: tier.heap_bytes,
            deadline: Cell::default(),
            earliest_deadline: Cell::default(),
            stop: Cell::default(),
        }
    }

    /// Starts an attempt, which ends at this reading of the thread's processor clock.
    pub fn start(&self, deadline: Duration) {
        self.deadline.set(deadline);
        self.earliest_deadline.set(0);
        self.stop.set(None);
    }

    /// Fails if the attempt is stopped or its time is used up.
    pub fn check(&self) -> mlua::Result<()> {
        if let Some(stop) = self.stop.get() {
            return Err(self.stop(stop));
        }
        let now = clock::now().0;
        if now >= self.earliest_deadline.get() {
            let left = self.deadline.get().saturating_sub(clock::thread_time());
            if left.is_zero() {
                return Err(self.exceed(ScriptLimit::Time));
            }
            self.earliest_deadline.set(now + left.as_nanos() as u64);
        }
        Ok(())
    }

    /// Like `check`, and also fails if so many bytes do not fit into the heap.
    pub fn check_bytes(&self, bytes: usize) -> mlua::Result<()> {
        if bytes > self.heap_bytes {
            return Err(self.exceed(ScriptLimit::Memory));
        }
        self.check()
    }

    /// Stops the attempt, and returns the error that unwinds the script. The first reason counts.
    pub fn stop(&self, stop: ScriptStopReason) -> mlua::Error {
        self.stop.set(self.stop.get().or(Some(stop)));
        mlua::Error::runtime("the script was stopped")
    }

    pub fn exceed(&self, limit: ScriptLimit) -> mlua::Error {
        self.stop(ScriptStopReason::Exceeded(limit))
    }

    pub fn stopped(&self) -> Option<ScriptStopReason> {
        self.stop.get()
    }
}
