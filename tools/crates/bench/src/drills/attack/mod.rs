//! Invalid input to a running server and metaserver: each attempt must be refused with the right
//! error, and memory must not grow.
//!
//! A full handshake costs a thousand times as much as a garbage datagram, so only some of the
//! attempts are handshakes, of every invalid kind, and the rest are garbage.

mod datagrams;
mod frames;
mod handshakes;
mod memory;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use futures_util::{StreamExt, stream};
use indicatif::ProgressBar;
use serde_json::json;
use tandem_client::block_on;
use tandem_local::testbed::epochs;
use tandem_local::{ClusterSpec, bar, on_this_thread};

use self::handshakes::{AttackKind, AttackTarget};
use self::memory::MemoryGrowth;
use crate::harness::{BenchContext, Report};

/// The most that a process may grow during all attempts.
const GROWTH_BYTES_MAX: u64 = 16 << 20;

/// Attack server and metaserver: everything is refused, and memory does not grow.
#[derive(Args, Debug)]
pub struct Options {
    /// Total number of attempts.
    #[arg(long, default_value_t = 100_000)]
    attempts: u64,
    /// Attempts of each kind that needs a handshake, over all targets.
    #[arg(long, default_value_t = 2_000)]
    handshakes: u64,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        // A busy machine needs 10 ms per handshake.
        Duration::from_millis(self.handshakes * 10 * KINDS) + Duration::from_secs(120)
    }
}

/// Concurrent attempts: few enough that an endpoint does not ask for address validation.
const CONCURRENCY: usize = 6;

/// Number of kinds with a handshake.
const KINDS: u64 = 9;

/// The results of one kind of attack on one target: for each error name, its count and one full
/// message.
#[derive(Debug, Default)]
pub struct AttackResults {
    errors: BTreeMap<String, (u64, String)>,
    /// Attempts that were accepted.
    accepted: u64,
}

/// The name of the error with which an attempt was refused, and its full message.
struct RefusedAttempt {
    name: String,
    message: String,
}

impl AttackResults {
    /// Makes `count` attempts. An attempt returns none if it was accepted.
    async fn gather(
        count: u64,
        bar: &ProgressBar,
        attempt: impl AsyncFn() -> Result<Option<RefusedAttempt>>,
    ) -> Result<AttackResults> {
        let mut results = AttackResults::default();
        let mut attempts = stream::iter(0..count).map(|_| attempt()).buffer_unordered(CONCURRENCY);
        while let Some(ended) = attempts.next().await {
            match ended? {
                None => results.accepted += 1,
                Some(RefusedAttempt { name, message }) => {
                    results.errors.entry(name).or_insert((0, message)).0 += 1
                }
            }
            bar.inc(1);
        }
        Ok(results)
    }

    fn count(&self) -> u64 {
        self.accepted + self.errors.values().map(|it| it.0).sum::<u64>()
    }
}

/// Runs the drill.
///
/// # Errors
/// The cluster does not come up, or does not serve afterwards.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let testbed = bench.start(&ClusterSpec::in_memory())?;
    let session = testbed.client.session();
    block_on(session.put("before", "here"))?;
    let before = testbed.until_healthy()?;
    let processes = testbed.cluster.processes()?;
    let mut memory = MemoryGrowth::start(&processes)?;
    let mut report = Report::default();
    let bar = bar("attack", options.attempts)?;
    let targets = AttackTarget::all(&testbed.cluster, &before)?;
    let garbage = options.attempts.saturating_sub(KINDS * options.handshakes);
    on_this_thread(async {
        for kind in AttackKind::ALL {
            let fitting: Vec<&AttackTarget> =
                targets.iter().filter(|it| kind.applies_to(it)).collect();
            let share = options.handshakes.div_ceil(fitting.len() as u64);
            for target in fitting {
                let results = match kind {
                    AttackKind::Truncated
                    | AttackKind::TruncatedHello
                    | AttackKind::Huge
                    | AttackKind::HugeHello => {
                        frames::attack(testbed.cluster.config(), kind, target, share, &bar).await?
                    }
                    AttackKind::ForeignAuthority
                    | AttackKind::Expired
                    | AttackKind::ClientAsServer
                    | AttackKind::OtherName
                    | AttackKind::OtherCluster => {
                        let config = testbed.cluster.config();
                        handshakes::attack(config, kind, target, share, &bar).await?
                    }
                };
                memory.sample()?;
                bar.suspend(|| report_results(&mut report, kind, target, &results));
            }
        }
        for target in &targets {
            let sent =
                datagrams::attack(target, garbage.div_ceil(targets.len() as u64), &bar).await?;
            memory.sample()?;
            report.metric(&format!("garbage datagrams at the {}", target.name), sent);
        }
        anyhow::Ok(())
    })?;
    bar.finish_and_clear();
    // The processes must still serve valid clients.
    block_on(session.put("after", "here")).context("an authorized client after the attack")?;
    let fresh = testbed.connect()?.session();
    block_on(fresh.get("before")).context("a new client after the attack")?;
    let after = testbed.until_healthy()?;
    report.check(epochs(&before) == epochs(&after), "an epoch changed under attack");
    report.check(processes == testbed.cluster.processes()?, "a process died under attack");
    memory.add_to(&mut report, GROWTH_BYTES_MAX)?;
    Ok(report)
}

fn report_results(
    report: &mut Report,
    kind: AttackKind,
    target: &AttackTarget,
    results: &AttackResults,
) {
    let label = format!("{} at the {}", kind.name(), target.name);
    println!("  {label}: {} attempts", results.count());
    for (name, (count, message)) in &results.errors {
        println!("    {count:>6} x {name}");
        println!("             {message}");
        let right = kind.is_refused_by(name);
        report.check(
            right,
            format!("{label}: refused {count} times with an unexpected error: {message}"),
        );
    }
    let errors: BTreeMap<&str, u64> =
        results.errors.iter().map(|(name, it)| (name.as_str(), it.0)).collect();
    report.metric(&label, json!(errors));
    report.check(results.accepted == 0, format!("{label}: {} were accepted", results.accepted));
}
