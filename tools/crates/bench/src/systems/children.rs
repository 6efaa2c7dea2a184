//! The child processes that a run starts in addition to the cluster, and kills at its end.

use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, anyhow};

/// All these processes. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct Children(Arc<Mutex<Vec<Child>>>);

impl Children {
    fn lock(&self) -> MutexGuard<'_, Vec<Child>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a process; returns its PID.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start(&self, command: &mut Command) -> Result<u32> {
        let program = command.get_program().display().to_string();
        let child = command.spawn().with_context(|| format!("starting {program}"))?;
        let pid = child.id();
        self.lock().push(child);
        Ok(pid)
    }

    /// Starts a process and returns its standard output. Its standard input closes when this
    /// process exits.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start_piped(&self, command: &mut Command) -> Result<ChildStdout> {
        let pid = self.start(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
        let output =
            self.lock().iter_mut().rfind(|it| it.id() == pid).and_then(|it| it.stdout.take());
        output.context("the process has no stdout")
    }

    /// Checks that process `pid` is still running.
    ///
    /// # Errors
    /// The process has exited.
    pub fn check(&self, pid: u32) -> Result<()> {
        let mut children = self.lock();
        let child = children.iter_mut().find(|it| it.id() == pid);
        let child = child.context("it was never started")?;
        match child.try_wait().context("checking a process")? {
            None => Ok(()),
            Some(status) => Err(anyhow!("the process exited unexpectedly: {status}")),
        }
    }

    /// Kills all processes and waits until they have exited.
    ///
    /// # Errors
    /// A process cannot be killed.
    pub fn stop(&self) -> Result<()> {
        for mut child in self.lock().drain(..) {
            // A child that has already exited only has to be reaped.
            if child.try_wait().context("checking a process")?.is_none() {
                child.kill().with_context(|| format!("killing process {}", child.id()))?;
                child.wait().with_context(|| format!("waiting for process {}", child.id()))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: no process outlives its run.
    //! Method: a shell that blocks forever, and one that exits immediately.

    use super::*;

    #[test]
    fn processes_end_with_the_run() {
        let children = Children::default();
        let mut waits = Command::new("sh");
        waits.args(["-c", "exec tail -f /dev/null"]).stdin(Stdio::null());
        let pid = children.start(&mut waits).expect("a shell");
        children.start(Command::new("sh").args(["-c", "exit 3"])).expect("a shell");
        children.check(pid).expect("it waits");
        children.stop().expect("killed");
        assert!(!std::path::Path::new(&format!("/proc/{pid}")).exists());
        children.check(pid).expect_err("it is gone");
    }
}
