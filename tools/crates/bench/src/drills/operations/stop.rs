//! Gracefully restarts servers under load, and compares each round's maximum latency with a
//! baseline.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::stats::ms;
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{Role, restart};
use tandem_protocol::placement;

use crate::harness::fixture::{Fixture, Scale, busiest_server, median_and_worst};
use crate::harness::{BenchContext, Report, in_memory, metrics};

/// Stop a server gracefully under load: no request fails.
#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    #[command(flatten)]
    scale: Scale,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        HEALTH_TIMEOUT * 3 * u32::from(self.rounds)
    }
}

/// # Errors
/// A guarantee was violated, or the cluster does not regain full redundancy.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let Scale { clients, key_sets } = options.scale;
    let mut fixture = Fixture::start(bench, &in_memory(key_sets, false), clients)?;
    let stops = fixture.rounds(0..options.rounds, |Fixture { testbed, load, .. }, _| {
        let status = testbed.until_healthy()?;
        let leaving = busiest_server(&status)?;
        let stop = restart(testbed, load, Role::Server(leaving.id))?;
        // The baseline is an undisturbed period of the same length.
        std::thread::sleep(Duration::from(stop.recovery_time));
        let baseline = load.take_slowest().latency;
        let description = format!(
            "server {} primary of {} stopped in {} ms, healthy after {} ms; longest wait {} ms \
             ({} in key set {}), baseline {} ms",
            leaving.id.0,
            leaving.primary_of,
            ms(stop.stopped),
            ms(stop.recovery_time),
            ms(stop.slowest.latency),
            stop.slowest.description,
            placement::key_set(stop.slowest.key.as_bytes(), key_sets),
            ms(baseline),
        );
        Ok(((stop, baseline), description))
    })?;
    Ok(fixture.finish()?.with(metrics! {
        "rounds": options.rounds,
        "longest_wait_ms": median_and_worst(&stops, |(stop, _)| stop.slowest.latency).1,
        "longest_wait_undisturbed_ms": median_and_worst(&stops, |(_, baseline)| *baseline).1,
        "stop_median_ms": median_and_worst(&stops, |(stop, _)| stop.stopped).0,
    }))
}
