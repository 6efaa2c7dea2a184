//! Spawning: processes for the servers that the metaserver starts itself.
//!
//! A process is started only if none is known to run and no registered incarnation could be alive:
//! silence is no reason to start one. A process that dies young is started again after a growing
//! wait.

use tandem_protocol::message::Registration;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Member, ServerId};

use super::MetaServer;
use crate::effect::MetaEffect;

/// A process that dies within this time of its start died young.
const YOUNG: Span = Span::from_millis(5_000);

/// The wait after the second process in a row that died young, and the longest wait. After the
/// first one there is none.
const WAIT_FIRST: Span = Span::from_millis(1_000);
const WAIT_MAX: Span = Span::from_millis(30_000);

/// What is known of a spawned server's process.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Spawning {
    phase: Phase,
    /// The last process that has ended: its late messages are ignored.
    gone: Option<u32>,
    /// Processes that died young, in a row.
    died_young: u32,
}

#[derive(Clone, Copy, Debug, Hash)]
enum Phase {
    /// No process is known; none is started before this time.
    Idle {
        after: Time,
    },
    /// The driver was asked to start a process, at this time.
    Asked {
        at: Time,
    },
    Running {
        process: u32,
        since: Time,
    },
}

impl Default for Phase {
    fn default() -> Phase {
        Phase::Idle { after: Time(0) }
    }
}

impl Spawning {
    /// Whether the registering process is already known to be gone.
    pub(super) fn is_gone(&self, registration: &Registration) -> bool {
        let running = match self.phase {
            Phase::Running { process, since: _ } => Some(process),
            Phase::Idle { .. } | Phase::Asked { .. } => None,
        };
        self.gone == Some(registration.process) && running != Some(registration.process)
    }

    fn fail(&mut self, now: Time, started: Time) {
        let young = now.since(started) < YOUNG;
        self.died_young = if young { (self.died_young + 1).min(16) } else { 0 };
        let wait = match self.died_young {
            0 | 1 => Span::ZERO,
            count => WAIT_FIRST.scaled(1 << (count - 2), 1).min(WAIT_MAX),
        };
        self.phase = Phase::Idle { after: now + wait };
    }
}

impl MetaServer {
    /// `cluster.toml` has changed. A server that it no longer lists keeps its process and serves
    /// until others have its copies, but is not started again.
    pub(super) fn on_listed(&mut self, servers: Vec<(ServerId, bool)>) {
        for &(server, _) in servers.iter().filter(|(_, spawn)| *spawn) {
            self.spawning.entry(server).or_default();
        }
        self.settings.servers = servers;
    }

    pub(super) fn spawn_servers(&mut self, now: Time) {
        if !self.fresh && now < self.settled_at() {
            return;
        }
        for (&server, spawning) in &mut self.spawning {
            let Phase::Idle { after } = spawning.phase else { continue };
            let is_wanted = self.settings.servers.contains(&(server, true));
            if is_wanted && now >= after && self.ledger.live_member(server).is_none() {
                spawning.phase = Phase::Asked { at: now };
                self.outbox.push(MetaEffect::Spawn { server });
            }
        }
    }

    /// Whether a server is to be started, or is being started.
    pub(super) fn starts_servers(&self) -> bool {
        let is_wanted = |server| self.settings.servers.contains(&(server, true));
        self.spawning.iter().any(|(&server, spawning)| match spawning.phase {
            Phase::Idle { .. } => is_wanted(server) && self.ledger.live_member(server).is_none(),
            Phase::Asked { .. } => true,
            Phase::Running { .. } => false,
        })
    }

    /// A process runs: started just now, or found running at the start.
    pub(super) fn on_started(&mut self, now: Time, server: ServerId, process: u32) {
        if let Some(spawning) = self.spawning.get_mut(&server) {
            spawning.phase = Phase::Running { process, since: now };
        }
    }

    /// Whether a process was started for `server`, or is being started, and is not gone.
    pub(super) fn is_spawned(&self, server: ServerId) -> bool {
        let phase = self.spawning.get(&server).map(|it| it.phase);
        matches!(phase, Some(Phase::Asked { .. } | Phase::Running { .. }))
    }

    /// The process that runs for `server`, where this metaserver starts it.
    pub(super) fn running_process(&self, server: ServerId) -> Option<u32> {
        match self.spawning.get(&server)?.phase {
            Phase::Running { process, since: _ } => Some(process),
            Phase::Idle { .. } | Phase::Asked { .. } => None,
        }
    }

    /// The latest incarnation of `server` and the process that registered it, unless that is known
    /// to be dead.
    #[must_use]
    pub fn registered(&self, server: ServerId) -> Option<(Member, u32)> {
        let row = self.ledger.server(server).filter(|row| !row.dead)?;
        Some((row.entry.member(), row.process))
    }

    /// Whether the last process of `server` has ended, as the kernel reported. False for servers
    /// that this metaserver does not start.
    pub(super) fn has_exited(&self, server: ServerId) -> bool {
        let Some(spawning) = self.spawning.get(&server) else { return false };
        let gone = |(_, process)| spawning.gone == Some(process);
        !self.is_spawned(server) && self.registered(server).is_none_or(gone)
    }

    /// Notes that a process is gone.
    pub(super) fn note_exit(&mut self, now: Time, server: ServerId, process: u32) {
        let Some(spawning) = self.spawning.get_mut(&server) else { return };
        spawning.gone = Some(process);
        match spawning.phase {
            Phase::Running { process: running, since } if running == process => {
                spawning.fail(now, since);
            }
            Phase::Asked { at } => spawning.fail(now, at),
            Phase::Idle { .. } | Phase::Running { .. } => {}
        }
    }

    /// The kernel reports that a process has ended: the incarnation that it registered is proven
    /// dead.
    pub(super) fn on_exited(&mut self, now: Time, server: ServerId, process: u32) {
        if !self.spawning.contains_key(&server) {
            return;
        }
        self.note_exit(now, server, process);
        let registered = self.ledger.server(server).filter(|row| !row.dead);
        if let Some(row) = registered.filter(|row| row.process == process) {
            let member = row.entry.member();
            self.mark_dead(member, false);
        }
    }
}
