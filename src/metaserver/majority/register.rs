//! One metaserver's part of a Paxos register, with all rules on which safety depends (rules 64 to
//! 66). It has no clock.
//!
//! ```text
//!   start_term --quorum has promised--> write back --quorum has it--> Activated
//!                                       propose    --quorum has it--> Committed
//! ```
//!
//! Every metaserver merges what it hears: it keeps the highest promise and the snapshot with the
//! highest stamp. The owner of a term counts only votes whose promise is that term.
//!
//! Invariant: a vote describes the synced disk. So whatever one metaserver has learned from
//! another, the disk of that other one has it or something later.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tandem_protocol::majority::{
    MetaserverId, RowSnapshot, Stamp, Term, Vote, VoterDisk, VoterDiskId, VoterList, Voters,
    VotersVersion, is_same_voter,
};
use tandem_protocol::mutants::{Mutant, planted};

/// The register of one process.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Register {
    id: MetaserverId,
    /// Includes the changes that are not synced yet.
    latest: VoterDisk,
    synced: SyncedState,
    syncing: Option<SyncedState>,
    check: Option<StartupCheck>,
    own: Option<OwnTerm>,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct SyncedState {
    disk: VoterDisk,
    /// The disk has everything that the startup check has found.
    is_checked: bool,
}

