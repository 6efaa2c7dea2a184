//! Finds the descendants of this process through /proc.
//!
//! This process is a child subreaper: it adopts every orphan below it. A process therefore remains
//! a descendant whatever process group or session it moves to, and whichever of its ancestors exit.

use std::collections::{BTreeMap, BTreeSet};
use std::{fs, io};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, getpid, kill_process, set_child_subreaper};

/// The fields of /proc/PID/stat that locate a process in the process tree.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct ProcStat {
    pub id: i32,
    pub parent: i32,
    group: i32,
    /// 0 if the session began in another PID namespace.
    session: i32,
    /// In clock ticks since boot. With `id`, it identifies the process.
    pub started: u64,
    /// The mask of ignored signals.
    ignored: u64,
}

impl ProcStat {
    pub fn ignores(&self, signal: Signal) -> bool {
        self.ignored & (1 << (signal.as_raw() - 1)) != 0
    }

    pub fn signal(&self, signal: Signal) {
        // It may have exited or may belong to another user; `DescendantProcesses::kill` reports the
        // latter.
        let _ = Pid::from_raw(self.id).map(|id| kill_process(id, signal));
    }
}

/// The processes that this process starts from now on, and all that those start.
pub struct DescendantProcesses {
    /// Children of the program that this process replaced by `exec`. They do not count.
    inherited: Vec<ProcStat>,
}

impl DescendantProcesses {
    /// Makes this process a child subreaper.
    ///
    /// # Errors
    /// /proc is missing or belongs to another PID namespace, or `prctl` failed.
    pub fn track() -> io::Result<DescendantProcesses> {
        let own = getpid();
        if !fs::read_link("/proc/self").is_ok_and(|it| it.as_os_str() == &*own.to_string()) {
            return Err(io::Error::other("/proc is not mounted for this PID namespace"));
        }
        set_child_subreaper(Some(own))?;
        let mut descendants = DescendantProcesses { inherited: Vec::new() };
        descendants.inherited = descendants.list()?;
        Ok(descendants)
    }

    /// Whether there is no descendant, not even one that has exited and is not reaped yet.
    ///
    /// # Errors
    /// /proc cannot be read.
    pub fn is_empty(&self) -> io::Result<bool> {
        Ok(self.list()?.is_empty())
    }

    /// Whether a descendant is in `session`; see `own_session`.
    ///
    /// # Errors
    /// /proc cannot be read.
    pub fn any_in(&self, session: UnixSessionId) -> io::Result<bool> {
        Ok(self.list()?.iter().any(|it| it.session == session.0))
    }

    /// Repeats a signal from the terminal for the children of `parent` that have left this
    /// process's group, and for the other members of their groups. Of the children in other
    /// sessions, only `command` counts: the others are daemons.
    ///
    /// # Errors
    /// /proc cannot be read.
    pub fn signal_other_groups(
        &self,
        signal: Signal,
        parent: Pid,
        command: Option<Pid>,
    ) -> io::Result<()> {
        let (own, all) = (own_process()?, self.list()?);
        let groups: BTreeSet<i32> = all
            .iter()
            .filter(|it| it.parent == parent.as_raw_pid() && it.group != own.group)
            .filter(|it| it.session == own.session || Pid::from_raw(it.id) == command)
            .map(|it| it.group)
            .collect();
        for process in all.iter().filter(|it| groups.contains(&it.group)) {
            process.signal(signal);
            process.signal(Signal::CONT);
        }
        Ok(())
    }

    /// Sends SIGKILL to all descendants, until none has appeared since the last pass.
    ///
    /// # Errors
    /// /proc cannot be read, or a descendant belongs to another user. The others are killed.
    pub fn kill(&self) -> io::Result<()> {
        let (mut seen, mut refused) = (BTreeSet::new(), None);
        loop {
            let mut has_killed = false;
            for process in self.list()?.iter().filter(|it| seen.insert((it.id, it.started))) {
                match Pid::from_raw(process.id).map(|id| kill_process(id, Signal::KILL)) {
                    Some(Err(Errno::PERM)) => refused = Some(process.id),
                    _ => has_killed = true,
                }
            }
            if !has_killed {
                let error = |id| io::Error::other(format!("process {id} belongs to another user"));
                return refused.map_or(Ok(()), |id| Err(error(id)));
            }
        }
    }

    /// All descendants, parents before their children.
    pub(super) fn list(&self) -> io::Result<Vec<ProcStat>> {
        let mut children: BTreeMap<i32, Vec<ProcStat>> = BTreeMap::new();
        for entry in fs::read_dir("/proc")? {
            let Some(id) = entry?.file_name().to_str().and_then(|it| it.parse().ok()) else {
                continue;
            };
            let stat = match fs::read(format!("/proc/{id}/stat")) {
                Ok(stat) => stat,
                Err(error) if super::is_gone(&error) => continue,
                // /proc is mounted with `hidepid`.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => continue,
                Err(error) => return Err(error),
            };
            if let Some(process) = parse(id, &stat).filter(|it| !self.is_inherited(it)) {
                children.entry(process.parent).or_default().push(process);
            }
        }
        let mut found = children.remove(&getpid().as_raw_pid()).unwrap_or_default();
        let mut next = 0;
        while let Some(parent) = found.get(next) {
            found.extend(children.remove(&parent.id).unwrap_or_default());
            next += 1;
        }
        Ok(found)
    }

    fn is_inherited(&self, process: &ProcStat) -> bool {
        self.inherited.iter().any(|it| (it.id, it.started) == (process.id, process.started))
    }
}

/// A session ID, as shown in /proc.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct UnixSessionId(i32);

/// The session of this process.
///
/// # Errors
/// /proc cannot be read.
pub fn own_session() -> io::Result<UnixSessionId> {
    Ok(UnixSessionId(own_process()?.session))
}

fn own_process() -> io::Result<ProcStat> {
    let own = parse(getpid().as_raw_pid(), &fs::read("/proc/self/stat")?);
    own.ok_or_else(|| io::Error::other("cannot parse /proc/self/stat"))
}

/// Parses /proc/PID/stat. The name in parentheses may contain any bytes.
fn parse(id: i32, stat: &[u8]) -> Option<ProcStat> {
    let name_end = stat.iter().rposition(|&byte| byte == b')')?;
    let mut fields = std::str::from_utf8(&stat[name_end + 1..]).ok()?.split_ascii_whitespace();
    Some(ProcStat {
        id,
        parent: fields.nth(1)?.parse().ok()?,
        group: fields.next()?.parse().ok()?,
        session: fields.next()?.parse().ok()?,
        started: fields.nth(15)?.parse().ok()?,
        ignored: fields.nth(10)?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    //! Goal: no process name hides a process. Method: a line of /proc with an awkward name.

    use super::*;

    #[test]
    fn a_name_may_contain_any_bytes() {
        let stat = b"7 (a) \xff (b) S 1 2 3 0 -1 4194304 90 0 0 0 0 0 0 0 20 0 1 0 4711 5 6 \
                     0 0 0 0 0 0 0 0 6 0\n";
        let expected =
            ProcStat { id: 7, parent: 1, group: 2, session: 3, started: 4711, ignored: 6 };
        assert_eq!(parse(7, stat), Some(expected));
    }
}
