//! The metrics of a server.
//!
//! Each worker writes only its own counters, so counting needs no lock. The metrics thread reads
//! them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{
    Command, FromExecutor, LinkPurpose, Outcome, Reply, ScriptResult, TransactionReport,
};
use tandem_protocol::space::SpaceUsage;
use tandem_protocol::time::Span;
use tandem_protocol::types::{LinkId, WorkerId};
use tandem_replication::replica::Replica;

use super::activity::WorkerActivity;
use super::client_usage::{self, ClientSlot, ClientUsage};
use super::closed_primaries::ClosedPrimaries;
use super::context::ServerContext;
use super::storage::sync_timer::SyncTimer;
use super::thread::WorkerDriver;
use super::transaction_stats;
use super::warmup::{self, Warmup};
use crate::metrics::{
    LatencyHistogram, MetricsSnapshot, MetricsSource, add_unshared as add, catalog,
};

/// The interval at which a worker updates its gauges.
const INTERVAL: Duration = Duration::from_secs(1);

/// The counters and gauges of one worker.
#[derive(Debug, Default)]
pub struct WorkerMetrics {
    pub evicted_keys: AtomicU64,
    requests: [AtomicU64; Command::NAMES.len()],
    answers: [AtomicU64; Reply::NAMES.len()],
    scripts: [AtomicU64; ScriptResult::NAMES.len()],
    script_exchanges: AtomicU64,
    script_mispredictions: AtomicU64,
    latencies: [LatencyHistogram; Command::NAMES.len()],
    slow_requests: [AtomicU64; Command::NAMES.len()],
    pub usage: ClientUsage,
    /// The time from the first batch that waits for the disk until it is durable. The worker's log
    /// thread writes it.
    pub syncs: SyncTimer,
    watches: AtomicU64,
    replicated: AtomicU64,
    copied: AtomicU64,
    pauses: AtomicU64,
    checkpoint_backlog: AtomicU64,
    is_throttling: AtomicU64,
    clients: AtomicU64,
    primaries: AtomicU64,
    open: AtomicU64,
    /// See `ClosedPrimaries`.
    unserved: AtomicU64,
    secondaries: AtomicU64,
    learners: AtomicU64,
    is_registered: AtomicU64,
    has_metaserver: AtomicU64,
    /// The server has received its replicas since it started. Only worker 0 sets this.
    is_warm: AtomicBool,
    used: AtomicU64,
    capacity: AtomicU64,
    /// Replaced once a second.
    transactions: Mutex<TransactionReport>,
    pub activity: WorkerActivity,
}

impl WorkerMetrics {
    /// Counts bytes that were sent for resyncs.
    pub fn on_copied(&self, bytes: u64) {
        add(&self.copied, bytes);
    }

    /// Counts a client's request.
    pub fn on_request(&self, client: ClientSlot, command: &Command) {
        add(&self.requests[command.name_index()], 1);
        self.usage.on_request(client, command.bytes());
        self.activity.counters.on_request(command);
    }

    /// Counts a reply.
    pub fn on_answer(&self, answer: &Reply) {
        add(&self.answers[answer.name_index()], 1);
        if let Reply::Executed { outcome: Outcome::Script { result, .. }, .. } = answer {
            add(&self.scripts[result.name_index()], 1);
        }
        self.activity.counters.on_reply(answer);
    }

    pub fn on_executor_message(&self, message: &FromExecutor) {
        add(&self.script_exchanges, 1);
        add(&self.script_mispredictions, matches!(message, FromExecutor::Mispredicted).into());
    }

    /// Records the latency of a request. `operation` is an index in `Command::NAMES`.
    pub fn on_completed(&self, operation: usize, latency: Span, is_slow: bool) {
        self.latencies[operation].record(latency);
        self.activity.counters.on_latency(latency);
        if is_slow {
            add(&self.slow_requests[operation], 1);
        }
    }

    /// Counts key sets whose leases expired.
    pub fn on_paused(&self, sets: usize) {
        add(&self.pauses, sets as u64);
    }

