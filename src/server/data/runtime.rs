//! Performs a worker's effects on the network and the storage engine.
//!
//! This module makes no decisions. An effect that the engine completes immediately becomes an input
//! of the same batch.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use tandem_disk::durable::base::BaseStoreError;
use tandem_net::{self as net, CloseReason, QuicConnection, QuicEndpoint};
use tandem_protocol::message::{
    ClusterAnswer, Command, DeclineReason, FromExecutor, PeerMessage, RegistrationDelayReason,
    Reply, ScriptResult, ToExecutor, ToMeta,
};
use tandem_protocol::system::VisibleRows;
use tandem_protocol::time::Time;
use tandem_protocol::types::RequestHandle;
use tandem_protocol::types::{Epoch, KeySet, LinkId, Member, WorkerId};
use tandem_protocol::view::View;
use tandem_protocol::wire;
use tandem_replication::effect::{
    PeerChannel, ResyncStats, ScriptRun, WorkerEffect, WorkerEvent, WorkerInput,
};
use tandem_replication::worker::Worker;
use tokio::sync::mpsc as queue;
use tokio::task::spawn_local;
use tracing::Level;

use super::context::ServerContext;
use super::executors::ScriptExecutors;
use super::failovers::FailoverLongPolls;
use super::links::accept::send_cluster_answer;
use super::links::bulk::{ResyncChunkQueue, maintain_bulk_link};
use super::links::calls::{self, Callee, Caller, LocalCallMessage, OutboundCalls};
use super::links::dial;
use super::load::LoadCounters;
use super::metrics::WorkerMetrics;
use super::request_observer::RequestObserver;
use super::scrub::ScrubState;
use super::space_budget::WorkerSpaceBudget;
use super::storage::engine::WorkerStorage;
use super::storage::usage::WorkerQuotaUsage;
use super::storage::writer::DiskEvent;
use super::storage::{opening, recovery};
use super::thread::WorkerDriver;
use super::{WorkerReport, WorkerReportSender};
use crate::driver::EffectRuntime;
use crate::process;
use crate::summary;

/// The streams that the dialler of a replication link opens at once. The acceptor cannot open a
/// stream, so it shares these among the key sets that have no stream yet.
const SHARED_LANES: u16 = 2;

/// The limit on the reply bytes that are queued for one client. Above it, the client's reads are
/// refused as busy, and its connection stays open.
pub const ANSWERS_BYTES_MAX: usize = 32 << 20;

/// After any other reply, this many scan pages are paced.
const SLOW_PAGES: u8 = 16;

/// The connections and the storage of one worker.
pub struct WorkerRuntime {
    context: Arc<ServerContext>,
    pub metrics: Arc<WorkerMetrics>,
    pub observer: RequestObserver,
    worker: WorkerId,
    pub endpoint: Rc<QuicEndpoint>,
    reports: WorkerReportSender,
    done: queue::UnboundedSender<()>,
    /// The driver of this runtime, for the tasks that it spawns. Set by `begin`.
    driver: Option<WorkerDriver>,
    pub engine: WorkerStorage,
    pub load: LoadCounters,
    pub scrub: ScrubState,
    pub usage: WorkerQuotaUsage,
    space_budget: WorkerSpaceBudget,
    pub member: Option<Member>,
    pub view: Rc<View>,
    pub failover_waiters: FailoverLongPolls,
    last_link: u64,
    /// Replication links, dialled and accepted.
    pub peers: BTreeMap<LinkId, QuicConnection>,
    /// The bulk connection of each outbound link that has one.
    pub bulk: BTreeMap<LinkId, ResyncChunkQueue>,
    /// The connections that carry requests: those of clients, and the calls of other servers.
    pub clients: BTreeMap<LinkId, QuicConnection>,
    /// Has the same links as `clients`.
    pub logins: BTreeMap<LinkId, super::access::SharedLogins>,
    pub calls: OutboundCalls,
    pub executors: ScriptExecutors,
    pub meta: Option<QuicConnection>,
    /// The followers that this worker stays connected to.
    pub wanted: BTreeMap<Member, Rc<dial::LinkStopSignal>>,
    /// The former followers that no dial has reached since.
    pub unreachable: BTreeSet<Member>,
    /// The number of key sets that paused in this batch.
    paused: usize,
    /// The remainder of `SLOW_PAGES`.
    slow_pages: u8,
    knows_epoch: bool,
    /// The process is about to end: no more effects are performed.
    failed: bool,
}

