//! Enqueues and drains a backlog of jobs that is many times the servers' memory budget.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, value_parser};
use redis_protocol::resp2::types::OwnedFrame;
use serde_json::json;
use tandem_local::stats::ms;
use tandem_local::throughput::SplitMix;
use tandem_local::{CLIENT, ClusterSpec, Sidecar};
use tandem_os::clock;

use super::peak_memory::PeakMemory;
use crate::harness::{BenchContext, Report};

/// The jobs of one `LPUSH`, and of one `RPOP` between the measured ones.
const BATCH_JOBS: usize = 50;

/// The latency is reported for this many parts of the drain.
const PARTS: usize = 10;

/// Fill one queue with ten times the memory budget, and drain it: every job arrives in order, no
/// server exceeds its budget, and the latency of a pop stays steady.
#[derive(Args, Debug)]
pub struct Options {
    /// The memory budget of each server, in MiB.
    #[arg(long, default_value_t = 256)]
    budget_mib: usize,
    /// The size of the backlog, as a multiple of the budget.
    #[arg(long, default_value_t = 10)]
    factor: usize,
    /// The size of a job.
    #[arg(long, default_value_t = 5_000, value_parser = value_parser!(u32).range(16..=50_000))]
    job_bytes: u32,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(120 + (self.budget_mib * self.factor) as u64)
    }

    /// The content is pseudo-random, so that the store cannot compress it.
    fn job(&self, number: usize) -> Vec<u8> {
        SplitMix(number as u64).bytes(self.job_bytes as usize)
    }
}

/// # Errors
/// A command fails, or returns another job than the oldest.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let settings = vec![format!("memory_budget = \"{}MiB\"", options.budget_mib)];
    let testbed = bench.start(&ClusterSpec { settings, spawn: false, ..ClusterSpec::default() })?;
    let socket = testbed.cluster.directory().join("redis.sock");
    let sidecar =
        Sidecar::start(testbed.cluster.client(CLIENT).args(["--timeout", "60s"]), socket)?;
    let (mut redis, memory) = (sidecar.connect()?, PeakMemory::start(&testbed.cluster));
    let bytes = (options.budget_mib * options.factor) << 20;
    let batches = (bytes / options.job_bytes as usize).div_ceil(BATCH_JOBS * PARTS).max(1) * PARTS;

    let begun = clock::now();
    for first in (0..batches).map(|batch| batch * BATCH_JOBS) {
        let jobs = (first..first + BATCH_JOBS).map(|number| options.job(number));
        let push = Vec::from_iter([b"LPUSH".to_vec(), b"jobs".to_vec()].into_iter().chain(jobs));
        let reply = redis.pipeline(&[push])?.remove(0);
        ensure!(
            reply == OwnedFrame::Integer((first + BATCH_JOBS) as i64),
            "LPUSH replied {reply:?}"
        );
    }
    let (jobs, filled) = (batches * BATCH_JOBS, clock::now());
    println!(
        "enqueued {jobs} jobs, {} MiB, in {:.0} s",
        bytes >> 20,
        ms(filled.since(begun)) / 1e3
    );

    let (mut spans, rest) = (Vec::with_capacity(batches), (BATCH_JOBS - 1).to_string());
    for first in (0..batches).map(|batch| batch * BATCH_JOBS) {
        let sent = clock::now();
        let one = redis.pipeline(&[["RPOP", "jobs"]])?.remove(0);
        spans.push(clock::now().since(sent));
        let others = redis.pipeline(&[["RPOP", "jobs", &rest]])?.remove(0);
        let job = |number| OwnedFrame::BulkString(options.job(number));
        let expected = OwnedFrame::Array((first + 1..first + BATCH_JOBS).map(job).collect());
        ensure!(one == job(first) && others == expected, "the jobs from {first} on are wrong");
    }
    println!("drained them in {:.0} s", ms(clock::now().since(filled)) / 1e3);

    let mut medians = Vec::new();
    for (index, part) in spans.chunks_mut(batches / PARTS).enumerate() {
        part.sort_unstable();
        let [median, p99] = [50, 99].map(|percent| ms(part[part.len() * percent / 100]));
        println!("  part {:>2}: a pop takes {median:.2} ms, p99 {p99:.1} ms", index + 1);
        medians.push(median);
    }
    let peak_mib = memory.take()? >> 20;
    println!("peak anonymous memory of a server: {peak_mib} MiB");
    let mut report = Report::default();
    report.check(peak_mib <= options.budget_mib as u64, format!("a server used {peak_mib} MiB"));
    report.metric(
        "backlog",
        json!({ "jobs": jobs, "pop_ms_medians": medians, "peak_mib": peak_mib }),
    );
    Ok(report)
}
