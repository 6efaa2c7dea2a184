//! A planned stop of the whole cluster: every server exits with its roles intact, and the
//! metaserver exits last.
//!
//! ```text
//!   Quiescing: servers reject new requests and finish the rest -- all quiet, or timeout -->
//!   Ending:    servers sync their data and exit                -- all exited, or timeout -->
//!   Over:      the metaserver reports the outcome for a moment, then exits
//! ```
//!
//! At the end, the metaserver records which servers are dead, so that their roles are reserved for
//! them after the restart. The stop itself is not durable: a metaserver that crashes during the
//! stop forgets it, and lets the servers run.
//!
//! Invariant: during a stop, the metaserver sends no probe, installs no configuration and spawns no
//! process. So every server is still a member of its key sets when it restarts.

use std::collections::BTreeSet;

use tandem_protocol::message::{StopPhase, StopReport, StopState, ToServer};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{LinkId, Member, ServerId, WorkerId};

use crate::context::{ClusterStateRef, MetaContext, saturating_u16};
use crate::effect::{MetaEffect, MetaEvent};
use crate::registry::ControlLink;
use crate::spawner::SpawnScheduler;
use crate::state::{Ledger, Outbox};

/// How long requests in flight may take to finish.
const QUIESCE_TIMEOUT: Span = Span::from_millis(5_000);

/// How long servers may take to exit.
const EXIT_TIMEOUT: Span = Span::from_millis(30_000);

/// How long the metaserver reports the outcome before it exits.
const LINGER: Span = Span::from_millis(1_000);

/// How much longer the metaserver waits for its last rows to become durable.
const PERSIST_TIMEOUT: Span = Span::from_millis(5_000);

/// A stop in progress.
#[derive(Clone, Debug, Hash)]
pub(crate) struct ClusterStop {
    phase: StopPhase,
    phase_started: Time,
    /// When the stop started, or when a link last closed.
    last_disconnect: Time,
    /// The links of the workers that have no request in flight.
    quiet: BTreeSet<LinkId>,
    /// The workers that have announced their exit.
    halted: BTreeSet<(ServerId, WorkerId)>,
    has_allowed_exit: bool,
}

/// A server that has exited during the stop.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExitedServer {
    pub(crate) member: Member,
    /// Every worker announced its exit.
    pub(crate) is_graceful: bool,
}

impl ClusterStop {
    pub(crate) fn start(cx: &mut MetaContext) -> ClusterStop {
        let mut stop = ClusterStop {
            phase: StopPhase::Quiescing,
            phase_started: cx.now,
            last_disconnect: cx.now,
            quiet: BTreeSet::new(),
            halted: BTreeSet::new(),
            has_allowed_exit: false,
        };
        stop.enter(cx, StopPhase::Quiescing);
        stop.send_command_to_all(cx);
        stop
    }

    /// Sends the current phase's command. It reveals no durable state, so it does not wait.
    pub(crate) fn send_command(&self, outbox: &mut Outbox, link: LinkId) {
        let message = match self.phase {
            StopPhase::Quiescing => ToServer::Quiesce,
            StopPhase::Ending | StopPhase::Over => ToServer::Halt,
        };
        outbox.push_urgent(MetaEffect::Send { link, message });
    }

    pub(crate) fn on_link_down(&mut self, now: Time) {
        self.last_disconnect = now;
    }

    pub(crate) fn on_quiet(&mut self, link: LinkId) {
        self.quiet.insert(link);
    }

    pub(crate) fn on_halted(&mut self, peer: ControlLink) {
        self.halted.insert((peer.member.server, peer.worker));
    }

