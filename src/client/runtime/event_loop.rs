//! The client's event loop, which connects the session state machines to the transport.
//!
//! ```text
//!   any thread --message--> Mailbox --+                  +--> replies (oneshot, pipelines)
//!                                     +--> EventLoop ----+
//!   network ----Event-----> Events ---+                  +--> Transport
//! ```
//!
//! Each turn drains both queues, up to a limit, so that the requests of many tasks leave in one
//! write. A request ID contains the session's slot and the attempt, which routes the response.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use tandem_protocol::Machine;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{
    Batch, ClusterAnswer, ClusterRequest, Command, LeaseAction, Request, SizeLimits,
};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, LinkId};
use tandem_protocol::view::View;
use tandem_session::coordinator::{Coordinator, TransactionOutcome, TransactionSettings};
use tandem_session::session::{
    AttemptId, NotDoneReason, SessionInput, SessionMachine, SessionSettings,
};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::alarms::Alarms;
use super::effects::SessionEffectExecutor;
use super::mailbox::{
    ClusterRequestRoute, EventLoopMailbox, EventLoopMessage, SessionPurpose, ViewSender,
};
use super::pending_replies::{PendingReplies, ReplyTo};
use super::slots::VacantSlot;
use super::transactions::SessionTransactions;
use crate::api::options::ClientOptions;
use crate::compat::transport::upgrade;
use crate::connect::learned::ClusterLimits;
use crate::connect::pool::{LinkPool, LinkedSession, SessionSlot};
use crate::connect::request_ids::{FAILOVER_POLL_ID, VIEW_QUERY_ID};
use crate::connect::transport::{Endpoint, Event, Events, QueuedTransportEvent, Transport};
use crate::engine::pipeline::{ActivePipelines, TaggedCommand};
use crate::overload::batching::OverloadBatcher;
use crate::overload::detector::{OverloadDetector, OverloadState};
use crate::overload::view_discovery::ViewDiscovery;
use crate::runtime::cluster_requests::{AskError, InFlightClusterRequests};
use crate::runtime::failover_polls::FailoverPolls;

/// The low bits of a request's ID are the attempt, and the other bits are the session's slot.
pub(super) const ATTEMPT_BITS: u32 = 40;

/// A session and its pending replies.
struct SessionEntry {
    machine: SessionMachine,
    pending_replies: PendingReplies,
    transactions: SessionTransactions,
    used_for: SessionPurpose,
}

impl SessionEntry {
    #[inline]
    fn deadline(&self) -> Option<Time> {
        earliest(self.machine.deadline(), self.transactions.deadline())
    }

    /// Whether closing the session now could leave a lock behind, of a transaction or of a lease.
    fn is_releasing_locks(&self) -> bool {
        let mut commands = self.pending_replies.calls().filter_map(|it| self.machine.command(it));
        !self.transactions.is_idle()
            || commands
                .any(|it| matches!(it, Command::Lease(it) if it.action == LeaseAction::Revoke))
    }
}

/// How long a closing client waits for the resolutions of its transactions. Recovery takes over
/// after about this time anyway (rule 39).
const FLUSH_TIMEOUT: Span = Span::from_millis(500);

/// How long a refresh tries to reach the metaserver.
const REFRESH_TIMEOUT: Span = Span::from_millis(3_000);

/// The state of a client that is closing.
struct Shutdown {
    by: Time,
    /// The callers of `Client::close`, which are woken when these senders are dropped.
    waiters: Vec<oneshot::Sender<()>>,
}

/// A turn starts this many operations, rounded up to a whole pipeline batch. Their requests are
/// flushed before further operations start.
const TURN_OPERATIONS_MAX: usize = 256;

