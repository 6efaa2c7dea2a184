//! `tandem-drill`: puts a cluster under load, failure, flood and attack, and measures it.
//!
//! A drill runs on a thread of its own, while the main thread waits for its end, a signal or the
//! time limit. In any case the program then stops the cluster and checks that no process is left.
//! The exit code is 1 if a demand was not met.

mod absence;
mod attack;
mod churn;
mod crowd;
mod cut;
mod early;
mod elastic;
mod flood;
mod grow;
mod halt;
mod key_sets;
mod kill;
mod merges;
mod pairs;
mod report;
mod scale;
mod shrink;
mod stop;
mod throughput;
mod tide;
mod transactional_load;
mod upgrade;
mod watch;
mod watch_latency;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{Parser, Subcommand};
use tandem_local::{Output, Place, supervise};

use crate::report::Report;

/// Puts a Tandem cluster on this machine under load, failure, flood and attack, and measures it.
#[derive(Debug, Parser)]
#[command(name = "tools/drill")]
struct Arguments {
    /// The built `tandem`.
    #[arg(long, hide = true)]
    binary: PathBuf,
    /// Where the cluster's files go.
    #[arg(long, hide = true)]
    folder: PathBuf,
    /// How the end is told: in words, or as one JSON object on the last line.
    #[arg(short, long, global = true, value_enum, default_value = "text")]
    output: Output,
    #[command(subcommand)]
    drill: Drill,
}

#[derive(Debug, Subcommand)]
enum Drill {
    /// Kill a server under load, again and again: nothing acknowledged is lost, nothing stale
    /// read; measures the time to the first write on the key sets that lost their primary.
    Kill(kill::Options),
    /// Stop a server in order under load: no request fails.
    Stop(stop::Options),
    /// Ask all servers to stop at once, and start them again: all end in time, nothing acknowledged
    /// is lost.
    Halt(halt::Options),
    /// Kill servers for good, one after the other: those that are left have all copies again, and
    /// no request fails.
    Shrink(shrink::Options),
    /// Kill two servers at once, each pair in turn: with three copies nothing is lost, and no
    /// request fails.
    Pairs(pairs::Options),
    /// Add servers under load, and take them away again: no request fails, and hardly more copies
    /// are made than needed.
    Grow(grow::Options),
    /// Drain and refill each server under load, and change the number of copies: no request fails.
    Elastic(elastic::Options),
    /// Take the metaserver away under load: no request fails, new clients find their way.
    Absence(absence::Options),
    /// Flood the metaserver with view requests and handshakes: no server is suspected.
    Flood(flood::Options),
    /// Restart all servers under a crowd of clients, each with connections of its own: all are back
    /// soon, no request fails, no server is suspected.
    Crowd(crowd::Options),
    /// Attack server and metaserver: everything is refused, and memory does not grow.
    Attack(attack::Options),
    /// Restart every process in turn under load, from an older program to this one: no request
    /// fails.
    Upgrade(upgrade::Options),
    /// Write to a durable cluster at full speed, kill all of it at once, and start it again: the
    /// stores keep up with their merges, no server is suspected, nothing is lost.
    Merges(merges::Options),
    /// Watch all keys while servers are killed and drained: every change is delivered once, and in
    /// order. With --latency, measure how soon the first write after a failover is delivered.
    Watch(watch::Options),
    /// Let short-lived clients come and go: the memory of each server levels off.
    Churn(churn::Options),
    /// Idle clusters of up to 4,096 key sets lose a server: no other is suspected; measures the
    /// processor time of rest, and the time until all copies are back.
    KeySets(key_sets::Options),
    /// Let the load rise tenfold and fall again: the number of servers follows it without
    /// oscillation, and no request fails.
    Tide(tide::Options),
    /// Kill servers under writes that wait for no other copy, and ask what became of each.
    Early(early::Options),
    /// Measure reads and writes a second.
    Load(throughput::Options),
}

