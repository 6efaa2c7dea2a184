//! Reaps orphaned processes. This process is the init of its PID namespace and inherits them; as
//! zombies they would stay in their process group forever.
//!
//! `wait` for any child would take exit statuses from other threads. Only contenders run in other
//! sessions, so the session identifies their descendants.

use anyhow::{Context, Result};
use rustix::process::{Pid, WaitOptions, waitpid};

/// Reaps the exited children in other sessions, except the `contenders` themselves.
///
/// # Errors
/// The list of processes cannot be read.
pub fn reap(contenders: &[Pid]) -> Result<()> {
    let own = session("self").context("reading this process's session")?;
    for entry in std::fs::read_dir("/proc").context("listing the processes")? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let Some(process) = name.parse().ok().and_then(Pid::from_raw) else { continue };
        if !contenders.contains(&process) && session(&name).is_some_and(|it| it != own) {
            // Fails for a process that is not a child.
            let _ = waitpid(Some(process), WaitOptions::NOHANG);
        }
    }
    Ok(())
}

/// The session of a process; 0 if its leader is outside the namespace.
fn session(process: &str) -> Option<u32> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The name is followed by the state, the parent, the group and the session.
    stat.rsplit_once(") ")?.1.split(' ').nth(3)?.parse().ok()
}
