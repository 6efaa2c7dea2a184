//! The client's loop: session machines on one side, the transport on the other.
//!
//! ```text
//!   any thread --Command--> Mailbox --+                    +--> replies (oneshot, pipelines)
//!                                     +--> Shell::turn ----+
//!   network ----Event-----> Events ---+   (all that came)  +--> Transport
//! ```
//!
//! One turn takes everything that has come since the last one, up to a limit, so that the requests
//! of many tasks leave in one write. An answer finds its session by the request's id, which holds
//! the session's slot and the attempt.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use tandem_protocol::Machine;
use tandem_protocol::message::{self, ClusterAnswer, Reply, Request};
use tandem_protocol::session::{
    AttemptId, CallId, Failure, Outcome, SessionHost, SessionInput, SessionMachine,
    SessionSettings, Waits,
};
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, LinkId, Member, WorkerId};
use tandem_protocol::view::View;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::mailbox::{Command, Mailbox, SessionUse, ViewReply};
use super::pending_replies::{PendingReplies, ReplyTo};
use crate::api::answers::result_of;
use crate::api::options::ClientOptions;
use crate::api::pipeline::{Pipes, Submitted};
use crate::compat::transport::{ATTEMPTS_MAX, upgrade};
use crate::connect::pool::{Asker, Pool, SessionSlot, Wish};
use crate::connect::transport::{Endpoint, Event, Events, Report, Transport};
use crate::overload::batching::Batches;
use crate::overload::detector::Restraint;
use crate::runtime::cluster_requests::{AskError, Asks};
use crate::runtime::failover_polls::{FAILOVER_POLL, FailoverPolls};
use crate::runtime::view_discovery::{Finder, VIEW_QUESTION};

/// The low bits of a request's ID are the attempt, and the other bits are the session's slot.
const ATTEMPT_BITS: u32 = 40;

/// The most sessions that a client opens in its life.
pub(crate) const SLOTS_MAX: u32 = 1 << (64 - ATTEMPT_BITS);

/// A session and its pending replies.
struct Hosted {
    machine: SessionMachine,
    pending_replies: PendingReplies,
    used_for: SessionUse,
}

/// A turn begins this many operations, and the rest of the batch that exceeds the limit. Their
/// requests leave before the next operations begin.
const TURN_OPERATIONS_MAX: usize = 256;

/// The state of the loop.
pub(crate) struct Shell<T: Transport> {
    transport: T,
    cluster: String,
    pool: Pool,
    finder: Finder,
    failovers: FailoverPolls,
    metaserver: Endpoint,
    /// Why the client stops: the metaserver runs another cluster than the client has used.
    replaced: Option<String>,
    asks: Asks,
    restraint: Restraint,
    /// What `restraint` says in this turn.
    waits: Waits,
    /// By slot; none once a session is closed.
    sessions: Vec<Option<Box<Hosted>>>,
    batches: Batches,
    pipes: Pipes,
    /// Shared with the sessions while they know the same.
    view: Rc<View>,
    views: Vec<(Time, ViewReply)>,
    alarms: Vec<(Time, oneshot::Sender<()>)>,
    /// No session wants a tick before this time; it may be earlier than needed.
    sessions_due: Option<Time>,
    /// A buffer for `Host::found`, kept between inputs.
    found: Vec<SessionInput>,
}

/// Tells all pending operations that the client is closed.
impl<T: Transport> Drop for Shell<T> {
    fn drop(&mut self) {
        self.slots().into_iter().for_each(|slot| self.close(slot));
        self.pipes.land();
    }
}

impl<T: Transport> Shell<T> {
    /// A loop for the cluster of `options`. It asks the endpoints for a view, beginning with number
    /// `turn`.
    pub(crate) fn new(
        transport: T,
        options: &ClientOptions,
        turn: usize,
        restraint: Restraint,
    ) -> Shell<T> {
        Shell {
            transport,
            cluster: options.cluster.clone(),
            pool: Pool::new(options.connections),
            finder: Finder::new(options.endpoints.clone(), turn, restraint.clone()),
            failovers: FailoverPolls::new(turn),
            metaserver: options.metaserver.clone(),
            replaced: None,
            restraint,
            waits: Waits::default(),
            asks: Asks::new(options.metaserver.clone()),
            sessions: Vec::new(),
            batches: Batches::new(options.connections),
            pipes: Pipes::default(),
            view: Rc::default(),
            views: Vec::new(),
            alarms: Vec::new(),
            sessions_due: None,
            found: Vec::new(),
        }
    }