impl WorkerRuntime {
    pub fn new(
        context: Arc<ServerContext>,
        worker: WorkerId,
        endpoint: Rc<QuicEndpoint>,
        reports: WorkerReportSender,
        done: queue::UnboundedSender<()>,
        engine: WorkerStorage,
    ) -> WorkerRuntime {
        WorkerRuntime {
            metrics: context.metrics[usize::from(worker.0)].clone(),
            observer: RequestObserver::new(&context, worker),
            load: LoadCounters::new(context.key_sets),
            space_budget: WorkerSpaceBudget::default(),
            scrub: ScrubState::load(&context, worker),
            context,
            worker,
            endpoint,
            reports,
            done,
            driver: None,
            engine,
            usage: WorkerQuotaUsage::default(),
            member: None,
            view: Rc::new(View::default()),
            failover_waiters: FailoverLongPolls::default(),
            last_link: 0,
            peers: BTreeMap::new(),
            bulk: BTreeMap::new(),
            clients: BTreeMap::new(),
            logins: BTreeMap::new(),
            calls: OutboundCalls::default(),
            executors: ScriptExecutors::new(0, Arc::default()),
            meta: None,
            wanted: BTreeMap::new(),
            unreachable: BTreeSet::new(),
            paused: 0,
            slow_pages: 0,
            knows_epoch: false,
            failed: false,
        }
    }

    /// Sets the driver, and copies the worker's identity and view.
    pub fn begin(&mut self, driver: &WorkerDriver, machine: &Worker, executors: usize) {
        self.driver = Some(driver.clone());
        self.executors = ScriptExecutors::new(executors, self.metrics.clone());
        if let Some(member) = machine.member() {
            self.engine.set_incarnation(member.incarnation);
            self.member = Some(member);
        }
        self.view = Rc::new(machine.view().clone());
        self.failover_waiters = FailoverLongPolls::new(&self.view);
    }

    pub fn context(&self) -> &Arc<ServerContext> {
        &self.context
    }

    pub fn worker(&self) -> WorkerId {
        self.worker
    }

    /// A new link id. A worker never uses one twice.
    pub fn next_link(&mut self) -> LinkId {
        self.last_link += 1;
        LinkId(self.last_link)
    }

    /// The newest replication link that `peer` dialled. The peer's copy chunks belong to it.
    pub fn accepted_link(&self, peer: Member) -> Option<LinkId> {
        let mut links = self.peers.iter().rev();
        links.find(|(_, it)| !it.dialled() && it.hello().from == Some(peer)).map(|(&link, _)| link)
    }

    /// Counts another page of `set` for the quotas. Returns false if none is left.
    pub fn count_page(&mut self, set: KeySet) -> bool {
        self.usage.scan(&self.engine, set).unwrap_or_else(|error| {
            self.fail(error);
            false
        })
    }

    /// Notifies the engine of the free space if the server is nearly full. It then checkpoints
    /// earlier, to free the space of deleted data.
    pub fn set_low_on_space(&mut self, machine: &Worker, free_bytes: Option<u64>) {
        self.engine.set_low_on_space(free_bytes);
        self.engine.checkpoint_if_due(machine);
    }

    /// Checks the installed binary and the configuration on a new thread, and reports the result to
    /// the main thread.
    pub fn prepare_restart(&self) {
        let reports = self.reports.clone();
        std::thread::spawn(move || {
            // The main thread drops its receiver only when the process exits.
            let _ =
                reports.send(WorkerReport::RestartRequested { version: process::check_restart() });
        });
    }