/// The state of the event loop.
pub(crate) struct EventLoop<T: Transport> {
    transport: T,
    cluster: String,
    pool: LinkPool,
    discovery: ViewDiscovery,
    failovers: FailoverPolls,
    metaserver: Endpoint,
    /// Set when the cluster has been re-created, which stops the client. This is the error message.
    replaced: Option<String>,
    cluster_requests: InFlightClusterRequests,
    overload: Rc<RefCell<OverloadDetector>>,
    /// The overload state at the start of this turn.
    overload_state: OverloadState,
    /// Indexed by slot. `None` for a closed session.
    sessions: Vec<Option<Box<SessionEntry>>>,
    /// The slots that have a session.
    open_slots: BTreeSet<SessionSlot>,
    /// The slots of the sessions that were closed in this turn.
    vacated: Vec<VacantSlot>,
    /// Sessions without handles, which close when their transactions are resolved.
    closing: Vec<SessionSlot>,
    shutdown: Option<Shutdown>,
    sizes: SizeLimits,
    batcher: OverloadBatcher,
    pipelines: ActivePipelines,
    /// Shared with the sessions that have the same view.
    view: Rc<View>,
    views: Vec<(Time, ViewSender)>,
    alarms: Alarms,
    /// Renewals and revocations of leases. They are aborted when the event loop exits.
    tasks: JoinSet<()>,
    /// A lower bound of the sessions' deadlines.
    sessions_due: Option<Time>,
    /// A reusable buffer for `SessionEffectExecutor::follow_ups`.
    follow_ups: Vec<SessionInput>,
    /// Those that have started since the mailbox was last told.
    two_phase_commits: Vec<Keyspace>,
}

/// Fails all pending operations, because the client is closed.
impl<T: Transport> Drop for EventLoop<T> {
    fn drop(&mut self) {
        self.slots().into_iter().for_each(|slot| self.close(slot));
        self.pipelines.deliver();
    }
}

impl<T: Transport> EventLoop<T> {
    /// An event loop for the cluster of `options`. `offset` is random, and spreads the view queries
    /// and long polls of many clients over the servers.
    pub(crate) fn new(
        transport: T,
        options: &ClientOptions,
        offset: usize,
        overload: Rc<RefCell<OverloadDetector>>,
    ) -> EventLoop<T> {
        EventLoop {
            transport,
            cluster: options.cluster.clone(),
            pool: LinkPool::new(options.connections),
            discovery: ViewDiscovery::new(options.endpoints.clone(), offset),
            failovers: FailoverPolls::new(offset),
            metaserver: options.metaserver.clone(),
            replaced: None,
            overload,
            overload_state: OverloadState::Normal,
            cluster_requests: InFlightClusterRequests::new(options.metaserver.clone()),
            sessions: Vec::new(),
            open_slots: BTreeSet::new(),
            vacated: Vec::new(),
            closing: Vec::new(),
            shutdown: None,
            sizes: SizeLimits {
                key_bytes_max: options.limits.key_bytes_max,
                value_bytes_max: options.limits.value_bytes_max,
            },
            batcher: OverloadBatcher::new(options.connections),
            pipelines: ActivePipelines::default(),
            view: Rc::default(),
            views: Vec::new(),
            alarms: Alarms::default(),
            tasks: JoinSet::new(),
            sessions_due: None,
            follow_ups: Vec::new(),
            two_phase_commits: Vec::new(),
        }
    }

