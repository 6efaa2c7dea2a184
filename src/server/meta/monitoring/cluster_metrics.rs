//! The metaserver's metrics: servers, key sets and recoveries of the whole cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use tandem_os::clock;
use tandem_protocol::message::{
    CausesReport, ClockOwner, ClusterAnswer, ClusterRequest, MetaserverState, Overview,
};
use tandem_protocol::records::{PlannedCause, Recovery};
use tandem_protocol::space::{DataSize, SpaceLevel};
use tandem_protocol::status::{ServerState, SetStatus, Status};
use tandem_protocol::view::SetState;
use tokio::sync::{mpsc, oneshot};

use crate::meta::clients::{MetaStatusSources, PendingClusterRequest};
use crate::meta::monitoring::console::ConsoleSource;
use crate::meta::monitoring::integrity;
use crate::meta::settings::quotas::QuotaMetrics;
use crate::metrics::{MetricsSnapshot, MetricsSource, catalog};
use crate::status::{DeploymentRisk, ToleratedFailures};
use crate::{safety, status};

/// The timeout for a request to the control thread.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

const NO_STATUS: &str = "the metaserver is busy or shutting down";

/// The active metaserver's metrics source. It queries the control thread like a client.
pub struct ClusterMetrics {
    pub name: String,
    pub console: ConsoleSource,
    pub requests: mpsc::Sender<PendingClusterRequest>,
    pub facts: MetaStatusSources,
    /// The number of server heartbeat timeouts.
    pub heartbeat_timeouts: Arc<AtomicU64>,
    pub quotas: QuotaMetrics,
}

impl ClusterMetrics {
    async fn ask(&self, request: ClusterRequest) -> Option<ClusterAnswer> {
        let (reply, answer) = oneshot::channel();
        self.requests.try_send(PendingClusterRequest { request, admin: false, reply }).ok()?;
        tokio::time::timeout(REQUEST_TIMEOUT, answer).await.ok()?.ok()
    }

    /// The state machine's sections of the overview.
    async fn ask_overview(&self) -> Option<Overview> {
        match self.ask(ClusterRequest::Overview).await {
            Some(ClusterAnswer::Overview(overview)) => Some(*overview),
            _ => None,
        }
    }

    async fn status(&self) -> Option<Status> {
        match self.ask(ClusterRequest::Status).await {
            Some(ClusterAnswer::Status(status)) => Some(*status),
            _ => None,
        }
    }
}

fn add_causes(sheet: &mut MetricsSnapshot, causes: &CausesReport) {
    sheet.counter(catalog::RECOVERIES, causes.failures);
    let total = |cause| causes.planned_totals.get(&cause).copied().unwrap_or(0);
    let totals = PlannedCause::ALL.map(|it| ([it.name()], total(it)));
    sheet.counters(catalog::PLANNED_WORK, totals);
    let open = |cause| causes.planned.iter().filter(|it| it.cause == cause && !it.is_done).count();
    let open = PlannedCause::ALL.map(|it| ([it.name()], open(it) as f64));
    sheet.gauges(catalog::PLANNED_WORK_IN_PROGRESS, open);
    sheet.gauge(catalog::SERVERS_STOPPED, causes.stopped.len() as f64);
}

fn add_tolerance(sheet: &mut MetricsSnapshot, overview: &Overview) {
    let Some(ToleratedFailures { hosts, zones }) = ToleratedFailures::of(overview) else { return };
    let counts = [("host", Some(hosts)), ("zone", zones)].into_iter();
    let counts = counts.filter_map(|(name, count)| Some(([name], count? as f64)));
    sheet.gauges(catalog::TOLERATED_FAILURES, counts);
    let found = DeploymentRisk::find(overview);
    let applies = |name| f64::from(found.iter().any(|risk| risk.name == name));
    let risks = DeploymentRisk::NAMES.map(|name| ([name], applies(name)));
    sheet.gauges(catalog::RISK, risks);
}

fn add_clock_skews(sheet: &mut MetricsSnapshot, overview: &Overview) {
    let skews = overview.clock_skews.iter().map(|skew| {
        let process = match skew.owner {
            ClockOwner::Server(server) => format!("server-{}", server.0),
            ClockOwner::ActiveMetaserver => "metaserver".to_owned(),
        };
        ([process], skew.ahead_ms as f64 / 1e3)
    });
    sheet.gauges(catalog::CLOCK_SKEW_SECONDS, skews);
}