/// A new process compares its disk with that of every other metaserver, because it may have been
/// rolled back (rule 66).
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct StartupCheck {
    /// The metaservers in its own `cluster.toml`, and in those of the others.
    listed: BTreeSet<MetaserverId>,
    compared: BTreeSet<MetaserverId>,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct OwnTerm {
    term: Term,
    phase: TermPhase,
    /// The stamps of the others that have promised the term, as far as the phase needs them.
    votes: BTreeMap<(MetaserverId, VoterDiskId), Stamp>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
enum TermPhase {
    Preparing,
    WritingBack,
    Writing,
    Idle,
}

/// The progress of this process's term.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum TermEvent {
    /// The snapshot has everything that any lower term has committed, or ever will.
    Activated,
    Committed,
    /// Another process has started a higher term.
    Superseded,
}

impl Register {
    /// The register of a process whose disk is known to be intact.
    #[must_use]
    pub fn intact(id: MetaserverId, disk: VoterDisk) -> Register {
        let synced = SyncedState { disk: disk.clone(), is_checked: true };
        Register { id, latest: disk, synced, syncing: None, check: None, own: None }
    }

    /// The register of a new process, which does not vote until it has checked its disk.
    #[must_use]
    pub fn unchecked(
        id: MetaserverId,
        disk: VoterDisk,
        listed: BTreeSet<MetaserverId>,
    ) -> Register {
        let mut register = Register::intact(id, disk);
        if !planted(Mutant::NoStartupCheck) {
            register.synced.is_checked = false;
            register.check = Some(StartupCheck { listed, compared: [id].into() });
            register.end_check_if_complete();
        }
        register
    }

    /// The state that includes the changes that are not synced yet.
    #[must_use]
    pub fn latest(&self) -> &VoterDisk {
        &self.latest
    }

    /// The state that other metaservers may learn.
    #[must_use]
    pub fn synced(&self) -> &VoterDisk {
        if planted(Mutant::VotesBeforeSync) { &self.latest } else { &self.synced.disk }
    }

    #[must_use]
    pub fn vote(&self) -> Vote {
        let disk = self.synced();
        Vote {
            disk: disk.id,
            promise: disk.promise,
            stamp: disk.stamp(),
            origin: disk.origin(),
            counts: self.synced.is_checked,
        }
    }

    /// Whether `vote` belongs to another history, which was created independently.
    #[must_use]
    pub fn is_foreign(&self, vote: &Vote) -> bool {
        self.latest.origin().zip(vote.origin).is_some_and(|(own, other)| own != other)
    }

    /// Merges the state of another metaserver, and counts its vote. `listed` has the metaservers
    /// in that one's file.
    pub fn on_vote(
        &mut self,
        from: MetaserverId,
        vote: &Vote,
        snapshot: Option<RowSnapshot>,
        listed: &BTreeSet<MetaserverId>,
    ) {
        let is_foreign = self.is_foreign(vote);
        if !is_foreign {
            self.merge(vote.promise, snapshot);
            self.count(from, vote);
        }
        if let Some(check) = &mut self.check {
            check.listed.extend(listed);
            if is_foreign || vote.stamp <= self.latest.stamp() {
                check.compared.insert(from);
            }
            self.end_check_if_complete();
        }
    }

    fn merge(&mut self, promise: Term, snapshot: Option<RowSnapshot>) {
        if !(planted(Mutant::CheckSkipsPromise) && self.check.is_some()) {
            self.latest.promise = self.latest.promise.max(promise);
        }
        let is_adopted = |snapshot: &RowSnapshot| {
            is_later(snapshot.stamp, self.latest.stamp())
                || planted(Mutant::LateBatchOverwrites) && self.own.is_none()
        };
        if let Some(snapshot) = snapshot.filter(is_adopted) {
            self.latest.promise = self.latest.promise.max(snapshot.stamp.term);
            self.latest.snapshot = Some(snapshot);
        }
    }

    fn count(&mut self, from: MetaserverId, vote: &Vote) {
        let Some(own) = &mut self.own else { return };
        let is_promised = vote.promise == own.term
            || planted(Mutant::HigherPromiseIgnored) && vote.promise > own.term;
        let is_needed = match own.phase {
            TermPhase::Preparing => true,
            TermPhase::WritingBack | TermPhase::Writing => vote.stamp == self.latest.stamp(),
            TermPhase::Idle => false,
        };
        let listed = || self.latest.voters()?.current.get(&from).copied();
        let disk = planted(Mutant::EmptyDiskVotes).then(listed).flatten().unwrap_or(vote.disk);
        if vote.counts && is_promised && is_needed {
            own.votes.entry((from, disk)).or_insert(vote.stamp);
        }
    }

    /// The metaservers for which the startup check still waits.
    #[must_use]
    pub fn unchecked_peers(&self) -> BTreeSet<MetaserverId> {
        let Some(check) = &self.check else { return BTreeSet::new() };
        let voters = self.latest.voters().into_iter().flat_map(Voters::all).map(|(id, _)| id);
        let listed = check.listed.iter().copied().filter(|_| !planted(Mutant::CheckAsksOnlyVoters));
        voters.chain(listed).filter(|id| !check.compared.contains(id)).collect()
    }

    fn end_check_if_complete(&mut self) {
        let missing = self.unchecked_peers();
        let has_majority = |voters: &Voters| voters.is_quorum(|id, _| !missing.contains(&id));
        if missing.is_empty()
            || planted(Mutant::CheckAsksMajority) && self.latest.voters().is_some_and(has_majority)
        {
            self.end_check();
        }
    }

    /// Trusts the disk from now on.
    pub fn end_check(&mut self) {
        self.check = None;
    }

    /// Gives up the vote of the current disk ID. That is always safe: it equals an empty disk that
    /// has merged this one's state.
    pub fn replace_disk_id(&mut self, disk: VoterDiskId) {
        assert!(self.own.is_none());
        self.latest.id = disk;
    }

    /// The state that must be synced now, if any. `on_synced` must follow.
    pub fn start_sync(&mut self) -> Option<VoterDisk> {
        if self.syncing.is_some() {
            return None;
        }
        let is_checked = self.check.is_none();
        let version = |disk: &VoterDisk| (disk.id, disk.promise, disk.stamp());
        if version(&self.latest) == version(&self.synced.disk) {
            self.synced.is_checked = is_checked;
            return None;
        }
        self.syncing = Some(SyncedState { disk: self.latest.clone(), is_checked });
        Some(self.latest.clone())
    }

    pub fn on_synced(&mut self) {
        self.synced = self.syncing.take().expect("a sync was started");
    }

    /// Creates the first snapshot. The caller has made sure that no metaserver has one (rule 67).
    pub fn create(&mut self, origin: u64, current: VoterList, rows: Bytes) {
        assert!(self.latest.snapshot.is_none());
        let voters = Voters { version: VotersVersion { origin, changes: 0 }, current, next: None };
        let stamp = Stamp { term: Term::default(), batch: 1 };
        self.latest.snapshot = Some(RowSnapshot { stamp, voters, rows });
    }

    /// Becomes a candidate. No process may have used `term`.
    pub fn start_term(&mut self, term: Term) {
        assert!(self.synced.is_checked && self.latest.snapshot.is_some());
        assert!(term > self.latest.promise);
        self.latest.promise = term;
        self.own = Some(OwnTerm { term, phase: TermPhase::Preparing, votes: BTreeMap::new() });
    }

    pub fn end_term(&mut self) {
        self.own = None;
    }

    /// The term that this process has started and not ended.
    #[must_use]
    pub fn own_term(&self) -> Option<Term> {
        self.own.as_ref().map(|own| own.term)
    }

    /// Whether this process is active, and its last batch has committed.
    #[must_use]
    pub fn can_propose(&self) -> bool {
        let is_idle = |own: &OwnTerm| own.phase == TermPhase::Idle && !self.is_superseded(own);
        self.own.as_ref().is_some_and(is_idle)
    }

    /// Writes a batch. It completes a change of the voters that is in progress, and otherwise
    /// starts the change to `next_voters` (rule 65).
    pub fn propose(&mut self, rows: Bytes, next_voters: Option<VoterList>) {
        assert!(self.can_propose());
        let snapshot = self.latest.snapshot.as_mut().expect("a term needs a snapshot");
        let voters = &mut snapshot.voters;
        voters.version.changes += u64::from(voters.next.is_some() || next_voters.is_some());
        match (voters.next.take(), next_voters) {
            (Some(next), _) => voters.current = next,
            (None, Some(next)) if planted(Mutant::NoJointList) => voters.current = next,
            (None, next) => voters.next = next,
        }
        snapshot.rows = rows;
        self.write(TermPhase::Writing);
    }

    fn write(&mut self, phase: TermPhase) {
        let own = self.own.as_mut().expect("only the owner of a term writes");
        let snapshot = self.latest.snapshot.as_mut().expect("a term needs a snapshot");
        snapshot.stamp = Stamp { term: own.term, batch: snapshot.stamp.batch.saturating_add(1) };
        own.phase = phase;
        own.votes.clear();
    }

    fn is_superseded(&self, own: &OwnTerm) -> bool {
        match planted(Mutant::HigherPromiseIgnored) {
            true => self.latest.stamp().term > own.term,
            false => self.latest.promise > own.term,
        }
    }

    /// Takes the next step of this process's term, if the votes allow it.
    pub fn poll(&mut self) -> Option<TermEvent> {
        let own = self.own.as_ref()?;
        if self.is_superseded(own) {
            self.own = None;
            return Some(TermEvent::Superseded);
        }
        if !self.has_quorum(own) {
            return None;
        }
        let event = match own.phase {
            TermPhase::Preparing if !planted(Mutant::NoWriteBack) => {
                // A minority may have a higher stamp, which must not win a later takeover.
                self.write(TermPhase::WritingBack);
                return None;
            }
            TermPhase::Preparing | TermPhase::WritingBack => TermEvent::Activated,
            TermPhase::Writing => TermEvent::Committed,
            TermPhase::Idle => return None,
        };
        self.own = Some(OwnTerm { term: own.term, phase: TermPhase::Idle, votes: BTreeMap::new() });
        Some(event)
    }

    /// The quorum is that of the latest snapshot's voters, whether or not it has committed.
    fn has_quorum(&self, own: &OwnTerm) -> bool {
        let latest = self.latest.stamp();
        let synced = self.synced();
        let agrees = |id, disk| {
            let is_voter = |voter| is_same_voter(voter, (id, disk));
            let stamp = match is_voter((self.id, synced.id)) {
                true => (synced.promise >= own.term).then(|| synced.stamp()),
                false => own.votes.iter().find_map(|(&voter, &at)| is_voter(voter).then_some(at)),
            };
            stamp.is_some_and(|stamp| match own.phase {
                TermPhase::Preparing => !is_later(stamp, latest) || planted(Mutant::KeepsOwnRows),
                _ => stamp == latest,
            })
        };
        if planted(Mutant::CommitsAlone) && own.phase == TermPhase::Writing {
            return agrees(self.id, synced.id);
        }
        self.latest.voters().is_some_and(|voters| voters.is_quorum(agrees))
    }
}

fn is_later(stamp: Stamp, other: Stamp) -> bool {
    match planted(Mutant::MostBatchesWin) {
        true => (stamp.batch, stamp.term) > (other.batch, other.term),
        false => stamp > other,
    }
}