    /// Runs until `EventLoopMessage::Stop`. `now` is the clock, which is read once per turn.
    /// Responses that have arrived are handled before timeouts.
    pub(crate) async fn run(
        mut self,
        mailbox: &EventLoopMailbox,
        events: &Events,
        now: fn() -> Time,
    ) {
        for (id, address) in events.known_servers.take() {
            self.discovery.add_fallback(Endpoint::server(&self.cluster, id, address));
        }
        let mut posted = Vec::new();
        let mut reported = Vec::new();
        let mut commands = VecDeque::new();
        // Most turns do not change the deadline, and resetting a timer may cost a system call.
        let mut timer = pin!(sleep(Duration::ZERO));
        let mut timer_due = None;
        loop {
            if !self.two_phase_commits.is_empty() {
                mailbox.count_two_phase_commits(self.two_phase_commits.drain(..));
            }
            mailbox.take(&mut posted);
            events.take(&mut reported);
            let turn = now();
            if let Some(due) = timer_due.take_if(|due| timer.is_elapsed() || *due <= turn) {
                self.overload.borrow_mut().on_timer(turn, turn.since(due));
            }
            self.overload_state = self.overload.borrow().state(turn);
            if let Some(reason) = events.take_rejection() {
                mailbox.set_failure(Some(reason));
                self.discovery.on_dial_rejected(&self.pool);
            }
            if events.take_silence() {
                // A silent server cannot notify a watch of its failover.
                self.discovery.start(turn);
            }
            if let Some(id) = events.metaserver_certificate.take() {
                mailbox.set_metaserver_certificate(id);
            }
            if events.take_refresh_request() {
                // The transport adds its own queries to any request.
                let (by, (reply, _)) = (turn + REFRESH_TIMEOUT, oneshot::channel());
                self.cluster_requests.add(turn, ClusterRequest::Ping, None, by, reply);
            }
            for link in events.take_role_refusals() {
                self.cluster_requests.on_role_refused(link);
            }
            if let Some(ClusterLimits { rows: sizes, paged_bytes_max }) = events.take_size_limits()
            {
                mailbox
                    .paged_bytes_max
                    .store(paged_bytes_max, std::sync::atomic::Ordering::Relaxed);
                self.sizes = sizes;
                mailbox.set_size_limits(sizes.key_bytes_max, sizes.value_bytes_max);
            }
            // Handle responses first, because an event may close their link.
            for (link, id, answer) in events.take_answers() {
                self.on_answer(turn, link, id, answer);
            }
            for report in reported.drain(..) {
                match report {
                    QueuedTransportEvent::Reply { link, id, reply } => {
                        let (slot, attempt) = split_id(id);
                        self.feed(turn, slot, SessionInput::Reply { link, attempt, answer: reply });
                    }
                    QueuedTransportEvent::Event(event) => {
                        self.note_failure(mailbox, &event);
                        self.on_event(turn, event);
                    }
                }
            }
            if let Some(reason) = events.take_revocation() {
                mailbox.set_revocation(Some(reason.clone()));
                self.on_revoked(turn, &reason);
            }
            if let Some(reason) = self.replaced.take() {
                mailbox.set_failure(Some(reason));
                return self.transport.shutdown().await;
            }
            if !self.view.sets.is_empty() {
                events.cluster.set(Some(self.view.cluster));
                mailbox.partitioner.get_or_init(|| self.view.spread());
            }
            let queueing = events.queueing.borrow().min();
            self.batcher.release_ready(turn, queueing, posted.drain(..), &mut commands);
            let mut operations = 0;
            while operations < TURN_OPERATIONS_MAX
                && let Some(command) = commands.pop_front()
            {
                operations += command.operations();
                self.on_command(turn, command);
            }
            self.on_time(turn);
            self.pipelines.deliver();
            self.close_resolved_sessions();
            self.vacated.drain(..).for_each(|vacant| mailbox.slots().release(vacant));
            if self.shutdown.as_ref().is_some_and(|it| self.closing.is_empty() || it.by <= turn) {
                return self.transport.shutdown().await;
            }
            if !commands.is_empty() {
                tokio::task::yield_now().await;
                continue;
            }
            let deadline = self.deadline();
            if let Some(due) = deadline.filter(|_| deadline != timer_due) {
                timer.set(sleep(due.since(now()).into()));
            }
            timer_due = deadline;
            tokio::select! {
                biased;
                () = mailbox.notify.notified() => {}
                () = events.wait() => {}
                () = &mut timer, if timer_due.is_some() => {}
            }
        }
    }

    /// Fails everything that waits for a link. The client keeps running, so that it recovers when
    /// it gets a new certificate or its identity is restored.
    fn on_revoked(&mut self, now: Time, reason: &str) {
        for slot in self.slots() {
            self.feed(now, slot, SessionInput::Revoked);
        }
        self.cluster_requests.on_revoked(reason);
        for (_, reply) in self.views.drain(..) {
            let _ = reply.send(Err(reason.to_owned()));
        }
    }

    /// Records why a dial failed, for `Client::last_failure`. A rejected certificate is reported
    /// nowhere else.
    fn note_failure(&self, mailbox: &EventLoopMailbox, event: &Event) {
        if let Event::Up { .. } = event {
            mailbox.set_revocation(None);
        }
        if let Event::Down { link, reason } = event
            && !self.pool.is_up(*link)
        {
            mailbox.set_failure(Some(reason.clone()));
        }
    }

