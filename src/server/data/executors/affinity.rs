//! Runs an executor on the CPU of its worker.
//!
//! The two take turns for each command of a script. The kernel would wake each on an idle CPU,
//! which takes longer than the command: on two virtual cores, BullMQ then ran 2.3 times fewer jobs.
//! All of this is an optimization, so its errors are ignored.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::LazyLock;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_getcpu, sched_setaffinity};

/// A worker blocks for this long at most. An executor that computes for longer gets its own CPU.
const ANSWER_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 300_000 };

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

    /// Calls `send` while both threads are pinned to the current CPU. If that returns true, blocks
    /// until `socket` has the answer, or for a short time.
    pub fn take_turn(&mut self, pidfd: impl AsFd, socket: impl AsFd, send: impl FnOnce() -> bool) {
        let cpu = sched_getcpu();
        // An operator may have given the worker CPUs of its own.
        let Some(allowed) = cpus_of_process().filter(has_cpus) else { return };
        if cpu >= CpuSet::MAX_CPU || sched_setaffinity(None, &only(cpu)).is_err() {
            return;
        }
        if self.cpu != Some(cpu) {
            self.cpu = self.set_affinity(pidfd.as_fd(), &only(cpu)).then_some(cpu);
        }
        let has_answered = send() && is_readable(socket.as_fd(), ANSWER_TIMEOUT);
        // The threads and processes that the worker starts would inherit its affinity.
        unpin(cpu);
        if !has_answered {
            self.set_affinity(pidfd.as_fd(), &allowed);
            self.cpu = None;
        }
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
