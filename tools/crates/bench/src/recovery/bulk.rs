//! Measures re-replication bandwidth against raw QUIC, and its effect on read latency.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_client::Client;
use tandem_config::KEY_SETS;
use tandem_local::stats::{hundredth, median, thousandth};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{Testbed, on_this_thread, throughput, wait};
use tandem_protocol::placement;
use tandem_protocol::status::{ServerStatus, Status};
use tandem_protocol::time::Span;

use crate::harness::fixture::held_by;
use crate::harness::load::pipelines;
use crate::harness::readers::{self, PER_SECOND, p99_us};
use crate::harness::{BenchContext, Report, in_memory, metrics};
use crate::systems::echo::Echo;

/// Writers that store the data before the first round.
const FILL_WRITERS: usize = 8;

/// How long the baseline read latency is measured, while the killed server is down.
const BASELINE: Duration = Duration::from_secs(2);

/// How long raw QUIC is measured in each round.
const BARE: Duration = Duration::from_secs(2);

/// Measures the speed of a full resync, compared with bare QUIC.
///
/// Each round kills a server (kill -9), waits for the failover, and restarts the server without
/// data. The result is the size of its values divided by the time from its registration to full
/// replication. Clients read small values throughout, and their p99 latency is compared with the
/// seconds before. The reference is one QUIC stream that sends 64 KiB chunks to another process.
#[derive(Args, Clone, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    #[arg(long, default_value_t = KEY_SETS, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
    /// Total size of the values in MiB.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u64).range(1..))]
    mib: u64,
    /// Value size in bytes.
    #[arg(long, default_value_t = 65_536, value_parser = clap::value_parser!(u32).range(1..))]
    value: u32,
}

impl Options {
    /// Time limit of the measurement.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(240) + (HEALTH_TIMEOUT * 4 + BASELINE + BARE) * u32::from(self.rounds)
    }

    fn count(&self) -> u64 {
        ((self.mib << 20) / u64::from(self.value)).max(1)
    }
}

/// The results of one round.
struct BulkRound {
    copied_bytes: u64,
    took: Span,
    bare: f64,
    before: Vec<Span>,
    during: Vec<Span>,
}

/// Runs all rounds and prints the result.
///
/// # Errors
/// An operation failed, or the cluster does not regain full redundancy.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let mut testbed = bench.start(&in_memory(options.key_sets, false))?;
    let sink = Echo::start(&bench.children, testbed.cluster.config(), &["--sink"])?;
    let client = testbed.connect()?;
    fill(&client, options)?;
    let mut rounds = Vec::new();
    for round in 0..options.rounds {
        let status = testbed.until_healthy()?;
        let lost = status.servers[usize::from(round) % status.servers.len()].clone();
        let bare = on_this_thread(sink.bandwidth(BARE))?;
        rounds.push(copy_once(&mut testbed, &client, &status, &lost, bare, options)?);
    }
    testbed.until_healthy()?;
    bench.print(&to_result(&rounds, options));
    Ok(())
}

fn fill(client: &Client, options: &Options) -> Result<()> {
    readers::fill(client)?;
    // Nothing compresses values, so their bytes may be equal.
    let value = vec![b'v'; options.value as usize].into();
    let writers = pipelines((0..FILL_WRITERS).map(|_| client.session()), options.value as usize);
    on_this_thread(throughput::fill(writers, options.count(), &value, 1))
}

/// Kills a server, restarts it empty, and measures its re-replication.
fn copy_once(
    testbed: &mut Testbed,
    client: &Client,
    status: &Status,
    lost: &ServerStatus,
    bare: f64,
    options: &Options,
) -> Result<BulkRound> {
    let copied_bytes = bytes_of(status, lost, options);
    testbed.kill(lost)?;
    wait::until("the other servers' serving", HEALTH_TIMEOUT, || {
        let status = testbed.status()?;
        let held = held_by(&status, lost).len();
        let open = status.sets.iter().all(|it| it.open);
        if held == 0 && open { Ok(()) } else { Err(format!("{held} key sets name it")) }
    })?;
    let (latencies, (baseline, copying)) = readers::during(client, || {
        let baseline = readers::period(BASELINE);
        testbed.cluster.start_server(lost.id)?;
        // The copy lasts from the server's registration to full redundancy.
        Ok((baseline, testbed.until_rejoined(lost, HEALTH_TIMEOUT)?))
    })?;
    let took = copying.end.since(copying.start);
    let before = latencies.within(baseline);
    Ok(BulkRound { copied_bytes, took, bare, before, during: latencies.within(copying) })
}

/// Bytes of the values that `server` holds.
fn bytes_of(status: &Status, server: &ServerStatus, options: &Options) -> u64 {
    let held = held_by(status, server);
    let set_of = |number| placement::key_set(&throughput::key(number), options.key_sets);
    let count = (0..options.count()).filter(|&it| held.contains(&set_of(it))).count();
    count as u64 * u64::from(options.value)
}

fn to_result(rounds: &[BulkRound], options: &Options) -> Report {
    let rates = rounds.iter().map(|it| {
        let seconds = Duration::from(it.took).as_secs_f64().max(f64::MIN_POSITIVE);
        it.copied_bytes as f64 / 1e6 / seconds
    });
    let tandem = median(rates.collect());
    let limit = median(rounds.iter().map(|it| it.bare / 1e6).collect());
    let before = p99_us(rounds.iter().flat_map(|it| it.before.iter().copied()));
    let during = p99_us(rounds.iter().flat_map(|it| it.during.iter().copied()));
    let copied = rounds.iter().map(|it| it.copied_bytes).sum::<u64>() >> 20;
    let load = format!(
        "{} servers resynced, {copied} MiB in values of {}, during {PER_SECOND} reads per second",
        rounds.len(),
        options.value
    );
    Report::comparison("bulk", &load, "MB/s", tandem).with(metrics! {
        "limit": hundredth(limit), "share_of_limit": thousandth(tandem / limit),
        "p99_get_us": during.round(), "p99_get_us_before": before.round(),
        "p99_get_times": thousandth(during / before),
    })
}