    fn deadline(&self) -> Option<Time> {
        let views = self.views.iter().map(|&(by, _)| by);
        let others = [
            self.sessions_due,
            self.discovery.deadline(),
            self.failovers.deadline(),
            self.cluster_requests.deadline(),
            self.batcher.deadline(),
            self.shutdown.as_ref().map(|it| it.by),
            self.alarms.deadline(),
        ];
        views.chain(others.into_iter().flatten()).min()
    }

    fn on_command(&mut self, now: Time, command: EventLoopMessage) {
        match command {
            EventLoopMessage::Stop { done } => self.stop(now, done),
            // Dropping the message reports that the client is closed.
            _ if self.shutdown.is_some() => {}
            EventLoopMessage::Open { vacant, settings, used_for } => {
                self.open(now, vacant, settings, used_for)
            }
            EventLoopMessage::Submit { slot, command, terms, by, reply } => {
                self.submit(now, slot, terms.request(command), by, ReplyTo::One(reply));
            }
            EventLoopMessage::Begin { slot, batch, terms, by } => {
                let (queue, operations) = batch.open();
                let pipe = self.pipelines.join(queue, operations.len());
                for TaggedCommand { tag, command } in operations {
                    let reply_to = ReplyTo::Pipeline { pipe, tag };
                    self.submit(now, slot, terms.request(command), by, reply_to);
                }
            }
            EventLoopMessage::Transact { slot, batch, script, limits, by, reply } => {
                let script = script.map(|it| *it);
                self.transact(now, slot, batch, by, reply, |coordinator| {
                    coordinator.with_limits(now, limits).with_script(script)
                });
            }
            EventLoopMessage::TransactionDropped { slot } => {
                self.with_transactions(now, slot, |it| it.cancel_dropped(now));
            }
            EventLoopMessage::Close { slot } => self.close_when_resolved(slot),
            EventLoopMessage::ClusterRequest { request, route, by, reply } => {
                let target = match route {
                    ClusterRequestRoute::Metaserver => Some(self.metaserver.clone()),
                    ClusterRequestRoute::Primary(set) => primary(&self.view, &self.cluster, set),
                    ClusterRequestRoute::Worker(worker) => {
                        Some(Endpoint::server(&self.cluster, worker.server, worker.address))
                    }
                };
                if target.is_some() {
                    self.cluster_requests.add(now, request, target, by, reply);
                } else {
                    self.discovery.start(now);
                    let reason = "the key set currently has no primary".to_owned();
                    let _ = reply.send(Err(AskError::Unanswered { reason }));
                }
            }
            EventLoopMessage::View { by, reply } if self.view.sets.is_empty() => {
                self.views.push((by, reply));
                self.discovery.start(now);
            }
            EventLoopMessage::View { reply, .. } => {
                let _ = reply.send(Ok(View::clone(&self.view)));
            }
            EventLoopMessage::Alarm { at, ring } => self.alarms.add(at, ring),
            EventLoopMessage::Spawn { task } => {
                while self.tasks.try_join_next().is_some() {}
                self.tasks.spawn(task);
            }
        }
    }

    /// Starts the shutdown. Transactions first release their locks.
    fn stop(&mut self, now: Time, done: Option<oneshot::Sender<()>>) {
        if self.shutdown.is_none() {
            self.closing.clear();
            for slot in self.slots() {
                self.with_transactions(now, slot, |it| it.cancel_all(now));
                self.close_when_resolved(slot);
            }
        }
        let new = || Shutdown { by: now + FLUSH_TIMEOUT, waiters: Vec::new() };
        self.shutdown.get_or_insert_with(new).waiters.extend(done);
    }

    fn entry(&mut self, slot: SessionSlot) -> Option<&mut SessionEntry> {
        self.sessions.get_mut(slot.0 as usize)?.as_deref_mut()
    }

    fn close_when_resolved(&mut self, slot: SessionSlot) {
        if self.entry(slot).is_some_and(|it| it.is_releasing_locks()) {
            self.closing.push(slot);
        } else {
            self.close(slot);
            self.pool.forget(slot);
        }
    }

    #[inline]
    fn close_resolved_sessions(&mut self) {
        if !self.closing.is_empty() {
            std::mem::take(&mut self.closing)
                .into_iter()
                .for_each(|it| self.close_when_resolved(it));
        }
    }

