//! Stops all servers at once under load (SIGTERM), as a host does when it shuts down, with a
//! metaserver and without one; then starts them again.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::figures::{Spread, ms};
use tandem_local::stage::WHOLE;
use tandem_local::{Place, Plan, Role, Stage, bar};
use tandem_os::clock;

use crate::report::Report;
use crate::scale::Scale;

/// The shortest time that Docker, systemd and Kubernetes leave a process before they kill it.
const PATIENCE: Duration = Duration::from_secs(10);

/// Acknowledged writes before each stop.
const PROGRESS: u64 = 100;

#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(2..))]
    servers: u16,
    #[command(flatten)]
    scale: Scale,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        WHOLE * 2 * u32::from(self.rounds)
    }
}

/// Runs the drill.
///
/// # Errors
/// A process does not end in time, or the cluster returns without all its data.
pub fn run(place: &Place, options: &Options) -> Result<Report> {
    let plan = Plan {
        key_sets: options.scale.key_sets,
        servers: options.servers,
        spawn: false,
        durable: true,
        ..Plan::default()
    };
    let mut stage = Stage::start(place, &plan)?;
    let load = stage.load(usize::from(options.scale.clients))?;
    let bar = bar("halt", options.rounds.into())?;
    let (mut ends, mut returns) = (Vec::new(), Vec::new());
    for round in 1..=options.rounds {
        stage.until_progress(&load, PROGRESS)?;
        let with_meta = round % 2 == 0;
        let begun = clock::now();
        stage.cluster.terminate_those(|it| it != Role::Meta || with_meta, PATIENCE)?;
        let ended = clock::now();
        for server in stage.cluster.config().clone().servers() {
            stage.cluster.start_server(server.id)?;
        }
        if with_meta {
            stage.cluster.start_meta()?;
        }
        stage.until_whole()?;
        let whole = clock::now().since(ended);
        load.check()?;
        let (end, meta) = (ended.since(begun), if with_meta { "with" } else { "without" });
        bar.suspend(|| {
            println!(
                "  round {round:>2}, {meta} the metaserver: the last ended after {:.1} ms; whole \
                 {:.1} ms after the start",
                ms(end),
                ms(whole)
            );
        });
        ends.push(end);
        returns.push(whole);
        bar.inc(1);
    }
    bar.finish_and_clear();
    let tally = load.finish(&stage.client)?;
    let end = Spread::of(ends);
    let mut report = Report::default();
    report.figure("rounds", options.rounds);
    report.figure("slowest_end_ms", ms(end.worst));
    report.figure("end_median_ms", ms(end.median));
    report.figure("slowest_return_ms", ms(Spread::of(returns).worst));
    report.figure("reads", tally.reads);
    report.figure("writes", tally.writes);
    Ok(report)
}