    pub fn transactions(&self) -> MutexGuard<'_, TransactionReport> {
        self.transactions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn on_space(&self, space: &SpaceUsage) {
        self.used.store(space.used, Relaxed);
        self.capacity.store(space.capacity, Relaxed);
    }
}

/// Updates a worker's gauges every second.
pub async fn watch(driver: WorkerDriver, context: Arc<ServerContext>, worker: WorkerId) {
    if context.metrics_address.is_none() {
        return;
    }
    let metrics = context.metrics[usize::from(worker.0)].clone();
    // The bytes that each peer link had sent at the last update.
    let mut sent: BTreeMap<LinkId, u64> = BTreeMap::new();
    let mut warmup = Warmup::default();
    let mut closed_primaries = ClosedPrimaries::default();
    loop {
        driver.with(|machine, runtime| {
            let replicas = machine.replicas();
            let count =
                |is: fn(&Replica) -> bool| replicas.iter().filter(|it| is(it)).count() as u64;
            metrics.primaries.store(count(|it| it.is_primary()), Relaxed);
            metrics.open.store(count(|it| it.base().is_some()), Relaxed);
            if machine.member().is_some() {
                let closed = replicas.iter().filter(|it| it.is_primary() && it.base().is_none());
                let unserved = closed_primaries.sample(closed.map(Replica::set).collect());
                metrics.unserved.store(unserved as u64, Relaxed);
            }
            metrics.secondaries.store(count(|it| it.is_secondary()), Relaxed);
            metrics.learners.store(count(|it| it.is_learner()), Relaxed);
            if let Some(engine) = runtime.engine.durable() {
                metrics.checkpoint_backlog.store(engine.backlog(), Relaxed);
                metrics.is_throttling.store((engine.strain() > 0.0).into(), Relaxed);
            }
            let watches: usize = replicas.iter().map(Replica::waiting_watches).sum();
            metrics.watches.store(watches as u64, Relaxed);
            let purposes = runtime.clients.values().map(|it| it.hello().purpose);
            let clients = purposes.filter(|it| *it == LinkPurpose::Client).count();
            metrics.clients.store(clients as u64, Relaxed);
            sent.retain(|link, _| runtime.peers.contains_key(link));
            for (&link, connection) in &runtime.peers {
                let now = connection.sent_bytes();
                add(&metrics.replicated, now - sent.insert(link, now).unwrap_or_default());
            }
            metrics.is_registered.store(machine.member().is_some().into(), Relaxed);
            metrics.has_metaserver.store(runtime.meta.is_some().into(), Relaxed);
            if let Some(member) = machine.member()
                && worker == WorkerId(0)
                && !warmup.is_over()
            {
                let replicas = context.replicas.load(Relaxed);
                let awaited = warmup::awaited(machine.view(), member, replicas);
                let is_learning = context.metrics.iter().any(|it| it.learners.load(Relaxed) > 0);
                warmup.sample(clock::now(), awaited, is_learning || runtime.meta.is_none());
                metrics.is_warm.store(warmup.is_over(), Relaxed);
            }
        });
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The sum of the metrics of all workers.
pub struct ServerMetrics(pub Arc<ServerContext>);

impl ServerMetrics {
    fn sum(&self, of: impl Fn(&WorkerMetrics) -> &AtomicU64) -> u64 {
        self.0.metrics.iter().map(|it| of(it).load(Relaxed)).sum()
    }
}

impl MetricsSource for ServerMetrics {
    async fn snapshot(&self) -> MetricsSnapshot {
        let mut sheet = MetricsSnapshot::new(&self.0.cluster_name);
        let rows = |names: &[&'static str], of: &dyn Fn(usize) -> u64| {
            Vec::from_iter(names.iter().enumerate().map(|(index, name)| ([*name], of(index))))
        };
        let requests = rows(&Command::NAMES, &|kind| self.sum(|it| &it.requests[kind]));
        sheet.counters(catalog::REQUESTS, requests);
        let answers = rows(&Reply::NAMES, &|kind| self.sum(|it| &it.answers[kind]));
        sheet.counters(catalog::ANSWERS, answers);
        let scripts = rows(&ScriptResult::NAMES, &|kind| self.sum(|it| &it.scripts[kind]));
        sheet.counters(catalog::SCRIPTS, scripts);
        sheet.counter(catalog::SCRIPT_EXCHANGES, self.sum(|it| &it.script_exchanges));
        sheet.counter(catalog::SCRIPT_MISPREDICTIONS, self.sum(|it| &it.script_mispredictions));
        let slow = rows(&Command::NAMES, &|kind| self.sum(|it| &it.slow_requests[kind]));
        sheet.counters(catalog::SLOW_REQUESTS, slow);
        let workers = || self.0.metrics.iter();
        let latencies = |kind: usize| workers().map(|it| it.latencies[kind].counts()).sum();
        let by_operation = Command::NAMES.into_iter().zip((0..).map(latencies));
        sheet.histograms(catalog::REQUEST_SECONDS, by_operation);
        let syncs = workers().map(|it| it.syncs.counts()).sum();
        sheet.histograms(catalog::SYNC_SECONDS, [("log", syncs)]);
        sheet
            .gauge(catalog::CHECKPOINT_BACKLOG_BYTES, self.sum(|it| &it.checkpoint_backlog) as f64);
        sheet.gauge(catalog::THROTTLING_WORKERS, self.sum(|it| &it.is_throttling) as f64);
        client_usage::add_metrics(&mut sheet, &self.0.client_labels, workers().map(|it| &it.usage));
        sheet.gauge(catalog::WATCHES, self.sum(|it| &it.watches) as f64);
        let sent = [
            (["replication"], self.sum(|it| &it.replicated)),
            (["copies"], self.sum(|it| &it.copied)),
        ];
        sheet.counters(catalog::PEER_SENT_BYTES, sent);
        let roles = [
            ("primary", self.sum(|it| &it.primaries)),
            ("secondary", self.sum(|it| &it.secondaries)),
            ("learner", self.sum(|it| &it.learners)),
        ];
        let roles = roles.map(|(role, count)| ([role], count as f64));
        sheet.gauges(catalog::REPLICAS, roles);
        let open = self.sum(|it| &it.open) as f64;
        sheet.gauge(catalog::REPLICAS_OPEN, open);
        let pauses = self.sum(|it| &it.pauses);
        sheet.counter(catalog::LEASE_PAUSES, pauses);
        transaction_stats::add_metrics(&mut sheet, self.0.metrics.iter().map(|it| &**it));
        let clients = self.sum(|it| &it.clients) as f64;
        sheet.gauge(catalog::CLIENTS, clients);
        let up = self.0.metrics[0].has_metaserver.load(Relaxed) as f64;
        sheet.gauge(catalog::METASERVER_CONNECTED, up);
        let space = &self.0.metrics[0];
        sheet.gauge(catalog::SPACE_USED_BYTES, space.used.load(Relaxed) as f64);
        let capacity = space.capacity.load(Relaxed) as f64;
        sheet.gauge(catalog::SPACE_CAPACITY_BYTES, capacity);
        let ends = self.0.credentials.current().facts().ends;
        sheet.gauge(catalog::SERVER_CERTIFICATE_ENDS_SECONDS, ends as f64);
        sheet
    }

    async fn rollout_readiness(&self) -> Result<(), String> {
        self.0.redundancy.check_restored()?;
        self.readiness().await
    }

    async fn readiness(&self) -> Result<(), String> {
        if self.0.metrics.iter().any(|it| it.is_registered.load(Relaxed) == 0) {
            return Err("not registered with the metaserver yet".to_owned());
        }
        if !self.0.metrics[0].is_warm.load(Relaxed) {
            return Err("still receiving its replicas".to_owned());
        }
        let primaries = self.sum(|it| &it.primaries);
        let unserved = self.sum(|it| &it.unserved);
        if unserved > 0 {
            let open = primaries.saturating_sub(unserved);
            return Err(format!(
                "serving only {open} of the {primaries} key sets for which this server is primary"
            ));
        }
        Ok(())
    }
}
