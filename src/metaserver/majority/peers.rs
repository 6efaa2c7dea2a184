//! The latest report of each other metaserver, and what follows from the reports: whether to start
//! an election, and who should vote. None of this affects safety.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::majority::{
    ElectionRole, MetaserverId, Stamp, Term, VoterDiskId, VoterList, VoterReport, Voters,
    is_same_voter,
};
use tandem_protocol::time::{Span, Time};

use super::clones::shares_disk;

/// A metaserver counts as unreachable after this much silence.
pub const PEER_TIMEOUT: Span = Span::from_millis(1_000);

/// A snapshot that a metaserver still lacks after this time is sent again.
const RESEND_AFTER: Span = Span::from_millis(500);

/// The other metaservers.
#[derive(Clone, Debug, Default)]
pub struct Peers {
    peers: BTreeMap<MetaserverId, Peer>,
}

#[derive(Clone, Debug)]
struct Peer {
    report: VoterReport,
    heard: Time,
    /// The last snapshot that was sent to it.
    sent: Option<(Stamp, Time)>,
}

impl Peers {
    pub fn record(&mut self, now: Time, report: VoterReport) {
        let known = self.peers.get(&report.from).filter(|it| it.report.process == report.process);
        let sent = known.and_then(|peer| peer.sent);
        self.peers.insert(report.from, Peer { report, heard: now, sent });
    }

    pub fn forget(&mut self, id: MetaserverId) {
        self.peers.remove(&id);
    }

    /// The reports that are at most `age` old.
    pub fn within(&self, now: Time, age: Span) -> impl Iterator<Item = &VoterReport> {
        self.peers.values().filter(move |peer| now.since(peer.heard) <= age).map(|it| &it.report)
    }

    pub fn reachable(&self, now: Time) -> impl Iterator<Item = &VoterReport> {
        self.within(now, PEER_TIMEOUT)
    }

    /// Whether the owner of the term `promise` is reachable.
    pub fn has_leader(&self, now: Time, promise: Term) -> bool {
        self.reachable(now).any(|report| {
            matches!(report.role, ElectionRole::Active | ElectionRole::Candidate)
                && report.vote.promise == promise
        })
    }

    /// Whether the snapshot `stamp` should be sent to `id` now. A follower gets snapshots only from
    /// the owner of the term.
    pub fn take_snapshot_turn(
        &mut self,
        now: Time,
        id: MetaserverId,
        stamp: Stamp,
        has_term: bool,
    ) -> bool {
        let Some(peer) = self.peers.get_mut(&id) else { return false };
        let VoterReport { vote, role, .. } = peer.report;
        let is_due = now.since(peer.heard) <= PEER_TIMEOUT
            && vote.stamp < stamp
            && (has_term || role != ElectionRole::Following || !vote.counts)
            && peer.sent.is_none_or(|(sent, at)| sent != stamp || now.since(at) >= RESEND_AFTER);
        if is_due {
            peer.sent = Some((stamp, now));
        }
        is_due
    }
}

/// Whether the metaservers of `reports` are a quorum that can vote.
pub fn is_quorum<'a>(voters: &Voters, reports: impl IntoIterator<Item = &'a VoterReport>) -> bool {
    let able = reports.into_iter().filter(|report| can_vote(report));
    let able: Vec<(MetaserverId, VoterDiskId)> = able.map(|it| (it.from, it.vote.disk)).collect();
    voters.is_quorum(|id, disk| able.iter().any(|&voter| is_same_voter(voter, (id, disk))))
}

/// Whether the sender's vote counts, and its disk works.
#[must_use]
pub fn can_vote(report: &VoterReport) -> bool {
    report.vote.counts && report.role != ElectionRole::Stalled
}