    pub fn report(&self, report: WorkerReport) {
        // The main thread drops its receiver only when the process exits.
        let _ = self.reports.send(report);
    }

    /// A client's backup gets only the rows of its own namespaces (rule 84).
    #[inline]
    fn without_hidden_rows(&self, link: LinkId, answer: &Reply) -> Option<Reply> {
        if !VisibleRows::applies_to(answer) {
            return None;
        }
        let logins = self.logins.get(&link)?.borrow();
        let visible = || logins.visible_rows(&self.context.access.current().namespaces);
        logins.reads_rows().then(|| visible().filter(answer.clone()))
    }

    fn reply(&mut self, handle: RequestHandle, answer: &Reply) {
        self.metrics.on_answer(answer);
        let Some(connection) = self.clients.get(&handle.link) else {
            self.observer.on_reply(handle, answer, None);
            if let Some(worker) = calls::local_caller(handle.link) {
                let message = LocalCallMessage::Reply { id: handle.request, reply: answer.clone() };
                self.context.call_inboxes[usize::from(worker.0)].post(message);
            }
            return;
        };
        let substitute = answer
            .substitute()
            .filter(|_| connection.queued_bytes() > ANSWERS_BYTES_MAX)
            .or_else(|| self.without_hidden_rows(handle.link, answer));
        let answer = substitute.as_ref().unwrap_or(answer);
        self.observer.on_reply(handle, answer, Some(connection));
        let request = handle.request;
        tracing::debug!(
            request = connection.request_name(request),
            outcome = answer.name(),
            "answers"
        );
        let send = || super::codec::send_reply(connection, request, answer);
        let is_scan = matches!(answer, Reply::Page { .. });
        self.slow_pages = if is_scan { self.slow_pages.saturating_sub(1) } else { SLOW_PAGES };
        let sent =
            if is_scan && self.slow_pages > 0 { connection.send_paced(send) } else { send() };
        if let Err(error) = sent {
            tracing::debug!("cannot send a response: {error}");
        }
    }

    fn call(&mut self, caller: Caller, to: Callee, command: Command) {
        let id = self.calls.register(caller);
        if self.member == Some(to.member) {
            let own = self.view.server(to.member.server);
            let worker = own.and_then(|it| it.workers.iter().position(|it| *it == to.address));
            if let Some(inbox) = worker.and_then(|it| self.context.call_inboxes.get(it)) {
                inbox.post(LocalCallMessage::Call { from: self.worker, id, command });
            }
        } else if let Some(driver) = &self.driver {
            self.calls.send(driver, to, id, command);
        }
    }

    fn send_to_executor(
        &mut self,
        run: ScriptRun,
        message: ToExecutor,
        inputs: &mut VecDeque<WorkerInput>,
    ) {
        let ToExecutor::Run(start) = message else { return self.executors.forward(run, message) };
        let client = self.clients.get(&run.client).zip(self.logins.get(&run.client).cloned());
        let authorizer =
            client.map(|(it, logins)| self.context.access.authorizer(it.identity(), logins));
        let is_started =
            self.driver.as_ref().zip(authorizer).is_some_and(|(driver, authorizer)| {
                self.executors.start(driver, run, start, authorizer)
            });
        if !is_started {
            let message = FromExecutor::Ended(ScriptResult::Declined(DeclineReason::Unavailable));
            inputs.push_back(WorkerInput::FromExecutor { run, message });
        }
    }

    pub fn send_meta(&mut self, message: &ToMeta, datagram: bool) {
        let Some(connection) = &self.meta else { return };
        let Some(message) = wire::compat::for_metaserver(connection.ack().features, message) else {
            return;
        };
        let message = &*message;
        let sent = if datagram {
            connection.send_datagram(|buffer, limits| wire::encode_to_meta(buffer, limits, message))
        } else {
            connection.send(net::StreamLane::Control, |buffer, limits| {
                wire::encode_to_meta(buffer, limits, message)
            })
        };
        if let Err(error) = sent {
            tracing::debug!("cannot send a message to the metaserver: {error}");
        }
    }

