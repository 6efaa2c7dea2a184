//! The store of metaservers that commit by majority (rules 64 to 67).
//!
//! ```text
//!   MetaServer --Commit(rows)--> MajorityStore --Sync--> disk
//!              <--Committed-----       | ^
//!                                      v | VoterReport
//!                              the other metaservers
//! ```
//!
//! [`Register`] has the rules on which safety depends. This module adds the timers: it decides when
//! to start a term, when to give one up, and what to send. The rows are opaque to both.

mod clones;
mod peers;
mod register;

use std::collections::BTreeSet;

use bytes::Bytes;
use tandem_protocol::Machine;
use tandem_protocol::majority::{
    ElectionRole, MetaserverId, Term, Vote, VoterDisk, VoterDiskId, VoterList, VoterProcess,
    VoterReport, Voters,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};

use self::clones::{needs_new_disk_id, shares_disk};
pub use self::peers::can_vote;
use self::peers::{Peers, is_quorum, next_voters};
pub use self::register::{Register, TermEvent};

const REPORT_INTERVAL: Span = Span::from_millis(100);

/// A metaserver waits this long for each one with a lower ID that could start a term too.
const CANDIDATE_STAGGER: Span = Span::from_millis(100);

/// A term ends once no quorum has been reachable for this long.
const QUORUM_TIMEOUT: Span = Span::from_millis(2_000);

/// A disk counts as stalled once a sync has taken twice as long as the previous one, within these
/// bounds. With a fixed timeout, equally slow disks would end every term.
const SYNC_TIMEOUT_MIN: Span = Span::from_millis(2_000);
const SYNC_TIMEOUT_MAX: Span = Span::from_millis(20_000);

/// A new process trusts its disk if some metaserver is still unreachable after this time.
pub const CHECK_TIMEOUT: Span = Span::from_millis(5_000);

/// The startup options of a [`MajorityStore`].
#[derive(Clone, Debug)]
pub struct MajorityOptions {
    pub id: MetaserverId,
    /// The metaservers in `cluster.toml`.
    pub listed: BTreeSet<MetaserverId>,
    pub process: VoterProcess,
    /// A number that no other process has.
    pub random: u64,
    /// The process has restarted in place, so its disk cannot have been rolled back.
    pub is_disk_intact: bool,
}

#[derive(Clone, Debug, Hash)]
pub enum MajorityInput {
    Tick,
    /// It must have been sent after this process started.
    Report(Box<VoterReport>),
    /// The metaserver has closed its connection in order to exit or to restart.
    PeerStopped(MetaserverId),
    /// `cluster.toml` now lists these metaservers.
    Listed(BTreeSet<MetaserverId>),
    /// The last `MajorityEffect::Sync` is durable.
    Synced,
    /// Creates the first snapshot, if this is metaserver 1 and `are_all_empty`.
    Create {
        origin: u64,
        rows: Bytes,
    },
    /// After `Activated`: all rows as of the batch `number`. It replaces a batch that still waits.
    Commit {
        number: u64,
        rows: Bytes,
    },
    /// Tells the standbys that the cluster has been stopped.
    StopCluster,
    /// Replaces the properties that this process reports.
    Process(Box<VoterProcess>),
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum MajorityEffect {
    /// The report may be lost or delayed.
    Send { to: MetaserverId, report: Box<VoterReport> },
    /// Replaces the durable state atomically.
    Sync(VoterDisk),
    /// This metaserver is now active, and starts from these rows.
    Activated { rows: Bytes },
    /// All batches up to this number are committed.
    Committed { number: u64 },
    /// These voters are committed. It precedes `Activated`.
    Voters(Voters),
    /// This metaserver is no longer active. The process must not become active again.
    Deposed(DepositionReason),
    /// The active metaserver has stopped the cluster.
    ClusterStopped,
    /// The startup check has ended without these metaservers.
    CheckTimedOut(BTreeSet<MetaserverId>),
    /// The state of this metaserver was created independently, and is ignored.
    ForeignState(MetaserverId),
    /// Another metaserver has the same disk ID, so this one has taken a new one.
    DiskIdReplaced,
}

/// Why the active metaserver has stepped down.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum DepositionReason {
    Superseded,
    NoQuorum,
    DiskStalled,
    Removed,
}

impl DepositionReason {
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            DepositionReason::Superseded => "another metaserver has taken over",
            DepositionReason::NoQuorum => "it cannot reach a majority of the metaservers",
            DepositionReason::DiskStalled => "its disk is full or does not respond",
            DepositionReason::Removed => "it is no longer a voter",
        }
    }
}

