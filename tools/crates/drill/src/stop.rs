//! Stops servers in order under load, and compares each round's longest wait with an undisturbed
//! one.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use tandem_local::figures::{Spread, ms};
use tandem_local::stage::WHOLE;
use tandem_local::{Place, Plan, Restart, Role, Stage, bar, restart};
use tandem_protocol::placement;

use crate::report::Report;
use crate::scale::Scale;

#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    #[command(flatten)]
    scale: Scale,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        WHOLE * 3 * u32::from(self.rounds)
    }
}

/// Runs the drill.
///
/// # Errors
/// A promise was broken, or the cluster does not get all its copies back.
pub fn run(place: &Place, options: &Options) -> Result<Report> {
    let plan = Plan { key_sets: options.scale.key_sets, spawn: false, ..Plan::in_memory() };
    let mut stage = Stage::start(place, &plan)?;
    let load = stage.load(usize::from(options.scale.clients))?;
    let bar = bar("stop", u64::from(options.rounds))?;
    let (mut disturbed, mut undisturbed, mut stopping) = (Vec::new(), Vec::new(), Vec::new());
    for round in 1..=options.rounds {
        let status = stage.until_whole()?;
        let busiest = status.servers.iter().max_by_key(|it| it.primary_of);
        let leaving = busiest.context("a cluster has servers")?;
        let Restart { stopped, whole, slowest } =
            restart(&mut stage, &load, Role::Server(leaving.id))?;
        std::thread::sleep(Duration::from(whole));
        let without = load.take_slowest();
        load.check()?;
        bar.suspend(|| {
            println!(
                "  round {round:>2}: server {} primary of {} stopped in {:.1} ms, whole after \
                 {:.1} ms; longest wait {:.1} ms, undisturbed {:.1} ms; {} requests failed",
                leaving.id.0,
                leaving.primary_of,
                ms(stopped),
                ms(whole),
                ms(slowest.wait),
                ms(without.wait),
                load.tally().failed()
            );
            let set = placement::key_set(slowest.key.as_bytes(), options.scale.key_sets);
            println!("            the longest: {} in key set {set}", slowest.what);
        });
        disturbed.push(slowest.wait);
        undisturbed.push(without.wait);
        stopping.push(stopped);
        bar.inc(1);
    }
    bar.finish_and_clear();
    let mut report = Report::default();
    report.end_load(load, &stage.client)?;
    report.figure("rounds", options.rounds);
    report.figure("longest_wait_ms", ms(Spread::of(disturbed).worst));
    report.figure("longest_wait_undisturbed_ms", ms(Spread::of(undisturbed).worst));
    report.figure("stop_median_ms", ms(Spread::of(stopping).median));
    Ok(report)
}
