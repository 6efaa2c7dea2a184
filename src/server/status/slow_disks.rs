//! The servers whose disks are slow or hang (rule 16).

use serde_json::{Value, json};
use tandem_protocol::message::{Overview, SlowDisk};
use tandem_protocol::status::{ServerState, ServerStatus, SetStatus, Status};
use tandem_protocol::types::ServerId;

use super::hosts::server_name;

/// The sentence about a disk, without its period.
#[must_use]
pub fn describe(overview: &Overview, disk: &SlowDisk) -> String {
    let (name, ms) = (server_name(overview, disk.server), disk.latency.as_millis());
    if disk.is_hung() {
        format!("The disk of server {name} does not respond. A sync has taken {} s", ms / 1_000)
    } else {
        format!("The disk of server {name} is slow. A sync takes {ms} ms")
    }
}

/// Suggests a drain only if the server has replicas, and enough other servers can take them.
#[must_use]
pub fn remedy(overview: &Overview, disk: &SlowDisk) -> String {
    let holds_replicas =
        |it: &ServerStatus| [it.primary_of, it.secondary_of, it.learner_of] != [0; 3];
    let (own, others): (Vec<_>, Vec<_>) =
        overview.status.servers.iter().partition(|it| it.id == disk.server);
    let has_replicas = own.into_iter().any(holds_replicas);
    // An empty server that is not a spare is probably drained.
    let receivers = others.into_iter().filter(|it| {
        it.state == ServerState::Up
            && (holds_replicas(it) || overview.elastic.spares.contains(&it.id))
    });
    let replicas = overview.cluster_details.as_ref().map(|cluster| usize::from(cluster.replicas));
    let check = "Check the disk, and what else writes to it.";
    if has_replicas && replicas.is_some_and(|replicas| replicas <= receivers.count()) {
        format!("{check} If the other disks are fast, run `tandem admin drain {}`.", disk.server.0)
    } else {
        check.to_owned()
    }
}

/// The description of a disk, and its remedy.
#[must_use]
pub fn explain(overview: &Overview, disk: &SlowDisk) -> String {
    format!("{}. {}", describe(overview, disk), remedy(overview, disk))
}

/// A disk that hangs, and on which a key set counts.
#[must_use]
pub fn hung_member<'a>(status: &Status, disks: &'a [SlowDisk]) -> Option<&'a SlowDisk> {
    let configurations = || status.sets.iter().filter_map(|set| set.configuration.as_ref());
    let is_member = |id| configurations().flat_map(|it| it.members()).any(|it| it.server == id);
    disks.iter().find(|disk| disk.is_hung() && is_member(disk.server))
}

/// Names the disk of `hung_member`, with its remedy.
#[must_use]
pub fn explain_hung_member(overview: &Overview) -> Option<String> {
    hung_member(&overview.status, &overview.slow_disks).map(|disk| explain(overview, disk))
}

/// Whether `server` has a key set whose disks all hang, so that no failover can help.
#[must_use]
pub fn blocks_writes(overview: &Overview, server: ServerId) -> bool {
    let is_hung = |id| overview.slow_disks.iter().any(|disk| disk.server == id && disk.is_hung());
    let is_blocked = |set: &SetStatus| {
        let members = || set.configuration.iter().flat_map(|it| it.members()).map(|it| it.server);
        members().any(|member| member == server) && members().all(is_hung)
    };
    overview.status.sets.iter().any(is_blocked)
}

#[must_use]
pub fn json(disk: &SlowDisk) -> Value {
    json!({ "server": disk.server.0, "sync_ms": disk.latency.as_millis(), "hung": disk.is_hung() })
}