/// Adds the size of each server's replicas.
fn add_server_sizes(sheet: &mut MetricsSnapshot, overview: &Overview) {
    let status = &overview.status;
    let mut sums: BTreeMap<_, _> =
        status.servers.iter().map(|it| (it.id, DataSize::default())).collect();
    for (set, size) in &overview.sizes {
        let set = status.sets.get(usize::from(set.0));
        for member in set.iter().flat_map(|it| &it.configuration).flat_map(|it| it.members()) {
            sums.entry(member.server).and_modify(|sum| *sum = [*sum, *size].into_iter().sum());
        }
    }
    let keys = sums.iter().map(|(id, it)| ([id.0], it.keys as f64));
    sheet.gauges(catalog::SERVER_KEYS, keys);
    let bytes = sums.iter().map(|(id, it)| ([id.0], it.bytes as f64));
    sheet.gauges(catalog::SERVER_DATA_BYTES, bytes);
}

impl MetricsSource for ClusterMetrics {
    async fn snapshot(&self) -> MetricsSnapshot {
        let mut sheet = MetricsSnapshot::new(&self.name);
        let certificates = self.facts.certificates.report();
        let processes =
            certificates.servers.iter().map(|(id, it)| (format!("server-{}", id.0), it.ends));
        let standbys = self.facts.standbys.certificates().into_iter();
        let processes =
            processes.chain(standbys.map(|(id, it)| (format!("standby-{id}"), it.ends)));
        let ends = processes.chain([("metaserver".to_owned(), certificates.metaserver.ends)]);
        let ends = ends.map(|(process, ends)| ([process], ends as f64));
        sheet.gauges(catalog::NODE_CERTIFICATE_ENDS_SECONDS, ends);
        if let Some(at) = self.facts.backups.newest() {
            sheet.gauge(catalog::LAST_BACKUP_SECONDS, at as f64);
        }
        let metaservers = self.facts.standbys.report().into_iter().map(|it| {
            let is_up = matches!(it.state, MetaserverState::Active | MetaserverState::Standby);
            ([it.id], f64::from(u8::from(is_up)))
        });
        sheet.gauges(catalog::METASERVER_UP, metaservers);
        sheet.gauge(catalog::METASERVER_STORE_FULL, f64::from(self.facts.own_space.is_full()));
        self.quotas.add_to(&mut sheet);
        let Some(mut overview) = self.ask_overview().await else { return sheet };
        self.facts.add_to(&mut overview);
        add_tolerance(&mut sheet, &overview);
        add_clock_skews(&mut sheet, &overview);
        super::sidecars::add_metrics(&mut sheet, &overview);
        crate::status::namespaces::add_metrics(&mut sheet, &overview.namespaces);
        integrity::add_metrics(&mut sheet, &overview, clock::wall_clock().unix_timestamp());
        if let Some(settings) = &overview.settings {
            sheet.gauge(catalog::SETTINGS_VERSION, settings.version as f64);
            let differs = settings.file_error.is_some() || settings.file_differences > 0;
            sheet.gauge(catalog::SETTINGS_FILE_MISMATCH, f64::from(differs));
        }
        if let Some(format) = &overview.format {
            sheet.gauge(catalog::FORMAT_VERSION, format.version.number().into());
            sheet.gauge(catalog::FORMAT_FINALIZABLE, f64::from(format.can_finalize()));
        }
        let status = &overview.status;

        let up =
            |state| f64::from(u8::from(matches!(state, ServerState::Up | ServerState::Leaving)));
        let servers = status.servers.iter().map(|it| ([it.id.0], up(it.state)));
        sheet.gauges(catalog::SERVER_UP, servers);
        let led = status.servers.iter().map(|it| ([it.id.0], it.primary_of.into()));
        sheet.gauges(catalog::SERVER_PRIMARIES, led);

        let count =
            |is: &dyn Fn(&SetStatus) -> bool| status.sets.iter().filter(|it| is(it)).count() as f64;
        let states = [SetState::Unborn, SetState::Available, SetState::Unavailable, SetState::Lost];
        let states =
            states.map(|state| ([status::set_state(state)], count(&|it| it.state == state)));
        sheet.gauges(catalog::KEY_SETS, states);
        sheet.gauge(catalog::KEY_SETS_UNSERVED, status::unavailable_sets(&overview).count() as f64);
        let missing = count(&|it| status::is_under_replicated(&overview, it));
        sheet.gauge(catalog::KEY_SETS_MISSING_COPIES, missing);

        sheet.gauge(catalog::KEY_SETS_READ_ONLY, status::read_only_sets(&overview).len() as f64);

        let unknown = status.sets.len().saturating_sub(overview.sizes.len()) as f64;
        sheet.gauge(catalog::KEY_SETS_SIZE_UNKNOWN, unknown);
        if !overview.sizes.is_empty() {
            let size: DataSize = overview.sizes.iter().map(|it| it.1).sum();
            sheet.gauge(catalog::KEYS, size.keys as f64);
            sheet.gauge(catalog::DATA_BYTES, size.bytes as f64);
            add_server_sizes(&mut sheet, &overview);
        }

        let epochs = status.sets.iter().filter_map(|it| Some(it.configuration.as_ref()?.epoch.0));
        sheet.counter(catalog::EPOCHS, epochs.sum());
        let heartbeat_timeouts = self.heartbeat_timeouts.load(Relaxed);
        sheet.counter(catalog::MISSED_HEARTBEATS, heartbeat_timeouts);

        if let Some(causes) = &overview.causes {
            add_causes(&mut sheet, causes);
        }
        // The failure of a server without replicas has no steps to time.
        let has_sets =
            |it: &&Recovery| it.primary_of.len() + it.secondary_of.len() > 0 || it.dropped > 0;
        let last = status.recoveries.iter().rfind(has_sets);
        let steps = ["invalidate", "copy-primary", "copy-secondary", "resume"];
        let took = last.into_iter().flat_map(|it| steps.into_iter().zip(it.took_ms));
        let took = took.filter_map(|(step, ms)| Some(([step], ms? as f64 / 1e3)));
        sheet.gauges(catalog::LAST_RECOVERY_SECONDS, took);

        let used =
            overview.spaces.iter().map(|(id, space)| ([id.0], space.per_mille() as f64 / 1e3));
        sheet.gauges(catalog::SERVER_SPACE_USED_RATIO, used);
        let full = overview
            .spaces
            .iter()
            .map(|(id, space)| ([id.0], f64::from(space.level == SpaceLevel::Hard)));
        sheet.gauges(catalog::SERVER_FULL, full);
        let gone = overview.losses.iter().filter(|it| it.gone.is_some()).count() as f64;
        sheet.gauge(catalog::KEY_SETS_WITH_LOST_WRITES, gone);
        sheet
    }

