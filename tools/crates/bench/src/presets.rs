//! The subcommands of `tools/bench` and `tools/drill`.
//!
//! A preset pairs a type of options with the function that runs them. The documentation of the
//! options is the subcommand's help.

use std::time::Duration;

use anyhow::Result;
use clap::{ArgMatches, Args, Command};

use crate::drills::failures::{meta_outage, pairs, primary_only, shrink};
use crate::drills::large_data::key_set;
use crate::drills::operations::{autoscale, elastic, grow, halt, migrate, stop, upgrade};
use crate::drills::stress::{
    churn, compaction, flood, key_sets, large_commands, leases, light_load, reconnect_storm,
};
use crate::drills::{attack, large_data, soak, ttl, watch};
use crate::harness::{BenchContext, Report};
use crate::interference::{busy, neighbours, scrub, streams};
use crate::overhead::{access, against, memory, metrics, watchers};
use crate::recovery::{bulk, failover, handover, rejoin};
use crate::{compare, curves, report, run, sidecar, transactions};

/// The time that every scenario has for starting a cluster, in addition to its own limit.
const STARTUP_TIME: Duration = Duration::from_secs(60);

/// Scenarios that print each result as soon as it is measured.
pub fn benchmarks() -> Vec<Preset> {
    vec![
        Preset::new("run", run::Options::time_max, run::run),
        Preset::new("report", report::Options::time_max, report::run),
        Preset::new("compare", compare::Options::time_max, compare::run),
        Preset::new("against", against::Options::time_max, against::run),
        Preset::new("streams", streams::Options::time_max, streams::run),
        Preset::new("failover", failover::Options::time_max, failover::run),
        Preset::new("handover", handover::Options::time_max, handover::run),
        Preset::new("bulk", bulk::Options::time_max, bulk::run),
        Preset::new("busy", busy::Options::time_max, busy::run),
        Preset::new("neighbours", neighbours::Options::time_max, neighbours::run),
        Preset::new("scrub", scrub::Options::time_max, scrub::run),
        Preset::new("memory", memory::Options::time_max, memory::run),
        Preset::new("rejoin", rejoin::Options::time_max, rejoin::run),
        Preset::new("redis", sidecar::Options::time_max, sidecar::run),
        Preset::new("pipelines", sidecar::PipelineOptions::time_max, sidecar::pipelines),
        Preset::new("metrics", metrics::Options::time_max, metrics::run),
        Preset::new("watchers", watchers::Options::time_max, watchers::run),
        Preset::new("access", access::Options::time_max, access::run),
        Preset::new("transactions", transactions::Options::time_max, transactions::run),
        Preset::new("curves", curves::Options::time_max, curves::run),
    ]
}

/// Scenarios that return one report with checks.
pub fn drills() -> Vec<Preset> {
    vec![
        Preset::new("kill", failover::DrillOptions::time_max, failover::drill),
        Preset::new("stop", stop::Options::time_max, stop::run),
        Preset::new("halt", halt::Options::time_max, halt::run),
        Preset::new("shrink", shrink::Options::time_max, shrink::run),
        Preset::new("pairs", pairs::Options::time_max, pairs::run),
        Preset::new("grow", grow::Options::time_max, grow::run),
        Preset::new("elastic", elastic::Options::time_max, elastic::run),
        Preset::new("meta-outage", meta_outage::Options::time_max, meta_outage::run),
        Preset::new("flood", flood::Options::time_max, flood::run),
        Preset::new("reconnect-storm", reconnect_storm::Options::time_max, reconnect_storm::run),
        Preset::new("attack", attack::Options::time_max, attack::run),
        Preset::new("upgrade", upgrade::Options::time_max, upgrade::run),
        Preset::new("migrate", migrate::Options::time_max, migrate::run),
        Preset::new("compaction", compaction::Options::time_max, compaction::run),
        Preset::new("watch", watch::Options::time_max, watch::run),
        Preset::new("churn", churn::Options::time_max, churn::run),
        Preset::new("key-sets", key_sets::Options::time_max, key_sets::run),
        Preset::new("leases", leases::Options::time_max, leases::run),
        Preset::new("autoscale", autoscale::Options::time_max, autoscale::run),
        Preset::new("primary-only", primary_only::Options::time_max, primary_only::run),
        Preset::new("ttl", ttl::Options::time_max, ttl::run),
        Preset::new("large-data", large_data::Options::time_max, large_data::run),
        Preset::new("backlog", large_data::backlog::Options::time_max, large_data::backlog::run),
        Preset::new("large-key-set", key_set::Options::time_max, key_set::run),
        Preset::new("soak", soak::Options::time_max, soak::run),
        Preset::new("large-commands", large_commands::Options::time_max, large_commands::run),
        Preset::new("light-load", light_load::Options::time_max, light_load::run),
        Preset::new("load", run::DrillOptions::time_max, run::drill),
    ]
}

pub fn find<'a>(presets: &'a [Preset], name: &str) -> &'a Preset {
    presets.iter().find(|preset| preset.command.get_name() == name).expect("a known subcommand")
}

type Work = Box<dyn FnOnce(&BenchContext) -> Result<Report> + Send>;

/// A preset with values for its options.
pub struct Scenario {
    pub time_max: Duration,
    pub run: Work,
}

/// A subcommand.
pub struct Preset {
    pub command: Command,
    parse: Box<dyn Fn(&ArgMatches) -> Scenario>,
}

impl Preset {
    fn new<O: Args + Send + 'static, R: Into<Report> + 'static>(
        name: &'static str,
        time_max: fn(&O) -> Duration,
        run: fn(&BenchContext, &O) -> Result<R>,
    ) -> Preset {
        let parse = move |matches: &ArgMatches| {
            let options = O::from_arg_matches(matches).unwrap_or_else(|error| error.exit());
            Scenario {
                time_max: STARTUP_TIME + time_max(&options),
                run: Box::new(move |bench| run(bench, &options).map(R::into)),
            }
        };
        Preset { command: O::augment_args(Command::new(name)), parse: Box::new(parse) }
    }

    pub fn scenario(&self, matches: &ArgMatches) -> Scenario {
        (self.parse)(matches)
    }
}