impl Drill {
    fn name(&self) -> &'static str {
        match self {
            Drill::Kill(_) => "kill",
            Drill::Stop(_) => "stop",
            Drill::Halt(_) => "halt",
            Drill::Shrink(_) => "shrink",
            Drill::Pairs(_) => "pairs",
            Drill::Grow(_) => "grow",
            Drill::Elastic(_) => "elastic",
            Drill::Upgrade(_) => "upgrade",
            Drill::Absence(_) => "absence",
            Drill::Flood(_) => "flood",
            Drill::Crowd(_) => "crowd",
            Drill::Attack(_) => "attack",
            Drill::Merges(_) => "merges",
            Drill::Watch(_) => "watch",
            Drill::Churn(_) => "churn",
            Drill::KeySets(_) => "key-sets",
            Drill::Tide(_) => "tide",
            Drill::Early(_) => "early",
            Drill::Load(_) => "load",
        }
    }

    /// The folder for the cluster's files, if the drill does not use the common one.
    fn folder(&self) -> Option<PathBuf> {
        match self {
            Drill::Merges(options) => options.on.clone(),
            Drill::Kill(_)
            | Drill::Stop(_)
            | Drill::Halt(_)
            | Drill::Shrink(_)
            | Drill::Pairs(_)
            | Drill::Grow(_)
            | Drill::Elastic(_)
            | Drill::Upgrade(_)
            | Drill::Absence(_)
            | Drill::Flood(_)
            | Drill::Crowd(_)
            | Drill::Attack(_)
            | Drill::Watch(_)
            | Drill::Churn(_)
            | Drill::KeySets(_)
            | Drill::Tide(_)
            | Drill::Early(_)
            | Drill::Load(_) => None,
        }
    }

    /// Time limit of the drill.
    fn time_max(&self) -> Duration {
        const MINUTE: Duration = Duration::from_secs(60);
        match self {
            Drill::Kill(options) => MINUTE + options.time_max(),
            Drill::Watch(options) => MINUTE + options.time_max(),
            Drill::Stop(options) => MINUTE + options.time_max(),
            Drill::Halt(options) => MINUTE + options.time_max(),
            Drill::Shrink(options) => MINUTE + options.time_max(),
            Drill::Pairs(options) => MINUTE + options.time_max(),
            Drill::Grow(options) => MINUTE + options.time_max(),
            Drill::Elastic(options) => MINUTE + options.time_max(),
            Drill::Upgrade(options) => MINUTE * 2 + options.time_max(),
            Drill::Absence(options) => MINUTE * 4 + options.length(),
            Drill::Flood(options) => MINUTE * 2 + options.length(),
            Drill::Crowd(options) => MINUTE * 2 + options.time_max(),
            Drill::Attack(options) => MINUTE + options.time_max(),
            Drill::Merges(options) => MINUTE * 5 + options.length(),
            Drill::Churn(options) => MINUTE + options.time_max(),
            Drill::KeySets(options) => MINUTE + options.time_max(),
            Drill::Tide(options) => MINUTE + options.time_max(),
            Drill::Early(options) => MINUTE + options.time_max(),
            Drill::Load(options) => MINUTE * 2 + options.length() * 2,
        }
    }

    fn run(&self, place: &Place) -> Result<Report> {
        match self {
            Drill::Kill(options) => kill::run(place, options),
            Drill::Stop(options) => stop::run(place, options),
            Drill::Halt(options) => halt::run(place, options),
            Drill::Shrink(options) => shrink::run(place, options),
            Drill::Pairs(options) => pairs::run(place, options),
            Drill::Grow(options) => grow::run(place, options),
            Drill::Elastic(options) => elastic::run(place, options),
            Drill::Upgrade(options) => upgrade::run(place, options),
            Drill::Absence(options) => absence::run(place, options),
            Drill::Flood(options) => flood::run(place, options),
            Drill::Crowd(options) => crowd::run(place, options),
            Drill::Attack(options) => attack::run(place, options),
            Drill::Merges(options) => merges::run(place, options),
            Drill::Watch(options) => watch::run(place, options),
            Drill::Churn(options) => churn::run(place, options),
            Drill::KeySets(options) => key_sets::run(place, options),
            Drill::Tide(options) => tide::run(place, options),
            Drill::Early(options) => early::run(place, options),
            Drill::Load(options) => throughput::run(place, options),
        }
    }
}

fn main() -> ExitCode {
    let Arguments { binary, folder, output, drill } = Arguments::parse();
    let name = drill.name();
    let folder = drill.folder().unwrap_or(folder);
    let place = Place { binary, folder: folder.join(name) };
    let (held, time_max) = (place.clone(), drill.time_max());
    let ended = supervise(time_max, move || held.clear(), {
        let place = place.clone();
        move || drill.run(&place)
    });
    match ended {
        Ok(report) => {
            report.print(name, output == Output::Json);
            if report.holds() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(error) => {
            eprintln!("The drill '{name}' failed: {error:#}");
            eprintln!("logs: {}/logs and {0}/state/*", place.folder.display());
            if output == Output::Json {
                println!("{}", Report::failed(name, &error));
            }
            ExitCode::FAILURE
        }
    }
}