/// The state machine of one metaserver process.
#[derive(Clone, Debug)]
pub struct MajorityStore {
    options: MajorityOptions,
    register: Register,
    peers: Peers,
    foreign: BTreeSet<MetaserverId>,
    state: ProcessState,
    check_ends: Option<Time>,
    sync_started: Option<Time>,
    sync_timeout: Span,
    /// Since when a quorum would support a candidate.
    electable_since: Option<Time>,
    last_report: Option<(Vote, ElectionRole)>,
    next_report: Time,
}

#[derive(Clone, Debug)]
enum ProcessState {
    Standby,
    Active { waiting: Option<(u64, Bytes)>, in_flight: Option<u64>, voters: Voters },
    Deposed,
    ClusterStopped,
}

impl MajorityStore {
    #[must_use]
    pub fn new(options: MajorityOptions, disk: VoterDisk, now: Time) -> MajorityStore {
        let register = match options.is_disk_intact {
            true => Register::intact(options.id, disk),
            false => Register::unchecked(options.id, disk, options.listed.clone()),
        };
        MajorityStore {
            options,
            register,
            peers: Peers::default(),
            foreign: BTreeSet::new(),
            state: ProcessState::Standby,
            check_ends: Some(now + CHECK_TIMEOUT),
            sync_started: None,
            sync_timeout: SYNC_TIMEOUT_MIN,
            electable_since: None,
            last_report: None,
            next_report: now,
        }
    }

    /// The synced state of this metaserver.
    #[must_use]
    pub fn disk(&self) -> &VoterDisk {
        self.register.synced()
    }

    /// The reports of this metaserver and of the reachable others.
    #[must_use]
    pub fn reports(&self, now: Time) -> Vec<VoterReport> {
        self.peers.reachable(now).cloned().chain([self.report(now)]).collect()
    }

    #[must_use]
    pub fn id(&self) -> MetaserverId {
        self.options.id
    }

    #[must_use]
    pub fn process(&self) -> &VoterProcess {
        &self.options.process
    }

    /// Whether the startup check has ended.
    #[must_use]
    pub fn is_checked(&self) -> bool {
        self.register.vote().counts
    }

    /// The metaservers that some file lists, and that do not respond.
    #[must_use]
    pub fn unreachable(&self, now: Time) -> BTreeSet<MetaserverId> {
        let reports = self.reports(now);
        let listed = reports.iter().flat_map(|report| &report.listed).copied();
        listed.filter(|&id| reports.iter().all(|report| report.from != id)).collect()
    }

    /// Whether all metaservers respond, and none has a snapshot.
    #[must_use]
    pub fn are_all_empty(&self, now: Time) -> bool {
        self.register.latest().snapshot.is_none()
            && self.peers.reachable(now).all(|report| report.vote.origin.is_none())
            && (self.unreachable(now).is_empty() || planted(Mutant::CreatesWithoutAllAnswers))
    }

    fn report(&self, now: Time) -> VoterReport {
        let vote = self.register.vote();
        let role = match self.state {
            ProcessState::ClusterStopped => ElectionRole::ClusterStopped,
            ProcessState::Active { .. } => ElectionRole::Active,
            _ if self.is_stalled(now) => ElectionRole::Stalled,
            _ if self.register.own_term() == Some(vote.promise) => ElectionRole::Candidate,
            _ if self.peers.has_leader(now, self.register.latest().promise) => {
                ElectionRole::Following
            }
            _ => ElectionRole::Searching,
        };
        let MajorityOptions { id, listed, process, .. } = self.options.clone();
        VoterReport { from: id, vote, role, listed, process, snapshot: None }
    }

    fn is_stalled(&self, now: Time) -> bool {
        self.sync_started.is_some_and(|started| now.since(started) >= self.sync_timeout)
    }

    fn on_report(&mut self, now: Time, mut report: VoterReport, effects: &mut Vec<MajorityEffect>) {
        let from = report.from;
        if from == self.options.id {
            return;
        }
        self.register.on_vote(from, &report.vote, report.snapshot.take(), &report.listed);
        if self.register.is_foreign(&report.vote) {
            self.peers.forget(from);
            if self.foreign.insert(from) {
                effects.push(MajorityEffect::ForeignState(from));
            }
            return;
        }
        self.foreign.remove(&from);
        if report.role == ElectionRole::ClusterStopped {
            effects.push(MajorityEffect::ClusterStopped);
            self.state = ProcessState::Deposed;
        }
        self.peers.record(now, report);
    }

