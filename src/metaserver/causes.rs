//! Causes: which recoveries are failures, and which are planned work (rule 37).
//!
//! Moves and graceful stops use the steps of a recovery, but are not failures. The end of an
//! incarnation is planned only if all its workers announced it. A request to leave is not enough,
//! because the process may still crash during the handover. No decision about a key set depends on
//! anything in this file.

use std::collections::BTreeMap;

use tandem_protocol::message::{CausesReport, PlannedWork};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::{Cause, Outcome, Recovery, Step};
use tandem_protocol::types::{Incarnation, KeySet, Member, RecoveryId, ServerId};

use super::MetaServer;
use crate::effect::MetaNote;

impl MetaServer {
    /// Whether `process` of `server` has stopped gracefully, or the whole cluster is stopping.
    #[must_use]
    pub fn was_asked_to_stop(&self, server: ServerId, process: u32) -> bool {
        let row = self.ledger.server(server).filter(|row| row.process == process);
        self.is_stopping() || row.is_some_and(|row| self.has_stopped(row.entry.member()))
    }

    /// Whether `member` has ended gracefully.
    pub(super) fn has_stopped(&self, member: Member) -> bool {
        self.ledger.causes().outcomes.get(&member) == Some(&Outcome::Stopped)
    }

    /// Records why `recovery` was opened for `member`, with `set` as its first key set.
    pub(super) fn classify(&mut self, recovery: RecoveryId, member: Member, set: KeySet) {
        let is_leaving =
            self.is_up(member) && self.ledger.server(member.server).is_some_and(|it| it.leaving);
        let cause = if member.incarnation == Incarnation(0) {
            self.cause_of_move(set)
        } else if is_leaving || self.has_stopped(member) {
            Cause::Stop
        } else {
            self.count_failure(member);
            return self.note(MetaNote::RecoveryStarted { recovery, failed: member });
        };
        let causes = self.ledger.causes_mut();
        causes.planned.insert(recovery, (member, cause));
        *causes.planned_totals.entry(cause).or_default() += 1;
        self.note(MetaNote::PlannedStarted { recovery, server: member.server, cause });
    }

    /// Why `set` gets a new replica although none was lost.
    fn cause_of_move(&self, set: KeySet) -> Cause {
        let target = self.ledger.set(set).map_or(&[][..], |row| &row.target);
        let members = self.ledger.configuration(set).into_iter().flat_map(|it| it.members());
        let servers: Vec<_> = members.map(|it| it.server).collect();
        if servers.iter().all(|&it| self.ledger.server(it).is_some_and(|row| row.leaving)) {
            Cause::Stop
        } else if servers.iter().any(|&it| !self.may_be_used(it)) {
            Cause::Drain
        } else if servers.iter().all(|it| target.contains(it)) {
            Cause::AddReplicas
        } else {
            Cause::Rebalance
        }
    }

    /// All workers of `member` have announced their end. Call this before `mark_dead`.
    pub(super) fn record_stop(&mut self, member: Member) {
        if !planted(Mutant::StopCountsAsFailure) {
            self.ledger.causes_mut().outcomes.insert(member, Outcome::Stopped);
        }
    }

    /// `member` is suspected, dead or superseded. Unless it stopped gracefully, that is a failure,
    /// even if it holds no replica.
    pub(super) fn record_failure(&mut self, member: Member) {
        let leaving = self.ledger.server(member.server).is_some_and(|it| it.leaving);
        if leaving && planted(Mutant::CrashCountsAsStop) {
            return self.record_stop(member);
        }
        let is_needed = self.is_needed(member);
        let belongs = self.ledger.cluster().born && (is_needed || self.is_listed(member.server));
        if !belongs || self.has_stopped(member) {
            return;
        }
        let is_new = self.count_failure(member);
        let is_planned = |it: &Recovery| self.ledger.causes().cause_of(it.id).is_some();
        let own = || self.ledger.recoveries().filter(|it| it.failed == member);
        // `cover` extends the recovery of a leaving server, or opens one for a member's key sets.
        let interrupted =
            own().filter(|it| is_planned(it) && (!is_needed || it.step < Step::Resume));
        let recovery = if let Some(recovery) = interrupted.last().map(|it| it.id) {
            self.ledger.causes_mut().planned.remove(&recovery);
            recovery
        } else if !is_needed && (is_new || own().next().is_none()) {
            self.add_finished_recovery(member)
        } else {
            return;
        };
        self.note(MetaNote::Failed { recovery, member });
    }

    /// Counts a failure, unless it is counted already. Returns whether it is new.
    fn count_failure(&mut self, member: Member) -> bool {
        if self.ledger.causes().outcomes.contains_key(&member) {
            return false;
        }
        let causes = self.ledger.causes_mut();
        causes.outcomes.insert(member, Outcome::Failed);
        causes.failures += 1;
        true
    }

    /// Lists a failure that leaves nothing to repair.
    fn add_finished_recovery(&mut self, member: Member) -> RecoveryId {
        let id = self.ledger.open_recovery(member);
        if let Some(recovery) = self.ledger.recovery_mut(id) {
            (recovery.step, recovery.took_ms) = (Step::Done, [Some(0); 4]);
        }
        id
    }

    /// Drops the outcomes of replaced incarnations, and of those that have recovered: their next
    /// silence is another failure.
    pub(super) fn forget_outcomes(&mut self) {
        let is_over = |member: &Member| {
            let latest = self.ledger.server(member.server).map(|row| row.entry.member());
            if latest == Some(*member) {
                self.is_heard(*member)
                    && self.ledger.open_recoveries().all(|it| it.failed != *member)
            } else {
                !self.is_needed(*member)
            }
        };
        let over: Vec<_> = self.ledger.causes().outcomes.keys().copied().filter(is_over).collect();
        for member in over {
            self.ledger.causes_mut().outcomes.remove(&member);
        }
    }

    /// The recent recoveries from failures, oldest first.
    pub(super) fn failures(&self) -> impl Iterator<Item = &Recovery> {
        self.ledger.recoveries().filter(|it| self.ledger.causes().cause_of(it.id).is_none())
    }

    pub(super) fn causes_report(&self) -> CausesReport {
        let causes = self.ledger.causes();
        // A move takes many recoveries, each with a few key sets.
        let mut merged: BTreeMap<(Member, Cause), (RecoveryId, PlannedWork)> = BTreeMap::new();
        for it in self.ledger.recoveries() {
            let Some(cause) = causes.cause_of(it.id) else { continue };
            let empty = PlannedWork { cause, server: it.failed.server, replicas: 0, is_done: true };
            let (newest, work) = merged.entry((it.failed, cause)).or_insert((it.id, empty));
            *newest = it.id;
            work.replicas += (it.primary_of.len() + it.secondary_of.len()) as u64;
            work.is_done &= it.step == Step::Done;
        }
        let by_age: BTreeMap<_, _> = merged.into_values().collect();
        let has_stopped = |id: &_| {
            self.ledger.server(*id).is_some_and(|row| self.has_stopped(row.entry.member()))
        };
        CausesReport {
            failures: causes.failures,
            planned_totals: causes.planned_totals.clone(),
            planned: by_age.into_values().collect(),
            stopped: self.servers_in_use().filter(has_stopped).collect(),
        }
    }
}
