//! `tandem-replay`: repeats a run of the simulator and shows it, event by event.
//!
//! The run is not read from the trace but simulated again: the trace only names the code's version,
//! the seed, the options and the faults. The output has the inputs and effects of the state
//! machines, and the faults; on request also tables with the state of every node.

use std::io::{BufRead, IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use serde_json::{Map, Value, json};
use tandem_protocol::time::{Span, Time};
use tandem_sim::{SimulationOptions, SimulationReport, World};
use tandem_simulate::Output;
use tandem_simulate::simulate_with;
use tandem_simulate::table::{Table, tables};
use tandem_simulate::trace_file;

/// Default length of the output before the violation.
const BEFORE_VIOLATION: Span = Span::from_millis(20);

/// Steps through a run that tools/simulate found to break a property: every input of every
/// machine, every effect, every fault, and the state of each node in tables. At a terminal it
/// pauses after each event; otherwise it prints the whole selected range.
#[derive(Debug, Parser)]
#[command(name = "tools/replay")]
struct Arguments {
    /// A trace file that tools/simulate wrote.
    trace: PathBuf,
    /// Show from this simulated time, in milliseconds.
    #[arg(long)]
    from: Option<u64>,
    /// Show up to this simulated time, in milliseconds.
    #[arg(long)]
    to: Option<u64>,
    /// Show this many milliseconds before the violation (default: 20).
    #[arg(long, conflicts_with_all = ["from", "to"])]
    around_violation: Option<u64>,
    /// Show only lines that contain one of these strings.
    #[arg(long)]
    grep: Vec<String>,
    /// Show the state of every node at this simulated time, in milliseconds; may be repeated.
    #[arg(long)]
    at: Vec<u64>,
    /// Show the state of every node at this interval, in milliseconds.
    #[arg(long)]
    every: Option<u64>,
    /// Output format: text, or one JSON object per line with the summary last.
    #[arg(short, long, value_enum, default_value = "text")]
    output: Output,
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("The replay failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Shows the run; returns whether it equals the one in the trace.
fn run(arguments: &Arguments) -> Result<bool> {
    let spec = trace_file::read(&arguments.trace)?;
    let options = SimulationOptions { hash: true, text: true, ..spec.options };
    let known = spec.run();
    let end = known.violation.as_ref().map_or(known.lasted.0, |it| it.at.0);
    let before = arguments.around_violation.map_or(BEFORE_VIOLATION, Span::from_millis);
    let ms = |ms: u64| Time(Span::from_millis(ms).0);
    let from = match (arguments.from, arguments.to) {
        (None, None) => Time(end) - before,
        (from, _) => ms(from.unwrap_or_default()),
    };
    let mut viewer = Viewer {
        json: arguments.output == Output::Json,
        stepping: arguments.output == Output::Text && std::io::stdin().is_terminal(),
        from,
        to: arguments.to.map_or(Time(u64::MAX), ms),
        grep: &arguments.grep,
        at: arguments.at.iter().copied().map(ms).collect(),
        every: arguments.every.map(Span::from_millis),
        next_state: from,
        skip: 0,
    };
    let script = spec.script();
    let report = simulate_with(spec.seed, options, script, &mut |world| viewer.show_event(world));
    let same = report.hash == spec.hash;
    viewer.finish(&report, same, &spec.violation);
    Ok(same)
}

/// The selected output and its format.
struct Viewer<'a> {
    json: bool,
    stepping: bool,
    from: Time,
    to: Time,
    grep: &'a [String],
    at: Vec<Time>,
    every: Option<Span>,
    next_state: Time,
    /// Events to show before the next stop.
    skip: u64,
}

impl Viewer<'_> {
    /// Shows the latest event.
    fn show_event(&mut self, world: &mut World) {
        let now = world.now();
        let lines = world.trace.take_lines();
        let due = |at: &Time| *at <= now;
        if self.at.iter().any(due) {
            self.at.retain(|at| !due(at));
            self.state(world);
        }
        if now < self.from || now > self.to {
            return;
        }
        if let Some(every) = self.every
            && self.next_state <= now
        {
            self.next_state = now + every;
            self.state(world);
        }
        let wanted =
            |line: &&String| self.grep.is_empty() || self.grep.iter().any(|it| line.contains(it));
        let shown: Vec<_> = lines.iter().filter(wanted).collect();
        for line in &shown {
            if self.json {
                println!("{}", json!({"at_us": now.0 / 1_000, "event": line.trim_start()}));
            } else {
                println!("{line}");
            }
        }
        if self.stepping && !shown.is_empty() {
            self.prompt(world);
        }
    }

    /// Waits for a command from the terminal.
    fn prompt(&mut self, world: &World) {
        if self.skip > 0 {
            self.skip -= 1;
            return;
        }
        loop {
            print!("(Enter: next, number: that many, s: state, r: resume, q: quit) ");
            let mut word = String::new();
            let flushed = std::io::stdout().flush().is_ok();
            if !flushed || std::io::stdin().lock().read_line(&mut word).unwrap_or(0) == 0 {
                self.stepping = false;
                return;
            }
            match word.trim() {
                "" => return,
                "s" => self.state(world),
                "r" => {
                    self.stepping = false;
                    return;
                }
                "q" => {
                    (self.stepping, self.to) = (false, Time(0));
                    return;
                }
                number => {
                    if let Ok(number) = number.parse::<u64>() {
                        self.skip = number.saturating_sub(1);
                        return;
                    }
                }
            }
        }
    }

    fn state(&self, world: &World) {
        let at_us = world.now().0 / 1_000;
        let tables = tables(world);
        if self.json {
            let parts: Map<String, Value> = tables
                .iter()
                .map(|table| {
                    let rows = table.rows.iter().map(|row| row.to_json()).collect();
                    (table.title.to_owned(), Value::Array(rows))
                })
                .collect();
            println!("{}", json!({"at_us": at_us, "state": parts}));
            return;
        }
        println!("--- state at {}.{:03} ms", at_us / 1_000, at_us % 1_000);
        for line in tables.iter().flat_map(Table::lines) {
            println!("{line}");
        }
    }

    fn finish(&self, report: &SimulationReport, same: bool, expected: &str) {
        let violation = report.violation.as_ref().map(ToString::to_string);
        if self.json {
            println!(
                "{}",
                json!({
                    "replay": if same { "same" } else { "other" }, "seed": report.seed,
                    "violation": violation, "inputs": report.steps,
                    "hash": format!("{:016x}", report.hash),
                })
            );
            return;
        }
        match violation {
            Some(message) => println!("VIOLATION {message}"),
            None => println!("no property was broken"),
        }
        if !same {
            println!(
                "This is not the run of the trace, which broke: {expected}. The code has changed \
                 since: go back to the commit that the trace is of."
            );
        }
    }
}
