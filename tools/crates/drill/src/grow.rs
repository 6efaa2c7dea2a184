//! Adds servers to a cluster under load, and takes them away again: no request fails, and hardly
//! more copies are made than that takes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::figures::ms;
use tandem_local::stage::WHOLE;
use tandem_local::{Place, Plan, Stage, ports, status, wait};
use tandem_os::clock;
use tandem_protocol::status::Status;
use tandem_protocol::types::{KeySet, ServerId};

use crate::report::Report;
use crate::scale::Scale;

/// Copies of each key set.
const REPLICAS: u16 = 2;

/// By how many key sets the shares of two servers may differ: as in a new cluster.
const SPREAD_MAX: usize = 2;

/// So many times the fewest possible copies may be made.
const COPIES_MAX: f64 = 1.2;

#[derive(Args, Debug)]
pub struct Options {
    /// Servers at the beginning and at the end.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(2..=64))]
    from: u16,
    /// Servers in between.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(3..=128))]
    to: u16,
    #[command(flatten)]
    scale: Scale,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        WHOLE * 6
    }
}

/// Where copies are.
type Copies = BTreeSet<(KeySet, ServerId)>;

fn copies(status: &Status) -> Copies {
    let configurations =
        status.sets.iter().filter_map(|it| Some((it.set, it.configuration.as_ref()?)));
    let members = configurations.flat_map(|(set, it)| it.members().map(move |it| (set, it.server)));
    members.collect()
}

/// Key sets that each server has: the fewest and the most.
fn shares(copies: &Copies, servers: u16) -> (usize, usize) {
    let held = |server| copies.iter().filter(|it| it.1 == ServerId(server)).count();
    let held: Vec<usize> = (1..=servers).map(held).collect();
    (held.iter().copied().min().unwrap_or(0), held.iter().copied().max().unwrap_or(0))
}

/// Runs the drill.
///
/// # Errors
/// A promise was broken, or key sets do not move.
pub fn run(place: &Place, options: &Options) -> Result<Report> {
    let Options { from, to, scale } = options;
    let plan = Plan {
        key_sets: scale.key_sets,
        servers: *from,
        replicas: REPLICAS,
        durable: true,
        ..Plan::default()
    };
    let mut stage = Stage::start(place, &plan)?;
    let few = std::fs::read_to_string(stage.cluster.config().path())?;
    let all = few.clone() + &sections(from + 1..=*to)?;
    let load = stage.load(usize::from(scale.clients))?;
    let mut report = Report::default();
    for (name, text, servers) in [("grow", &all, *to), ("shrink", &few, *from)] {
        stage.until_progress(&load, 20)?;
        let mut known = copies(&stage.until_whole()?);
        let _ = load.take_slowest();
        let (begun, mut made) = (clock::now(), 0);
        stage.cluster.rewrite(text)?;
        wait::until("an even share for each server", WHOLE * 2, || {
            let status = stage.status()?;
            let found = copies(&status);
            made += found.difference(&known).count();
            known = found;
            let (fewest, most) = shares(&known, servers);
            let listed = known.iter().all(|it| it.1.0 <= servers);
            let is_over = listed && most - fewest <= SPREAD_MAX && status::is_whole(&status);
            if is_over { Ok(()) } else { Err(format!("{fewest} to {most} key sets")) }
        })?;
        let span = clock::now().since(begun);
        let pause = load.take_slowest().wait;
        load.check()?;
        // The servers that come or go had, or get, this share of all copies.
        let fewest = f64::from(scale.key_sets * REPLICAS) * f64::from(to - from) / f64::from(*to);
        let times = made as f64 / fewest;
        println!(
            "  {name} to {servers} servers: {:.1} s; {made} copies made, {times:.2} times the \
             fewest; longest wait {:.1} ms; {} requests failed",
            ms(span) / 1_000.0,
            ms(pause),
            load.tally().failed()
        );
        report.figure(&format!("{name}_s"), ms(span) / 1_000.0);
        report.figure(&format!("{name}_copies"), made as u64);
        report.figure(&format!("{name}_copies_times_fewest"), times);
        report.figure(&format!("{name}_longest_wait_ms"), ms(pause));
        report.demand(times <= COPIES_MAX, format!("{name}: {times:.2} times the fewest copies"));
    }
    report.end_load(load, &stage.client)?;
    Ok(report)
}

/// The sections of further servers, which the metaserver starts.
fn sections(ids: impl ExactSizeIterator<Item = u16>) -> Result<String> {
    let ports = ports::free(ids.len())?;
    let section = |(id, port)| {
        format!(
            "\n[[server]]\nid = {id}\nworkers = [\"127.0.0.1:{port}\"]\nspawn = true\n\
             state = \"state/server-{id}\"\n"
        )
    };
    Ok(ids.zip(ports).map(section).collect())
}
