//! What a server counts of itself, for its metrics.
//!
//! Each worker writes its own figures, so that counting costs it no lock. The thread of the metrics
//! reads them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{Command, Reply, Request};
use tandem_protocol::space::Space;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Ticket;
use tandem_protocol::types::{LinkId, WorkerId};
use tandem_replication::replica::Replica;

use super::plan::Plan;
use super::warmup::{self, Warmup};
use super::worker::Driver;
use crate::metrics::{LatencyHistogram, MetricsSource, Sheet};

/// One request in so many is timed.
const TIMED: u64 = 64;

/// A request that was not answered by then is timed no more.
const GIVEN_UP: Span = Span::from_millis(30_000);

/// Between two looks at what a worker holds.
const EVERY: Duration = Duration::from_secs(1);

/// What all workers of a server note together.
#[derive(Debug, Default)]
pub struct Shared {
    requests: [LatencyHistogram; Command::NAMES.len()],
    /// From the first batch that waits for the disk until it is durable.
    pub syncs: LatencyHistogram,
}

/// The figures of one worker.
#[derive(Debug, Default)]
pub struct Figures {
    requests: [AtomicU64; Command::NAMES.len()],
    answers: [AtomicU64; Reply::NAMES.len()],
    /// The request that is being timed, since when, and its operation; 0 if there is none.
    timed: [AtomicU64; 4],
    waits: Arc<Shared>,
    replicated: AtomicU64,
    copied: AtomicU64,
    pauses: AtomicU64,
    clients: AtomicU64,
    primaries: AtomicU64,
    open: AtomicU64,
    secondaries: AtomicU64,
    learners: AtomicU64,
    is_registered: AtomicU64,
    has_metaserver: AtomicU64,
    /// The server has received its replicas since it started. Only worker 0 sets this.
    is_warm: AtomicBool,
    used: AtomicU64,
    capacity: AtomicU64,
}

/// Adds to a figure that only this thread writes.
fn add(figure: &AtomicU64, more: u64) {
    figure.store(figure.load(Relaxed) + more, Relaxed);
}

impl Figures {
    /// Figures of a worker that notes its waits in `waits`.
    #[must_use]
    pub fn new(waits: &Arc<Shared>) -> Figures {
        Figures { waits: waits.clone(), ..Figures::default() }
    }

    /// What the server waits for its disk.
    #[must_use]
    pub fn syncs(&self) -> LatencyHistogram {
        self.waits.syncs.clone()
    }

    /// So many more bytes were sent for copies.
    pub fn on_copied(&self, bytes: u64) {
        add(&self.copied, bytes);
    }

    /// A client's request has come.
    pub fn on_request(&self, ticket: Ticket, request: &Request) {
        let kind = request.command.name_index();
        add(&self.requests[kind], 1);
        if self.requests[kind].load(Relaxed).is_multiple_of(TIMED) {
            let [link, request, since, operation] = &self.timed;
            let (now, begun) = (clock::now(), since.load(Relaxed));
            if begun == 0 || now.since(Time(begun)) > GIVEN_UP {
                link.store(ticket.link.0, Relaxed);
                request.store(ticket.request, Relaxed);
                operation.store(kind as u64, Relaxed);
                since.store(now.0, Relaxed);
            }
        }
    }

    /// A request is answered.
    pub fn on_answer(&self, ticket: Ticket, answer: &Reply) {
        let kind = answer.name_index();
        add(&self.answers[kind], 1);
        let [link, request, since, operation] = &self.timed;
        let begun = since.load(Relaxed);
        if begun > 0
            && request.load(Relaxed) == ticket.request
            && link.load(Relaxed) == ticket.link.0
        {
            since.store(0, Relaxed);
            let waits = &self.waits.requests[operation.load(Relaxed) as usize];
            waits.note(clock::now().since(Time(begun)).0 as f64 / 1e9);
        }
    }

    /// Key sets whose leases ran out.
    pub fn on_paused(&self, sets: usize) {
        add(&self.pauses, sets as u64);
    }

    pub fn on_space(&self, space: &Space) {
        self.used.store(space.used, Relaxed);
        self.capacity.store(space.capacity, Relaxed);
    }
}