    fn create(&mut self, now: Time, origin: u64, rows: Bytes) {
        let reports = self.reports(now);
        let has_clones = reports.iter().any(|report| shares_disk(report, None, reports.iter()));
        if self.options.id == MetaserverId::FIRST && self.are_all_empty(now) && !has_clones {
            let listed = reports.iter().filter(|report| self.options.listed.contains(&report.from));
            let voters: VoterList = listed.map(|report| (report.from, report.vote.disk)).collect();
            self.register.create(origin, voters, rows);
        }
    }

    fn replace_disk_id_if_shared(&mut self, now: Time, effects: &mut Vec<MajorityEffect>) {
        let new_id = VoterDiskId(self.options.random);
        let latest = self.register.latest();
        if latest.id == new_id || self.register.own_term().is_some() {
            return;
        }
        let own = self.report(now);
        let peers = Vec::from_iter(self.peers.reachable(now));
        let is_due = match latest.voters() {
            Some(voters) => needs_new_disk_id(&own, voters, &peers),
            // Metaserver 1 creates the first snapshot, so the others give way.
            None => {
                own.from != MetaserverId::FIRST
                    && shares_disk(&own, None, peers.into_iter())
                    && self.are_all_empty(now)
            }
        };
        if is_due {
            self.register.replace_disk_id(new_id);
            effects.push(MajorityEffect::DiskIdReplaced);
        }
    }

    fn end_check_if_due(&mut self, now: Time, effects: &mut Vec<MajorityEffect>) {
        if self.check_ends.take_if(|ends| *ends <= now).is_some() {
            let missing = self.register.unchecked_peers();
            self.register.end_check();
            effects.extend((!missing.is_empty()).then_some(MajorityEffect::CheckTimedOut(missing)));
        }
    }

    /// Starts a term only if a quorum hears no active metaserver, as in Raft's pre-vote. A
    /// metaserver that returns from a partition therefore deposes nobody.
    fn start_term_if_due(&mut self, now: Time) {
        let own = self.report(now);
        let latest = self.register.latest();
        let is_searching = |report: &&VoterReport| report.role == ElectionRole::Searching;
        let searching =
            Vec::from_iter(self.peers.reachable(now).chain([&own]).filter(is_searching));
        let may_lead = |report: &VoterReport| {
            let is_voter = |voters: &Voters| voters.includes(report.from, report.vote.disk);
            can_vote(report) && !report.process.is_witness && latest.voters().is_some_and(is_voter)
        };
        let has_support = |voters: &Voters| {
            is_quorum(voters, searching.iter().copied()) || planted(Mutant::PreVoteSkipped)
        };
        let is_electable = matches!(self.state, ProcessState::Standby)
            && self.register.own_term().is_none()
            && own.role == ElectionRole::Searching
            && own.vote.promise == latest.promise
            && may_lead(&own)
            && latest.voters().is_some_and(has_support);
        if !is_electable {
            self.electable_since = None;
            return;
        }
        let ahead = searching.iter().filter(|it| it.from < own.from && may_lead(it)).count();
        let since = *self.electable_since.get_or_insert(now);
        if now.since(since) >= CANDIDATE_STAGGER.scaled(ahead as u64, 1) {
            let round = latest.promise.round.saturating_add(1);
            let term = Term { round, process: self.options.random };
            if term > latest.promise {
                self.register.start_term(term);
            }
        }
    }

    /// Why this process should give up its term, so that another one can serve.
    fn obstacle(&self, now: Time) -> Option<DepositionReason> {
        self.register.own_term()?;
        let voters = self.register.latest().voters()?;
        let others = || self.peers.within(now, QUORUM_TIMEOUT);
        let own = VoterReport { role: ElectionRole::Active, ..self.report(now) };
        let committed = match &self.state {
            ProcessState::Active { voters, .. } => voters,
            _ => voters,
        };
        if !committed.includes(own.from, own.vote.disk) {
            Some(DepositionReason::Removed)
        } else if !is_quorum(voters, others().chain([&own])) {
            (!planted(Mutant::IsolatedStaysActive)).then_some(DepositionReason::NoQuorum)
        } else {
            (self.is_stalled(now) && is_quorum(voters, others()))
                .then_some(DepositionReason::DiskStalled)
        }
    }

    fn end_term(&mut self, reason: DepositionReason, effects: &mut Vec<MajorityEffect>) {
        self.register.end_term();
        if let ProcessState::Active { .. } = self.state {
            self.state = ProcessState::Deposed;
            effects.push(MajorityEffect::Deposed(reason));
        }
    }

