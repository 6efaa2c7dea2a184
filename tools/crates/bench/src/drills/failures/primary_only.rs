//! Kills servers under primary-only writes: the cluster must identify every lost write.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use tandem_client::{Answer, Fate, Operation, Session, WriteTo, block_on};
use tandem_local::testbed::{HEALTH_TIMEOUT, member};
use tandem_local::{ClusterSpec, bar, wait};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::types::Position;

use crate::harness::background::{StopSignal, alongside};
use crate::harness::{BenchContext, Report};

/// Writes in one batch, and the batches before each kill.
const BATCH_SIZE: u64 = 32;
const BATCHES: u64 = 4;

/// A large value, so that replication takes longer than the acknowledgement.
static VALUE: [u8; 128 << 10] = [0; 128 << 10];

/// Kill servers during primary-only writes, and check the status of each write.
#[derive(Args, Debug)]
#[command(alias = "early")]
pub struct Options {
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..))]
    kills: u16,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        HEALTH_TIMEOUT * u32::from(self.kills)
    }
}

/// # Errors
/// The cluster does not recover, or an operation failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let mut testbed = bench.start(&ClusterSpec { spawn: false, ..ClusterSpec::in_memory() })?;
    let reader = testbed.client.session();
    let writer = testbed.client.session().with_writes(WriteTo::Primary);
    let progress = bar("kills", options.kills.into())?;
    let (mut answered, mut absent, mut wrong) = (0_u64, 0_u64, Vec::new());
    for round in 0..usize::from(options.kills) {
        let servers = testbed.until_healthy()?.servers;
        let victim = &servers[round % servers.len()];
        let batches = AtomicU64::new(0);
        let kill = || {
            wait::until("writes", HEALTH_TIMEOUT, || match batches.load(Ordering::Relaxed) {
                BATCHES.. => Ok(()),
                count => Err(format!("{count} batches")),
            })?;
            testbed.kill(victim)
        };
        let (written, ()) = alongside(|stop| write(&writer, round, &batches, stop), kill)?;
        testbed.cluster.start_server(victim.id)?;
        testbed.until_recovered(member(victim))?;
        testbed.until_healthy()?;
        for (key, position) in written {
            let fate = wait::until("the status of a write", HEALTH_TIMEOUT, || {
                block_on(reader.fate(key.clone(), position)).map_err(|it| it.to_string())
            })?;
            let exists = block_on(reader.delete(key.clone()))?.existed;
            answered += 1;
            absent += u64::from(!exists);
            if fate != if exists { Fate::Kept } else { Fate::Lost } {
                wrong.push(format!("{key} is {fate:?}, and exists: {exists}"));
            }
        }
        progress.inc(1);
    }
    progress.finish_and_clear();
    let counted = wait::until("the metaserver's count of lost writes", HEALTH_TIMEOUT, || {
        let request = ClusterRequest::LostWrites;
        match block_on(testbed.client.request(request, HEALTH_TIMEOUT)) {
            Ok(ClusterAnswer::LostWrites(lost)) => {
                let count: u64 = lost.iter().map(|it| it.count).sum();
                if count == absent { Ok(count) } else { Err(format!("{count}, not {absent}")) }
            }
            other => Err(format!("{other:?}")),
        }
    })?;
    let mut report = Report::default();
    report.metric("answered", answered);
    report.metric("lost", absent);
    report.metric("lost_in_status", counted);
    report.metric("wrong_fates", wrong.len());
    report.check(wrong.is_empty(), wrong.first().cloned().unwrap_or_default());
    report.check(absent > 0, "no kill lost a write: run it with more --kills".to_owned());
    Ok(report)
}

/// Stores each key once, and returns the keys with their acknowledged positions.
fn write(
    session: &Session,
    round: usize,
    batches: &AtomicU64,
    stop: &StopSignal,
) -> Result<Vec<(String, Position)>> {
    let mut written = Vec::new();
    while !stop.is_set() {
        let batch = batches.fetch_add(1, Ordering::Relaxed);
        let keys: Vec<String> = (0..BATCH_SIZE).map(|it| format!("{round}-{batch}-{it}")).collect();
        let put =
            |key: &String| Operation::Put { key: key.clone().into(), value: VALUE[..].into() };
        let answers = block_on(session.batch(keys.iter().map(put).collect()));
        for (key, answer) in keys.into_iter().zip(answers) {
            let Answer::Written { position, .. } = answer? else { bail!("{key} was not written") };
            written.push((key, position));
        }
    }
    Ok(written)
}
