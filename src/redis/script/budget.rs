//! The limits on a script's processor time and memory.
//!
//! The interpreter's hook checks the budget before every function call and every few instructions,
//! and library functions check it inside their loops. A stop is sticky: every later check fails
//! too, so `pcall` and coroutines cannot continue the script.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tandem_os::clock;

use crate::commands::scripts::kill::KillFlag;
use crate::commands::scripts::limits::ScriptLimits;
use crate::commands::scripts::share::ScriptShare;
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

/// The slow scripts of a namespace take turns of this length.
const TIME_SLICE: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ScriptLimit {
    Time,
    Memory,
    SharedMemory,
    NamespaceMemory,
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
            ScriptLimit::NamespaceMemory => format!(
                "and the other running scripts of its namespace need over {mebibytes} MiB of \
                 memory (--resp-script-memory)"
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
    /// Reading the processor clock is a system call. Neither the deadline nor the end of the time
    /// slice can pass before this reading of the cheap clock, in nanoseconds.
    earliest_deadline: Cell<u64>,
    /// Only the scripts of a namespace have a share, and time slices.
    share: RefCell<Option<Arc<ScriptShare>>>,
    /// On the thread's processor clock.
    slice_end: Cell<Duration>,
    /// This script is one of `ScriptShare::slow_scripts`.
    is_slow: Cell<bool>,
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
            share: RefCell::default(),
            slice_end: Cell::new(Duration::MAX),
            is_slow: Cell::default(),
            large_heap: Cell::default(),
            has_medium_heap: Cell::default(),
            heap_bytes: Cell::default(),
            kill_flag: RefCell::default(),
            stop: RefCell::default(),
        }
    }
}

impl ScriptBudget {
    pub fn start(
        &self,
        limits: ScriptLimits,
        kill_flag: KillFlag,
        share: Option<Arc<ScriptShare>>,
    ) {
        let used = clock::thread_time();
        self.limits.set(limits);
        self.deadline.set(used + limits.time_max);
        self.slice_end.set(if share.is_some() { used + TIME_SLICE } else { Duration::MAX });
        self.schedule_check(used);
        self.kill_flag.replace(kill_flag);
        self.share.replace(share);
    }

    fn schedule_check(&self, used: Duration) {
        let left = self.deadline.get().min(self.slice_end.get()).saturating_sub(used);
        self.earliest_deadline.set(clock::now().0 + left.as_nanos() as u64);
    }

    /// Pauses for one slice of each other slow script of the namespace.
    fn end_slice(&self) {
        let Some(share) = &*self.share.borrow() else { return };
        share.slow_scripts.fetch_add((!self.is_slow.replace(true)).into(), Relaxed);
        let mut paused = 1;
        while paused < share.slow_scripts.load(Relaxed) && !self.kill_flag.borrow().is_set() {
            std::thread::sleep(TIME_SLICE);
            paused += 1;
        }
        self.slice_end.set(clock::thread_time() + TIME_SLICE);
    }

    fn release(&self) {
        let (heap, is_slow) = (self.large_heap.take(), self.is_slow.take());
        let share = self.share.take();
        if heap > 0 {
            LARGE_HEAPS.fetch_sub(heap, Relaxed);
        }
        if let Some(share) = share.filter(|_| heap > 0 || is_slow) {
            share.large_heaps.fetch_sub(heap, Relaxed);
            share.slow_scripts.fetch_sub(is_slow.into(), Relaxed);
        }
    }

    /// Ends the script, and returns why it was stopped, if it was.
    pub fn finish(&self) -> Option<Abort> {
        self.release();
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
        if clock::now().0 >= self.earliest_deadline.get() {
            let used = clock::thread_time();
            if used >= self.deadline.get() {
                return Err(self.exceed(ScriptLimit::Time));
            }
            if used >= self.slice_end.get() {
                self.end_slice();
            }
            self.schedule_check(used);
        }
        Ok(())
    }

    /// Like `check`, and also fails if so many bytes do not fit into the heap.
    pub fn check_bytes(&self, bytes: usize) -> mlua::Result<()> {
        if bytes > self.bytes_max() {
            return Err(self.exceed(ScriptLimit::Memory));
        }
        self.check()?;
        self.count_heap(self.heap_bytes.get() + bytes)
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
            self.has_medium_heap.set(MEDIUM_HEAPS.try_update(Relaxed, Relaxed, add).is_ok());
        }
        self.has_medium_heap.get()
    }

    /// Sets this interpreter's share of `LARGE_HEAPS`.
    fn count_heap(&self, bytes: usize) -> mlua::Result<()> {
        let heap = bytes - bytes % SMALL_HEAP_BYTES_MAX;
        let before = self.large_heap.replace(heap);
        if heap == before {
            return Ok(());
        }
        // The addition wraps around, so it also subtracts.
        let others = |sum: &AtomicUsize| sum.fetch_add(heap.wrapping_sub(before), Relaxed) - before;
        let in_sidecar = others(&LARGE_HEAPS);
        let in_namespace = self.share.borrow().as_ref().map_or(0, |it| others(&it.large_heaps));
        if heap > before && in_namespace > 0 && in_namespace + heap > self.bytes_max() {
            Err(self.exceed(ScriptLimit::NamespaceMemory))
        } else if heap > before && in_sidecar + heap > self.bytes_max().saturating_mul(2) {
            Err(self.exceed(ScriptLimit::SharedMemory))
        } else {
            Ok(())
        }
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
        self.release();
        MEDIUM_HEAPS.fetch_sub(self.has_medium_heap.get().into(), Relaxed);
    }
}

fn unwinding() -> mlua::Error {
    mlua::Error::runtime("the script was stopped")
}
