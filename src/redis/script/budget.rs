//! The limits on a script's processor time and memory.
//!
//! The interpreter's hook checks the budget before every function call and every few instructions,
//! and library functions check it inside their loops. A stop is sticky: every later check fails
//! too, so `pcall` and coroutines cannot continue the script.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tandem_os::clock;

use crate::commands::scripts::kill::KillFlag;
use crate::commands::scripts::limits::ScriptLimits;
use crate::commands::transactional::Abort;
use crate::resp::reply::RespReply;

/// Replies are written and dropped recursively.
pub const REPLY_DEPTH_MAX: usize = 128;

/// A larger heap counts towards `LARGE_HEAPS`, in multiples of this size.
pub const SMALL_HEAP_BYTES_MAX: usize = 8 << 20;

/// The large heaps of all running scripts, each with the buffer or the reply that it is building.
/// Together they may take twice the limit of one script.
static LARGE_HEAPS: AtomicUsize = AtomicUsize::new(0);

/// Only so many interpreters may have a medium heap without a reservation, and keep it when idle.
const MEDIUM_HEAPS_MAX: usize = 32;

static MEDIUM_HEAPS: AtomicUsize = AtomicUsize::new(0);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ScriptLimit {
    Time,
    Memory,
    SharedMemory,
    ReplyBytes,
    ReplyDepth,
}

impl ScriptLimit {
    fn reply(self, ScriptLimits { time_max, bytes_max }: ScriptLimits) -> RespReply {
        let milliseconds = time_max.as_millis();
        let mebibytes = bytes_max >> 20;
        let cause = match self {
            ScriptLimit::Time => {
                format!("ran for too long (over {milliseconds} ms of CPU time; --resp-script-time)")
            }
            ScriptLimit::Memory => {
                format!("needs over {mebibytes} MiB of memory (--resp-script-memory)")
            }
            ScriptLimit::SharedMemory => format!(
                "and the other running scripts need over {} MiB of memory \
                 (twice --resp-script-memory)",
                2 * mebibytes
            ),
            ScriptLimit::ReplyBytes => {
                format!("returned a reply of over {mebibytes} MiB (--resp-script-memory)")
            }
            ScriptLimit::ReplyDepth => {
                format!("returned a reply nested over {REPLY_DEPTH_MAX} levels deep")
            }
        };
        RespReply::error(format!("ERR the script {cause}; its writes were not applied"))
    }
}

/// The budget of the script that runs in one interpreter.
pub struct ScriptBudget {
    limits: Cell<ScriptLimits>,
    /// On the thread's processor clock, so that a busy or paused machine fails no script.
    deadline: Cell<Duration>,
    /// Reading the processor clock is a system call. The deadline cannot pass before this reading
    /// of the cheap clock, in nanoseconds.
    earliest_deadline: Cell<u64>,
    /// This interpreter's share of `LARGE_HEAPS`.
    large_heap: Cell<usize>,
    /// This interpreter is one of `MEDIUM_HEAPS`.
    has_medium_heap: Cell<bool>,
    /// The size of the heap at the latest check.
    heap_bytes: Cell<usize>,
    kill_flag: RefCell<KillFlag>,
    stop: RefCell<Option<Abort>>,
}

impl Default for ScriptBudget {
    fn default() -> ScriptBudget {
        ScriptBudget {
            limits: Cell::new(ScriptLimits::current()),
            deadline: Cell::new(Duration::MAX),
            earliest_deadline: Cell::new(u64::MAX),
            large_heap: Cell::default(),
            has_medium_heap: Cell::default(),
            heap_bytes: Cell::default(),
            kill_flag: RefCell::default(),
            stop: RefCell::default(),
        }
    }
}

impl ScriptBudget {
    pub fn start(&self, limits: ScriptLimits, kill_flag: KillFlag) {
        self.limits.set(limits);
        self.deadline.set(clock::thread_time() + limits.time_max);
        self.earliest_deadline.set(clock::now().0 + limits.time_max.as_nanos() as u64);
        self.kill_flag.replace(kill_flag);
    }

    /// Ends the script, and returns why it was stopped, if it was.
    pub fn finish(&self) -> Option<Abort> {
        if let share @ 1.. = self.large_heap.take() {
            LARGE_HEAPS.fetch_sub(share, Relaxed);
        }
        self.stop.take()
    }

    pub fn bytes_max(&self) -> usize {
        self.limits.get().bytes_max
    }

    /// Fails if the script is stopped or killed, or its time is used up.
    pub fn check(&self) -> mlua::Result<()> {
        if self.is_stopped() {
            return Err(unwinding());
        }
        if self.kill_flag.borrow().is_set() {
            let error = "ERR Script killed by user with SCRIPT KILL; its writes were not applied";
            return Err(self.stop(Abort::Killed(RespReply::error(error))));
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
        if bytes > self.bytes_max() {
            return Err(self.exceed(ScriptLimit::Memory));
        }
        self.check()?;
        self.share(self.heap_bytes.get() + bytes)
    }

    /// Like `check_bytes` for the current size of the heap.
    pub fn check_heap(&self, bytes: usize) -> mlua::Result<()> {
        self.heap_bytes.set(0);
        self.check_bytes(bytes)?;
        self.heap_bytes.set(bytes);
        Ok(())
    }

    /// Whether this interpreter is, or can become, one of the few with a medium heap.
    pub fn allows_medium_heap(&self) -> bool {
        if !self.has_medium_heap.get() {
            let add = |count| (count < MEDIUM_HEAPS_MAX).then_some(count + 1);
            self.has_medium_heap.set(MEDIUM_HEAPS.fetch_update(Relaxed, Relaxed, add).is_ok());
        }
        self.has_medium_heap.get()
    }

    /// Sets this interpreter's share of `LARGE_HEAPS`.
    fn share(&self, bytes: usize) -> mlua::Result<()> {
        let share = bytes - bytes % SMALL_HEAP_BYTES_MAX;
        let old_share = self.large_heap.replace(share);
        if share != old_share {
            // The addition wraps around, so it also subtracts.
            let others = LARGE_HEAPS.fetch_add(share.wrapping_sub(old_share), Relaxed) - old_share;
            if share > old_share && others + share > self.bytes_max().saturating_mul(2) {
                return Err(self.exceed(ScriptLimit::SharedMemory));
            }
        }
        Ok(())
    }

    /// Stops the script, and returns the error that unwinds it. The first reason counts.
    pub fn stop(&self, abort: Abort) -> mlua::Error {
        self.stop.borrow_mut().get_or_insert(abort);
        unwinding()
    }

    pub fn exceed(&self, limit: ScriptLimit) -> mlua::Error {
        self.stop(Abort::ScriptLimit(limit.reply(self.limits.get())))
    }

    pub fn is_stopped(&self) -> bool {
        self.stop.borrow().is_some()
    }
}

impl Drop for ScriptBudget {
    fn drop(&mut self) {
        LARGE_HEAPS.fetch_sub(self.large_heap.get(), Relaxed);
        MEDIUM_HEAPS.fetch_sub(self.has_medium_heap.get().into(), Relaxed);
    }
}

fn unwinding() -> mlua::Error {
    mlua::Error::runtime("the script was stopped")
}
