//! Redis clients behind two sidecars that stall for longer than their timeout.
//!
//! Each workload has one client per sidecar. The two clients start their rounds simultaneously, so
//! that they conflict although the load is light. Outcomes are recorded during the run, and checked
//! afterwards against final values that are read without a sidecar.

mod batches;
pub mod connection;
mod counters;
mod eviction;
mod field_ttls;
mod isolation;
mod order;
mod programs;
mod queues;
mod sequence;
pub mod sidecars;
mod transfers;
mod users;
mod workload;

pub use counters::sequence_position;
pub use eviction::cache_section;
pub use users::access_sections;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Map, Value, json};
use tandem_client::block_on;
use tandem_os::clock;
use tandem_protocol::time::Span;

use super::{AppContext, lists};
use crate::Arguments;
use crate::failures::FailureLog;
use crate::nodes::{Node, SIDECARS};
use crate::threads::{self, Thread};
use programs::ClientPrograms;
use sidecars::Sidecars;
use workload::{CommandCounts, Workload, WorkloadClient};

/// The interval between the rounds of a client.
const PERIOD: Span = Span::from_millis(250);

/// The timeout of reading a final value.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(20);

pub struct RedisApp {
    stalls: Thread<(Sidecars, u64)>,
    workloads: Vec<RunningWorkload>,
    programs: ClientPrograms,
}

struct RunningWorkload {
    workload: Arc<dyn Workload>,
    clients: Vec<Thread<ClientProgress>>,
}

/// The counts of one client.
#[derive(Clone, Copy, Debug, Default)]
struct ClientProgress {
    counts: CommandCounts,
    /// Whether a full round succeeded after the last fault.
    has_recovered: bool,
}

pub struct RedisReport {
    stalls: u64,
    workloads: Vec<WorkloadReport>,
    /// The failures of sidecars and of client programs.
    exits: Vec<String>,
}

struct WorkloadReport {
    name: &'static str,
    counts: CommandCounts,
    failures: Vec<String>,
}

impl RedisApp {
    /// # Errors
    /// A sidecar or a thread does not start.
    pub fn start(context: &AppContext, arguments: &Arguments) -> Result<RedisApp> {
        let (sidecars, key_sets) = (Sidecars::start(context)?, context.cluster.config.key_sets());
        let mut all: Vec<Arc<dyn Workload>> = vec![
            Arc::new(counters::Counters::new(key_sets)),
            Arc::new(order::PipelineOrder::new(key_sets)),
            Arc::new(batches::Batches::new(key_sets, !arguments.check_stalls)),
            Arc::new(transfers::Transfers::new(key_sets)),
            Arc::new(queues::JobQueues::new(key_sets, !arguments.check_stalls)),
            Arc::new(isolation::Isolation::new(context, arguments)?),
            Arc::new(eviction::Eviction::default()),
            Arc::new(field_ttls::FieldTtls::default()),
        ];
        if context.has_users {
            all.push(Arc::new(users::Users::new(context)));
        }
        let (count, mut workloads) = (all.len() as u64, Vec::new());
        for (index, workload) in (0..).zip(all) {
            let phase = PERIOD.scaled(index, count);
            let clients = (1..=SIDECARS).map(|it| start_client(context, &workload, it, phase));
            workloads.push(RunningWorkload { clients: clients.collect::<Result<_>>()?, workload });
        }
        let program = arguments.sidecar_client.as_deref();
        let programs = program.map(|it| ClientPrograms::start(context, it)).transpose()?;
        let (context, may_pause) = (context.clone(), program.is_none());
        let stalls = threads::spawn("stalls", move || {
            sidecars.inject_stalls(&context, may_pause).map(|stalls| (sidecars, stalls))
        })?;
        Ok(RedisApp { stalls, workloads, programs: programs.unwrap_or_default() })
    }

    /// Waits for the clients, stops the sidecars, and checks every workload.
    ///
    /// # Errors
    /// A thread panicked, or a sidecar could not be stalled.
    pub fn finish(self, context: &AppContext) -> Result<RedisReport> {
        let (sidecars, stalls) = threads::join(self.stalls)?;
        let ended: Vec<_> = self
            .workloads
            .into_iter()
            .map(|it| (it.workload, it.clients.into_iter().map(threads::join).collect()))
            .collect();
        let mut exits = self.programs.finish(context)?;
        exits.extend(sidecars.stop().err().map(|error| format!("{error:#}")));
        let client = context.cluster.connect(Node::Observer)?;
        // A cluster that has failed may never answer.
        let timeout = if context.failure_log.has_failures() {
            sidecars::TIMEOUT.into()
        } else {
            FINAL_READ_TIMEOUT
        };
        let session = client.session().with_timeout(timeout);
        let read = |key: &str| -> Result<String> {
            if lists::is_list(key) {
                return block_on(lists::read(&session, key)).context("reading a final list");
            }
            let item = block_on(session.get(key.to_owned())).context("reading a final value")?.item;
            Ok(item.map(|it| String::from_utf8_lossy(&it.value).into_owned()).unwrap_or_default())
        };
        let check = |(workload, clients): (Arc<dyn Workload>, _)| {
            WorkloadReport::new(workload.name(), clients, || workload.check(&read))
        };
        Ok(RedisReport { stalls, workloads: ended.into_iter().map(check).collect(), exits })
    }
}

