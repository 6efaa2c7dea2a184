//! Runs a deployment under a steady load for hours, and checks that its resource usage levels off.
//!
//! Hosts 1 and 2 are killed in turn. Host 3, the sidecars and the archiver run throughout, because
//! a restart would hide a leak of memory. In a run of two hours, each window of the trend check
//! has one kill of each of the two hosts, so that the windows are comparable.

mod deployment;
mod sampler;
mod samples;
mod trend;
mod workloads;

use std::fs::File;
use std::io::Write;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, value_parser};
use tandem_local::stats::{ms, tenth};
use tandem_local::{ADMIN, Testbed, command};
use tandem_os::clock;
use tandem_protocol::time::Time;

use self::deployment::{Host, MEMORY_BUDGET_MIB};
use self::sampler::Sampler;
use self::samples::{Readings, Sample};
use self::trend::WINDOWS;
use self::workloads::{Applications, Workload};
use crate::harness::background::{StopSignal, alongside_each};
use crate::harness::redis::start_sidecar;
use crate::harness::timing::seconds_since;
use crate::harness::{BenchContext, Report, metrics};

const DURATION_MIN: Duration = Duration::from_secs(60);

/// The minimum leaves the cluster healthy for most of the time.
const KILL_INTERVAL_MIN: Duration = Duration::from_secs(20);
const KILL_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// The other intervals are fractions of the interval between kills: at its maximum, a sample is
/// taken every 10 s, a host is down for 20 s, and a session lasts a minute.
const SAMPLES_PER_KILL: u32 = 60;
const DOWNTIMES_PER_KILL: u32 = 30;
const SESSION_TTLS_PER_KILL: u32 = 10;

const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// Progress is printed after this many samples.
const PROGRESS_SAMPLES: usize = 12;

/// Run three hosts with queues, sessions, a cache, channels, the archiver and periodic kills:
/// memory, disk space and CPU time per operation do not rise in the second half, and SCAN costs the
/// same at the end as at the start.
#[derive(Args, Debug)]
pub struct Options {
    /// The length of the run. A host is killed every ten minutes, and more often in a shorter run.
    /// In a run of a few minutes, buffers are still filling, which fails the checks.
    #[arg(long, default_value = "2h", value_parser = duration)]
    duration: Duration,
    /// Jobs, sessions, cache lookups and messages per second, each. The default leaves two cores
    /// enough time for the recoveries.
    #[arg(long, default_value_t = 50, value_parser = value_parser!(u32).range(1..))]
    rate: u32,
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    let parsed = humantime::parse_duration(text).ok();
    parsed.filter(|it| *it >= DURATION_MIN).ok_or("expected a time of at least 1m, such as 2h")
}

impl Options {
    pub fn time_max(&self) -> Duration {
        self.duration + Duration::from_secs(600)
    }

    fn kill_interval(&self) -> Duration {
        (self.duration / (2 * WINDOWS as u32)).clamp(KILL_INTERVAL_MIN, KILL_INTERVAL_MAX)
    }
}

/// # Errors
/// A process exits, or the cluster does not recover from a kill.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let mut testbed = deployment::start_hosts(bench)?;
    let cluster = &testbed.cluster;
    let sidecars = [start_sidecar(cluster, "redis-1")?, start_sidecar(cluster, "redis-2")?];
    let applications = Applications {
        sidecars: &sidecars,
        session_ttl: options.kill_interval() / SESSION_TTLS_PER_KILL,
        rate: options.rate,
        operations: 0.into(),
        errors: 0.into(),
    };
    applications.prepare().context("filling the queues")?;
    // The archive reaches its retention within the first window.
    let archiver = deployment::start_archiver(bench, cluster, options.kill_interval())?;
    let path = cluster.directory().join("samples.jsonl");
    println!("The samples are written to {}", path.display());
    let mut soak = Soak {
        options,
        applications: &applications,
        sampler: Sampler::new(sidecars.each_ref().map(|it| it.process.id()), archiver),
        file: File::create(&path).with_context(|| format!("creating {}", path.display()))?,
        samples: Vec::new(),
        begun: clock::now(),
    };

    let begun = soak.begun;
    let work = |workload, stop: &StopSignal| applications.run(workload, begun, stop);
    let (counts, kills) = alongside_each(Workload::ALL, work, || soak.run(&mut testbed))?;
    testbed.until_healthy().context("after the last kill")?;

    let seconds = options.duration.as_secs_f64();
    let errors = applications.errors.load(Ordering::Relaxed);
    let mut report = metrics! { "kills": kills, "errors": errors };
    report.check(errors == 0, format!("{errors} operations failed"));
    for (workload, count) in Workload::ALL.into_iter().zip(counts) {
        report.metric(&format!("{}_per_s", workload.name()), tenth(count as f64 / seconds));
    }
    let memory = soak.samples.iter().flat_map(|sample| &sample.memory_mib);
    let of_servers = memory.filter(|(name, _)| name.starts_with("server")).map(|(_, mib)| *mib);
    let peak_mib = of_servers.fold(0.0, f64::max);
    report.check(peak_mib <= MEMORY_BUDGET_MIB as f64, format!("a server used {peak_mib} MiB"));
    let mut verify = testbed.cluster.client(ADMIN);
    verify.args(["admin", "verify-backup"]).arg(testbed.cluster.directory().join("archive"));
    bench.children.stop()?;
    if let Err(error) = command::run(&mut verify) {
        report.check(false, format!("the archive cannot be restored: {error:#}"));
    }
    Ok(report.with(samples::check(&soak.samples, seconds)?))
}