    fn history(&self) -> Option<String> {
        Some(self.facts.activity.history().to_string())
    }

    async fn stop_safety(&self) -> Option<Result<(), String>> {
        if self.facts.own_space.is_full() {
            return Some(Err(safety::cannot_write(self.facts.own_space.is_in_etcd)));
        }
        let status = self.status().await.ok_or_else(|| NO_STATUS.to_owned());
        let standbys = &self.facts.standbys;
        let voters = safety::check_voters(standbys.majority().as_ref(), &standbys.report());
        let slow_disks = self.facts.slow_disks.current(clock::now());
        Some(status.and_then(|it| safety::check_stop(&it, &slow_disks)).and(voters))
    }

    const HAS_PAGE: bool = true;

    async fn overview(&self) -> Option<String> {
        let mut shown = status::json::page(self.ask_overview().await?);
        shown["name"] = self.name.as_str().into();
        Some(shown.to_string())
    }

    fn console_keys(&self, token: &str) -> Option<String> {
        self.console.keys_json(token)
    }

    async fn console(&self) -> Option<Bytes> {
        self.console.json(self.ask_overview()).await
    }

    async fn rollout_readiness(&self) -> Result<(), String> {
        match self.ask_overview().await.is_some_and(|it| status::is_state_lost(&it)) {
            true => Err(format!("{}. {}", status::STATE_LOST, status::STATE_LOST_REMEDY)),
            false => Ok(()),
        }
    }

    async fn readiness(&self) -> Result<(), String> {
        let Some(overview) = self.ask_overview().await else {
            return Err(NO_STATUS.to_owned());
        };
        let status = &overview.status;
        let unserved = status::unavailable_sets(&overview).count();
        match (status.sets.is_empty(), unserved) {
            (true, _) => Err("the cluster has no key sets yet".to_owned()),
            (false, 0) => Ok(()),
            (false, _) => {
                Err(format!("{unserved} of {} key sets are unavailable", status.sets.len()))
            }
        }
    }
}
