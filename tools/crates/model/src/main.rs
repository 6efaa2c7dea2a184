//! `tandem-model`: explores every state of small worlds of Tandem's own state machines.
//!
//! The worlds run the production worker, the engine in memory and the simulator's truth and
//! properties. The possible next steps are enumerated, not drawn. `world` describes a world;
//! `server` and `faults` describe which steps are left out, and why that loses nothing.
//!
//! `transactions` is a second, abstract model, for the rules that span several key sets.
//! `majority` runs the production register of metaservers that commit by majority.

mod catalog;
mod fingerprint;
mod majority;
mod mutants;
mod parallel;
mod report;
mod search;
mod spec;
mod transactions;
mod world;
mod worlds;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use serde_json::{Value, json};
use tandem_protocol::mutants::Mutant;

use crate::catalog::AnySpec;
use crate::mutants::Reach;
use crate::search::{Bounds, SearchEnd, SearchResult};

/// Default limit for the number of states.
const STATES_MAX: usize = 20_000_000;

/// Default time limit of a world, in seconds.
const SECONDS_MAX: u64 = 900;

/// The most states and seconds of the search for a mutant.
const MUTANT_STATES_MAX: usize = 1_000_000;
const MUTANT_SECONDS_MAX: u64 = 300;

/// Explores every state of small worlds of Tandem's state machines: two or three servers, a
/// nondeterministic metaserver, clients and faults. The worlds named txn-* are an abstract model of
/// transactions on three key sets, and those named vote-* have metaservers that commit by majority.
///
/// The search is deterministic, so there is no seed. A violation is reported with a shortest
/// counterexample. By default, only the worlds that are small enough for CI are explored;
/// `--world all` adds the large worlds.
///
/// Exits 0 if every world was exhausted, or stopped by a requested bound, and no property
/// was broken; with `--mutant` or `--mutants` if every planted bug that has a world was found.
#[derive(Debug, Parser)]
#[command(name = "tools/model")]
struct Arguments {
    /// Explores only this world. 'all' selects every world, and 'PREFIX*' those with a prefix.
    #[arg(long)]
    world: Option<String>,
    /// Lists the worlds.
    #[arg(long)]
    list: bool,
    /// Stops a world after this many states.
    #[arg(long)]
    states_max: Option<usize>,
    /// Stops a world after this many seconds.
    #[arg(long)]
    seconds: Option<u64>,
    /// Limits the clock ticks, overriding each world's own limit.
    #[arg(long)]
    ticks: Option<u8>,
    /// Plants this bug, and searches for it in the world that finds it, or in --world.
    #[arg(long, value_name = "NAME")]
    mutant: Option<String>,
    /// Plants every bug in turn, and shows which world finds it. With --world, only its bugs.
    #[arg(long)]
    mutants: bool,
    /// Output format: text, or JSON whose last line is the summary.
    #[arg(short, long, value_enum, default_value = "text")]
    output: Format,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Format {
    Text,
    Json,
}

impl Arguments {
    /// The requested limits, or these defaults.
    fn bounds(&self, states_max: usize, seconds_max: u64) -> Bounds {
        Bounds {
            states_max: self.states_max.unwrap_or(states_max),
            time_max: Duration::from_secs(self.seconds.unwrap_or(seconds_max)),
        }
    }

    fn print(&self, text: &str, value: &Value) {
        match self.output {
            Format::Text => println!("{text}"),
            Format::Json => println!("{value}"),
        }
    }

