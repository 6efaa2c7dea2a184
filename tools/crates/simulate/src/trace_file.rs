//! Trace files: the record of a run that broke a property.
//!
//! The first line is a JSON object that says how to repeat the run. The other lines are the last
//! events, for people. A run depends only on the code, the seed, the options and, if it was
//! reduced, the remaining faults. So the file stays small.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use tandem_protocol::time::{Span, Time};
use tandem_sim::faults::Fault;
use tandem_sim::random::features::Features;
use tandem_sim::{SimulationOptions, SimulationReport};

use crate::{simulate, simulate_with};

/// The most lines of text in a file.
const LINES_MAX: usize = 20_000;

/// How to repeat a run.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplaySpec {
    pub version: String,
    pub seed: u64,
    pub options: SimulationOptions,
    /// The indices of the remaining faults in the original run; none means all faults.
    pub kept: Option<Vec<usize>>,
    /// The hash of the run, and the property that it broke.
    pub hash: u64,
    pub violation: String,
}

impl ReplaySpec {
    /// The recipe of a completed run.
    #[must_use]
    pub fn of(
        report: &SimulationReport,
        options: SimulationOptions,
        kept: Option<Vec<usize>>,
    ) -> ReplaySpec {
        ReplaySpec {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            seed: report.seed,
            options,
            kept,
            hash: report.hash,
            violation: report.violation.as_ref().map(ToString::to_string).unwrap_or_default(),
        }
    }

    /// The scripted faults of the run; none if the run draws its own.
    #[must_use]
    pub fn script(&self) -> Option<Vec<(Time, Fault)>> {
        let kept = self.kept.as_ref()?;
        let whole = simulate(self.seed, SimulationOptions { text: false, ..self.options }).injected;
        Some(kept.iter().filter_map(|&index| whole.get(index).copied()).collect())
    }

    /// Repeats the run, and records its text.
    #[must_use]
    pub fn run(&self) -> SimulationReport {
        let options = SimulationOptions { text: true, hash: true, ..self.options };
        simulate_with(self.seed, options, self.script(), &mut |_| ())
    }

    fn to_json(&self) -> Value {
        let SimulationOptions {
            failovers,
            power_cuts,
            with,
            without,
            fault_phase_max,
            heal_max,
            steps_max,
            ..
        } = self.options;
        json!({
            "version": self.version,
            "seed": self.seed,
            "failovers": failovers,
            "power_cuts": power_cuts,
            "with": with.to_string(),
            "without": without.to_string(),
            "trouble_ms": fault_phase_max.as_millis(),
            "heal_ms_max": heal_max.as_millis(),
            "steps_max": steps_max,
            "kept": self.kept,
            "hash": format!("{:016x}", self.hash),
            "violation": self.violation,
        })
    }

    fn from_json(value: &Value) -> Option<ReplaySpec> {
        let number = |name: &str| value.get(name)?.as_u64();
        let text = |name: &str| Some(value.get(name)?.as_str()?.to_owned());
        let features = |name: &str| text(name).map_or(Some(Features::NONE), |it| it.parse().ok());
        let kept = value.get("kept").and_then(Value::as_array).map(|indices| {
            indices.iter().filter_map(|it| it.as_u64().map(|it| it as usize)).collect()
        });
        Some(ReplaySpec {
            version: text("version")?,
            seed: number("seed")?,
            options: SimulationOptions {
                failovers: number("failovers")?,
                power_cuts: number("power_cuts").unwrap_or(0),
                with: features("with")?,
                without: features("without")?,
                fault_phase_max: Span::from_millis(number("trouble_ms")?),
                heal_max: Span::from_millis(number("heal_ms_max")?),
                steps_max: number("steps_max")?,
                hash: true,
                text: true,
            },
            kept,
            hash: u64::from_str_radix(&text("hash")?, 16).ok()?,
            violation: text("violation")?,
        })
    }
}

/// Writes the trace of a run into `directory`.
///
/// # Errors
/// The error of the file system.
pub fn write(directory: &Path, spec: &ReplaySpec, text: &str) -> Result<PathBuf> {
    fs::create_dir_all(directory).with_context(|| format!("making {}", directory.display()))?;
    let path = directory.join(format!("seed-{}.trace", spec.seed));
    let lines: Vec<&str> = text.lines().collect();
    let last = &lines[lines.len().saturating_sub(LINES_MAX)..];
    let whole = format!("{}\n{}\n", spec.to_json(), last.join("\n"));
    fs::write(&path, whole).with_context(|| format!("writing {}", path.display()))?;
    Ok(path)
}

/// Reads the recipe of a trace file.
///
/// # Errors
/// The file cannot be read, or is not a trace file.
pub fn read(path: &Path) -> Result<ReplaySpec> {
    let text = fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
    let first = text.lines().next().unwrap_or_default();
    let spec = serde_json::from_str(first).ok().as_ref().and_then(ReplaySpec::from_json);
    match spec {
        Some(spec) => Ok(spec),
        None => bail!(
            "{} is no trace of tools/simulate: its first line does not say how to run it",
            path.display()
        ),
    }
}

#[cfg(test)]
mod tests {
    //! Goal: reading a trace file returns the written content, and other files are refused.
    //! Method: write and read one in a temporary directory.

    use super::*;

    #[test]
    fn a_trace_file_round_trips() {
        let directory = std::env::temp_dir().join(format!("tandem-trace-{}", std::process::id()));
        let spec = ReplaySpec {
            version: "0.0.0".to_owned(),
            seed: 7,
            options: SimulationOptions {
                text: true,
                power_cuts: 3,
                with: "space,moves".parse().expect("two features"),
                without: Features::ALL,
                ..SimulationOptions::default()
            },
            kept: Some(vec![1, 5]),
            hash: 0xabc,
            violation: "it: broke".to_owned(),
        };
        let path = write(&directory, &spec, "a line\n").expect("a private directory");
        assert_eq!(read(&path).expect("just written"), spec);
        fs::write(&path, "something else\n").expect("the same directory");
        assert!(read(&path).is_err());
        fs::remove_dir_all(&directory).expect("created above");
    }
}
