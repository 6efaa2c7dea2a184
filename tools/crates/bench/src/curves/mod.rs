//! Scalability curves: throughput and memory against one parameter at a time.
//!
//! Every point is measured on a new, preloaded cluster. All other parameters are constant.

mod plot;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use tandem_config::KEY_SETS;
use tandem_local::ClusterSpec;
use tandem_local::throughput::WorkloadKind;

use crate::harness::load::{LoadShape, LoadSpec, PEAK};
use crate::harness::sut::{self, Peers, System, SystemsUnderTest};
use crate::harness::{BenchContext, in_memory, metrics};

/// The settings of a point, except for the one on the axis.
const KEYS: u64 = 100_000;
const VALUE_BYTES: usize = 100;

/// Limits on the total bytes stored and in flight, for any value size.
const STORED_BYTES_MAX: usize = 256 << 20;
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;

/// The time allowed for startup and preloading at one point.
const SETUP_TIME: Duration = Duration::from_secs(60);

/// Measures how throughput and memory scale with keys, value size, key sets, connections, servers
/// and replicas. Varies one parameter at a time, and writes a table and a chart.
///
/// The defaults are 100,000 keys, 100-byte values, 64 key sets, three servers, two replicas, and
/// one client with 50 sessions of 16 operations in flight each. On the connections axis, every
/// session has its own connection to each server and one operation in flight.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// Only these axes.
    #[arg(long, value_delimiter = ',', value_enum)]
    #[arg(default_values_t = Axis::value_variants().to_vec())]
    only: Vec<Axis>,
    /// Largest key count on the keys axis; 10000000 needs about 6 GB.
    #[arg(long, default_value_t = 1_000_000)]
    keys_max: u64,
    /// Duration of one measurement.
    #[arg(long, default_value = "2s", value_parser = humantime::parse_duration)]
    length: Duration,
    /// Warm-up time before each measurement.
    #[arg(long, default_value = "500ms", value_parser = humantime::parse_duration)]
    warm_up: Duration,
    /// Path of the SVG chart [default: next to the working directory of the cluster].
    #[arg(long)]
    picture: Option<PathBuf>,
}

/// The axes.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum Axis {
    Keys,
    ValueBytes,
    KeySets,
    Connections,
    Servers,
    Replicas,
}

impl Axis {
    fn label(self) -> &'static str {
        match self {
            Axis::Keys => "keys",
            Axis::ValueBytes => "bytes of a value",
            Axis::KeySets => "key sets",
            Axis::Connections => "connections to each server",
            Axis::Servers => "servers",
            Axis::Replicas => "replicas",
        }
    }

    fn name(self) -> String {
        self.to_possible_value().expect("no variant is skipped").get_name().replace('-', "_")
    }

    fn values(self, options: &Options) -> Vec<u64> {
        let all: &[u64] = match self {
            Axis::Keys => &[10_000, 100_000, 1_000_000, 10_000_000],
            Axis::ValueBytes => &[16, 128, 1_024, 8_192, 65_536, 1_048_576],
            Axis::KeySets => &[8, 32, 128, 512, 1_024],
            Axis::Connections => &[1, 10, 100, 1_000],
            Axis::Servers => &[3, 5, 7, 9],
            Axis::Replicas => &[1, 2, 3],
        };
        let fits = |&&it: &&u64| self != Axis::Keys || it <= options.keys_max;
        all.iter().filter(fits).copied().collect()
    }
}

/// One point of a curve.
#[derive(Clone, Copy, Debug)]
pub struct Point {
    pub at: u64,
    pub gets: f64,
    pub puts: f64,
    /// Resident memory of all servers once they are filled.
    pub bytes: u64,
}

/// The settings of one point.
struct PointSettings {
    plan: ClusterSpec,
    keys: u64,
    value_bytes: usize,
    shape: LoadShape,
    system: System,
}