    /// The requested worlds.
    fn worlds(&self) -> Result<Vec<AnySpec>, String> {
        let mut all = catalog::all();
        for spec in &mut all {
            if let AnySpec::Replication(spec) = spec {
                spec.budget.ticks = self.ticks.or(spec.budget.ticks);
            }
        }
        match self.world.as_deref() {
            None => Ok(all.into_iter().filter(|it| !it.is_deep()).collect()),
            Some("all") => Ok(all),
            Some(name) => {
                let matches = |it: &AnySpec| match name.strip_suffix('*') {
                    Some(prefix) => it.name().starts_with(prefix),
                    None => it.name() == name,
                };
                let found: Vec<AnySpec> = all.into_iter().filter(matches).collect();
                if found.is_empty() {
                    return Err(format!("no world is called '{name}': see --list"));
                }
                Ok(found)
            }
        }
    }
}

fn main() -> ExitCode {
    // A panic of a state machine is a broken property, and is reported with the path to it.
    std::panic::set_hook(Box::new(|_| {}));
    let arguments = Arguments::parse();
    let done = if arguments.list {
        list();
        Ok(true)
    } else if arguments.mutants {
        run_mutants(&arguments)
    } else if let Some(name) = &arguments.mutant {
        run_mutant(&arguments, name)
    } else {
        run_worlds(&arguments)
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(message) => {
            eprintln!("tools/model: {message}");
            ExitCode::from(2)
        }
    }
}

fn list() {
    for spec in catalog::all() {
        let deep = if spec.is_deep() { " (large)" } else { "" };
        println!("{:<20}{}{deep}", spec.name(), spec.about());
    }
}

fn run_worlds(arguments: &Arguments) -> Result<bool, String> {
    let bounds = arguments.bounds(STATES_MAX, SECONDS_MAX);
    let bounded = arguments.seconds.is_some() || arguments.states_max.is_some();
    let (mut states, mut steps, mut exhausted, mut broken) = (0, 0, 0, 0);
    let specs = arguments.worlds()?;
    let count = specs.len();
    if arguments.output == Format::Text {
        println!("{}", report::HEAD);
    }
    parallel::explore_all(&specs, bounds, |spec, outcome| {
        states += outcome.states;
        steps += outcome.steps;
        exhausted += usize::from(outcome.end == SearchEnd::Exhausted);
        broken += usize::from(outcome.end == SearchEnd::Violated);
        let mut text = report::line(spec, &outcome);
        if let Some(it) = &outcome.counterexample {
            text = format!("{text}\n{}", report::format_counterexample(it));
        }
        arguments.print(&text, &report::json(spec, &outcome));
    });
    let text = format!(
        "model: {count} worlds, {exhausted} exhausted, {states} states, {steps} steps, {broken} \
        broken properties"
    );
    let summary = json!({
        "worlds": count, "exhausted": exhausted, "states": states, "steps": steps, "broken": broken
    });
    arguments.print(&text, &summary);
    Ok(broken == 0 && (bounded || exhausted == count))
}

/// Searches for a planted bug in one world.
fn search_for_mutant(arguments: &Arguments, mutant: Mutant, spec: &AnySpec) -> SearchResult {
    spec.explore(Some(mutant), arguments.bounds(MUTANT_STATES_MAX, MUTANT_SECONDS_MAX))
}

/// The world that finds a mutant, or the reason why there is none.
fn world_of(mutant: Mutant) -> Result<AnySpec, &'static str> {
    match mutants::reach(mutant) {
        Reach::Found(name) => {
            Ok(catalog::find(name).expect("a mutant's world is one of the worlds"))
        }
        Reach::Out(reason) => Err(reason),
    }
}

fn run_mutant(arguments: &Arguments, name: &str) -> Result<bool, String> {
    let mutant = Mutant::ALL.iter().copied().find(|it| it.name() == name);
    let Some(mutant) = mutant else { return Err(format!("no mutant is called '{name}'")) };
    let specs = match (&arguments.world, world_of(mutant)) {
        (None, Ok(spec)) => vec![spec],
        _ => arguments.worlds()?,
    };
    for spec in specs {
        let outcome = search_for_mutant(arguments, mutant, &spec);
        let mut text = report::line(&spec, &outcome);
        if let Some(it) = &outcome.counterexample {
            text = format!("{text}\n{}", report::format_counterexample(it));
        }
        arguments.print(&text, &report::json(&spec, &outcome));
        if outcome.end == SearchEnd::Violated {
            return Ok(true);
        }
    }
    Ok(false)
}

fn run_mutants(arguments: &Arguments) -> Result<bool, String> {
    let mut mutants = Mutant::ALL.to_vec();
    if arguments.world.as_ref().is_some_and(|name| name != "all") {
        let names: Vec<_> = arguments.worlds()?.iter().map(AnySpec::name).collect();
        mutants.retain(|&it| world_of(it).is_ok_and(|spec| names.contains(&spec.name())));
    }
    let (mut looked_for, mut found) = (0, 0);
    for &mutant in &mutants {
        let spec = match world_of(mutant) {
            Ok(spec) => spec,
            Err(reason) => {
                let (text, value) = report::out_of_reach(mutant, reason);
                arguments.print(&text, &value);
                continue;
            }
        };
        let outcome = search_for_mutant(arguments, mutant, &spec);
        looked_for += 1;
        found += usize::from(outcome.end == SearchEnd::Violated);
        let (text, value) = report::mutant_result(mutant, &spec, &outcome);
        arguments.print(&text, &value);
    }
    let all = mutants.len();
    let summary = json!({ "mutants": all, "looked_for": looked_for, "found": found });
    let argued = all - looked_for;
    let text = format!(
        "mutants: {found} found of {looked_for} that have a world; {argued} are out of scope, and \
         are found by tools/mutants"
    );
    arguments.print(&text, &summary);
    Ok(found == looked_for)
}