    fn transact(
        &mut self,
        now: Time,
        slot: SessionSlot,
        batch: Batch,
        deadline: Time,
        reply: oneshot::Sender<TransactionOutcome>,
        configure: impl FnOnce(Coordinator) -> Coordinator,
    ) {
        let partitioner = self.view.spread();
        let sizes = self.sizes;
        // If the session is closed, dropping the sender reports that.
        let Some(SessionEntry { machine, transactions, .. }) = self.entry(slot) else { return };
        if machine.outstanding() >= transactions.session_calls_max() {
            let why = NotDoneReason::TooMany { outstanding_max: transactions.outstanding_max() };
            return drop(reply.send(TransactionOutcome::NotDone(why)));
        }
        let key_sets = batch.keys().count().min(partitioner.count.into());
        let keyspace = batch.keys().next().map(|key| Keyspace::of(key));
        let nonce = transactions.next_nonce();
        let settings = TransactionSettings { nonce, partitioner, sizes, deadline };
        let coordinator = configure(Coordinator::new(batch, settings, |set| machine.base(set)));
        self.two_phase_commits.extend(keyspace.filter(|_| coordinator.needs_two_phase_commit()));
        self.with_transactions(now, slot, |it| it.add(coordinator, key_sets, deadline, reply));
    }

    /// Changes the transactions of a session, and makes the calls that result.
    fn with_transactions(
        &mut self,
        now: Time,
        slot: SessionSlot,
        change: impl FnOnce(&mut SessionTransactions),
    ) {
        let Some(entry) = self.entry(slot) else { return };
        change(&mut entry.transactions);
        self.feed(now, slot, SessionInput::Tick);
    }

    fn open(
        &mut self,
        now: Time,
        VacantSlot { slot, attempt_last }: VacantSlot,
        settings: SessionSettings,
        used_for: SessionPurpose,
    ) {
        if used_for == SessionPurpose::Watch {
            self.failovers.on_watch_opened(now);
        }
        let transactions = SessionTransactions::new(&settings);
        let mut machine = SessionMachine::new(settings).with_attempts_after(attempt_last);
        if !self.view.sets.is_empty() {
            // A session without calls has no effects when it learns a view.
            machine.handle(now, SessionInput::ViewLearned(self.view.clone()), &mut Vec::new());
        }
        let index = slot.0 as usize;
        if self.sessions.len() <= index {
            self.sessions.resize_with(index + 1, || None);
        }
        let pending_replies = PendingReplies::default();
        let entry = SessionEntry { machine, pending_replies, transactions, used_for };
        self.sessions[index] = Some(Box::new(entry));
        self.open_slots.insert(slot);
    }

    /// Closes a session, and fails its pending operations.
    fn close(&mut self, slot: SessionSlot) {
        let entry = self.sessions.get_mut(slot.0 as usize).and_then(Option::take);
        let Some(entry) = entry else { return };
        self.open_slots.remove(&slot);
        self.vacated.push(VacantSlot { slot, attempt_last: entry.machine.attempt_last() });
        if entry.used_for == SessionPurpose::Watch {
            self.failovers.on_watch_closed();
        }
        for (call, reply_to) in entry.pending_replies.into_all() {
            let Some(operation) = entry.machine.command(call) else { continue };
            self.batcher.on_end(slot, operation);
            // For `ReplyTo::One`, dropping the sender reports the same error.
            if let ReplyTo::Pipeline { pipe, tag } = reply_to {
                self.pipelines.end(pipe, tag, operation, None);
            }
        }
    }

    fn submit(
        &mut self,
        now: Time,
        slot: SessionSlot,
        request: Request,
        by: Time,
        reply_to: ReplyTo,
    ) {
        let entry = self.sessions.get_mut(slot.0 as usize).and_then(Option::as_mut);
        match (entry, reply_to) {
            (Some(entry), reply_to) => {
                let call = entry.pending_replies.register(reply_to);
                self.batcher.on_begin(slot, &request.command);
                self.failovers.on_begin(now, &request.command);
                self.feed(now, slot, SessionInput::Submit { call, request, deadline: by });
            }
            // The session is closed. Dropping the sender reports that.
            (None, ReplyTo::One(_) | ReplyTo::Coordinator { .. } | ReplyTo::Resolution) => {}
            (None, ReplyTo::Pipeline { pipe, tag }) => {
                self.pipelines.end(pipe, tag, &request.command, None);
            }
        }
    }