/// Notes every second what a worker holds.
pub async fn watch(driver: Driver, plan: Arc<Plan>, worker: WorkerId) {
    if plan.metrics.is_none() {
        return;
    }
    let figures = plan.figures[usize::from(worker.0)].clone();
    // What each link to another server had sent at the last look.
    let mut sent: BTreeMap<LinkId, u64> = BTreeMap::new();
    let mut warmup = Warmup::default();
    loop {
        driver.with(|machine, shell| {
            let replicas = machine.replicas();
            let count =
                |is: fn(&Replica) -> bool| replicas.iter().filter(|it| is(it)).count() as u64;
            figures.primaries.store(count(|it| it.is_primary()), Relaxed);
            figures.open.store(count(|it| it.base().is_some()), Relaxed);
            figures.secondaries.store(count(|it| it.is_secondary()), Relaxed);
            figures.learners.store(count(|it| it.is_learner()), Relaxed);
            figures.clients.store(shell.clients.len() as u64, Relaxed);
            sent.retain(|link, _| shell.peers.contains_key(link));
            for (&link, connection) in &shell.peers {
                let now = connection.sent_bytes();
                add(&figures.replicated, now - sent.insert(link, now).unwrap_or_default());
            }
            figures.is_registered.store(machine.member().is_some().into(), Relaxed);
            figures.has_metaserver.store(shell.meta.is_some().into(), Relaxed);
            if let Some(member) = machine.member()
                && worker == WorkerId(0)
                && !warmup.is_over()
            {
                let awaited = warmup::awaited(machine.view(), member, plan.replicas);
                let is_learning = plan.figures.iter().any(|it| it.learners.load(Relaxed) > 0);
                warmup.sample(clock::now(), awaited, is_learning || shell.meta.is_none());
                figures.is_warm.store(warmup.is_over(), Relaxed);
            }
        });
        tokio::time::sleep(EVERY).await;
    }
}

/// The whole server.
pub struct Server(pub Arc<Plan>);

impl Server {
    fn sum(&self, of: impl Fn(&Figures) -> &AtomicU64) -> u64 {
        self.0.figures.iter().map(|it| of(it).load(Relaxed)).sum()
    }
}

impl MetricsSource for Server {
    async fn sheet(&self) -> Sheet {
        let mut sheet = Sheet::default();
        let rows = |names: &[&'static str], label, of: &dyn Fn(usize) -> u64| {
            let row =
                |(index, name): (usize, &&str)| (vec![(label, (*name).to_owned())], of(index));
            names.iter().enumerate().map(row).collect::<Vec<_>>()
        };
        let requests =
            rows(&Command::NAMES, "operation", &|kind| self.sum(|it| &it.requests[kind]));
        sheet.counters("requests", "Client requests by operation", requests);
        let answers = rows(&Reply::NAMES, "outcome", &|kind| self.sum(|it| &it.answers[kind]));
        sheet.counters("answers", "Responses to clients by outcome", answers);
        let help = "Server-side request latency, sampled from 1 in 64 requests";
        let waits = &self.0.figures[0].waits;
        let by_operation = Command::NAMES.iter().zip(&waits.requests);
        sheet.waits("request_seconds", help, "operation", by_operation);
        let help = "Disk commit latency, from the first write of a batch until the batch is \
            durable";
        sheet.waits("sync_seconds", help, "of", [(&"log", &waits.syncs)]);
        let sent = [
            (vec![("for", "replication".to_owned())], self.sum(|it| &it.replicated)),
            (vec![("for", "copies".to_owned())], self.sum(|it| &it.copied)),
        ];
        sheet.counters("peer_sent_bytes", "Bytes sent to other servers", sent);
        let roles = [
            ("primary", self.sum(|it| &it.primaries)),
            ("secondary", self.sum(|it| &it.secondaries)),
            ("learner", self.sum(|it| &it.learners)),
        ];
        let roles = roles.map(|(role, count)| (vec![("role", role.to_owned())], count as f64));
        sheet.gauges("replicas", "Replicas on this server, by role", roles);
        let open = self.sum(|it| &it.open) as f64;
        sheet.gauge("replicas_open", "Key sets that this server is serving as primary", open);
        let pauses = self.sum(|it| &it.pauses);
        sheet.counter(
            "lease_pauses",
            "Times that a key set paused because a lease expired",
            pauses,
        );
        let clients = self.sum(|it| &it.clients) as f64;
        sheet.gauge("clients", "Open client connections", clients);
        let up = self.0.figures[0].has_metaserver.load(Relaxed) as f64;
        sheet.gauge("metaserver_connected", "1 if the server is connected to the metaserver", up);
        let space = &self.0.figures[0];
        sheet.gauge(
            "space_used_bytes",
            "Bytes used of the server's fullest resource",
            space.used.load(Relaxed) as f64,
        );
        let capacity = space.capacity.load(Relaxed) as f64;
        sheet.gauge(
            "space_capacity_bytes",
            "Capacity of the server's fullest resource, in bytes",
            capacity,
        );
        let ends = self.0.credentials.now().facts().ends;
        let help = "Expiry time of this process's certificate, in seconds since the Unix epoch";
        sheet.gauge("certificate_ends_seconds", help, ends as f64);
        sheet
    }

    async fn readiness(&self) -> Result<(), String> {
        if self.0.figures.iter().any(|it| it.is_registered.load(Relaxed) == 0) {
            return Err("not registered with the metaserver yet".to_owned());
        }
        if !self.0.figures[0].is_warm.load(Relaxed) {
            return Err("still receiving its replicas".to_owned());
        }
        let (primaries, open) = (self.sum(|it| &it.primaries), self.sum(|it| &it.open));
        if open < primaries {
            return Err(format!(
                "serving only {open} of the {primaries} key sets for which this server is primary"
            ));
        }
        Ok(())
    }
}