    fn send_peer(&mut self, link: LinkId, lane: PeerChannel, message: &PeerMessage) {
        if let PeerMessage::RunStart { set, .. } = message
            && let Some(bulk) = self.bulk.get_mut(&link)
        {
            bulk.discard(*set);
        }
        let understands =
            |peer: &&QuicConnection| wire::compat::is_for_peer(peer.ack().features, message);
        let sent = match (lane, self.peers.get(&link).filter(understands)) {
            (PeerChannel::Bulk(set), _) => return self.send_bulk(link, set, message),
            (_, None) => return,
            (PeerChannel::Datagram, Some(connection)) => connection
                .send_datagram(|buffer, limits| wire::encode_peer(buffer, limits, message)),
            (PeerChannel::Set(set), Some(connection)) => {
                queue(connection, lane_of(connection, set), message)
            }
        };
        let Err(error) = sent else { return };
        match (lane, self.peers.get(&link)) {
            // Later messages on this stream would follow a gap, so the link must be reopened.
            (PeerChannel::Set(_), Some(connection))
                if matches!(error, net::SendError::Frame(_)) =>
            {
                tracing::error!(%link, "cannot send a message to a peer; closing the connection: \
                    {error}");
                connection.close(CloseReason::ProtocolViolation("failed to send a message"));
            }
            _ => tracing::debug!(%link, "cannot send a message to a peer: {error}"),
        }
    }

    /// Opens the streams on which the acceptor can send before this worker has sent anything.
    pub fn open_shared_lanes(connection: &QuicConnection) {
        for number in 0..SHARED_LANES {
            // If the link is closed already, its reader reports that.
            let _ = connection.send(net::StreamLane::Set(KeySet(number)), |_, _| Ok(()));
        }
    }

    fn send_bulk(&mut self, link: LinkId, set: KeySet, message: &PeerMessage) {
        let (Some(connection), Some(driver)) = (self.peers.get(&link), &self.driver) else {
            return;
        };
        let bulk = self.bulk.entry(link).or_insert_with(|| {
            let (driver, replication_link) = (driver.clone(), connection.clone());
            spawn_local(maintain_bulk_link(driver, replication_link, link));
            ResyncChunkQueue::default()
        });
        bulk.send(set, message.clone());
    }

    /// Handles an event from the disk threads, and returns the completions.
    pub fn on_disk_event(&mut self, event: DiskEvent, machine: &Worker) -> Vec<WorkerInput> {
        if self.failed {
            return Vec::new();
        }
        let completions = self.engine.on_disk_event(event, machine).unwrap_or_else(|error| {
            self.fail(error);
            Vec::new()
        });
        completions.iter().for_each(|it| self.count_read(it));
        completions
    }

    /// Adds the value that a read has found to the load of its key set.
    fn count_read(&mut self, completion: &WorkerInput) {
        if let WorkerInput::ReadDone { set, found: Some(found), .. } = completion {
            self.load.add(*set, 0, found.value.len());
        }
    }

    /// Ends the process. Nothing may be acknowledged or answered after this.
    fn fail(&mut self, error: anyhow::Error) {
        if std::mem::replace(&mut self.failed, true) {
            return;
        }
        let damage = matches!(error.downcast_ref(), Some(BaseStoreError::Corrupt(_)));
        let marked = if damage {
            opening::mark_corrupt(&recovery::directory(&self.context, self.worker))
        } else {
            Ok(())
        };
        let error = marked.err().unwrap_or(error);
        self.report(WorkerReport::Failed { worker: self.worker, error });
    }