    fn on_event(&mut self, now: Time, event: Event) {
        match event {
            Event::Up { link, peer, bases } => {
                let (matching, others) = self.pool.up(link, peer, bases.clone());
                for LinkedSession { slot, peer, worker } in matching {
                    let bases = bases.clone();
                    self.feed(now, slot, SessionInput::LinkUp { peer, worker, link, bases });
                }
                if !others.is_empty() {
                    self.discovery.on_restarted(now, link);
                }
                for LinkedSession { slot, peer, worker } in others {
                    self.feed(now, slot, SessionInput::ConnectFailed { peer, worker });
                }
                if self.discovery.on_link_up(now, self.overload_state, link) {
                    self.transport.request(link, VIEW_QUERY_ID, &ClusterRequest::View);
                }
                self.failovers.on_up(now, link);
                self.cluster_requests.on_up(link, &mut self.transport);
            }
            Event::Down { link, reason } => {
                let (was_up, users) = self.pool.down(link);
                for LinkedSession { slot, peer, worker } in users {
                    let input = if was_up {
                        SessionInput::LinkDown { link }
                    } else {
                        SessionInput::ConnectFailed { peer, worker }
                    };
                    self.feed(now, slot, input);
                }
                if !was_up {
                    self.discovery.on_dial_failed(self.overload_state, &self.pool);
                }
                self.discovery.on_query_failed(link, &reason);
                self.failovers.on_down(now, link);
                self.cluster_requests.on_down(now, link, &reason);
            }
            Event::Answer { link, id, answer } => {
                let (slot, attempt) = split_id(id);
                let entry = self.sessions.get_mut(slot.0 as usize).and_then(Option::as_mut);
                let Some(entry) = entry else { return };
                let (attempt, answer) = upgrade(&mut entry.machine, attempt, answer);
                self.feed(now, slot, SessionInput::Reply { link, attempt, answer });
            }
            Event::MetaAnswer { link, id, answer } => self.on_answer(now, link, id, answer.into()),
        }
    }

    fn on_answer(&mut self, now: Time, link: LinkId, id: u64, answer: ClusterAnswer) {
        match answer {
            answer if id == FAILOVER_POLL_ID => {
                self.failovers.on_answer(now, link, matches!(answer, ClusterAnswer::View(_)));
                if let ClusterAnswer::View(view) = answer {
                    self.on_answer(now, link, VIEW_QUERY_ID, ClusterAnswer::View(view));
                }
            }
            answer if id != VIEW_QUERY_ID => {
                self.cluster_requests.on_answer(id, answer, &mut self.transport)
            }
            ClusterAnswer::View(view) if !view.sets.is_empty() => {
                if self.view.sets.is_empty() || view.cluster == self.view.cluster {
                    self.on_view(now, view);
                } else {
                    self.on_other_cluster(link, &view);
                }
            }
            // This endpoint has no view yet. Another endpoint may have one.
            _ => self.discovery.on_query_failed(link, "the cluster is not initialized yet"),
        }
    }

    /// Handles a view with a different cluster ID. Only a metaserver with initialized key sets
    /// proves that the cluster was re-created: one that merely lost its state is refused by the
    /// servers, and creates no key sets.
    fn on_other_cluster(&mut self, link: LinkId, view: &View) {
        let (old, new) = (self.view.cluster, view.cluster);
        let reason = format!(
            "the cluster was re-created (its ID changed from {old} to {new}); restart this client"
        );
        let is_created = view.sets.iter().any(|it| it.configuration.is_some());
        if is_created && self.pool.is_metaserver(link, &self.metaserver) {
            self.replaced = Some(reason);
        } else {
            self.discovery.on_query_failed(link, &reason);
        }
    }