    /// Enters the next phase if it is due. On entering the last phase, returns the servers that the
    /// caller has to record as dead.
    pub(crate) fn advance(
        &mut self,
        cx: &mut MetaContext,
        spawner: &SpawnScheduler,
    ) -> Vec<ExitedServer> {
        let elapsed = cx.now.since(self.phase_started);
        let servers = self.report(cx.state(), spawner).servers;
        let any_is = |wanted| servers.iter().any(|&(.., state)| state == wanted);
        match self.phase {
            StopPhase::Quiescing if !any_is(StopState::Busy) || elapsed >= QUIESCE_TIMEOUT => {
                self.enter(cx, StopPhase::Ending);
                self.send_command_to_all(cx);
            }
            StopPhase::Ending => {
                let any_runs = any_is(StopState::Busy)
                    || any_is(StopState::Quiet)
                    || (any_is(StopState::Unreached) && self.awaits_reconnect(cx.state()));
                if !any_runs || elapsed >= EXIT_TIMEOUT {
                    cx.ledger.release_generations();
                    self.enter(cx, StopPhase::Over);
                    let ended = servers.iter().filter(|it| it.2 == StopState::Ended);
                    let exited = |member: Member| ExitedServer {
                        member,
                        is_graceful: self.has_halted(cx.ledger, member.server),
                    };
                    return ended
                        .filter_map(|it| cx.ledger.live_member(it.0))
                        .map(exited)
                        .collect();
                }
            }
            StopPhase::Over if !self.has_allowed_exit && elapsed >= LINGER => {
                if cx.outbox.is_durable() || elapsed >= LINGER + PERSIST_TIMEOUT {
                    let running = servers.iter().filter(|it| it.2 != StopState::Ended);
                    let left = running.map(|it| it.0).collect();
                    cx.outbox.push_urgent(MetaEffect::MayExit { left });
                    self.has_allowed_exit = true;
                }
            }
            StopPhase::Quiescing | StopPhase::Over => {}
        }
        Vec::new()
    }

    pub(crate) fn report(&self, state: ClusterStateRef, spawner: &SpawnScheduler) -> StopReport {
        let server = |id: ServerId| {
            let registered = state.ledger.server(id).map_or(0, |row| row.process);
            let process = spawner.running_process(id).unwrap_or(registered);
            (id, process, self.server_state(state, spawner, id))
        };
        let servers = state.registry.servers_in_use(state.ledger).into_iter().map(server).collect();
        StopReport { phase: self.phase, servers }
    }

    fn enter(&mut self, cx: &mut MetaContext, phase: StopPhase) {
        (self.phase, self.phase_started) = (phase, cx.now);
        cx.outbox.push_urgent(MetaEffect::Log { note: MetaEvent::StopEntered { phase } });
    }

    fn send_command_to_all(&self, cx: &mut MetaContext) {
        cx.registry.links().for_each(|(link, _)| self.send_command(cx.outbox, link));
    }

    /// Whether a server without a link may still find this metaserver, or reconnect to it.
    fn awaits_reconnect(&self, state: ClusterStateRef) -> bool {
        let timing = &state.options.timing;
        let since = self.last_disconnect.max(state.detector.grace_ends());
        state.now < since + timing.suspect + timing.reconnect
    }

    /// Whether every worker of `server` has announced its exit, or the server is known to be dead.
    fn has_halted(&self, ledger: &Ledger, server: ServerId) -> bool {
        ledger.server(server).filter(|row| !row.dead).is_none_or(|row| {
            let mut workers = (0..saturating_u16(row.entry.workers.len())).map(WorkerId);
            workers.all(|worker| self.halted.contains(&(server, worker)))
        })
    }

    fn server_state(
        &self,
        state: ClusterStateRef,
        spawner: &SpawnScheduler,
        server: ServerId,
    ) -> StopState {
        let mut links = state.registry.links().filter(|it| it.1.member.server == server).peekable();
        if links.peek().is_some() {
            let is_quiet = links.all(|(link, _)| self.quiet.contains(&link));
            if is_quiet { StopState::Quiet } else { StopState::Busy }
        } else if spawner.has_process(server) {
            StopState::Busy
        } else if spawner.has_exited(state.ledger, server) || self.has_halted(state.ledger, server)
        {
            StopState::Ended
        } else {
            StopState::Unreached
        }
    }
}
