//! Measures the CPU time of the servers and of the load generator.
//!
//! The source is `/proc/PID/stat`. Unlike `schedstat`, it includes threads that have exited and
//! child processes that were reaped, such as the rewrite of an append-only file.

use std::time::Duration;

use anyhow::{Context, Result};
use tandem_local::stats::hundredth;
use tandem_local::{Process, Testbed};
use tandem_os::clock;
use tandem_protocol::time::Time;

/// The unit of the times in `/proc/PID/stat`: Linux's `USER_HZ` is 100.
const TICK: Duration = Duration::from_millis(10);

/// The user and system time that was used during a period.
#[derive(Clone, Copy, Debug)]
pub struct CpuUsage {
    pub servers: Duration,
    /// This process, and the programs that it has run to their end.
    pub client: Duration,
    pub elapsed: Duration,
}

/// A measurement in progress.
#[derive(Debug)]
pub struct CpuMeter<'a> {
    processes: &'a [u32],
    servers: Duration,
    client: Duration,
    started: Time,
}

impl<'a> CpuMeter<'a> {
    /// Starts to measure the server-side `processes`.
    ///
    /// # Errors
    /// A process has exited.
    pub fn start(processes: &'a [u32]) -> Result<CpuMeter<'a>> {
        let (servers, client) = (cpu_time(processes)?, cpu_time(&[std::process::id()])?);
        Ok(CpuMeter { processes, servers, client, started: clock::now() })
    }

    /// The usage since the start.
    ///
    /// # Errors
    /// A process has exited.
    pub fn stop(self) -> Result<CpuUsage> {
        let end = CpuMeter::start(self.processes)?;
        Ok(CpuUsage {
            servers: end.servers.saturating_sub(self.servers),
            client: end.client.saturating_sub(self.client),
            elapsed: end.started.since(self.started).into(),
        })
    }
}

/// The total CPU time of `processes` since they started.
pub fn cpu_time(processes: &[u32]) -> Result<Duration> {
    let of_process = |pid: &u32| {
        let path = format!("/proc/{pid}/stat");
        let stat = std::fs::read_to_string(&path).with_context(|| format!("reading {path}"))?;
        time_in(&stat).with_context(|| format!("{path} has no CPU times"))
    };
    processes.iter().map(of_process).sum()
}

/// The sum of `utime`, `stime`, `cutime` and `cstime`, which are fields 14 to 17 in proc(5).
fn time_in(stat: &str) -> Option<Duration> {
    // Field 2 is the name in parentheses, which may contain any character.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    fields.get(11..15)?.iter().map(|it| Some(TICK * it.parse::<u32>().ok()?)).sum()
}

/// The usage of each process of a cluster for the next `length`, in percent of a core. An idle
/// process uses less than a tick, so this reads `schedstat`, which counts nanoseconds.
pub async fn percent_during(testbed: &Testbed, length: Duration) -> Result<Vec<(Process, f64)>> {
    let processes = testbed.cluster.processes()?;
    let before: Vec<u64> = processes.iter().map(running_ns).collect::<Result<_>>()?;
    let begun = clock::now();
    tokio::time::sleep(length).await;
    let elapsed = clock::now().since(begun);
    let usage = |(process, before): (Process, u64)| {
        let spent = running_ns(&process)?.saturating_sub(before);
        Ok((process, hundredth(100.0 * spent as f64 / elapsed.0 as f64)))
    };
    processes.into_iter().zip(before).map(usage).collect()
}

fn running_ns(process: &Process) -> Result<u64> {
    let mut sum = 0;
    for thread in std::fs::read_dir(format!("/proc/{}/task", process.pid))? {
        let text = std::fs::read_to_string(thread?.path().join("schedstat"))?;
        sum += text.split(' ').next().unwrap_or_default().parse::<u64>()?;
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    //! Goal: CPU time includes the kernel and child processes, and is never guessed.
    //! Method: an excerpt of /proc/PID/stat, this process, and a process that cannot exist.

    use super::*;

    #[test]
    fn cpu_time_is_read_from_stat() {
        let stat = "31612 (a) b) S 31514 31514 23927 0 -1 4194560 1586 160 8 0 23 26 1 2 20 0 7";
        assert_eq!(time_in(stat), Some(Duration::from_millis(520)));
        assert_eq!(time_in("31612 (a) S 31514"), None);
        CpuMeter::start(&[std::process::id()]).and_then(CpuMeter::stop).expect("this process");
        CpuMeter::start(&[u32::MAX]).expect_err("no such process");
    }
}
