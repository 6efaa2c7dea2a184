//! Kills servers under writes that wait for no other copy: the cluster must know each lost write.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use tandem_client::{Answer, Fate, Operation, Session, WriteTo, block_on};
use tandem_local::stage::{WHOLE, member};
use tandem_local::{Place, Plan, Stage, bar, wait};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest, ElasticRequest};
use tandem_protocol::types::Position;

use crate::report::Report;

/// Writes in one batch, and the batches before each kill.
const AT_ONCE: u64 = 32;
const BATCHES: u64 = 4;

/// Large, so that it takes longer to reach a secondary than its answer takes to reach the client.
static VALUE: [u8; 128 << 10] = [0; 128 << 10];

#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..))]
    kills: u16,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        WHOLE * u32::from(self.kills)
    }
}

/// What the drill shares with its writer.
#[derive(Default)]
struct Writing {
    batches: AtomicU64,
    is_over: AtomicBool,
}

/// Runs the drill.
///
/// # Errors
/// The cluster does not recover, or an operation failed.
pub fn run(place: &Place, options: &Options) -> Result<Report> {
    let mut stage = Stage::start(place, &Plan { durable: false, spawn: false, ..Plan::default() })?;
    let reader = stage.client.session();
    let writer = stage.client.session().with_writes(WriteTo::Primary);
    let progress = bar("kills", options.kills.into())?;
    let (mut answered, mut absent, mut wrong) = (0_u64, 0_u64, Vec::new());
    for round in 0..usize::from(options.kills) {
        let servers = stage.until_whole()?.servers;
        let (victim, writing) = (&servers[round % servers.len()], Writing::default());
        let written = std::thread::scope(|scope| {
            let written = scope.spawn(|| write(&writer, round, &writing));
            let begun =
                wait::until("writes", WHOLE, || match writing.batches.load(Ordering::Relaxed) {
                    BATCHES.. => Ok(()),
                    count => Err(format!("{count} batches")),
                });
            let killed = begun.and_then(|()| stage.kill(victim));
            writing.is_over.store(true, Ordering::Relaxed);
            killed.and(written.join().expect("it does not panic"))
        })?;
        stage.cluster.start_server(victim.id)?;
        stage.until_recovered(member(victim))?;
        stage.until_whole()?;
        for (key, position) in written {
            let fate = wait::until("the fate of a write", WHOLE, || {
                block_on(reader.fate(key.clone(), position)).map_err(|it| it.to_string())
            })?;
            let is_there = block_on(reader.delete(key.clone()))?.existed;
            answered += 1;
            absent += u64::from(!is_there);
            if fate != if is_there { Fate::Kept } else { Fate::Lost } {
                wrong.push(format!("{key} is {fate:?}, and is there: {is_there}"));
            }
        }
        progress.inc(1);
    }
    progress.finish_and_clear();
    let counted = wait::until("the metaserver's count of lost writes", WHOLE, || {
        let request = ClusterRequest::Elastic(ElasticRequest::LostWrites);
        match block_on(stage.client.request(request, WHOLE)) {
            Ok(ClusterAnswer::LostWrites(lost)) => {
                let count: u64 = lost.iter().map(|it| it.count).sum();
                if count == absent { Ok(count) } else { Err(format!("{count}, not {absent}")) }
            }
            other => Err(format!("{other:?}")),
        }
    })?;
    let mut report = Report::default();
    report.figure("answered", answered);
    report.figure("lost", absent);
    report.figure("lost_in_status", counted);
    report.figure("wrong_fates", wrong.len());
    report.demand(wrong.is_empty(), wrong.first().cloned().unwrap_or_default());
    report.demand(absent > 0, "no kill lost a write: run it with more --kills".to_owned());
    Ok(report)
}

/// Stores each key once, and returns the keys with the positions of their answers.
fn write(session: &Session, round: usize, writing: &Writing) -> Result<Vec<(String, Position)>> {
    let mut written = Vec::new();
    while !writing.is_over.load(Ordering::Relaxed) {
        let batch = writing.batches.fetch_add(1, Ordering::Relaxed);
        let keys: Vec<String> = (0..AT_ONCE).map(|it| format!("{round}-{batch}-{it}")).collect();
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
