//! Recoveries: the durable intent log of the four steps (docs/internals/protocol.md).
//!
//! A row is written before the first step that acts on a suspicion or a death. Each step derives
//! its completion from the configurations, so neither a restart nor a step that another change
//! happened to complete needs a special case. Steps only advance: a later failure opens another
//! recovery.

use std::collections::BTreeSet;

use tandem_protocol::records::{Recovery, RecoveryStep};
use tandem_protocol::types::{Configuration, KeySet, Member, RecoveryId};

use super::{Repair, causes, copy_primary, copy_secondary, invalidate, resume};
use crate::context::{ClusterStateRef, MetaContext, saturating_u16};
use crate::effect::MetaEvent;
use crate::scheduler::ReconcileQueue;
use crate::state::Ledger;

/// The role that a failed member had in a key set.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum FailedMemberRole {
    Primary,
    Secondary,
}

impl FailedMemberRole {
    pub(super) fn of(member: Member, configuration: &Configuration) -> FailedMemberRole {
        if member == configuration.primary {
            FailedMemberRole::Primary
        } else {
            FailedMemberRole::Secondary
        }
    }
}

impl Repair {
    /// Opens recoveries for suspected and dead members, and retracts those that proved unnecessary.
    pub(super) fn open_recoveries(&mut self, cx: &mut MetaContext, agenda: &ReconcileQueue) {
        retract_false_suspicions(cx);
        let state = cx.state();
        let mut failed = Vec::new();
        for set in agenda.sets() {
            let Some(configuration) = state.ledger.configuration(set) else { continue };
            let down = configuration.members().filter(|&member| !state.is_up(member));
            failed.extend(
                down.map(|member| (member, set, FailedMemberRole::of(member, configuration))),
            );
        }
        for (member, set, role) in failed {
            record(cx, member, set, role);
        }
        for recovery in cx.ledger.open_recoveries() {
            self.recovery_started.entry(recovery.id).or_insert(cx.now);
        }
    }

    /// Advances every open recovery to its first incomplete step.
    pub(super) fn advance_recoveries(&mut self, cx: &mut MetaContext) {
        let open: Vec<_> = cx.ledger.open_recoveries().map(|it| it.id).collect();
        for id in open {
            while let Some(next) = self.next_step(cx.state(), id) {
                let started = *self.recovery_started.entry(id).or_insert(cx.now);
                if let Some(recovery) = cx.ledger.recovery_mut(id) {
                    recovery.took_ms[recovery.step as usize] =
                        Some(cx.now.since(started).as_millis());
                    recovery.step = next;
                }
                cx.outbox.log(MetaEvent::RecoveryStep { recovery: id, step: next });
                if next == RecoveryStep::Done {
                    self.recovery_started.remove(&id);
                    cx.outbox.log(MetaEvent::RecoveryDone { recovery: id });
                }
            }
        }
        cx.ledger.trim_recoveries();
    }

    /// The next step of an open recovery, if its current step is complete.
    fn next_step(&self, state: ClusterStateRef, id: RecoveryId) -> Option<RecoveryStep> {
        let it = state.ledger.open_recoveries().find(|it| it.id == id)?;
        let (is_complete, next) = match it.step {
            RecoveryStep::Invalidate => {
                (invalidate::is_complete(state, it), RecoveryStep::CopyPrimary)
            }
            RecoveryStep::CopyPrimary => {
                (copy_primary::is_complete(self, state, it), RecoveryStep::CopySecondary)
            }
            RecoveryStep::CopySecondary => {
                (copy_secondary::is_complete(self, state, it), RecoveryStep::Resume)
            }
            RecoveryStep::Resume => (resume::is_complete(self, state, it), RecoveryStep::Done),
            RecoveryStep::Done => return None,
        };
        is_complete.then_some(next)
    }
}

/// All key sets of `recovery`.
pub(super) fn sets_of(recovery: &Recovery) -> impl Iterator<Item = KeySet> {
    recovery.primary_of.iter().chain(&recovery.secondary_of).copied()
}

/// Whether `recovery` covers `set`. Every pass checks this for every key set, so the lists are
/// sorted.
fn covers(recovery: &Recovery, set: KeySet) -> bool {
    recovery.primary_of.binary_search(&set).is_ok()
        || recovery.secondary_of.binary_search(&set).is_ok()
}

/// Adds `set` to the open recovery of `failed`, and opens one if there is none.
pub(super) fn record(cx: &mut MetaContext, failed: Member, set: KeySet, role: FailedMemberRole) {
    let open = || cx.ledger.open_recoveries().filter(|it| it.failed == failed);
    // After its first step, a recovery does not cover a member that has rejoined the key set: that
    // member's next failure is another recovery.
    let is_member = cx.ledger.is_member(set, failed);
    if open().any(|it| covers(it, set) && (it.step == RecoveryStep::Invalidate || !is_member)) {
        return;
    }
    // A server that shuts down leaves its key sets one at a time. That is one recovery, not
    // hundreds.
    let is_leaving = cx.ledger.is_leaving(failed.server);
    let extensible_until =
        if is_leaving { RecoveryStep::CopySecondary } else { RecoveryStep::Invalidate };
    let extensible = open().find(|it| it.step <= extensible_until).map(|it| it.id);
    let id = extensible.unwrap_or_else(|| {
        let id = cx.ledger.open_recovery(failed);
        causes::classify(cx, id, failed, set);
        id
    });
    let Some(recovery) = cx.ledger.recovery_mut(id) else { return };
    let sets = match role {
        FailedMemberRole::Primary => &mut recovery.primary_of,
        FailedMemberRole::Secondary => &mut recovery.secondary_of,
    };
    if let Err(index) = sets.binary_search(&set) {
        sets.insert(index, set);
    }
}

/// For each suspected server that responds again, takes the key sets of which it is still a member
/// out of its recovery.
fn retract_false_suspicions(cx: &mut MetaContext) {
    let state = cx.state();
    let mut retracted: Vec<(RecoveryId, BTreeSet<KeySet>)> = Vec::new();
    for recovery in state.ledger.open_recoveries() {
        if recovery.step == RecoveryStep::Invalidate && state.is_responsive(recovery.failed) {
            let sets =
                sets_of(recovery).filter(|&set| state.ledger.is_member(set, recovery.failed));
            retracted.push((recovery.id, sets.collect()));
        }
    }
    for (id, sets) in retracted.into_iter().filter(|(_, sets)| !sets.is_empty()) {
        let Some(recovery) = cx.ledger.recovery_mut(id) else { continue };
        recovery.primary_of.retain(|set| !sets.contains(set));
        recovery.secondary_of.retain(|set| !sets.contains(set));
        recovery.dropped = recovery.dropped.saturating_add(saturating_u16(sets.len()));
    }
}

/// The open recoveries whose failed member has been invalidated in `set`, oldest first. Copies of
/// `set` belong to the first.
pub(super) fn invalidated_in(ledger: &Ledger, set: KeySet) -> impl Iterator<Item = &Recovery> {
    ledger.open_recoveries().filter(move |it| covers(it, set) && !ledger.is_member(set, it.failed))
}

/// Whether a recovery that covers `set` has not finished its copies.
pub(super) fn awaits_copies(ledger: &Ledger, set: KeySet) -> bool {
    ledger.open_recoveries().any(|it| it.step < RecoveryStep::Resume && covers(it, set))
}
