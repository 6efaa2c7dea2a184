//! The cluster of one size: its data, the checks of that data, and its figures.

use std::io::BufWriter;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use tandem_client::block_on;
use tandem_local::stats::{hundredth, ms};
use tandem_local::throughput::{self, KEY_BYTES};
use tandem_local::{CLIENT, ClusterSpec, Testbed, command, on_this_thread, wait};
use tandem_os::clock;
use tandem_protocol::time::Span;

use super::data_set::DataSet;
use super::peak_memory::PeakMemory;
use super::step_timeout;
use super::table::{Column, Figure};
use crate::harness::BenchContext;
use crate::harness::cpu::percent_during;
use crate::harness::timing::timed;

pub const KEY_SETS: u16 = 64;

pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of keys whose values a check compares.
const SAMPLE_KEYS: usize = 2_000;

/// A cluster is quiet if its processes together use less than this share of a core for a second.
const QUIET_PERCENT: f64 = 20.0;

const MIB: f64 = (1 << 20) as f64;

pub struct LoadedCluster {
    pub testbed: Testbed,
    pub data: DataSet,
    plan: ClusterSpec,
    memory: PeakMemory,
    /// The highest anonymous RSS of a server in the completed steps, in bytes.
    pub peak: u64,
    figures: Vec<Figure>,
}

impl LoadedCluster {
    /// Starts three empty servers with two replicas of each key set.
    pub fn start(
        bench: &BenchContext,
        data: DataSet,
        budget: Option<u64>,
    ) -> Result<LoadedCluster> {
        let settings = Vec::from_iter(budget.map(|it| format!("memory_budget = \"{it}B\"")));
        let plan =
            ClusterSpec { settings, key_sets: KEY_SETS, spawn: false, ..ClusterSpec::default() };
        let testbed = bench.start(&plan)?;
        let memory = PeakMemory::start(&testbed.cluster);
        let mut cluster =
            LoadedCluster { testbed, data, plan, memory, peak: 0, figures: Vec::new() };
        let data_mib = (cluster.bytes_per_server() / MIB).round();
        cluster.record("data_per_server_mib", "Keys and values per server (MiB)", data_mib);
        Ok(cluster)
    }

    fn bytes_per_server(&self) -> f64 {
        let bytes = self.data.keys as f64 * (KEY_BYTES + self.data.value_bytes) as f64;
        bytes * f64::from(self.plan.replicas) / f64::from(self.plan.servers)
    }

    /// Adds a figure, and prints it at once because a run can take hours.
    pub fn record(&mut self, name: &str, label: &str, value: f64) {
        println!("  {} keys: {label}: {value}", self.data.keys);
        self.figures.push(Figure { name: name.to_owned(), label: label.to_owned(), value });
    }

    pub fn record_seconds(&mut self, name: &str, label: &str, took: Span) {
        self.record(&format!("{name}_s"), &format!("{label} (s)"), hundredth(ms(took) / 1e3));
    }

    /// Adds the peak memory of the step that has just ended.
    pub fn record_memory(&mut self, step: &str) -> Result<()> {
        let peak = self.memory.take()?;
        self.peak = self.peak.max(peak);
        let label = format!("Peak anonymous RSS of a server: {step} (MiB)");
        self.record(&format!("{step}_peak_mib"), &label, (peak as f64 / MIB).round());
        Ok(())
    }

    /// Pipes the data set into `tandem import`.
    pub fn import(&mut self, shuffle: bool) -> Result<()> {
        let mut import = self.testbed.cluster.client(CLIENT);
        let data = &self.data;
        let write = |input| data.write_tsv(shuffle, BufWriter::with_capacity(1 << 16, input));
        let took = timed(|| command::run_with_input(import.args(["import", "-"]), write))?;
        self.record_seconds("import", "`import`", took);
        let rate = (self.data.keys as f64 * 1e3 / ms(took)).round();
        self.record("import_keys_per_s", "`import` (keys per second)", rate);
        Ok(())
    }

    /// Runs `tandem count`, checks that it is exact, and returns its duration.
    pub fn count(&self) -> Result<Span> {
        let begun = clock::now();
        let printed = command::run(self.testbed.cluster.client(CLIENT).arg("count"))?;
        let took = clock::now().since(begun);
        let counted = printed.trim();
        let keys = self.data.keys;
        ensure!(counted == keys.to_string(), "tandem count printed {counted} for {keys} keys");
        Ok(took)
    }

    /// Compares the values of the last key, and of keys from the whole range, with the data set.
    pub fn check_sample(&self) -> Result<()> {
        let session = self.testbed.client.session().with_timeout(REQUEST_TIMEOUT);
        let check = async |number: u64| {
            let key = throughput::key(number);
            let value = session.get(key.clone()).await?.item.map(|it| it.value);
            ensure!(value.as_deref() == Some(self.data.value(number)), "{key:?} is {value:?}");
            Ok(())
        };
        let last = self.data.keys - 1;
        let sample: Vec<u64> = self.data.scattered().take(SAMPLE_KEYS).chain([last]).collect();
        for numbers in sample.chunks(100) {
            block_on(try_join_all(numbers.iter().map(|&number| check(number))))?;
        }
        Ok(())
    }

    /// Waits for the end of checkpoints and compactions, which would disturb the next measurement.
    pub fn until_quiet(&self) -> Result<()> {
        let usage = || {
            let usage = on_this_thread(percent_during(&self.testbed, Duration::from_secs(1)))?;
            anyhow::Ok(usage.iter().map(|(_, percent)| percent).sum::<f64>())
        };
        wait::until("the end of background work", step_timeout(self.data.keys), || match usage() {
            Ok(percent) if percent < QUIET_PERCENT => Ok(()),
            Ok(percent) => Err(format!("the cluster uses {percent:.0} % of a core")),
            Err(error) => Err(format!("{error:#}")),
        })
    }

    /// Adds the figures of memory, stops the cluster, and deletes its data.
    pub fn finish(self, budget: Option<u64>) -> Result<Column> {
        let data_bytes = self.bytes_per_server();
        let LoadedCluster { mut testbed, data, peak, mut figures, .. } = self;
        if let Some(budget) = budget {
            for (name, label, bytes) in
                [("data", "Keys and values", data_bytes), ("peak", "Highest peak", peak as f64)]
            {
                let label = format!("{label} / budget of {:.0} MiB", budget as f64 / MIB);
                let value = hundredth(bytes / budget as f64);
                figures.push(Figure { name: format!("{name}_to_budget"), label, value });
            }
        }
        testbed.cluster.stop()?;
        let state = testbed.cluster.directory().join("state");
        std::fs::remove_dir_all(&state).with_context(|| format!("removing {}", state.display()))?;
        Ok(Column { keys: data.keys, figures })
    }
}