/// The list that should replace the current voters, if it differs (rule 65). `reports` are those of
/// all reachable metaservers, including the owner of `term`.
pub fn next_voters(voters: &Voters, term: Term, reports: &[&VoterReport]) -> Option<VoterList> {
    // One outdated file can delay a change, but cannot cause one.
    let most_files = |voters: &Voters, id: MetaserverId, lists_it: bool| {
        let agreeing = reports.iter().filter(|report| report.listed.contains(&id) == lists_it);
        is_quorum(voters, agreeing.copied())
    };
    let is_current = |report: &VoterReport| can_vote(report) && report.vote.stamp.term == term;
    // A copy of another metaserver's disk joins only after it has taken a new disk ID.
    let may_join = |report: &VoterReport| {
        voters.includes(report.from, report.vote.disk)
            || !shares_disk(report, Some(voters), reports.iter().copied())
    };
    let current_report =
        |id| reports.iter().find(|it| it.from == id && is_current(it) && may_join(it));
    let with_disks = |ids: &BTreeSet<MetaserverId>| -> Option<VoterList> {
        let current_disk = |id| current_report(id).map(|report| report.vote.disk);
        let disk = |id| current_disk(id).or(voters.current.get(&id).copied());
        ids.iter().map(|&id| Some((id, disk(id)?))).collect()
    };

    let old: BTreeSet<MetaserverId> = voters.current.keys().copied().collect();
    let known = reports.iter().flat_map(|report| &report.listed).chain(&old).copied();
    let changes: BTreeSet<_> =
        known.filter(|id| most_files(voters, *id, !old.contains(id))).collect();
    // The new voters must agree too, or they would revert the change.
    let is_agreed = |new: &VoterList| {
        let new = Voters { current: new.clone(), next: None, ..*voters };
        changes.iter().all(|id| most_files(&new, *id, !old.contains(id)))
    };
    // A change waits for all of its newcomers, because a part of it could leave one or two voters.
    let next = with_disks(&(&old ^ &changes)).filter(is_agreed).or_else(|| with_disks(&old))?;

    let current = Vec::from_iter(next.keys().filter_map(|&id| current_report(id)));
    let can_serve =
        2 * current.len() > next.len() && current.iter().any(|it| !it.process.is_witness);
    (can_serve && next != voters.current).then_some(next)
}

#[cfg(test)]
mod tests {
    //! Goal: while the operator edits the files one by one, the voters change once, and directly
    //! to the new list.
    //! Method: `next_voters` on the reports of the running metaservers.

    use tandem_protocol::majority::{Vote, VotersVersion};

    use super::*;

    const FIVE: &[u16] = &[1, 2, 3, 4, 5];
    const THREE: &[u16] = &[1, 2, 3];

    /// `files` has the file of each running metaserver, starting with metaserver 1.
    fn next(current: &[u16], files: &[&[u16]]) -> Option<Vec<u16>> {
        let voter = |&id: &u16| (MetaserverId(id), VoterDiskId(id.into()));
        let version = VotersVersion { origin: 1, changes: 0 };
        let voters = Voters { version, current: current.iter().map(voter).collect(), next: None };
        let (promise, stamp) = (Term::default(), Stamp::default());
        let report = |(id, file): (u16, &&[u16])| VoterReport {
            from: MetaserverId(id),
            vote: Vote { disk: voter(&id).1, promise, stamp, origin: Some(1), counts: true },
            role: ElectionRole::Following,
            listed: file.iter().copied().map(MetaserverId).collect(),
            process: Default::default(),
            snapshot: None,
        };
        let reports = Vec::from_iter((1..).zip(files).map(report));
        let next = next_voters(&voters, promise, &Vec::from_iter(&reports))?;
        Some(next.keys().map(|id| id.0).collect())
    }

    #[test]
    fn a_voter_is_removed_only_together_with_its_replacement() {
        let new: &[u16] = &[1, 2, 4];
        assert_eq!(next(THREE, &[new; 3]), None);
        assert_eq!(next(THREE, &[new; 4]), Some(new.to_vec()));
    }

    #[test]
    fn a_change_that_the_new_voters_would_revert_waits() {
        assert_eq!(next(FIVE, &[FIVE, FIVE, THREE, THREE, THREE]), None);
        let files = [FIVE, THREE, THREE, THREE, FIVE];
        assert_eq!(next(FIVE, &files), Some(THREE.to_vec()));
        assert_eq!(next(THREE, &files), None);
    }
}
