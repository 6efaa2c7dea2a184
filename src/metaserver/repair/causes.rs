//! Classifies recoveries as failures or planned work, for `status` and the metrics (rule 52).
//!
//! Moves and graceful shutdowns use the steps of a recovery, but are not failures. The end of an
//! incarnation is planned only if all of its workers announced it. A shutdown request is not
//! enough, because the process may still crash during the handover. No decision about a key set
//! depends on this classification.

use std::collections::BTreeMap;

use tandem_protocol::message::{CausesReport, PlannedWork};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::{ExitKind, PlannedCause, Recovery, RecoveryStep};
use tandem_protocol::types::{KeySet, Member, RecoveryId};

use crate::context::{ClusterStateRef, MetaContext};
use crate::effect::MetaEvent;
use crate::state::Ledger;

/// Records why `recovery` was opened for `member`, with `set` as its first key set.
pub(super) fn classify(cx: &mut MetaContext, recovery: RecoveryId, member: Member, set: KeySet) {
    let is_leaving = cx.state().is_up(member) && cx.ledger.is_leaving(member.server);
    let cause = if member.is_placeholder() {
        cause_of_move(cx.state(), set)
    } else if is_leaving || cx.ledger.has_stopped(member) {
        PlannedCause::Stop
    } else {
        count_failure(cx.ledger, member);
        return cx.outbox.log(MetaEvent::RecoveryStarted { recovery, failed: member });
    };
    let causes = cx.ledger.causes_mut();
    causes.planned.insert(recovery, (member, cause));
    *causes.planned_totals.entry(cause).or_default() += 1;
    cx.outbox.log(MetaEvent::PlannedStarted { recovery, server: member.server, cause });
}

/// Why `set` gets a new replica although none was lost.
fn cause_of_move(state: ClusterStateRef, set: KeySet) -> PlannedCause {
    let members = state.ledger.configuration(set).into_iter().flat_map(|it| it.members());
    let servers: Vec<_> = members.map(|it| it.server).collect();
    if servers.iter().all(|&it| state.ledger.is_leaving(it)) {
        PlannedCause::Stop
    } else if servers.iter().any(|&it| !state.is_eligible(it)) {
        PlannedCause::Drain
    } else if servers.iter().all(|it| state.ledger.target(set).contains(it)) {
        PlannedCause::AddReplicas
    } else {
        PlannedCause::Rebalance
    }
}

/// All workers of `member` have announced their exit. Call this before marking it as dead.
pub(crate) fn record_stop(ledger: &mut Ledger, member: Member) {
    if !planted(Mutant::StopCountsAsFailure) {
        ledger.causes_mut().outcomes.insert(member, ExitKind::Stopped);
    }
}

/// `member` is suspected, dead or superseded. Unless it stopped gracefully, that is a failure, even
/// if it holds no replica.
pub(crate) fn record_failure(cx: &mut MetaContext, member: Member) {
    let ledger = &mut *cx.ledger;
    if ledger.is_leaving(member.server) && planted(Mutant::CrashCountsAsStop) {
        return record_stop(ledger, member);
    }
    let has_replicas = ledger.is_member_of_any(member);
    let belongs =
        ledger.cluster().initialized && (has_replicas || cx.registry.is_listed(member.server));
    if !belongs || ledger.has_stopped(member) {
        return;
    }
    let is_new = count_failure(ledger, member);
    let own = || ledger.recoveries().filter(|it| it.failed == member);
    // The next pass extends the recovery of a leaving server, or opens one for a member's key sets.
    let is_interrupted = |it: &&Recovery| {
        ledger.planned_cause(it.id).is_some() && (!has_replicas || it.step < RecoveryStep::Resume)
    };
    let recovery = if let Some(recovery) = own().filter(is_interrupted).last().map(|it| it.id) {
        ledger.causes_mut().planned.remove(&recovery);
        recovery
    } else if !has_replicas && (is_new || own().next().is_none()) {
        add_finished_recovery(ledger, member)
    } else {
        return;
    };
    cx.outbox.log(MetaEvent::Failed { recovery, member });
}

/// Counts a failure, unless it is already counted. Returns whether it is new.
fn count_failure(ledger: &mut Ledger, member: Member) -> bool {
    if ledger.causes().outcomes.contains_key(&member) {
        return false;
    }
    let causes = ledger.causes_mut();
    causes.outcomes.insert(member, ExitKind::Failed);
    causes.failures += 1;
    true
}

/// Lists a failure that leaves nothing to repair.
fn add_finished_recovery(ledger: &mut Ledger, member: Member) -> RecoveryId {
    let id = ledger.open_recovery(member);
    if let Some(recovery) = ledger.recovery_mut(id) {
        (recovery.step, recovery.took_ms) = (RecoveryStep::Done, [Some(0); 4]);
    }
    id
}

/// Drops the outcomes of superseded incarnations, and of those that have recovered, whose next
/// timeout is another failure.
pub(crate) fn expire_outcomes(cx: &mut MetaContext) {
    let state = cx.state();
    let ledger = &*cx.ledger;
    let is_expired = |&member: &Member| {
        if ledger.server(member.server).is_some_and(|row| row.entry.member() == member) {
            state.is_responsive(member) && ledger.open_recoveries().all(|it| it.failed != member)
        } else {
            !ledger.is_member_of_any(member)
        }
    };
    let expired: Vec<_> = ledger.causes().outcomes.keys().copied().filter(is_expired).collect();
    for member in expired {
        cx.ledger.causes_mut().outcomes.remove(&member);
    }
}

/// The recent recoveries from failures, oldest first.
pub(crate) fn failures(ledger: &Ledger) -> impl Iterator<Item = &Recovery> {
    ledger.recoveries().filter(|it| ledger.planned_cause(it.id).is_none())
}

pub(crate) fn causes_report(
    ClusterStateRef { ledger, registry, .. }: ClusterStateRef,
) -> CausesReport {
    // A move consists of many recoveries, each with a few key sets.
    let mut merged: BTreeMap<(Member, PlannedCause), (RecoveryId, PlannedWork)> = BTreeMap::new();
    for it in ledger.recoveries() {
        let Some(cause) = ledger.planned_cause(it.id) else { continue };
        let empty = PlannedWork { cause, server: it.failed.server, replicas: 0, is_done: true };
        let (newest, work) = merged.entry((it.failed, cause)).or_insert((it.id, empty));
        *newest = it.id;
        work.replicas += (it.primary_of.len() + it.secondary_of.len()) as u64;
        work.is_done &= it.step == RecoveryStep::Done;
    }
    let by_age: BTreeMap<_, _> = merged.into_values().collect();
    let mut stopped = registry.servers_in_use(ledger);
    stopped
        .retain(|&id| ledger.server(id).is_some_and(|row| ledger.has_stopped(row.entry.member())));
    CausesReport {
        failures: ledger.causes().failures,
        planned_totals: ledger.causes().planned_totals.clone(),
        planned: by_age.into_values().collect(),
        stopped,
    }
}