/// Starts a client whose rounds begin `phase` before each multiple of `PERIOD`.
fn start_client(
    context: &AppContext,
    workload: &Arc<dyn Workload>,
    sidecar: u8,
    phase: Span,
) -> Result<Thread<ClientProgress>> {
    let name = format!("{} {sidecar}", workload.name());
    let mut client = WorkloadClient {
        sidecar,
        own: sidecars::connect(context, sidecar)?,
        other: sidecars::connect(context, sidecar % SIDECARS + 1)?,
        rng: context.rng(&name),
    };
    let (context, workload) = (context.clone(), workload.clone());
    threads::spawn(&name, move || {
        let mut progress = ClientProgress::default();
        while !progress.has_recovered {
            context.pace(Span(PERIOD.0 - (clock::now() + phase).0 % PERIOD.0).into());
            let (is_healed, is_last) = (context.healed().is_some(), context.is_past_deadline());
            let round = workload.round(&mut client)?;
            progress.counts.add(round);
            progress.has_recovered = is_healed && round.is_success() && workload.has_covered();
            if is_last {
                break;
            }
        }
        let ClientProgress { counts, has_recovered } = progress;
        let event = format!("{} ended; recovered: {has_recovered}; {counts:?}", workload.name());
        context.record(Node::Sidecar(sidecar), &event)?;
        Ok(progress)
    })
}

impl WorkloadReport {
    /// Combines the results of a workload's clients with those of its checker.
    fn new(
        name: &'static str,
        clients: Vec<Result<ClientProgress>>,
        check: impl FnOnce() -> Result<Vec<String>>,
    ) -> WorkloadReport {
        let (mut counts, mut failures) = (CommandCounts::default(), Vec::new());
        // A client that failed has not recorded its last round, so the checker would be wrong.
        let is_complete = clients.iter().all(Result::is_ok);
        for (node, client) in (1..).map(Node::Sidecar).zip(clients) {
            match client {
                Ok(progress) => {
                    counts.add(progress.counts);
                    if !progress.has_recovered {
                        failures.push(format!("no progress at {node} after the last fault"));
                    }
                }
                Err(error) => failures.push(format!("the client of {node} failed: {error:#}")),
            }
        }
        if is_complete {
            failures.extend(check().unwrap_or_else(|error| vec![format!("{error:#}")]));
        }
        WorkloadReport { name, counts, failures }
    }
}

impl RedisReport {
    pub fn record_failures(&self, failure_log: &FailureLog) {
        failure_log.record_all("sidecars", &self.exits);
        for WorkloadReport { name, failures, .. } in &self.workloads {
            failure_log.record_all(&format!("sidecars, {name}"), failures);
        }
    }

    pub fn lines(&self) -> Vec<String> {
        let (stalls, timeout) = (self.stalls, sidecars::TIMEOUT.as_millis());
        let line = |WorkloadReport { name, counts, .. }: &WorkloadReport| {
            format!(
                "  {name:<12} {} applied, {} not applied, {} uncertain; {} reads",
                counts.applied, counts.not_applied, counts.uncertain, counts.reads
            )
        };
        let heading = format!("sidecars: {stalls} stalls, timeout {timeout} ms");
        [heading].into_iter().chain(self.workloads.iter().map(line)).collect()
    }

    pub fn value(&self) -> Value {
        let entry = |workload: &WorkloadReport| (workload.name.to_owned(), json!(workload.counts));
        let workloads: Map<String, Value> = self.workloads.iter().map(entry).collect();
        json!({ "stalls": self.stalls, "workloads": workloads })
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a workload fails without progress, with a failed client, and if its checker fails.
    //! Method: synthetic results of two clients and of a checker.

    use anyhow::anyhow;

    use super::sequence::tests::fails;
    use super::*;

    #[test]
    fn only_a_round_with_writes_and_without_errors_is_progress() {
        let good = CommandCounts { applied: 1, ..CommandCounts::default() };
        assert!(good.is_success());
        assert!(!CommandCounts::default().is_success());
        assert!(!CommandCounts { not_applied: 1, ..good }.is_success());
        assert!(!CommandCounts { uncertain: 1, ..good }.is_success());
        assert!(!CommandCounts { failed_reads: 1, ..good }.is_success());
    }

    #[test]
    fn a_workload_needs_progress_at_both_sidecars_and_a_passed_check() {
        let good = || Ok(ClientProgress { has_recovered: true, ..ClientProgress::default() });
        let failures =
            |second, check| WorkloadReport::new("", vec![good(), second], || check).failures;
        assert_eq!(failures(good(), Ok(Vec::new())), [""; 0]);
        fails(&failures(Ok(ClientProgress::default()), Ok(Vec::new())), "no progress at sidecar 2");
        fails(&failures(Err(anyhow!("closed")), Ok(Vec::new())), "failed: closed");
        fails(&failures(good(), Ok(vec!["lost".to_owned()])), "lost");
        fails(&failures(good(), Err(anyhow!("timed out"))), "timed out");
    }
}
