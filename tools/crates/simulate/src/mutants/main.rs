//! `tandem-mutants`: plants each protocol bug in turn, and demands that a check finds it.
//!
//! ```text
//!   kills.txt --> replay: the seed or the test that found the bug finds it again, and finds
//!                         nothing where no bug is planted
//!   search    --> ordinary tests, and seed after seed, until one fails; also if a change of the
//!                 protocol has turned the recorded seed into another run
//! ```
//!
//! A test suite that detects every planted bug is evidence; one that only passes is not.

mod kills;
mod programs;
mod report;
mod search;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Mutex;
use std::thread;

use anyhow::{Context, Result};
use clap::Parser;
use indicatif::{ProgressBar, ProgressStyle};
use tandem_protocol::mutants::Mutant;
use tandem_simulate::Output;

use crate::kills::Kills;
use crate::programs::TestPrograms;
use crate::report::MutantResult;
use crate::search::{Checks, SearchLimits};

/// Plants protocol bugs in the production machines, one at a time, and requires that a check in
/// the suite finds each bug.
///
/// Without options the known kills are replayed, and a bug that its known kill does not find is
/// searched for. This is fast enough for every change. With --search, which suits nightly runs,
/// every bug is searched for from the first seed.
#[derive(Clone, Debug, Parser)]
#[command(name = "tools/mutants")]
struct Arguments {
    /// The file of known kills.
    #[arg(long, hide = true)]
    kills: PathBuf,
    /// The compiled test programs of the pure crates.
    #[arg(long, hide = true)]
    test_program: Vec<PathBuf>,
    /// Test only these mutants, by name (default: all).
    #[arg(long, value_delimiter = ',')]
    mutant: Vec<String>,
    /// Search for each bug from scratch instead of replaying its known kill.
    #[arg(long)]
    search: bool,
    /// The first seed of the search.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Give up on a bug after this many seconds of search.
    #[arg(long, default_value_t = 120)]
    seconds: u64,
    /// Search in runs with this many power cuts each, instead of the default runs.
    #[arg(long, default_value_t = 0, requires = "search", conflicts_with = "write")]
    power_cuts: u64,
    /// Update the file of known kills with the results. Without --search, only the bugs whose known
    /// kill has moved are searched for.
    #[arg(long)]
    write: bool,
    /// Number of mutants tested in parallel (default: the number of cores).
    #[arg(long)]
    jobs: Option<usize>,
    /// List the bugs with the rule that each breaks, and exit.
    #[arg(long)]
    list: bool,
    /// Summary format: a table, or one JSON object on the last line.
    #[arg(short, long, value_enum, default_value = "text")]
    output: Output,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.list {
        for mutant in Mutant::ALL {
            println!("{:<26} {}", mutant.name(), mutant.breaks());
        }
        return ExitCode::SUCCESS;
    }
    match run(&arguments) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("The mutants could not be tested: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn run(arguments: &Arguments) -> Result<bool> {
    let mutants = chosen(&arguments.mutant)?;
    let known = Kills::read(&arguments.kills)?;
    let rows = test_all(arguments, &mutants, &known);
    if arguments.write {
        write(&arguments.kills, known, &rows)?;
    }
    report::print(&rows, arguments.output == Output::Json);
    Ok(rows.iter().all(MutantResult::is_killed))
}

fn chosen(names: &[String]) -> Result<Vec<Mutant>> {
    if names.is_empty() {
        return Ok(Mutant::ALL.to_vec());
    }
    let by_name = |name: &String| {
        Mutant::named(name)
            .with_context(|| format!("no mutant is called '{name}': --list names them"))
    };
    names.iter().map(by_name).collect()
}

/// Tests all mutants, several at a time.
fn test_all(arguments: &Arguments, mutants: &[Mutant], known: &Kills) -> Vec<MutantResult> {
    let cores = thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let jobs = arguments.jobs.unwrap_or(cores).max(1);
    let bar = ProgressBar::new(mutants.len() as u64);
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} mutants, {elapsed}");
    bar.set_style(style.expect("the template is well-formed"));
    let waiting = Mutex::new(mutants.iter().copied().enumerate());
    let rows = Mutex::new(Vec::new());
    let Arguments { seed: first, seconds, power_cuts, .. } = *arguments;
    let programs = TestPrograms::new(&arguments.test_program, seconds);
    let checks = Checks::new(programs, SearchLimits { first, seconds, power_cuts });
    // Assertions of the state machines find mutants too; the table has their messages.
    std::panic::set_hook(Box::new(|_| ()));
    thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                loop {
                    let next = waiting.lock().expect("no test thread panics").next();
                    let Some((index, mutant)) = next else { return };
                    let kill = known.of(mutant);
                    let row = if arguments.search {
                        checks.search(mutant, kill)
                    } else {
                        checks.replay(mutant, kill).unwrap_or_else(|| MutantResult {
                            moved: true,
                            ..checks.search(mutant, kill)
                        })
                    };
                    rows.lock().expect("no test thread panics").push((index, row));
                    bar.inc(1);
                }
            });
        }
    });
    let _ = std::panic::take_hook();
    bar.finish_and_clear();
    let mut rows = rows.into_inner().expect("no test thread panicked");
    rows.sort_by_key(|(index, _)| *index);
    rows.into_iter().map(|(_, row)| row).collect()
}

fn write(path: &Path, mut known: Kills, rows: &[MutantResult]) -> Result<()> {
    for row in rows {
        if let Some(kill) = &row.kill {
            known.put(row.mutant, kill.clone());
        }
    }
    known.write(path)
}