    fn on_term_event(&mut self, event: TermEvent, effects: &mut Vec<MajorityEffect>) {
        let snapshot = self.register.latest().snapshot.as_ref().expect("a term needs a snapshot");
        match (event, &mut self.state) {
            (TermEvent::Superseded, _) => self.end_term(DepositionReason::Superseded, effects),
            (TermEvent::Activated, ProcessState::Standby) => {
                let voters = snapshot.voters.clone();
                effects.push(MajorityEffect::Voters(voters.clone()));
                effects.push(MajorityEffect::Activated { rows: snapshot.rows.clone() });
                self.state = ProcessState::Active { waiting: None, in_flight: None, voters };
            }
            (TermEvent::Committed, ProcessState::Active { in_flight, voters, .. }) => {
                if *voters != snapshot.voters {
                    voters.clone_from(&snapshot.voters);
                    effects.push(MajorityEffect::Voters(voters.clone()));
                }
                effects.extend(in_flight.take().map(|number| MajorityEffect::Committed { number }));
            }
            (TermEvent::Activated | TermEvent::Committed, _) => self.register.end_term(),
        }
    }

    /// Writes the waiting rows, or the next step of a change of the voters, or both.
    fn propose_if_due(&mut self, now: Time) {
        let Some(term) = self.register.own_term().filter(|_| self.register.can_propose()) else {
            return;
        };
        let own = self.report(now);
        let ProcessState::Active { waiting, in_flight, voters } = &mut self.state else { return };
        let next =
            next_voters(voters, term, &Vec::from_iter(self.peers.reachable(now).chain([&own])));
        let rows = match (waiting.take(), &self.register.latest().snapshot) {
            (Some((number, rows)), _) => {
                *in_flight = Some(number);
                rows
            }
            (None, Some(snapshot)) if next.is_some() || voters.next.is_some() => {
                snapshot.rows.clone()
            }
            (None, _) => return,
        };
        self.register.propose(rows, next);
    }

    fn send_reports(&mut self, now: Time, effects: &mut Vec<MajorityEffect>) {
        let report = self.report(now);
        let summary = Some((report.vote, report.role));
        let is_due = self.next_report <= now || self.last_report != summary;
        if is_due {
            (self.next_report, self.last_report) = (now + REPORT_INTERVAL, summary);
        }
        // A metaserver that this file does not list gets reports while it sends some.
        let mut receivers = self.options.listed.clone();
        receivers.extend(self.peers.reachable(now).map(|report| report.from));
        receivers.remove(&self.options.id);
        let has_term = self.register.own_term().is_some();
        for to in receivers {
            let lacks_snapshot =
                self.peers.take_snapshot_turn(now, to, report.vote.stamp, has_term);
            if is_due || lacks_snapshot {
                let snapshot = self.disk().snapshot.as_ref().filter(|_| lacks_snapshot).cloned();
                let report = Box::new(VoterReport { snapshot, ..report.clone() });
                effects.push(MajorityEffect::Send { to, report });
            }
        }
    }
}

impl Machine for MajorityStore {
    type Input = MajorityInput;
    type Effect = MajorityEffect;

    fn handle(&mut self, now: Time, input: MajorityInput, effects: &mut Vec<MajorityEffect>) {
        match input {
            MajorityInput::Tick => {}
            MajorityInput::Report(report) => self.on_report(now, *report, effects),
            MajorityInput::PeerStopped(id) => self.peers.forget(id),
            MajorityInput::Listed(listed) => self.options.listed = listed,
            MajorityInput::Synced => {
                let took = self.sync_started.take().map_or(Span::ZERO, |at| now.since(at));
                self.sync_timeout = took.scaled(2, 1).clamp(SYNC_TIMEOUT_MIN, SYNC_TIMEOUT_MAX);
                self.register.on_synced();
            }
            MajorityInput::Create { origin, rows } => self.create(now, origin, rows),
            MajorityInput::Commit { number, rows } => {
                if let ProcessState::Active { waiting, .. } = &mut self.state {
                    *waiting = Some((number, rows));
                }
            }
            MajorityInput::Process(process) => self.options.process = *process,
            MajorityInput::StopCluster => {
                self.register.end_term();
                self.state = ProcessState::ClusterStopped;
            }
        }
        self.end_check_if_due(now, effects);
        self.replace_disk_id_if_shared(now, effects);
        self.start_term_if_due(now);
        if let Some(event) = self.register.poll() {
            self.on_term_event(event, effects);
        }
        if let Some(reason) = self.obstacle(now) {
            self.end_term(reason, effects);
        }
        self.propose_if_due(now);
        if let Some(disk) = self.register.start_sync() {
            self.sync_started = Some(now);
            effects.push(MajorityEffect::Sync(disk));
        }
        self.send_reports(now, effects);
    }

    /// The timeouts need no better resolution than the interval of the reports.
    fn deadline(&self) -> Option<Time> {
        Some(self.next_report)
    }
}

#[cfg(test)]
mod clone_tests;
#[cfg(test)]
mod tests;
