//! One row of the server table, joined from the sections of the overview.

use std::net::SocketAddr;

use tandem_protocol::message::{Overview, ServerActivity, ServerDetails};
use tandem_protocol::space::DataSize;
use tandem_protocol::status::{ServerState, ServerStatus, SetStatus};
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;

/// A server that has been suspected for this long is shown as dead.
const DEAD_AFTER: Span = Span::from_millis(10_000);

/// The state of a server as operators see it. Unlike `ServerState::Dead`, `Dead` is no proof, and
/// no decision may depend on it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ServerCondition {
    Expected,
    Up,
    Leaving,
    /// Silent for a short time.
    Suspected,
    /// Its process has exited, its port is closed, or it has been silent for `DEAD_AFTER`.
    Dead,
    /// It has stopped gracefully.
    Stopped,
}

impl ServerCondition {
    /// The name in `status`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            ServerCondition::Expected => "expected",
            ServerCondition::Up => "up",
            ServerCondition::Leaving => "leaving",
            ServerCondition::Suspected => "suspected",
            ServerCondition::Dead => "dead",
            ServerCondition::Stopped => "stopped",
        }
    }

    /// Whether the metaserver receives the server's heartbeats.
    #[must_use]
    pub fn is_running(self) -> bool {
        matches!(self, ServerCondition::Up | ServerCondition::Leaving)
    }
}

/// What the overview says about one server.
#[derive(Clone, Copy, Debug)]
pub struct ServerSummary<'a> {
    pub health: ServerCondition,
    /// `None` if the overview lacks that section.
    pub details: Option<&'a ServerDetails>,
    /// The sum over all replicas on the server. `None` if the size of any of them is unknown.
    pub size: Option<DataSize>,
}

impl<'a> ServerSummary<'a> {
    #[must_use]
    pub fn of(overview: &'a Overview, server: &ServerStatus) -> ServerSummary<'a> {
        let details = overview.server_details.iter().find(|it| it.id == server.id);
        let is_stopped = overview.causes.as_ref().is_some_and(|it| it.stopped.contains(&server.id));
        let is_gone = details.is_some_and(|it| it.is_port_closed || it.downtime >= DEAD_AFTER);
        let health = match server.state {
            ServerState::Expected => ServerCondition::Expected,
            ServerState::Up => ServerCondition::Up,
            ServerState::Leaving => ServerCondition::Leaving,
            ServerState::Dead | ServerState::Suspected if is_stopped => ServerCondition::Stopped,
            ServerState::Suspected if !is_gone => ServerCondition::Suspected,
            ServerState::Dead | ServerState::Suspected => ServerCondition::Dead,
        };
        ServerSummary { health, details, size: size_on(overview, server.id) }
    }

    /// The address of the first worker.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.details?.workers.first().copied()
    }

    #[must_use]
    pub fn zone(&self) -> Option<&'a str> {
        self.details?.zone.as_deref()
    }

    /// `None` unless the server runs: the link of a crashed process stays open for a while.
    #[must_use]
    pub fn activity(&self) -> Option<&'a ServerActivity> {
        self.details?.activity.as_ref().filter(|_| self.health.is_running())
    }
}

fn size_on(overview: &Overview, server: ServerId) -> Option<DataSize> {
    let is_member = |set: &&SetStatus| {
        set.configuration.iter().flat_map(|it| it.members()).any(|it| it.server == server)
    };
    let size = |set: &SetStatus| {
        let index = overview.sizes.binary_search_by_key(&set.set, |it| it.0).ok()?;
        Some(overview.sizes[index].1)
    };
    overview.status.sets.iter().filter(is_member).map(size).sum()
}