    fn connect(&mut self, peer: Member) {
        let Some(driver) = self.driver.clone() else { return };
        let wanted = Rc::new(dial::LinkStopSignal::default());
        if self.wanted.insert(peer, wanted.clone()).is_none() {
            spawn_local(dial::maintain_peer_link(driver, peer, wanted));
        }
    }

    fn disconnect(&mut self, peer: Member) {
        if let Some(wanted) = self.wanted.remove(&peer) {
            wanted.end();
        }
    }

    /// Fails if the view and `cluster.toml` disagree on the number of key sets.
    fn check_key_set_count(&mut self, view: &View) {
        let (ours, theirs) = (usize::from(self.context.key_sets), view.sets.len());
        if theirs != 0 && theirs != ours {
            self.fail(anyhow::anyhow!(
                "cluster.toml has key_sets = {ours}, but the cluster was created with {theirs}: \
                 set key_sets = {theirs}"
            ));
        }
    }

    fn on_view(&mut self, view: View) {
        self.check_key_set_count(&view);
        let epoch = view.sets.iter().filter_map(|it| Some(it.configuration.as_ref()?.epoch)).max();
        if let Some(epoch) = epoch.filter(|&epoch| !self.knows_epoch && epoch > Epoch(0)) {
            self.knows_epoch = true;
            self.report(WorkerReport::KnowsEpoch { cluster: view.cluster, epoch });
        }
        let polls = self.failover_waiters.on_view(&self.view, &view);
        if !polls.is_empty() {
            let answer = ClusterAnswer::View(view.clone());
            for (link, request) in polls {
                if let Some(connection) = self.clients.get(&link) {
                    send_cluster_answer(connection, request, &answer);
                }
            }
        }
        self.view = Rc::new(view);
    }
}

impl EffectRuntime<Worker> for WorkerRuntime {
    fn on_input(&mut self, now: Time) {
        self.observer.now = now;
    }

    fn follow_up(&mut self, machine: &Worker) -> Option<WorkerInput> {
        let shared = &self.context.gauge.shared;
        self.space_budget.exchange(shared, machine.space_claims()).map(WorkerInput::SpaceBudget)
    }

    fn perform(&mut self, effect: WorkerEffect, inputs: &mut VecDeque<WorkerInput>) {
        if self.failed {
            return;
        }
        match effect {
            WorkerEffect::Read(read) => {
                let earlier = inputs.len();
                if let Err(error) = self.engine.read(read, inputs) {
                    self.fail(error);
                }
                if let Some(completion) = inputs.back().filter(|_| inputs.len() > earlier) {
                    self.count_read(completion);
                }
            }
            WorkerEffect::Store(effect) => {
                if let Err(error) = self.usage.perform(&mut self.engine, effect, inputs) {
                    self.fail(error);
                }
            }
            WorkerEffect::Connect { peer, .. } => self.connect(peer),
            WorkerEffect::Disconnect { peer } => self.disconnect(peer),
            WorkerEffect::CloseLink { link, reason } => {
                if let Some(connection) = self.peers.get(&link) {
                    connection.close(CloseReason::ProtocolViolation(reason));
                }
            }
            WorkerEffect::SendPeer { link, lane, message } => self.send_peer(link, lane, &message),
            WorkerEffect::SendMeta { message } => self.send_meta(&message, false),
            WorkerEffect::SendMetaDatagram { message } => self.send_meta(&message, true),
            WorkerEffect::Reply { handle, reply: answer } => self.reply(handle, &answer),
            WorkerEffect::Call { from, to, address, token, command } => {
                self.call(Caller { set: from, token }, Callee { member: to, address }, command);
            }
            WorkerEffect::ToExecutor { run, message } => {
                self.send_to_executor(run, message, inputs)
            }
            WorkerEffect::Registered { member, cluster, view, clock } => {
                self.check_key_set_count(&view);
                if self.failed {
                    return;
                }
                self.member = Some(member);
                self.engine.set_incarnation(member.incarnation);
                self.report(WorkerReport::Registered { member, cluster, view, clock });
            }
            WorkerEffect::AdvanceDiskGeneration { last } => {
                self.report(WorkerReport::DiskGenerationRequested { worker: self.worker, last });
            }
            WorkerEffect::Deposed { reason } => self.report(WorkerReport::Deposed { reason }),
            WorkerEffect::ViewChanged { view } => self.on_view(view),
            // The receiver is gone only when the worker ends.
            WorkerEffect::MayExit => drop(self.done.send(())),
            WorkerEffect::StopDelayed { sets } => self.report(WorkerReport::StopDelayed { sets }),
            WorkerEffect::Log { note } => log_note(note, &mut self.paused),
        }
    }

