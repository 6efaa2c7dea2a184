//! Measures incremental catch-up: how much data a restarted server receives, and how long that
//! takes.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_client::{Operation, block_on};
use tandem_config::KEY_SETS;
use tandem_local::throughput::{KEY_BYTES, key};
use tandem_local::{ClusterSpec, Testbed};
use tandem_os::clock;
use tandem_protocol::placement;
use tandem_protocol::status::{ServerStatus, Status};
use tandem_protocol::time::Span;

use crate::harness::fixture::{held_by, logs};
use crate::harness::load::run_batch;
use crate::harness::sut::{self, Peers, SystemsUnderTest};
use crate::harness::{BenchContext, Report, in_memory, metrics};

/// The timeout of the rejoin. Replaying the log of a large server takes a while.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(300);

/// The batch size of the writes during the downtime.
const BATCH_SIZE: u64 = 100;

/// Measures the restart and incremental resync of a server that missed writes.
///
/// Fills a durable cluster, kills a server (kill -9), keeps writing, and restarts the server.
/// Reports the time to its registration, which includes log replay, and the time to full
/// replication. Also compares the keys and bytes that it was sent with those that it missed.
#[derive(Args, Clone, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Value size in bytes.
    #[arg(long, default_value_t = 100)]
    value: usize,
    #[arg(long, default_value_t = KEY_SETS, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
    /// Downtime of the server.
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration)]
    away: Duration,
    /// Writes per second during the downtime.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(1..))]
    writes: u64,
}

impl Options {
    /// Time limit of the measurement.
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(120) + sut::fill_time_max(self.keys) + self.away + 2 * REJOIN_TIMEOUT
    }
}

/// A number of keys, and the bytes of keys and values.
#[derive(Clone, Copy, Debug, Default)]
struct DataVolume {
    keys: u64,
    bytes: u64,
}

/// Runs the benchmark and prints the result.
///
/// # Errors
/// The cluster does not start, or a write failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let plan = ClusterSpec {
        durable: true,
        logs_each_key_set: true,
        ..in_memory(options.key_sets, false)
    };
    let mut sut = SystemsUnderTest::start(bench, &plan, options.keys, options.value, Peers::None)?;
    sut.fill()?;
    let status = sut.testbed.until_healthy()?;
    let away = status.servers[0].clone();
    sut.testbed.kill(&away)?;
    let missed = write(&sut, options, &status, &away)?;
    let begun = clock::now();
    sut.testbed.cluster.start_server(away.id)?;
    let resync = sut.testbed.until_rejoined(&away, REJOIN_TIMEOUT)?;
    let copied = copied(&sut.testbed, &away)?;
    let Options { keys, value, .. } = *options;
    let megabytes = keys * (KEY_BYTES + value) as u64 / 1_000_000;
    let downtime = humantime::format_duration(options.away);
    let load = format!("{keys} keys, {megabytes} MB per replica, down for {downtime}");
    let times = copied.bytes as f64 / missed.bytes.max(1) as f64;
    let report = Report::comparison("rejoin", &load, "bytes sent over bytes missed", times);
    bench.print(&report.with(metrics! {
        "limit": 1.0,
        "missed_keys": missed.keys, "missed_bytes": missed.bytes,
        "sent_keys": copied.keys, "sent_bytes": copied.bytes,
        "restart_s": Duration::from(resync.start.since(begun)).as_secs_f64(),
        "whole_s": Duration::from(resync.end.since(begun)).as_secs_f64(),
    }));
    Ok(())
}

/// Writes while the server is down; returns the amount written to its key sets.
fn write(
    sut: &SystemsUnderTest,
    options: &Options,
    status: &Status,
    away: &ServerStatus,
) -> Result<DataVolume> {
    let client = sut.testbed.connect()?;
    let session = client.session();
    let held = held_by(status, away);
    let value = sut.value();
    let mut missed = DataVolume::default();
    let every = Span::from(Duration::from_secs(1)).scaled(BATCH_SIZE, options.writes);
    let (mut number, mut due) = (0, clock::now());
    let until = clock::now() + Span::from(options.away);
    while clock::now() < until {
        // Distant numbers, so that few keys are written twice.
        let numbers = (0..BATCH_SIZE).map(|it| (number + it) * 7_919 % options.keys);
        let keys: Vec<_> = numbers.map(key).collect();
        for key in &keys {
            let set = placement::key_set(key, options.key_sets);
            if held.contains(&set) {
                missed.keys += 1;
                missed.bytes += (KEY_BYTES + options.value) as u64;
            }
        }
        let writes = keys.into_iter().map(|key| Operation::Put { key, value: value.clone() });
        run_batch(&session, writes)?;
        number += BATCH_SIZE;
        due += every;
        std::thread::sleep(Duration::from(due.since(clock::now())));
    }
    block_on(client.close());
    Ok(missed)
}

/// The amount copied to the server after its restart, according to the primaries' logs.
fn copied(testbed: &Testbed, away: &ServerStatus) -> Result<DataVolume> {
    let mut amount = DataVolume::default();
    let to = format!("copying key sets to s{}.", away.id.0);
    for line in logs(testbed)?.lines().filter(|it| it.contains(&to)) {
        amount.keys += number(line, "keys=").unwrap_or(0);
        amount.bytes += number(line, "bytes=").unwrap_or(0);
    }
    Ok(amount)
}

fn number(line: &str, name: &str) -> Option<u64> {
    line.split_whitespace().find_map(|word| word.strip_prefix(name))?.parse().ok()
}

#[cfg(test)]
mod tests {
    //! Goal: counters are parsed from a log line.
    //! Method: a line as servers write it.

    use super::*;

    #[test]
    fn counters_are_parsed() {
        let line = "DEBUG finished copying key sets to s1.4 keys=30 bytes=6353 since=356 set=k0";
        assert_eq!((number(line, "keys="), number(line, "bytes=")), (Some(30), Some(6_353)));
        assert_eq!(number(line, "lines="), None);
    }
}
