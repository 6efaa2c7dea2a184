//! Read-only access for the driver and the simulator. Unlike replies, these may show decisions that
//! are not durable yet.

use std::net::SocketAddr;

use tandem_protocol::message::Obstacle;
#[cfg(test)]
use tandem_protocol::message::{Overview, SettingsStatus};
use tandem_protocol::row::FormatVersion;
use tandem_protocol::settings::VersionedSettings;
use tandem_protocol::space::DataSize;
use tandem_protocol::time::Time;
use tandem_protocol::types::{ClusterId, Configuration, DiskGeneration, KeySet, Member, ServerId};
use tandem_protocol::view::View;

use super::MetaServer;

impl MetaServer {
    #[must_use]
    pub fn view(&self) -> View {
        self.ledger.view()
    }

    /// The cluster that this metaserver manages.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.ledger.cluster().cluster
    }

    /// The current settings. `None` until the driver has supplied a file.
    #[must_use]
    pub fn cluster_settings(&self) -> Option<&VersionedSettings> {
        self.ledger.current_settings()
    }

    /// Whether the cluster is still at an earlier version's format. The driver then exits if
    /// one of its servers connects with such a version (rule 35).
    #[must_use]
    pub fn has_outdated_format(&self) -> bool {
        crate::format::is_outdated(&self.ledger)
    }

    /// Whether `server` is listed, or has not left the cluster yet.
    #[must_use]
    pub fn has_server(&self, server: ServerId) -> bool {
        self.registry.is_listed(server) || self.registered(server).is_some()
    }

    /// The cluster's format version.
    #[must_use]
    pub fn format(&self) -> FormatVersion {
        self.ledger.format()
    }

    /// The replication factor.
    #[must_use]
    pub fn replicas(&self) -> u16 {
        self.ledger.cluster().replicas
    }

    /// The configuration of `set`, unless the key set is lost.
    #[must_use]
    pub fn decided(&self, set: KeySet) -> Option<&Configuration> {
        self.ledger.configuration(set)
    }

    /// Whether `member` could be removed from `set` although it is alive: it is suspected, its
    /// primary has been asked to confirm its removal, or it is a primary that is being replaced.
    #[must_use]
    pub fn doubts(&self, set: KeySet, member: Member) -> bool {
        self.detector.is_suspected(&self.ledger, member)
            || self.repair.is_invalidating(&self.ledger, set, member)
    }

    /// What the repair or the move of `set` waits for, if it cannot proceed (rule 81).
    #[must_use]
    pub fn obstacle(&self, now: Time, set: KeySet) -> Option<Obstacle> {
        self.reporter(self.state(now)).obstacle(set)
    }

    /// The size of `set`. `None` if the key set is lost, or no member has reported it.
    #[must_use]
    pub fn size_of(&self, set: KeySet) -> Option<DataSize> {
        self.placement.usage().size_of(&self.ledger, set)
    }

    /// The latest generation of each server's disk.
    pub fn disk_generations(&self) -> impl Iterator<Item = (ServerId, DiskGeneration)> {
        self.ledger.disks().map(|row| (row.server, row.generation))
    }

    /// The latest incarnation of `server` and the process that registered it, unless it is dead.
    #[must_use]
    pub fn registered(&self, server: ServerId) -> Option<(Member, u32)> {
        let row = self.ledger.server(server).filter(|row| !row.dead)?;
        Some((row.entry.member(), row.process))
    }

    /// The servers that are believed to run, each with its address and whether it has missed more
    /// than one heartbeat.
    #[must_use]
    pub fn running(&self, now: Time) -> Vec<(Member, SocketAddr, bool)> {
        self.detector.running(now, &self.ledger)
    }

    /// While any worker pauses its heartbeats: the earliest time from which a timeout is counted.
    #[must_use]
    pub fn paused_until(&self) -> Option<Time> {
        self.detector.paused_until(&self.ledger)
    }

    /// Whether the whole cluster is stopping.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.stop.is_some()
    }

    /// Whether `process` of `server` has stopped gracefully, or the whole cluster is stopping.
    #[must_use]
    pub fn was_asked_to_stop(&self, server: ServerId, process: u32) -> bool {
        let row = self.ledger.server(server).filter(|row| row.process == process);
        self.is_stopping() || row.is_some_and(|row| self.ledger.has_stopped(row.entry.member()))
    }

    #[cfg(test)]
    pub(crate) fn settings_status(&self) -> SettingsStatus {
        self.settings.status(&self.ledger)
    }

    #[cfg(test)]
    pub(crate) fn overview(&self, now: Time) -> Overview {
        self.reporter(self.state(now)).overview()
    }
}
