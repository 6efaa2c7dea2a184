//! The spawner: supervises the processes of the servers that the metaserver starts itself.
//!
//! A process that keeps crashing at startup is restarted with exponential backoff.
//!
//! Invariant: a process is spawned only if none is known to run and no registered incarnation can
//! be alive. A suspicion is not a reason to spawn.

use std::collections::BTreeMap;

use tandem_protocol::message::Registration;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::ServerId;

use crate::context::{ClusterStateRef, MetaContext};
use crate::effect::MetaEffect;
use crate::state::Ledger;

/// An exit within this time of the start counts as a crash at startup.
const STARTUP_TIME: Span = Span::from_millis(5_000);

/// The backoff after the second consecutive crash at startup. There is none after the first.
const BACKOFF_MIN: Span = Span::from_millis(1_000);
const BACKOFF_MAX: Span = Span::from_millis(30_000);

#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct SpawnScheduler {
    servers: BTreeMap<ServerId, SupervisedServer>,
}

/// The process of one spawned server.
#[derive(Clone, Debug, Default, Hash)]
struct SupervisedServer {
    phase: SpawnPhase,
    /// The last process that exited. Its delayed messages are ignored.
    last_exited: Option<u32>,
    /// The number of consecutive crashes at startup.
    startup_crashes: u32,
}

#[derive(Clone, Copy, Debug, Hash)]
enum SpawnPhase {
    Stopped { backoff_until: Time },
    Starting { since: Time },
    Running { process: u32, since: Time },
}

impl Default for SpawnPhase {
    fn default() -> SpawnPhase {
        SpawnPhase::Stopped { backoff_until: Time(0) }
    }
}

impl SupervisedServer {
    fn back_off(&mut self, now: Time, started: Time) {
        let is_startup_crash = now.since(started) < STARTUP_TIME;
        self.startup_crashes =
            if is_startup_crash { (self.startup_crashes + 1).min(16) } else { 0 };
        let backoff = match self.startup_crashes {
            0 | 1 => Span::ZERO,
            count => BACKOFF_MIN.scaled(1 << (count - 2), 1).min(BACKOFF_MAX),
        };
        self.phase = SpawnPhase::Stopped { backoff_until: now + backoff };
    }
}

impl SpawnScheduler {
    /// Supervises `servers` too. A server that is later unlisted keeps its process, and serves
    /// until its replicas have moved, but is not restarted.
    pub(crate) fn supervise(&mut self, servers: impl Iterator<Item = ServerId>) {
        for server in servers {
            self.servers.entry(server).or_default();
        }
    }

    /// Spawns a process for each server that needs one and is not backing off.
    pub(crate) fn spawn_missing(&mut self, cx: &mut MetaContext) {
        if !cx.ledger.started_empty() && cx.state().in_grace_period() {
            return;
        }
        for (&server, supervised) in &mut self.servers {
            let SpawnPhase::Stopped { backoff_until } = supervised.phase else { continue };
            if cx.now >= backoff_until && needs_process(cx.state(), server) {
                supervised.phase = SpawnPhase::Starting { since: cx.now };
                cx.outbox.push(MetaEffect::Spawn { server });
            }
        }
    }

    /// A process was just spawned, or was found running when the metaserver started.
    pub(crate) fn on_started(&mut self, now: Time, server: ServerId, process: u32) {
        if let Some(supervised) = self.servers.get_mut(&server) {
            supervised.phase = SpawnPhase::Running { process, since: now };
        }
    }

    /// The kernel reports the exit of a process. Returns whether `server` is supervised.
    pub(crate) fn on_exited(&mut self, now: Time, server: ServerId, process: u32) -> bool {
        let Some(supervised) = self.servers.get_mut(&server) else { return false };
        supervised.last_exited = Some(process);
        match supervised.phase {
            SpawnPhase::Running { process: running, since } if running == process => {
                supervised.back_off(now, since);
            }
            SpawnPhase::Starting { since } => supervised.back_off(now, since),
            SpawnPhase::Stopped { .. } | SpawnPhase::Running { .. } => {}
        }
        true
    }

    /// Whether a process is starting, or is waiting to be spawned.
    pub(crate) fn is_busy(&self, state: ClusterStateRef) -> bool {
        self.servers.iter().any(|(&server, supervised)| match supervised.phase {
            SpawnPhase::Stopped { .. } => needs_process(state, server),
            SpawnPhase::Starting { .. } => true,
            SpawnPhase::Running { .. } => false,
        })
    }

    /// Whether a process of `server` is starting or running.
    pub(crate) fn has_process(&self, server: ServerId) -> bool {
        let phase = self.servers.get(&server).map(|it| it.phase);
        matches!(phase, Some(SpawnPhase::Starting { .. } | SpawnPhase::Running { .. }))
    }

    pub(crate) fn running_process(&self, server: ServerId) -> Option<u32> {
        match self.servers.get(&server)?.phase {
            SpawnPhase::Running { process, .. } => Some(process),
            SpawnPhase::Stopped { .. } | SpawnPhase::Starting { .. } => None,
        }
    }

    /// Whether a registration comes from a process that has already exited.
    pub(crate) fn is_from_exited_process(&self, registration: &Registration) -> bool {
        let process = Some(registration.process);
        self.servers.get(&registration.server).is_some_and(|it| it.last_exited == process)
            && self.running_process(registration.server) != process
    }

    /// Whether the kernel has reported the exit of the last process of a supervised server.
    pub(crate) fn has_exited(&self, ledger: &Ledger, server: ServerId) -> bool {
        let Some(supervised) = self.servers.get(&server) else { return false };
        let registered = ledger.server(server).filter(|row| !row.dead);
        !self.has_process(server)
            && registered.is_none_or(|row| supervised.last_exited == Some(row.process))
    }
}

fn needs_process(state: ClusterStateRef, server: ServerId) -> bool {
    state.registry.spawned().any(|it| it == server) && state.ledger.live_member(server).is_none()
}
