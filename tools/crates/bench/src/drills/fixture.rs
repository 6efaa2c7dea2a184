//! The setup that drills share: a healthy cluster under a checked background load.

use anyhow::{Context, Result};
use clap::Args;
use tandem_local::{ClusterPaths, ClusterSpec, Load, Testbed};
use tandem_os::clock;
use tandem_protocol::status::{ServerStatus, Status};
use tandem_protocol::time::Span;

use crate::report::DrillReport;

/// Acknowledged writes that show that the load has recovered from the previous step.
const PROGRESS: u64 = 20;

/// The number of clients and key sets.
#[derive(Args, Clone, Copy, Debug)]
pub struct Scale {
    /// Clients, each with a writer and a reader.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..))]
    pub clients: u16,
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    pub key_sets: u16,
}

impl Scale {
    /// A durable cluster of `servers`, which the drill starts and restarts itself.
    pub fn plan(self, servers: u16) -> ClusterSpec {
        ClusterSpec {
            key_sets: self.key_sets,
            servers,
            spawn: false,
            durable: true,
            ..ClusterSpec::default()
        }
    }
}

/// A running cluster and its load.
pub struct Fixture {
    pub testbed: Testbed,
    pub load: Load,
}

/// The effect of one step of a drill.
pub struct Impact {
    pub duration: Span,
    /// The latency of the load's slowest request during the step.
    pub latency_max: Span,
}

impl Fixture {
    /// Starts the cluster and a load of `clients`, and waits for the first writes.
    pub fn start(paths: &ClusterPaths, plan: &ClusterSpec, clients: u16) -> Result<Fixture> {
        let testbed = Testbed::start(paths, plan)?;
        let load = testbed.load(clients.into())?;
        Ok(Fixture { testbed, load })
    }

    /// Waits until the load makes progress and the cluster is healthy.
    pub fn settle(&self) -> Result<Status> {
        self.testbed.until_progress(&self.load, PROGRESS)?;
        self.testbed.until_healthy()
    }

    /// Runs `step` and measures its impact. Fails if the load has found a violation.
    pub fn measure(&mut self, step: impl FnOnce(&mut Testbed) -> Result<()>) -> Result<Impact> {
        let _ = self.load.take_slowest();
        let begun = clock::now();
        step(&mut self.testbed)?;
        let duration = clock::now().since(begun);
        let latency_max = self.load.take_slowest().latency;
        self.load.check()?;
        Ok(Impact { duration, latency_max })
    }

    /// Stops the load and adds its metrics to `report`. Any failed request fails the drill.
    pub fn finish(self, report: &mut DrillReport) -> Result<()> {
        report.finish_load(self.load, &self.testbed.client)
    }
}

/// The server that is primary for the most key sets.
pub fn busiest_server(status: &Status) -> Result<&ServerStatus> {
    status.servers.iter().max_by_key(|it| it.primary_of).context("a cluster has servers")
}
