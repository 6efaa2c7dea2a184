//! The parts of the cluster status that the metaserver's web page and `tandem status` share: the
//! JSON form, and the names of states.

mod certificates;
pub mod hosts;
pub mod integrity;
pub mod json;
mod key_sets;
pub mod namespaces;
pub mod obstacles;
pub mod reachability;
mod servers;
pub mod sidecars;
pub mod slow_disks;
mod tolerance;

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{ClusterDetails, MetaserverStatus, Overview, ShortageAction};
use tandem_protocol::records::RecoveryStep;
use tandem_protocol::space::{DataSize, Resource};
use tandem_protocol::status::{ServerState, SetStatus, Status};
use tandem_protocol::types::{KeySet, Member, ServerId};
use tandem_protocol::view::SetState;
use time::OffsetDateTime;

pub use self::certificates::{CertificateStatusReport, expiry_warning};
pub use self::key_sets::KeySetCondition;
pub use self::servers::{ServerCondition, ServerSummary};
pub use self::tolerance::{DeploymentRisk, ToleratedFailures};

/// The remedy for an excessive clock skew.
pub const CLOCK_SKEW_REMEDY: &str = "Synchronize the hosts' clocks with NTP. After a restart of \
                                     all processes, TTLs depend on them.";

/// Whether a metaserver only votes.
#[must_use]
pub fn is_witness(overview: &Overview, metaserver: &MetaserverStatus) -> bool {
    overview.majority.as_ref().is_some_and(|majority| majority.witnesses.contains(&metaserver.id))
}

/// Whether every key set is available and fully replicated.
pub fn is_ready(status: &Status) -> bool {
    let ready = |it: &SetStatus| it.state == SetState::Available && it.open && it.redundant;
    !status.sets.is_empty() && status.sets.iter().all(ready)
}

/// Whether a key set is open, or only delays its requests for a moment, as in a handover.
pub fn is_available(overview: &Overview, set: &SetStatus) -> bool {
    set.open || overview.paused_sets.binary_search(&set.set).is_ok()
}

/// Whether a key set has fewer running replicas than the replication factor. A key set that is
/// moving is not ready, but keeps all its replicas until the new one is complete.
pub fn is_under_replicated(overview: &Overview, set: &SetStatus) -> bool {
    let is_running = |member: &Member| {
        overview.status.servers.iter().any(|it| {
            (it.id, it.incarnation) == (member.server, member.incarnation)
                && matches!(it.state, ServerState::Up | ServerState::Leaving)
        })
    };
    let running = || set.configuration.iter().flat_map(|it| it.members()).filter(is_running);
    let is_enough = |it: &ClusterDetails| running().count() >= it.replicas.max(1).into();
    !set.redundant && !overview.cluster_details.as_ref().is_some_and(is_enough)
}

/// Whether a key set has all its replicas, and is receiving another one.
pub fn is_moving(overview: &Overview, set: &SetStatus) -> bool {
    !set.redundant && !is_under_replicated(overview, set)
}

/// The key sets whose requests fail, including the lost ones.
pub fn unavailable_sets(overview: &Overview) -> impl Iterator<Item = &SetStatus> {
    overview.status.sets.iter().filter(|it| !is_available(overview, it))
}

/// The unavailable key sets that each server could reopen. A server that has left a key set's
/// configuration is not listed for it, because its replica is stale.
#[must_use]
pub fn awaited_servers(overview: &Overview) -> BTreeMap<ServerId, BTreeSet<KeySet>> {
    let mut awaited: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for shortage in overview.shortages.iter().filter(|it| it.next == ShortageAction::Waited) {
        for &set in &shortage.sets {
            let status = overview.status.sets.get(usize::from(set.0));
            let servers = match status.and_then(|it| it.configuration.as_ref()) {
                Some(configuration) => configuration.members().map(|it| it.server).collect(),
                None => vec![shortage.server],
            };
            for server in servers {
                awaited.entry(server).or_default().insert(set);
            }
        }
    }
    awaited
}

/// How to tell that a server which seems to be down runs without its data.
pub const EMPTY_DISK_ADVICE: &str = "A server that logs `registration delayed` is running, but \
    lacks its data: restore its disk, or see `tandem admin fence` in the runbook.";

