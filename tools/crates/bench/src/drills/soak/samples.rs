//! The measurements of a soak, and the checks of their trends.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tandem_local::stats::{median, tenth};

use super::trend::{Levels, Tolerance, WINDOWS, is_rising, peak_level};
use crate::harness::Report;

const MEMORY_MIB: Tolerance = Tolerance { relative: 0.1, absolute: 4.0 };
const DISK_MIB: Tolerance = Tolerance { relative: 0.1, absolute: 8.0 };

/// CPU time also depends on the other load of the machine.
const CPU_US: Tolerance = Tolerance { relative: 0.2, absolute: 10.0 };

/// The median `SCAN` of the last window may take this many times that of the first, plus the slack.
const SCAN_FACTOR_MAX: f64 = 1.5;
const SCAN_SLACK_MS: f64 = 2.0;

/// Values by the name of a process or of a group of processes.
pub type Readings = BTreeMap<String, f64>;

#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// The time since the start of the load.
    pub seconds: f64,
    /// Completed since the previous sample.
    pub operations: u64,
    /// Used since the previous sample.
    pub cpu_us: Readings,
    /// Anonymous RSS. A process that is down has no entry.
    pub memory_mib: Readings,
    pub disk_mib: Readings,
    /// The duration of a complete `SCAN` of the queue's database.
    pub scan_ms: f64,
}

impl Sample {
    pub fn json(&self) -> Value {
        json!({
            "seconds": tenth(self.seconds), "operations": self.operations, "cpu_us": self.cpu_us,
            "memory_mib": self.memory_mib, "disk_mib": self.disk_mib, "scan_ms": self.scan_ms,
        })
    }
}

/// Checks the samples of a run of `seconds`. Each metric lists the levels of its windows.
///
/// # Errors
/// A window has no sample of some quantity, or no operation.
pub fn check(samples: &[Sample], seconds: f64) -> Result<Report> {
    let run = SampledRun { samples, seconds };
    let mut report = Report::default();
    let mut judge = |name: String, tolerance, level: &dyn Fn(&[&Sample]) -> Option<f64>| {
        let levels = run.levels(&name, level)?;
        let rounded = levels.map(tenth);
        report.check(!is_rising(levels, tolerance), format!("{name} rises: {rounded:?}"));
        report.metric(&name, json!(rounded));
        anyhow::Ok(())
    };
    let gauges: [(&str, Tolerance, Field); 2] = [
        ("memory_mib", MEMORY_MIB, |it| &it.memory_mib),
        ("disk_mib", DISK_MIB, |it| &it.disk_mib),
    ];
    for (unit, tolerance, field) in gauges {
        for name in run.names(field) {
            judge(format!("{name}_{unit}"), tolerance, &|window| {
                peak_level(values(window, field, name))
            })?;
        }
    }
    // The mean, because it includes bursts such as compactions.
    let field: Field = |it| &it.cpu_us;
    for name in run.names(field) {
        judge(format!("{name}_cpu_us_per_op"), CPU_US, &|window| {
            let operations: u64 = window.iter().map(|sample| sample.operations).sum();
            let cpu_us: f64 = values(window, field, name).iter().sum();
            (operations > 0).then(|| cpu_us / operations as f64)
        })?;
    }

    let scans = run.levels("scan_ms", &|window| {
        (!window.is_empty()).then(|| median(window.iter().map(|it| it.scan_ms).collect()))
    })?;
    let [first, .., last] = scans;
    report.metric("scan_ms", json!(scans.map(tenth)));
    report.check(
        last <= SCAN_FACTOR_MAX * first + SCAN_SLACK_MS,
        format!("SCAN took {first:.1} ms at the start, and {last:.1} ms at the end"),
    );
    Ok(report)
}

type Field = fn(&Sample) -> &Readings;

struct SampledRun<'a> {
    samples: &'a [Sample],
    seconds: f64,
}

impl SampledRun<'_> {
    fn names(&self, field: Field) -> BTreeSet<&String> {
        self.samples.iter().flat_map(|sample| field(sample).keys()).collect()
    }

    fn levels(&self, name: &str, level: &dyn Fn(&[&Sample]) -> Option<f64>) -> Result<Levels> {
        let window_of = |sample: &Sample| {
            ((sample.seconds / self.seconds * WINDOWS as f64) as usize).min(WINDOWS - 1)
        };
        let mut levels = Levels::default();
        for (index, slot) in levels.iter_mut().enumerate() {
            let window = Vec::from_iter(self.samples.iter().filter(|it| window_of(it) == index));
            let missing = || format!("{name} has no value in part {} of the run", index + 1);
            *slot = level(&window).with_context(missing)?;
        }
        Ok(levels)
    }
}

fn values(window: &[&Sample], field: Field, name: &str) -> Vec<f64> {
    window.iter().filter_map(|sample| field(sample).get(name).copied()).collect()
}

#[cfg(test)]
mod tests {
    //! Goal: growth of any one quantity fails a soak, and so does a lack of samples.
    //! Method: a steady synthetic run, with one change at a time.

    use super::*;

    fn passes(change: impl Fn(&mut Sample)) -> Result<bool> {
        let steady = || Readings::from([("server".to_owned(), 1_000.0)]);
        let sample = |second| {
            let mut sample = Sample {
                seconds: f64::from(second),
                operations: 10,
                cpu_us: steady(),
                memory_mib: steady(),
                disk_mib: steady(),
                scan_ms: 5.0,
            };
            change(&mut sample);
            sample
        };
        Ok(check(&Vec::from_iter((1..=600).map(sample)), 600.0)?.passed())
    }

    fn grow(readings: &mut Readings, seconds: f64) {
        readings.values_mut().for_each(|value| *value += 10.0 * seconds);
    }

    #[test]
    fn growth_of_any_quantity_fails() {
        assert!(passes(|_| {}).expect("samples"));
        let changes: [fn(&mut Sample); 4] = [
            |it| grow(&mut it.memory_mib, it.seconds),
            |it| grow(&mut it.disk_mib, it.seconds),
            |it| grow(&mut it.cpu_us, it.seconds),
            |it| it.scan_ms += it.seconds / 50.0,
        ];
        for (index, change) in changes.into_iter().enumerate() {
            assert!(!passes(change).expect("samples"), "change {index}");
        }
    }

    #[test]
    fn cpu_time_may_grow_with_the_operations() {
        let busier = |sample: &mut Sample| {
            sample.operations += sample.seconds as u64 / 10;
            grow(&mut sample.cpu_us, sample.seconds);
        };
        assert!(passes(busier).expect("samples"));
    }

    #[test]
    fn a_process_that_never_returns_is_an_error() {
        passes(|it| it.memory_mib.retain(|_, _| it.seconds < 450.0)).expect_err("no memory");
        passes(|it| it.operations *= u64::from(it.seconds < 450.0)).expect_err("no operations");
    }
}
