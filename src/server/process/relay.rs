//! Delivers a signal to all descendants, so that each of them receives it once.
//!
//! Many programs take a second signal as "quit now", and many wrappers forward signals to their
//! children. So a process is signalled only if its parent will not do that: the parent is this
//! process, has exited, or is a shell, which runs no trap until its foreground command has exited.

use std::collections::BTreeSet;
use std::{fs, io};

use rustix::process::{Signal, getpid};

use super::descendants::{DescendantProcesses, ProcStat};

const SHELLS: [&str; 8] = ["sh", "ash", "bash", "busybox", "dash", "ksh", "mksh", "zsh"];

/// A signal that is being delivered to the descendants.
pub struct SignalForwarder {
    signal: Signal,
    /// The PID and start time of each process that was signalled.
    reached: BTreeSet<(i32, u64)>,
}

impl SignalForwarder {
    /// Sends the signal, and resumes stopped processes so that they can handle it.
    ///
    /// # Errors
    /// /proc cannot be read.
    pub fn start(descendants: &DescendantProcesses, signal: Signal) -> io::Result<SignalForwarder> {
        let mut relay = SignalForwarder { signal, reached: BTreeSet::new() };
        relay.reach_orphans(descendants)?;
        descendants.list()?.iter().for_each(|it| it.signal(Signal::CONT));
        Ok(relay)
    }

    /// Signals the processes that were adopted since the last call. Adoption raises no SIGCHLD, so
    /// this has to be called periodically.
    ///
    /// # Errors
    /// /proc cannot be read.
    pub fn reach_orphans(&mut self, descendants: &DescendantProcesses) -> io::Result<()> {
        let own = getpid().as_raw_pid();
        // Only shells that are signalled in this pass: later commands belong to their traps.
        let mut shells: Vec<ProcStat> = Vec::new();
        let mut targets = Vec::new();
        for process in descendants.list()? {
            let is_due =
                process.parent == own || shells.iter().any(|it| is_in_foreground(&process, it));
            if is_due && self.reached.insert((process.id, process.started)) {
                shells.extend(is_shell(&process).then_some(process));
                targets.push(process);
            }
        }
        targets.iter().for_each(|it| it.signal(self.signal));
        Ok(())
    }
}

fn is_shell(process: &ProcStat) -> bool {
    let program = fs::read_link(format!("/proc/{}/exe", process.id)).unwrap_or_default();
    SHELLS.iter().any(|shell| program.ends_with(shell))
}

/// A shell starts background commands with SIGINT ignored. If the shell ignores SIGINT too, all of
/// its children count, because a second signal is better than none.
fn is_in_foreground(process: &ProcStat, shell: &ProcStat) -> bool {
    process.parent == shell.id && (!process.ignores(Signal::INT) || shell.ignores(Signal::INT))
}