/// Kills hosts and takes samples, on one thread, so that no process disappears during a sample.
struct Soak<'a> {
    options: &'a Options,
    applications: &'a Applications<'a>,
    sampler: Sampler,
    /// Has one line for each sample, so that an interrupted run can be analyzed.
    file: File,
    samples: Vec<Sample>,
    begun: Time,
}

impl Soak<'_> {
    /// Returns the number of kills.
    fn run(&mut self, testbed: &mut Testbed) -> Result<u32> {
        let interval = self.options.kill_interval();
        let kills = self.options.duration.div_duration_f64(interval).round() as u32;
        for kill in 0..kills {
            let host = Host::ALL[kill as usize % 2];
            self.sample_until(testbed, None, interval * kill + interval / 3)?;
            testbed.until_healthy().with_context(|| format!("before kill {}", kill + 1))?;
            host.kill(&mut testbed.cluster)?;
            let killed = Duration::from(clock::now().since(self.begun));
            println!("{:>6} s: killed host {}", killed.as_secs(), host.0);
            self.sample_until(testbed, Some(host), killed + interval / DOWNTIMES_PER_KILL)?;
            host.start(&mut testbed.cluster)?;
        }
        self.sample_until(testbed, None, self.options.duration)?;
        Ok(kills)
    }

    /// Takes at least one sample. `end` is the time since the start.
    fn sample_until(&mut self, testbed: &Testbed, down: Option<Host>, end: Duration) -> Result<()> {
        let interval = SAMPLE_INTERVAL_MIN.max(self.options.kill_interval() / SAMPLES_PER_KILL);
        loop {
            std::thread::sleep(interval);
            let sample = self.sample(testbed, down)?;
            writeln!(self.file, "{}", sample.json()).context("writing a sample")?;
            if self.samples.len().is_multiple_of(PROGRESS_SAMPLES) {
                self.print_progress(&sample);
            }
            self.samples.push(sample);
            if seconds_since(self.begun) >= end.as_secs_f64() {
                return Ok(());
            }
        }
    }

    fn sample(&mut self, testbed: &Testbed, down: Option<Host>) -> Result<Sample> {
        let operations = self.applications.operations.swap(0, Ordering::Relaxed);
        let usage = self.sampler.sample(&testbed.cluster, down)?;
        let (seconds, sent) = (seconds_since(self.begun), clock::now());
        if let Err(error) = workloads::scan_queue(&self.applications.sidecars[0]) {
            self.applications.on_error(&error);
        }
        Ok(Sample { seconds, operations, scan_ms: ms(clock::now().since(sent)), ..usage })
    }

    fn print_progress(&self, sample: &Sample) {
        let total = |readings: &Readings| readings.values().sum::<f64>();
        let elapsed = sample.seconds - self.samples.last().map_or(0.0, |last| last.seconds);
        println!(
            "{:>6.0} s: {:.0} operations/s, {:.0} µs of CPU each, memory {:.0} MiB, disk {:.0} \
             MiB, SCAN {:.1} ms",
            sample.seconds,
            sample.operations as f64 / elapsed,
            total(&sample.cpu_us) / sample.operations.max(1) as f64,
            total(&sample.memory_mib),
            total(&sample.disk_mib),
            sample.scan_ms
        );
    }
}