    fn on_view(&mut self, now: Time, view: View) {
        self.failovers.on_view(now);
        let is_newer = self.view.sets.is_empty() || view.version > self.view.version;
        self.discovery.on_view(now, self.overload_state, is_newer);
        if *self.view == view {
            // Unchanged. Sessions that share the view detect that by pointer comparison.
        } else if self.view.sets.is_empty() || view.covers(&self.view) {
            self.view = Rc::new(view);
        } else {
            Rc::make_mut(&mut self.view).merge(&view.as_update());
        }
        for server in &self.view.servers {
            if let Some(&address) = server.workers.first() {
                self.discovery.add_endpoint(Endpoint::server(&self.cluster, server.id, address));
            }
        }
        for (_, reply) in self.views.drain(..) {
            let _ = reply.send(Ok(View::clone(&self.view)));
        }
        // Sessions get the merged view instead of the update, so that they can all share it.
        for slot in self.slots() {
            self.feed(now, slot, SessionInput::ViewLearned(self.view.clone()));
        }
    }

    fn on_time(&mut self, now: Time) {
        self.alarms.on_time(now);
        if self.sessions_due.is_some_and(|due| due <= now) {
            self.sessions_due = None;
            for slot in self.slots() {
                let due = self.entry(slot).and_then(|entry| entry.deadline());
                if due.is_some_and(|due| due <= now) {
                    self.with_transactions(now, slot, |it| it.on_time(now));
                } else {
                    self.note_deadline(due);
                }
            }
        }
        if !self.views.is_empty() {
            self.discovery.start(now);
        }
        self.query_view(now);
        self.failovers.step(now, &self.cluster, &self.view, &mut self.pool, &mut self.transport);
        self.cluster_requests.step(now, &mut self.pool, &mut self.transport);
        if self.views.is_empty() {
            return;
        }
        let failure =
            self.discovery.failure().unwrap_or("no server or metaserver responded").to_owned();
        for (_, reply) in self.views.extract_if(.., |(by, _)| *by <= now) {
            let _ = reply.send(Err(failure.clone()));
        }
    }

    /// Sends the next query of the view search, if one is due.
    fn query_view(&mut self, now: Time) {
        let Some(endpoint) = self.discovery.poll(now, self.overload_state, &self.pool) else {
            return;
        };
        let status = self.pool.connect_any(&mut self.transport, endpoint);
        if let Some(link) = self.discovery.on_link_chosen(now, status) {
            self.transport.request(link, VIEW_QUERY_ID, &ClusterRequest::View);
        }
    }

    fn slots(&self) -> Vec<SessionSlot> {
        self.open_slots.iter().copied().collect()
    }

    fn note_deadline(&mut self, due: Option<Time>) {
        self.sessions_due = earliest(self.sessions_due, due);
    }

    /// Passes an input to a session and performs its effects, including the inputs that follow
    /// immediately from those effects.
    fn feed(&mut self, now: Time, slot: SessionSlot, input: SessionInput) {
        let entry = self.sessions.get_mut(slot.0 as usize).and_then(Option::as_mut);
        let Some(entry) = entry else { return };
        let SessionEntry { machine, pending_replies, transactions, .. } = &mut **entry;
        let mut host = SessionEffectExecutor {
            now,
            slot,
            cluster: &self.cluster,
            transport: &mut self.transport,
            pool: &mut self.pool,
            discovery: &mut self.discovery,
            overload: &self.overload,
            overload_state: self.overload_state,
            batcher: &mut self.batcher,
            failovers: &mut self.failovers,
            pipelines: &mut self.pipelines,
            pending_replies,
            transactions,
            follow_ups: &mut self.follow_ups,
        };
        machine.set_overload_timeouts(self.overload_state.timeouts());
        host.feed(machine, input);
        if host.transactions.has_changed() {
            host.submit_transaction_calls(machine);
        }
        let due = entry.deadline();
        self.note_deadline(due);
    }
}

#[inline]
fn earliest(one: Option<Time>, other: Option<Time>) -> Option<Time> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, other) => one.or(other),
    }
}

/// Returns the session and the attempt that a request's ID names.
fn split_id(id: u64) -> (SessionSlot, AttemptId) {
    (SessionSlot((id >> ATTEMPT_BITS) as u32), AttemptId(id & ((1 << ATTEMPT_BITS) - 1)))
}

/// The endpoint of a key set's primary.
fn primary(view: &View, cluster: &str, set: KeySet) -> Option<Endpoint> {
    let primary = view.configuration(set)?.primary;
    let (_, address) = view.server(primary.server)?.address(set)?;
    Some(Endpoint::server(cluster, primary.server, address))
}
