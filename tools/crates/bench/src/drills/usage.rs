//! The CPU time and the memory of a process, from /proc.

use anyhow::{Context, Result};
use tandem_local::Process;
use tandem_local::stats::hundredth;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

/// Measures the CPU usage of some processes from its creation on.
pub struct CpuMeter {
    begun: Time,
    before: Vec<(Process, Span)>,
}

impl CpuMeter {
    pub fn start(processes: &[Process]) -> Result<CpuMeter> {
        let before = processes.iter().map(|it| Ok((*it, cpu_time(it.pid)?)));
        Ok(CpuMeter { before: before.collect::<Result<_>>()?, begun: clock::now() })
    }

    /// The usage of each process so far, in percent of a core.
    pub fn percent(&self) -> Result<Vec<(Process, f64)>> {
        let elapsed = clock::now().since(self.begun);
        let usage = |&(process, before): &(Process, Span)| {
            let spent = cpu_time(process.pid)?.0.saturating_sub(before.0);
            Ok((process, hundredth(100.0 * spent as f64 / elapsed.0 as f64)))
        };
        self.before.iter().map(usage).collect()
    }
}

/// The CPU time of all threads of a process.
fn cpu_time(pid: i32) -> Result<Span> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).context("listing threads")?;
    let mut sum = 0;
    for thread in threads {
        let text = std::fs::read_to_string(thread?.path().join("schedstat"))?;
        sum += text.split(' ').next().unwrap_or_default().parse::<u64>()?;
    }
    Ok(Span(sum))
}

/// The resident bytes of a process that no file backs, which excludes the page cache. `None` if the
/// process has exited.
pub fn anonymous_rss(pid: i32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|it| it.strip_prefix("RssAnon:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}