    fn is_due(&self) -> bool {
        self.engine.is_due() || self.paused > 0
    }

    fn settle(&mut self) {
        self.engine.settle();
        if self.paused > 0 {
            self.metrics.on_paused(std::mem::take(&mut self.paused));
        }
    }
}

/// The stream for the messages of `set`. On an accepted link, the key set uses a shared stream
/// until the dialler has opened the key set's own stream.
fn lane_of(connection: &QuicConnection, set: KeySet) -> net::StreamLane {
    if connection.dialled() || connection.has_lane(set) {
        net::StreamLane::Set(set)
    } else {
        net::StreamLane::Set(KeySet(set.0 % SHARED_LANES))
    }
}

/// Queues a message to a peer.
pub fn queue(
    connection: &QuicConnection,
    lane: net::StreamLane,
    message: &PeerMessage,
) -> Result<(), net::SendError> {
    if wire::is_large_peer(message) {
        connection.send_pieces(lane, |limits| wire::peer_pieces(limits, message))
    } else {
        connection.send(lane, |buffer, limits| wire::encode_peer(buffer, limits, message))
    }
}

fn log_note(note: WorkerEvent, paused: &mut usize) {
    let changed = |level, set, epoch: Epoch, message: &str| {
        summary::record(level, set, message.to_owned(), format_args!(" epoch={epoch}"));
    };
    match note {
        WorkerEvent::Opened { set, epoch } => {
            changed(Level::INFO, set, epoch, "serving key sets as primary")
        }
        WorkerEvent::Paused { set, epoch } => {
            *paused += 1;
            changed(Level::WARN, set, epoch, "key sets paused: leases expired");
        }
        WorkerEvent::DiskHung { set, epoch } => {
            changed(Level::WARN, set, epoch, "key sets paused: the disk does not respond")
        }
        WorkerEvent::Resigned { set, epoch } => {
            changed(Level::INFO, set, epoch, "stepped down as primary")
        }
        WorkerEvent::Adopted { set, epoch, role } => {
            let message = format!("applied a new configuration (role: {role})");
            changed(Level::INFO, set, epoch, &message);
        }
        WorkerEvent::ResyncStarted { set, learner } => {
            let message = format!("started copying key sets to {learner}");
            summary::record(Level::INFO, set, message, format_args!(""));
        }
        WorkerEvent::ResyncEnded {
            set,
            learner,
            complete,
            copied: ResyncStats { keys, bytes, base },
        } => {
            let outcome = if complete { "finished" } else { "aborted" };
            let since = base.map(|op| format!(" since={}", op.0)).unwrap_or_default();
            summary::record(
                Level::INFO,
                set,
                format!("{outcome} copying key sets to {learner}"),
                format_args!(" keys={keys} bytes={bytes}{since}"),
            );
        }
        WorkerEvent::MetaserverIgnored { reason } => {
            tracing::error!(
                "continuing without this metaserver: {}",
                super::refusal_message(reason)
            );
        }
        WorkerEvent::IntentOutlivedLossEpoch { set, record_set } => {
            let message = format!(
                "aborted a transaction that began before {record_set} was reopened or restored; if \
                 {record_set} lost data, the transaction may be partially applied"
            );
            summary::record(Level::WARN, set, message, format_args!(""));
        }
        WorkerEvent::DataInvalidated { set } => {
            let message = "this disk is missing acknowledged writes; resyncing from other replicas";
            summary::record(Level::ERROR, set, message.to_owned(), format_args!(""));
        }
        WorkerEvent::RangeRepaired { set, source, rows } => {
            let message = format!("repaired a range of keys from {source}");
            summary::record(Level::INFO, set, message, format_args!(" rows={rows}"));
        }
        WorkerEvent::RepairImpossible { set } => {
            let message = "no other replica has the damaged keys, so requests for them fail; \
                `tandem status` lists them";
            summary::record(Level::ERROR, set, message.to_owned(), format_args!(""));
        }
        WorkerEvent::DamageDiscarded { set } => {
            let message = "deleted the damaged keys at an administrator's request";
            summary::record(Level::WARN, set, message.to_owned(), format_args!(""));
        }
        WorkerEvent::ReservedKeyRenamed { set, from, to } => tracing::warn!(
                    %set,
                    "renamed {}, which has a reserved prefix, to {}",
        tandem_protocol::text::in_quotes(&from),
                    tandem_protocol::text::in_quotes(&to)
                ),
        WorkerEvent::ReplicaDiverged { set, rows } => {
            let message = "rows differ from the primary's although their checksums are valid; \
                replacing them. Check this host's memory, and report this as a bug";
            summary::record(Level::ERROR, set, message.to_owned(), format_args!(" rows={rows}"));
        }
        WorkerEvent::StaleReplicaDiscarded { set } => {
            let message = "an incremental resync is not possible; restarting it as a full copy";
            summary::record(Level::INFO, set, message.to_owned(), format_args!(""));
        }
        WorkerEvent::SnapshotRestoreStarted { set } => {
            let message = "key sets were lost during a resync; restoring the stale replicas from \
                before it. Do not restart this server until `tandem status` lists them";
            summary::record(Level::WARN, set, message.to_owned(), format_args!(""));
        }
        WorkerEvent::SnapshotRestorePaused { set } => {
            let message = "the restore of stale replicas waits for space: it needs as much as \
                they take. Free some space or enlarge the disk, but do not restart this server";
            summary::record(Level::ERROR, set, message.to_owned(), format_args!(""));
        }
        WorkerEvent::SnapshotGivenUp { set } => {
            let message = "space or memory is too short to keep the old data during a resync";
            summary::record(Level::INFO, set, message.to_owned(), format_args!(""));
        }
        WorkerEvent::SnapshotRestored { set } => {
            let message = "restored the stale replicas of lost key sets; `tandem admin recover` \
                can reopen them";
            summary::record(Level::WARN, set, message.to_owned(), format_args!(""));
        }
        WorkerEvent::SnapshotUnreadable { set } => {
            let message = "cannot restore the stale replicas of lost key sets: they were damaged, \
                or were given up for lack of space or memory";
            summary::record(Level::ERROR, set, message.to_owned(), format_args!(""));
        }
        WorkerEvent::Kept { sets } => tracing::warn!(
            sets,
            "no other server can take over these key sets: they are unavailable until this server \
             is restarted"
        ),
        WorkerEvent::Delayed { delay: RegistrationDelayReason::Alive { member } } => {
            tracing::warn!(
                "registration delayed: the previous incarnation of this server, {member}, appears \
                 to be running elsewhere. Check whether the server was started twice or its disk \
                 was cloned"
            )
        }
        WorkerEvent::Delayed { delay: RegistrationDelayReason::Needed { member } } => {
            tracing::warn!(
                "registration delayed: this state directory is stale, and no reachable server has \
                 all the data of {member}; waiting for a server with another replica. If there is \
                 none, start this server with its most recent state directory or, if that \
                 directory is permanently lost, run `tandem admin fence {member}`"
            )
        }
        WorkerEvent::ProtocolViolation { peer, reason } => {
            tracing::error!(%peer, reason, "protocol violation by a peer; closing the connection");
        }
    }
}
