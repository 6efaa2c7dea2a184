//! Kills servers for good under load, one whenever all copies are there again, until only as many
//! servers are left as there are copies.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use tandem_local::figures::{Spread, ms};
use tandem_local::stage::WHOLE;
use tandem_local::{Place, Plan, Stage, bar, status, wait};
use tandem_os::clock;
use tandem_protocol::status::Status;
use tandem_protocol::types::ServerId;

use crate::report::Report;
use crate::scale::Scale;

/// After this time other servers take the places of a missing one.
const REPLACE_AFTER: &str = "replace_after = \"1s\"";

#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(2..))]
    servers: u16,
    /// Copies of each key set.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..))]
    replicas: u16,
    #[command(flatten)]
    scale: Scale,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        WHOLE * 2 * u32::from(self.servers)
    }
}

/// Runs the drill.
///
/// # Errors
/// A promise was broken, or copies are not made again.
pub fn run(place: &Place, options: &Options) -> Result<Report> {
    let plan = Plan {
        key_sets: options.scale.key_sets,
        servers: options.servers,
        replicas: options.replicas,
        spawn: false,
        durable: true,
        settings: vec![REPLACE_AFTER.to_owned()],
        ..Plan::default()
    };
    let stage = Stage::start(place, &plan)?;
    let load = stage.load(usize::from(options.scale.clients))?;
    let deaths = options.servers.saturating_sub(options.replicas);
    let bar = bar("shrink", deaths.into())?;
    let (mut spans, mut pauses) = (Vec::new(), Vec::new());
    for left in (options.replicas..options.servers).rev() {
        stage.until_progress(&load, 20)?;
        let status = stage.until_whole()?;
        let busiest = status.servers.iter().max_by_key(|it| it.primary_of);
        let victim = busiest.context("a cluster has servers")?;
        let _ = load.take_slowest();
        let begun = clock::now();
        stage.kill(victim)?;
        wait::until("all copies on those that are left", WHOLE, || {
            let status = stage.status()?;
            let is_over = status::is_whole(&status) && !names(&status, victim.id);
            is_over.then_some(()).ok_or_else(|| format!("{:?}", status.servers))
        })?;
        let span = clock::now().since(begun);
        let pause = load.take_slowest().wait;
        load.check()?;
        bar.suspend(|| {
            println!(
                "  server {} killed, {left} left: all copies again after {:.1} s; longest wait \
                 {:.1} ms; {} requests failed",
                victim.id.0,
                ms(span) / 1_000.0,
                ms(pause),
                load.tally().failed()
            );
        });
        spans.push(ms(span) / 1_000.0);
        pauses.push(pause);
        bar.inc(1);
    }
    bar.finish_and_clear();
    let mut report = Report::default();
    report.end_load(load, &stage.client)?;
    report.figure("servers_killed", deaths);
    report.figure("redundant_after_s", spans);
    report.figure("longest_wait_ms", ms(Spread::of(pauses).worst));
    Ok(report)
}

/// Whether a configuration has a copy on `server`.
fn names(status: &Status, server: ServerId) -> bool {
    let configurations = status.sets.iter().filter_map(|it| it.configuration.as_ref());
    configurations.flat_map(|it| it.members()).any(|it| it.server == server)
}
