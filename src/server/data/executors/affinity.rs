//! Runs an executor on the CPU of its worker.
//!
//! The two take turns for each exchange of a script. The kernel would wake each on an idle CPU,
//! which takes longer than the command: on two virtual cores, BullMQ then ran 2.3 times fewer jobs.
//! All of this is an optimization, so its errors are ignored.

use std::cell::Cell;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::LazyLock;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_getcpu, sched_setaffinity};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

/// A worker blocks for this long at most. An executor that computes for longer gets its own CPU.
const ANSWER_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 300_000 };

/// After this time, the worker's other tasks run before the next exchange.
const TURN_TIME_MAX: Span = Span::from_millis(1);

thread_local! {
    /// The CPU to which a turn has pinned this thread.
    static PINNED: Cell<Option<usize>> = const { Cell::new(None) };
    /// All runs share this, because one starts as soon as another has ended.
    static TURNS_END: Cell<Time> = const { Cell::new(Time(0)) };
}

/// Ends the turn and lets the runtime read its sockets, if the turns have used up their time.
pub async fn yield_if_due(turn: &mut Option<Turn>) {
    if are_turns_over() {
        *turn = None;
        tokio::task::yield_now().await;
        TURNS_END.set(clock::now() + TURN_TIME_MAX);
    }
}

pub fn are_turns_over() -> bool {
    clock::now() >= TURNS_END.get()
}

/// While this exists, a worker exchanges messages with one executor, and runs no other task.
pub struct Turn {
    allowed: CpuSet,
}

impl Turn {
    /// Blocks until `socket` has an answer, or for a short time.
    pub fn has_answer(&self, socket: impl AsFd) -> bool {
        is_readable(socket.as_fd(), ANSWER_TIMEOUT)
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        unpin_worker();
    }
}

/// A worker calls this before it starts a thread for an effect, which would inherit its affinity.
pub fn unpin_worker() {
    PINNED.take().into_iter().for_each(unpin);
}

/// The thread of an executor that runs scripts.
pub struct ExecutorThread {
    id: Pid,
    /// The only CPU on which it may run, if it is pinned.
    cpu: Option<usize>,
}

impl ExecutorThread {
    pub fn new(id: Pid) -> ExecutorThread {
        ExecutorThread { id, cpu: None }
    }

    /// Pins both threads to the current CPU, unless the worker has CPUs of its own.
    pub fn start_turn(&mut self, pidfd: impl AsFd) -> Option<Turn> {
        let cpu = sched_getcpu();
        let allowed = cpus_of_process().filter(has_cpus)?;
        if cpu >= CpuSet::MAX_CPU || sched_setaffinity(None, &only(cpu)).is_err() {
            return None;
        }
        PINNED.set(Some(cpu));
        if self.cpu != Some(cpu) {
            self.cpu = self.set_affinity(pidfd.as_fd(), &only(cpu)).then_some(cpu);
        }
        Some(Turn { allowed })
    }

    /// Ends a turn in which the executor is still computing, and lets it use any CPU.
    pub fn release(&mut self, pidfd: impl AsFd, turn: Turn) {
        self.set_affinity(pidfd.as_fd(), &turn.allowed);
        self.cpu = None;
    }

    /// Another thread may have the ID of an executor that has exited.
    fn set_affinity(&self, pidfd: BorrowedFd<'_>, cpus: &CpuSet) -> bool {
        !is_readable(pidfd, Timespec::default()) && sched_setaffinity(Some(self.id), cpus).is_ok()
    }
}

/// Undoes the pinning of this thread, but no change that an operator has made meanwhile.
fn unpin(cpu: usize) {
    // The kernel remembers a narrower mask, and applies it even if the cpuset grows later.
    static ALL: LazyLock<CpuSet> = LazyLock::new(|| {
        let mut cpus = CpuSet::new();
        (0..CpuSet::MAX_CPU).for_each(|cpu| cpus.set(cpu));
        cpus
    });
    if has_cpus(&only(cpu)) {
        let _ = sched_setaffinity(None, &ALL);
        // The process's mask may change between the read and the write.
        for _ in 0..2 {
            let Some(allowed) = cpus_of_process().filter(|it| !has_cpus(it)) else { break };
            let _ = sched_setaffinity(None, &allowed);
        }
    }
}

/// The mask of the main thread, which is never pinned.
fn cpus_of_process() -> Option<CpuSet> {
    static MAIN_THREAD: LazyLock<Pid> = LazyLock::new(rustix::process::getpid);
    sched_getaffinity(Some(*MAIN_THREAD)).ok()
}

fn has_cpus(cpus: &CpuSet) -> bool {
    sched_getaffinity(None).is_ok_and(|own| own == *cpus)
}

fn only(cpu: usize) -> CpuSet {
    let mut cpus = CpuSet::new();
    cpus.set(cpu);
    cpus
}

fn is_readable(file: BorrowedFd<'_>, timeout: Timespec) -> bool {
    poll(&mut [PollFd::new(&file, PollFlags::IN)], Some(&timeout)).is_ok_and(|count| count > 0)
}
