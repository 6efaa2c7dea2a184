//! Metaservers whose disks have the same ID, because one is a copy of another (rule 66).
//!
//! Safety does not depend on this module: a vote counts only for its pair of metaserver ID and disk
//! ID. This module makes the disk IDs distinct again, so that a later copy matches no voter.
//!
//! Invariant: a metaserver gives up its disk ID only while it is certain to be added again. State
//! directories that were swapped by mistake can therefore be swapped back.

use tandem_protocol::majority::{ElectionRole, MetaserverId, VoterReport, Voters};
use tandem_protocol::mutants::{Mutant, planted};

use super::peers::is_quorum;

/// Whether `voters` or `reports` have the disk ID of `report` under another metaserver ID.
pub fn shares_disk<'a>(
    report: &VoterReport,
    voters: Option<&Voters>,
    reports: impl Iterator<Item = &'a VoterReport>,
) -> bool {
    let listed = voters.into_iter().flat_map(Voters::all);
    let mut known = listed.chain(reports.map(|other| (other.from, other.vote.disk)));
    known.any(|(id, disk)| id != report.from && disk == report.vote.disk)
        && !planted(Mutant::CloneVotesTwice)
}

/// Whether the standby that reports `own` should take a new disk ID now. `peers` are the reports of
/// the other reachable metaservers.
pub fn needs_new_disk_id(own: &VoterReport, voters: &Voters, peers: &[&VoterReport]) -> bool {
    // With an earlier snapshot, this metaserver might not know that it has become a voter.
    let is_current = |peer: &&VoterReport| {
        peer.role == ElectionRole::Active && peer.vote.stamp == own.vote.stamp
    };
    if !shares_disk(own, Some(voters), peers.iter().copied()) || !peers.iter().any(is_current) {
        return false;
    }
    !voters.includes(own.from, own.vote.disk)
        || voters.next.is_none()
            && last_with_repeated_disk(voters) == Some(own.from)
            && is_quorum(voters, peers.iter().copied())
}

/// Version 0.2.0 could commit a list with a repeated disk ID. Only one voter of such a list gives
/// up its vote at a time.
fn last_with_repeated_disk(voters: &Voters) -> Option<MetaserverId> {
    let is_repeated = |disk| voters.current.values().filter(|&other| other == disk).count() > 1;
    voters.current.iter().rev().find_map(|(&id, disk)| is_repeated(disk).then_some(id))
}