impl PointSettings {
    fn of(axis: Axis, at: u64) -> PointSettings {
        let mut setting = PointSettings {
            plan: in_memory(KEY_SETS, true),
            keys: KEYS,
            value_bytes: VALUE_BYTES,
            shape: PEAK,
            system: System::Tandem,
        };
        let small = u16::try_from(at).unwrap_or(u16::MAX);
        let size = usize::try_from(at).unwrap_or(usize::MAX);
        match axis {
            Axis::Keys => setting.keys = at,
            Axis::ValueBytes => {
                setting.value_bytes = size;
                setting.keys = KEYS.min((STORED_BYTES_MAX / size) as u64);
                let in_flight = (IN_FLIGHT_BYTES_MAX / size).clamp(1, 800);
                let sessions = PEAK.sessions.min(in_flight);
                setting.shape = LoadShape { sessions, outstanding: in_flight.div_ceil(sessions) };
            }
            Axis::KeySets => setting.plan.key_sets = small,
            Axis::Connections => {
                setting.shape = LoadShape { sessions: size, outstanding: 1 };
                setting.system = System::TandemDedicated;
            }
            Axis::Servers => setting.plan.servers = small,
            Axis::Replicas => setting.plan.replicas = small,
        }
        setting
    }
}

impl Options {
    /// Time limit of the measurement.
    pub fn time_max(&self) -> Duration {
        let points: Vec<u64> = self.only.iter().flat_map(|it| it.values(self)).collect();
        let each = SETUP_TIME + (self.warm_up + self.length) * 2 + Duration::from_secs(30);
        each * points.len() as u32 + sut::fill_time_max(2 * self.keys_max)
    }
}

/// Measures all axes and prints them.
///
/// # Errors
/// A cluster does not start, or an operation failed.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let mut curves = Vec::new();
    for &axis in &options.only {
        let mut points = Vec::new();
        for at in axis.values(options) {
            let point = measure(bench, options, axis, at)
                .with_context(|| format!("at {at} {}", axis.label()))?;
            bench.print(&metrics! {
                "op": "curve", "axis": axis.name(), "at": at, "get_per_second": point.gets.round(),
                "put_per_second": point.puts.round(), "resident_bytes": point.bytes,
            });
            points.push(point);
        }
        curves.push((axis.label(), points));
    }
    bench.write_chart(options.picture.as_deref(), &plot::draw(&curves))
}

fn measure(bench: &BenchContext, options: &Options, axis: Axis, at: u64) -> Result<Point> {
    let PointSettings { plan, keys, value_bytes, shape, system } = PointSettings::of(axis, at);
    let sut = SystemsUnderTest::start(bench, &plan, keys, value_bytes, Peers::None)?;
    sut.fill()?;
    let load = |work| LoadSpec::new(work, shape, options.warm_up, options.length);
    let puts = sut.measure(system, load(WorkloadKind::Put))?.per_second();
    let gets = sut.measure(system, load(WorkloadKind::Get))?.per_second();
    Ok(Point { at, gets, puts, bytes: sut.testbed.server_memory()? })
}

#[cfg(test)]
mod tests {
    //! Goal: a point differs from the others only along its axis, and stays within the limits.
    //! Method: inspect the settings of several points.

    use super::*;

    #[test]
    fn large_values_are_few() {
        let setting = PointSettings::of(Axis::ValueBytes, 1 << 20);
        assert_eq!((setting.keys, setting.value_bytes), (256, 1 << 20));
        assert_eq!(setting.shape, LoadShape { sessions: 16, outstanding: 1 });
        let setting = PointSettings::of(Axis::ValueBytes, 16);
        assert_eq!((setting.keys, setting.shape), (KEYS, PEAK));
    }

    #[test]
    fn each_axis_changes_its_own_parameter() {
        assert_eq!(PointSettings::of(Axis::Servers, 9).plan.servers, 9);
        assert_eq!(PointSettings::of(Axis::Replicas, 3).plan.replicas, 3);
        assert_eq!(PointSettings::of(Axis::KeySets, 1_024).plan.key_sets, 1_024);
        assert_eq!(PointSettings::of(Axis::Keys, 10).keys, 10);
        assert_eq!(PointSettings::of(Axis::Connections, 10).system, System::TandemDedicated);
    }
}
