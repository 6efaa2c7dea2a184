//! Kills two servers at once under load, each pair in turn: with three copies nothing is lost.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use tandem_local::figures::{Spread, ms};
use tandem_local::stage::WHOLE;
use tandem_local::{Place, Plan, Stage, bar};
use tandem_os::clock;
use tandem_protocol::types::ServerId;

use crate::report::Report;
use crate::scale::Scale;

#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(3..=16))]
    servers: u16,
    #[command(flatten)]
    scale: Scale,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        WHOLE * self.pairs().len() as u32
    }

    fn pairs(&self) -> Vec<[ServerId; 2]> {
        let after = |first| (first + 1..=self.servers).map(move |second| [first, second]);
        (1..=self.servers).flat_map(after).map(|pair| pair.map(ServerId)).collect()
    }
}

/// Runs the drill.
///
/// # Errors
/// A promise was broken, or key sets are not served again.
pub fn run(place: &Place, options: &Options) -> Result<Report> {
    let plan = Plan {
        key_sets: options.scale.key_sets,
        servers: options.servers,
        replicas: 3,
        spawn: false,
        durable: true,
        ..Plan::default()
    };
    let mut stage = Stage::start(place, &plan)?;
    let load = stage.load(usize::from(options.scale.clients))?;
    let pairs = options.pairs();
    let bar = bar("pairs", pairs.len() as u64)?;
    let (mut pauses, mut spans) = (Vec::new(), Vec::new());
    for pair in &pairs {
        stage.until_progress(&load, 20)?;
        let status = stage.until_whole()?;
        let _ = load.take_slowest();
        for victim in pair {
            let found = status.servers.iter().find(|it| it.id == *victim);
            stage.kill(found.context("a cluster has its servers")?)?;
        }
        // Every client has written on what is left.
        stage.until_progress(&load, 20 * u64::from(options.scale.clients))?;
        let pause = load.take_slowest().wait;
        let begun = clock::now();
        for victim in pair {
            stage.cluster.start_server(*victim)?;
        }
        stage.until_whole()?;
        let span = clock::now().since(begun);
        load.check()?;
        bar.suspend(|| {
            println!(
                "  servers {} and {} killed: longest wait {:.1} ms; whole {:.1} s after their \
                 start; {} requests failed",
                pair[0].0,
                pair[1].0,
                ms(pause),
                ms(span) / 1_000.0,
                load.tally().failed()
            );
        });
        pauses.push(pause);
        spans.push(span);
        bar.inc(1);
    }
    bar.finish_and_clear();
    let mut report = Report::default();
    report.end_load(load, &stage.client)?;
    report.figure("pairs", pairs.len() as u64);
    let (pauses, spans) = (Spread::of(pauses), Spread::of(spans));
    report.figure("longest_wait_median_ms", ms(pauses.median));
    report.figure("longest_wait_ms", ms(pauses.worst));
    report.figure("whole_after_median_s", ms(spans.median) / 1_000.0);
    Ok(report)
}
