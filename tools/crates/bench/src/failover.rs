//! How long clients notice a failure: servers are killed under load, one after the other.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use serde_json::json;
use tandem_local::figures::{Spread, ms};
use tandem_local::stage::WHOLE;
use tandem_local::{Kill, Load, Place, Stage, bar, kill};
use tandem_protocol::time::Span;

use crate::Setup;
use crate::series::Series;
use crate::told::Told;

/// Default number of kills in each way.
const KILLS: u16 = 50;

/// Pause between two kills where the metaserver starts the servers: it delays the restart of a
/// server that repeatedly dies within seconds of its start, longer each time.
const GROWN_UP: Duration = Duration::from_secs(2);

/// Kills servers under load (kill -9) and measures what clients notice, with the default settings.
///
/// Each round waits until nothing is missing, kills another server, and measures from that
/// moment to the first acknowledged write on key sets that lost their primary, and to an
/// acknowledged write on all of those probed. This is done twice over: where the metaserver
/// started the servers, so that the kernel tells it of a death, and where only silence does.
/// Every read of the load is judged: a lost write or a stale read ends the run.
#[derive(Args, Clone, Debug)]
pub struct Options {
    #[command(flatten)]
    series: Series,
    /// Clients of the load, each with a writer and a reader.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
}

impl Options {
    /// This many kills in each way, under the usual load.
    #[must_use]
    pub fn of(kills: u16, key_sets: u16) -> Options {
        Options { series: Series::of(kills, key_sets), clients: 8 }
    }

    /// Time limit of the measurement.
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(120) + (WHOLE * 2 + GROWN_UP) * u32::from(self.kills())
    }

    fn kills(&self) -> u16 {
        self.series.rounds(KILLS)
    }
}

/// How the metaserver learns of a death.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Notice {
    ByTheKernel,
    BySilence,
}

impl Notice {
    fn words(self) -> &'static str {
        match self {
            Notice::ByTheKernel => "death seen by the kernel",
            Notice::BySilence => "death told by silence",
        }
    }
}

/// Runs both ways and prints their figures.
///
/// # Errors
/// A promise was broken, or the cluster does not recover.
pub fn run(setup: &Setup, options: &Options) -> Result<()> {
    for notice in [Notice::ByTheKernel, Notice::BySilence] {
        let kills = series(setup, options, notice)?;
        Row::of(&kills, notice, options).told().tell(setup.output);
    }
    Ok(())
}

fn series(setup: &Setup, options: &Options, notice: Notice) -> Result<Vec<Kill>> {
    let spawn = notice == Notice::ByTheKernel;
    let plan = options.series.plan(spawn);
    let Place { binary, folder } = setup.place.clone();
    let mut stage = Stage::start(&Place { binary, folder }, &plan)?;
    let load: Load = stage.load(usize::from(options.clients))?;
    let bar = bar(notice.words(), options.kills().into())?;
    let mut kills = Vec::new();
    for round in 0..options.kills() {
        kills.push(kill(&mut stage, &load, round, spawn)?);
        bar.inc(1);
        if spawn {
            std::thread::sleep(GROWN_UP);
        }
    }
    bar.finish_and_clear();
    load.finish(&stage.client)?;
    stage.cluster.stop()?;
    Ok(kills)
}

/// The results of a series.
struct Row {
    load: String,
    first: Spread,
    all: Spread,
    invalidate: Spread,
    whole: Spread,
}

impl Row {
    fn of(kills: &[Kill], notice: Notice, options: &Options) -> Row {
        let step = |kill: &Kill| Span::from_millis(kill.recovery.took_ms[0].unwrap_or_default());
        Row {
            load: format!("{} kills, {}, {} clients", kills.len(), notice.words(), options.clients),
            first: Spread::of(kills.iter().map(Kill::first)),
            all: Spread::of(kills.iter().map(Kill::last)),
            invalidate: Spread::of(kills.iter().map(step)),
            whole: Spread::of(kills.iter().map(|it| it.whole)),
        }
    }

    fn told(self) -> Told {
        let spread =
            |it: &Spread| format!("median {:.1} ms, worst {:.1} ms", ms(it.median), ms(it.worst));
        let lines = [
            ("to the first write on a lost key set", &self.first),
            ("to a write on all probed key sets", &self.all),
            ("of it the metaserver's invalidate", &self.invalidate),
            ("until nothing is missing", &self.whole),
        ];
        let lines = lines.map(|(words, it)| format!("  {words:<38} {}", spread(it)));
        Told {
            op: "failover",
            load: self.load,
            unit: "ms",
            tandem: ms(self.first.median),
            peer: None,
            limit: None,
            share_of_limit: None,
            beside: vec![
                ("tandem_worst", json!(ms(self.first.worst))),
                ("all_sets_median", json!(ms(self.all.median))),
                ("all_sets_worst", json!(ms(self.all.worst))),
                ("invalidate_median", json!(ms(self.invalidate.median))),
                ("whole_median", json!(ms(self.whole.median))),
                ("whole_worst", json!(ms(self.whole.worst))),
            ],
            words: lines.join("\n"),
        }
    }
}