    /// Runs until a command stops it. `now` is its clock.
    ///
    /// The clock is read once for everything that one turn takes. The time is used to end what is
    /// overdue, and answers that have arrived are handled before that.
    pub(crate) async fn run(mut self, mailbox: &Mailbox, events: &Events, now: fn() -> Time) {
        let (mut posted, mut reported) = (Vec::new(), Vec::new());
        let mut commands = VecDeque::new();
        // Most turns leave the deadline as it is, and setting a timer may cost a system call.
        let (mut timer, mut set_for) = (pin!(sleep(Duration::ZERO)), None);
        loop {
            mailbox.take(&mut posted);
            events.take(&mut reported);
            let turn = now();
            if let Some(due) = set_for.take_if(|due| timer.is_elapsed() || *due <= turn) {
                self.restraint.on_timer(turn, turn.since(due));
            }
            self.waits = self.restraint.waits(turn);
            if let Some(reason) = events.take_delay() {
                mailbox.set_failure(Some(reason));
                self.finder.on_turned_away(&self.pool);
            }
            if events.take_silence() {
                // Servers of older versions do not notify a watch of a failover.
                self.finder.begin(turn);
            }
            if let Some(id) = events.metaserver_certificate.take() {
                mailbox.set_metaserver_certificate(id);
            }
            // Before the events, because one of them may be the end of the answer's link.
            for (link, id, answer) in events.take_answers() {
                self.on_answer(turn, link, id, answer);
            }
            for report in reported.drain(..) {
                match report {
                    Report::Reply { link, id, reply } => {
                        let (slot, attempt) = split_id(id);
                        self.feed(
                            turn,
                            slot,
                            SessionInput::Answer { link, attempt, answer: reply },
                        );
                    }
                    Report::Event(event) => {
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
            events.cluster.set((!self.view.sets.is_empty()).then_some(self.view.cluster));
            self.batches.pass((turn, self.restraint.queueing()), posted.drain(..), &mut commands);
            let mut operations = 0;
            while operations < TURN_OPERATIONS_MAX
                && let Some(command) = commands.pop_front()
            {
                if let Command::Stop { done } = command {
                    self.transport.shutdown().await;
                    // The caller may have stopped waiting.
                    let _ = done.map(|done| done.send(()));
                    return;
                }
                operations += command.operations();
                self.on_command(turn, command);
            }
            self.on_time(turn);
            self.pipes.land();
            if !commands.is_empty() {
                tokio::task::yield_now().await;
                continue;
            }
            let deadline = self.deadline();
            if let Some(due) = deadline.filter(|_| deadline != set_for) {
                timer.set(sleep(due.since(now()).into()));
            }
            set_for = deadline;
            tokio::select! {
                biased;
                () = mailbox.notify.notified() => {}
                () = events.wait() => {}
                () = &mut timer, if set_for.is_some() => {}
            }
        }
    }

    /// Fails everything that waits for a link. The client keeps running, so that it recovers with a
    /// new certificate, or when its identity is restored.
    fn on_revoked(&mut self, now: Time, reason: &str) {
        for slot in self.slots() {
            self.feed(now, slot, SessionInput::Revoked);
        }
        self.asks.on_revoked(reason);
        for (_, reply) in self.views.drain(..) {
            let _ = reply.send(Err(reason.to_owned()));
        }
    }

    /// Keeps the reason why a dial failed, to show it to people. A refused certificate is reported
    /// nowhere else.
    fn note_failure(&self, mailbox: &Mailbox, event: &Event) {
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
            self.finder.deadline(),
            self.failovers.deadline(),
            self.asks.deadline(),
            self.batches.deadline(),
            self.alarms.iter().map(|&(at, _)| at).min(),
        ];
        views.chain(others.into_iter().flatten()).min()
    }

    fn on_command(&mut self, now: Time, command: Command) {
        match command {
            Command::Open { slot, settings, used_for } => self.open(now, slot, settings, used_for),
            Command::Submit { slot, command, terms, by, reply } => {
                self.submit(now, slot, terms.request(command), by, ReplyTo::One(reply));
            }
            Command::Begin { slot, batch, terms, by } => {
                let (landing, operations) = batch.open();
                let pipe = self.pipes.join(landing, operations.len());
                for Submitted { tag, command } in operations {
                    let reply_to = ReplyTo::Piped { pipe, tag };
                    self.submit(now, slot, terms.request(command), by, reply_to);
                }
            }
            Command::Close { slot } => {
                self.close(slot);
                self.pool.forget(slot);
            }
            Command::Ask { request, set: None, by, reply } => {
                self.asks.add(now, (request, None), by, reply);
            }
            Command::Ask { request, set: Some(set), by, reply } => {
                match primary(&self.view, &self.cluster, set) {
                    Some(whom) => self.asks.add(now, (request, Some(whom)), by, reply),
                    None => {
                        self.finder.begin(now);
                        let reason = "the key set currently has no primary".to_owned();
                        let _ = reply.send(Err(AskError::Unanswered { reason }));
                    }
                }
            }
            Command::View { by, reply } if self.view.sets.is_empty() => {
                self.views.push((by, reply));
                self.finder.begin(now);
            }
            Command::View { reply, .. } => {
                let _ = reply.send(Ok(View::clone(&self.view)));
            }
            Command::Alarm { at, ring } => self.alarms.push((at, ring)),
            Command::Stop { .. } => {}
        }
    }

    fn open(
        &mut self,
        now: Time,
        slot: SessionSlot,
        settings: SessionSettings,
        used_for: SessionUse,
    ) {
        if used_for == SessionUse::Watch {
            self.failovers.on_watch_opened(now);
        }
        let mut machine = SessionMachine::new(settings);
        if !self.view.sets.is_empty() {
            // A session without calls has no effects when it learns a view.
            machine.handle(now, SessionInput::ViewLearned(self.view.clone()), &mut Vec::new());
        }
        let index = slot.0 as usize;
        if self.sessions.len() <= index {
            self.sessions.resize_with(index + 1, || None);
        }
        let pending_replies = PendingReplies::default();
        self.sessions[index] = Some(Box::new(Hosted { machine, pending_replies, used_for }));
    }

    /// Ends a session, and what it has in flight.
    fn close(&mut self, slot: SessionSlot) {
        let hosted = self.sessions.get_mut(slot.0 as usize).and_then(Option::take);
        let Some(hosted) = hosted else { return };
        if hosted.used_for == SessionUse::Watch {
            self.failovers.on_watch_closed();
        }
        for (call, reply_to) in hosted.pending_replies.into_all() {
            let Some(operation) = hosted.machine.command(call) else { continue };
            self.batches.on_end(slot, operation);
            // A dropped reply tells its receiver the same.
            if let ReplyTo::Piped { pipe, tag } = reply_to {
                self.pipes.end(pipe, tag, result_of(operation, None));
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
        let hosted = self.sessions.get_mut(slot.0 as usize).and_then(Option::as_mut);
        match (hosted, reply_to) {
            (Some(hosted), reply_to) => {
                let call = hosted.pending_replies.register(reply_to);
                self.batches.on_begin(slot, &request.command);
                self.feed(now, slot, SessionInput::Submit { call, request, deadline: by });
            }
            // The session is closed, and has no handles. A dropped reply tells its receiver that.
            (None, ReplyTo::One(_)) => {}
            (None, ReplyTo::Piped { pipe, tag }) => {
                self.pipes.end(pipe, tag, result_of(&request.command, None));
            }
        }
    }

    fn on_event(&mut self, now: Time, event: Event) {
        match event {
            Event::Up { link, peer, bases } => {
                let (meant, others) = self.pool.up(link, peer, bases.clone());
                for Asker { slot, peer, worker } in meant {
                    let bases = bases.clone();
                    self.feed(now, slot, SessionInput::LinkUp { peer, worker, link, bases });
                }
                if !others.is_empty() {
                    self.finder.on_restarted(now, link);
                }
                for Asker { slot, peer, worker } in others {
                    self.feed(now, slot, SessionInput::ConnectFailed { peer, worker });
                }
                self.finder.on_up(now, link, &mut self.transport);
                self.failovers.on_up(now, link);
                self.asks.on_up(link, &mut self.transport);
            }
            Event::Down { link, reason } => {
                let (was_up, askers) = self.pool.down(link);
                for Asker { slot, peer, worker } in askers {
                    let input = if was_up {
                        SessionInput::LinkDown { link }
                    } else {
                        SessionInput::ConnectFailed { peer, worker }
                    };
                    self.feed(now, slot, input);
                }
                if !was_up {
                    self.finder.on_dial_failed(now, &self.pool);
                }
                self.finder.on_down(now, link, &reason);
                self.failovers.on_down(now, link);
                self.asks.on_down(now, link, &reason);
            }
            Event::Answer { link, id, answer } => {
                let (slot, attempt) = split_id(id);
                let hosted = self.sessions.get_mut(slot.0 as usize).and_then(Option::as_mut);
                let Some(hosted) = hosted else { return };
                let (attempt, answer) = upgrade(&mut hosted.machine, attempt, answer);
                self.feed(now, slot, SessionInput::Answer { link, attempt, answer });
            }
            Event::MetaAnswer { link, id, answer } => self.on_answer(now, link, id, answer.into()),
        }
    }

    fn on_answer(&mut self, now: Time, link: LinkId, id: u64, answer: ClusterAnswer) {
        match answer {
            answer if id == FAILOVER_POLL => {
                self.failovers.on_answer(now, link, matches!(answer, ClusterAnswer::View(_)));
                if let ClusterAnswer::View(view) = answer {
                    self.on_answer(now, link, VIEW_QUESTION, ClusterAnswer::View(view));
                }
            }
            answer if id != VIEW_QUESTION => self.asks.on_answer(id, answer, &mut self.transport),
            ClusterAnswer::View(view) if !view.sets.is_empty() => {
                if self.view.sets.is_empty() || view.cluster == self.view.cluster {
                    self.on_view(now, view);
                } else {
                    self.on_other_cluster(now, link, &view);
                }
            }
            // This endpoint knows no view yet. The next one may.
            _ => self.finder.on_down(now, link, "the cluster is not initialized yet"),
        }
    }

    /// An endpoint has a view of another cluster. A metaserver that merely lost its state has none:
    /// the servers refuse it, so it creates no key sets.
    fn on_other_cluster(&mut self, now: Time, link: LinkId, view: &View) {
        let (old, new) = (self.view.cluster, view.cluster);
        let reason = format!(
            "the cluster was re-created (its ID changed from {old} to {new}); restart this client"
        );
        let is_created = view.sets.iter().any(|it| it.configuration.is_some());
        if is_created && self.pool.is_metaserver(link, &self.metaserver) {
            self.replaced = Some(reason);
        } else {
            self.finder.on_down(now, link, &reason);
        }
    }

    fn on_view(&mut self, now: Time, view: View) {
        self.failovers.on_view(now);
        self.finder.on_view(now, self.view.sets.is_empty() || view.version > self.view.version);
        if *self.view == view {
            // The view is not new. Sessions that share it notice that at once.
        } else if self.view.sets.is_empty() || view.covers(&self.view) {
            self.view = Rc::new(view);
        } else {
            Rc::make_mut(&mut self.view).merge(&view.as_update());
        }
        for server in &self.view.servers {
            if let Some(&address) = server.workers.first() {
                self.finder.learn(Endpoint::server(&self.cluster, server.id, address));
            }
        }
        for (_, reply) in self.views.drain(..) {
            let _ = reply.send(Ok(View::clone(&self.view)));
        }
        // Sessions get the whole view that is known, not only its new part, so that all of them can
        // share it.
        for slot in self.slots() {
            self.feed(now, slot, SessionInput::ViewLearned(self.view.clone()));
        }
    }

    fn on_time(&mut self, now: Time) {
        self.alarms.retain(|(at, ring)| *at > now && !ring.is_closed());
        if self.sessions_due.is_some_and(|due| due <= now) {
            self.sessions_due = None;
            for index in 0..self.sessions.len() {
                let Some(hosted) = &self.sessions[index] else { continue };
                let due = hosted.machine.deadline();
                if due.is_some_and(|due| due <= now) {
                    self.feed(now, SessionSlot(index as u32), SessionInput::Tick);
                } else {
                    self.note_deadline(due);
                }
            }
        }
        if !self.views.is_empty() {
            self.finder.begin(now);
        }
        self.finder.step(now, &mut self.pool, &mut self.transport);
        self.failovers.step(now, &self.cluster, &self.view, &mut self.pool, &mut self.transport);
        self.asks.step(now, &mut self.pool, &mut self.transport);
        if self.views.is_empty() {
            return;
        }
        let failure =
            self.finder.failure().unwrap_or("no server or metaserver responded").to_owned();
        for (_, reply) in self.views.extract_if(.., |(by, _)| *by <= now) {
            let _ = reply.send(Err(failure.clone()));
        }
    }

    fn slots(&self) -> Vec<SessionSlot> {
        let open = self.sessions.iter().enumerate().filter(|(_, hosted)| hosted.is_some());
        open.map(|(index, _)| SessionSlot(index as u32)).collect()
    }

    fn note_deadline(&mut self, due: Option<Time>) {
        self.sessions_due = match (self.sessions_due, due) {
            (Some(known), Some(due)) => Some(known.min(due)),
            (known, due) => known.or(due),
        };
    }

    /// Passes an input to a session, and performs its effects. If a dial finds its link already up,
    /// the session learns that right after this input.
    fn feed(&mut self, now: Time, slot: SessionSlot, input: SessionInput) {
        let hosted = self.sessions.get_mut(slot.0 as usize).and_then(Option::as_mut);
        let Some(hosted) = hosted else { return };
        let Hosted { machine, pending_replies, .. } = &mut **hosted;
        let mut host = Host {
            now,
            slot,
            cluster: &self.cluster,
            transport: &mut self.transport,
            pool: &mut self.pool,
            finder: &mut self.finder,
            restraint: &self.restraint,
            batches: &mut self.batches,
            pipes: &mut self.pipes,
            pending_replies,
            found: &mut self.found,
        };
        machine.expect(self.waits);
        machine.feed(now, input, &mut host);
        while let Some(input) = host.found.pop() {
            machine.feed(now, input, &mut host);
        }
        let due = machine.deadline();
        self.note_deadline(due);
    }
}

/// Returns the session and the attempt that a request's ID names.
fn split_id(id: u64) -> (SessionSlot, AttemptId) {
    (SessionSlot((id >> ATTEMPT_BITS) as u32), AttemptId(id & ((1 << ATTEMPT_BITS) - 1)))
}

/// The worker that is primary of a key set.
fn primary(view: &View, cluster: &str, set: KeySet) -> Option<Endpoint> {
    let primary = view.configuration(set)?.primary;
    let (_, address) = view.server(primary.server)?.address(set)?;
    Some(Endpoint::server(cluster, primary.server, address))
}

/// What a session's effects need.
struct Host<'a, T> {
    now: Time,
    slot: SessionSlot,
    cluster: &'a str,
    transport: &'a mut T,
    pool: &'a mut Pool,
    finder: &'a mut Finder,
    restraint: &'a Restraint,
    batches: &'a mut Batches,
    pipes: &'a mut Pipes,
    pending_replies: &'a mut PendingReplies,
    /// Inputs that effects produce immediately: a link that is already up, or a local refusal.
    found: &'a mut Vec<SessionInput>,
}

impl<T: Transport> SessionHost for Host<'_, T> {
    fn connect(&mut self, peer: Member, worker: WorkerId, address: SocketAddr) {
        if self.pool.is_superseded(peer) {
            return self.found.push(SessionInput::ConnectFailed { peer, worker });
        }
        let to = Endpoint::server(self.cluster, peer.server, address);
        let asker = Asker { slot: self.slot, peer, worker };
        match self.pool.want(self.transport, &to, asker) {
            Wish::Dialling(_) => {}
            Wish::Up(link) => {
                let bases = self.pool.bases(link);
                self.found.push(SessionInput::LinkUp { peer, worker, link, bases });
            }
        }
    }

    fn send(&mut self, link: LinkId, attempt: AttemptId, request: &Request) {
        assert!(attempt.0 < ATTEMPTS_MAX, "a session has fewer attempts");
        let id = u64::from(self.slot.0) << ATTEMPT_BITS | attempt.0;
        if let Err(refusal) = self.transport.send_command(link, id, request) {
            self.found.push(SessionInput::Answer {
                link,
                attempt,
                answer: Reply::Refused(refusal),
            });
        }
    }

    fn fetch_view(&mut self) {
        self.finder.want(self.now);
    }

    fn complete(&mut self, call: CallId, operation: &message::Command, outcome: Outcome) {
        // A call that has timed out keeps its client's place in the servers' lines.
        if let Outcome::Done(_) | Outcome::NotDone(Failure::Refused(_)) = outcome {
            self.restraint.on_answer();
        }
        self.batches.on_end(self.slot, operation);
        match self.pending_replies.settle(call) {
            // The caller may have dropped its future.
            Some(ReplyTo::One(reply)) => drop(reply.send(outcome)),
            Some(ReplyTo::Piped { pipe, tag }) => {
                self.pipes.end(pipe, tag, result_of(operation, Some(outcome)));
            }
            None => {}
        }
    }

    fn is_wanted(&self, call: CallId) -> bool {
        match self.pending_replies.get(call) {
            Some(ReplyTo::One(reply)) => !reply.is_closed(),
            Some(ReplyTo::Piped { pipe, .. }) => self.pipes.is_wanted(*pipe),
            None => false,
        }
    }
}