/// The entry of `server` in a section that lists servers.
pub fn of_server<T: Copy>(section: &[(ServerId, T)], server: ServerId) -> Option<T> {
    section.iter().find(|(id, _)| *id == server).map(|(_, it)| *it)
}

/// A metaserver whose state is in a file does not fill `Overview::metaservers`.
pub fn is_in_etcd(overview: &Overview) -> bool {
    !overview.metaservers.is_empty() && overview.majority.is_none()
}

/// The active metaserver and its standbys.
pub fn metaservers(overview: &Overview) -> &[MetaserverStatus] {
    let sole = overview.cluster_details.as_ref().and_then(|it| it.sole_metaserver.as_ref());
    sole.map_or(&overview.metaservers, std::slice::from_ref)
}

/// The time of the latest backup, if one is known.
pub fn last_backup(overview: &Overview) -> Option<OffsetDateTime> {
    let seconds = overview.cluster_details.as_ref()?.last_backup?;
    OffsetDateTime::from_unix_timestamp(seconds.try_into().ok()?).ok()
}

/// The key sets that reject writes, because they have fewer replicas than `min_write_copies`.
pub fn read_only_sets(overview: &Overview) -> Vec<KeySet> {
    let floor = overview.cluster_details.as_ref().map_or(0, |it| it.min_write_copies.into());
    let is_read_only = |set: &&SetStatus| {
        is_available(overview, set) && set.configuration.iter().any(|it| it.copies() < floor)
    };
    overview.status.sets.iter().filter(is_read_only).map(|it| it.set).collect()
}

/// Whether the metaserver has an empty state, although the cluster exists.
pub fn is_state_lost(overview: &Overview) -> bool {
    overview.cluster_details.as_ref().is_some_and(|it| it.is_state_lost)
}

pub const STATE_LOST: &str = "the metaserver's state is empty, but its servers have data";

/// Empty servers must not register first, because they would then belong to a new cluster.
pub const STATE_LOST_REMEDY: &str = "Stop all metaservers, and start no empty server. Then \
    restore the state, or move the empty one away and run `tandem --role meta rebuild`.";

pub const STATE_LOST_EFFECT: &str = "Running clients continue, but nothing fails over.";

/// How to make the `read_only_sets` writable.
pub const READ_ONLY_REMEDY: &str = "the missing replicas, or accept writes without them with \
                                    `tandem admin set min_write_copies=1`";

/// The sum of the known sizes of key sets, and the number of unknown sizes. None if none is known.
pub fn total_size(overview: &Overview) -> Option<(DataSize, usize)> {
    let unknown = overview.status.sets.len().saturating_sub(overview.sizes.len());
    (!overview.sizes.is_empty()).then(|| (overview.sizes.iter().map(|it| it.1).sum(), unknown))
}

/// Formats a UTC time as RFC 3339, to the second.
pub fn timestamp(at: OffsetDateTime) -> String {
    let (date, hour, minute, second) = (at.date(), at.hour(), at.minute(), at.second());
    format!("{date}T{hour:02}:{minute:02}:{second:02}Z")
}

pub fn server_state(state: ServerState) -> &'static str {
    match state {
        ServerState::Expected => "expected",
        ServerState::Up => "up",
        ServerState::Suspected => "suspected",
        ServerState::Leaving => "leaving",
        ServerState::Dead => "dead",
    }
}

pub fn set_state(state: SetState) -> &'static str {
    match state {
        SetState::Unborn => "unborn",
        SetState::Available => "available",
        SetState::Unavailable => "unavailable",
        SetState::Lost => "lost",
    }
}

pub fn step(step: RecoveryStep) -> &'static str {
    match step {
        RecoveryStep::Invalidate => "invalidate",
        RecoveryStep::CopyPrimary => "copy-primary",
        RecoveryStep::CopySecondary => "copy-secondary",
        RecoveryStep::Resume => "resume",
        RecoveryStep::Done => "done",
    }
}

pub fn resource(it: Resource) -> &'static str {
    match it {
        Resource::Disk => "disk",
        Resource::Memory => "memory",
    }
}

#[cfg(test)]
mod tests {
    //! Goal: timestamps have a fixed width.
    //! Method: format a time whose fields are all small.

    use super::*;

    #[test]
    fn timestamps_are_padded_with_zeros() {
        assert_eq!(timestamp(OffsetDateTime::UNIX_EPOCH), "1970-01-01T00:00:00Z");
    }
}
