//! Failover: promotes a successor for a primary that is dead, suspected, resigned or stalled
//! (rule 7).
//!
//! The metaserver repeatedly probes the secondaries: whether they still hear from the primary, and
//! where their logs end. It promotes no member while the primary's heartbeats report that it
//! serves, or while a secondary still hears from it. Any member is a safe choice, because every
//! member has every acknowledged write. The member whose log ends with the highest `(epoch, op)` is
//! preferred. A member without a complete copy cannot serve, so its promotion never removes a
//! member whose data may return (rule 75).

use std::cmp::Reverse;

use tandem_protocol::message::ProbeReport;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Configuration, Epoch, KeySet, Member, Op, ServerId};
use tandem_protocol::view::Resignation;

use crate::context::{ClusterStateRef, MetaContext};
use crate::effect::MetaEvent;
use crate::repair::batch::{BatchHeader, MessageBatch};
use crate::repair::recovery::FailedMemberRole;
use crate::repair::{Repair, cut_off, learners, recovery};
use crate::retry::QueryAttemptId;
use crate::scheduler::ReconcileQueue;

/// A primary that resigned or stalled while its server was up regains its role after this time.
const RESUME_BACKOFF: Span = Span::from_millis(10_000);

/// How long an ex-member may take to store the writes that were in flight when its primary died.
const EX_MEMBER_TIMEOUT: Span = Span::from_millis(5_000);

/// How often the timeout for a stalled primary may double.
const STALLED_EPOCHS_MAX: u32 = 5;

/// The number of resignations that are kept for disconnected servers. Newer epochs supersede the
/// older ones.
const RESIGNATIONS_MAX: usize = 8;

/// Why a key set needs another primary.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum PrimaryFault {
    /// The primary is proven dead.
    Dead,
    /// The primary has reported its resignation.
    Resigned,
    /// The primary has resigned because its disk does not respond (rule 16).
    DiskStalled,
    /// The primary's server is suspected.
    Suspected,
    /// The primary's server is responsive, but does not report that it serves the key set.
    Stalled,
}

/// A key set whose primary has to be replaced.
struct Failover {
    set: KeySet,
    configuration: Configuration,
    fault: PrimaryFault,
    /// The time since the fault was first seen.
    elapsed: Span,
}

impl Repair {
    /// Checks the primary of `set`, and looks for a successor if it needs one.
    pub(super) fn check_primary(
        &mut self,
        cx: &mut MetaContext,
        set: KeySet,
        batch: &mut MessageBatch,
    ) {
        let Some(configuration) = cx.ledger.configuration(set) else { return };
        let fault = self.diagnose(cx.state(), set, configuration.primary, batch);
        let epoch = self.epoch_mut(set);
        let Some(fault) = fault else {
            epoch.faulty_since = None;
            epoch.probes.clear();
            return;
        };
        let elapsed = cx.now.since(*epoch.faulty_since.get_or_insert(cx.now));
        if fault == PrimaryFault::Suspected
            && let Some(link) = cx.state().link_to(configuration.primary, set)
            && epoch.resend_resign.allow(cx.now, cx.options.timing.retry)
        {
            batch.add(BatchHeader::Resign { link }, set, configuration.epoch);
        }
        let secondaries = configuration.secondaries.iter().copied();
        let candidates: Vec<_> = secondaries.filter(|&it| !cx.ledger.is_dead(it)).collect();
        let failover = Failover { set, configuration: configuration.clone(), fault, elapsed };
        if candidates.is_empty() {
            self.fail_over_without_secondaries(cx, &failover, batch);
        } else {
            self.choose_successor(cx, &failover, &candidates, batch);
        }
    }

    fn diagnose(
        &mut self,
        state: ClusterStateRef,
        set: KeySet,
        primary: Member,
        batch: &mut MessageBatch,
    ) -> Option<PrimaryFault> {
        if state.ledger.is_dead(primary) {
            return (!self.awaits_restart(state, primary)).then_some(PrimaryFault::Dead);
        }
        let repair = self.set_mut(set);
        if repair.epoch.has_resigned {
            let is_disk = repair.epoch.has_stalled_disk;
            return Some(if is_disk { PrimaryFault::DiskStalled } else { PrimaryFault::Resigned });
        }
        if state.is_serving(set) {
            repair.epoch.stalled_since = None;
            repair.stalled_epochs = 0;
            if state.is_open(set) {
                repair.epoch.has_opened = true;
                repair.deposed.clear();
            }
            return None;
        }
        if state.is_suspected(primary) {
            return Some(PrimaryFault::Suspected);
        }
        if !state.is_responsive(primary) {
            repair.epoch.stalled_since = None;
            return None;
        }
        let timing = &state.options.timing;
        let stalled_for = state.now.since(*repair.epoch.stalled_since.get_or_insert(state.now));
        if stalled_for > timing.resign.scaled(1 << repair.stalled_epochs, 1) {
            return Some(PrimaryFault::Stalled);
        }
        // The primary may have missed its configuration.
        if let Some(link) = state.link_to(primary, set).filter(|_| stalled_for > timing.suspect)
            && repair.epoch.resend_configuration.allow(state.now, timing.retry)
        {
            batch.add_configuration(link, set);
        }
        None
    }

    /// Probes the live secondaries, and promotes the best one once enough of them have replied.
    fn choose_successor(
        &mut self,
        cx: &mut MetaContext,
        failover: &Failover,
        candidates: &[Member],
        batch: &mut MessageBatch,
    ) {
        let state = cx.state();
        let probe = |&member: &Member| Some((member, self.probe(state, failover, member, batch)?));
        let replies: Vec<_> = candidates.iter().filter_map(probe).collect();
        let is_unproven = matches!(failover.fault, PrimaryFault::Suspected | PrimaryFault::Stalled);
        if is_unproven
            && replies.iter().any(|(_, report)| report.lease_may_be_held)
            && !cut_off::is_replaced(state, failover.set, failover.configuration.primary)
        {
            return;
        }
        let expected = candidates.iter().filter(|&&it| !state.is_suspected(it)).count();
        let received = replies.iter().filter(|&&(it, _)| !state.is_suspected(it)).count();
        let has_timed_out = failover.elapsed >= state.options.timing.suspect;
        if !has_timed_out && (expected == 0 || received < expected) {
            return;
        }
        let epoch = failover.configuration.epoch;
        let target = state.ledger.target(failover.set);
        let would_remove_data =
            matches!(failover.fault, PrimaryFault::Suspected | PrimaryFault::DiskStalled)
                || failover.configuration.members().any(|it| state.may_return(it));
        // A member without a complete copy reports epoch 0.
        let eligible = replies.iter().filter(|(_, it)| it.epoch > Epoch(0) || !would_remove_data);
        match eligible.max_by_key(|(member, report)| rank(epoch, target, *member, report)) {
            Some(&(member, _)) => self.promote(cx, failover, member),
            None => self.reinstate(cx, failover),
        }
    }

    /// All secondaries are dead. If the primary is dead too, the key set waits for members whose
    /// data may return. If there are none, only an ex-member with all writes can prevent its loss.
    fn fail_over_without_secondaries(
        &mut self,
        cx: &mut MetaContext,
        failover: &Failover,
        batch: &mut MessageBatch,
    ) {
        let Failover { set, ref configuration, fault, elapsed } = *failover;
        if fault != PrimaryFault::Dead {
            return self.reinstate(cx, failover);
        }
        if planted(Mutant::LearnerPromoted)
            && let Some(learner) = any_learner(cx.state(), set)
        {
            self.install(cx, set, learner, Vec::new());
            return;
        }
        if configuration.members().any(|it| cx.state().may_return(it)) {
            return;
        }
        let ex_member = cx.ledger.set(set).and_then(|row| row.ex_member);
        let Some((member, required)) = ex_member.filter(|it| !cx.ledger.is_dead(it.0)) else {
            return self.mark_lost(cx, set);
        };
        let Some(report) = self.probe(cx.state(), failover, member, batch) else { return };
        // Even an empty key set needs a complete copy, which a later resync may have replaced.
        if report.epoch > Epoch(0) && report.last_op >= required {
            recovery::record(cx, configuration.primary, set, FailedMemberRole::Primary);
            let epoch = self.install(cx, set, member, Vec::new()).epoch;
            cx.outbox.log(MetaEvent::Promoted { set, epoch, primary: member });
        } else if elapsed >= EX_MEMBER_TIMEOUT {
            // No replica can send the missing writes, and only a lost key set can be recovered.
            self.mark_lost(cx, set);
        }
    }

    /// There is no successor: gives a resigned or stalled primary a new epoch, if its server is up.
    fn reinstate(&mut self, cx: &mut MetaContext, failover: &Failover) {
        let primary = failover.configuration.primary;
        let is_alive = !matches!(failover.fault, PrimaryFault::Dead | PrimaryFault::Suspected);
        if is_alive && cx.state().is_up(primary) {
            self.promote(cx, failover, primary);
        }
    }

    /// Installs `primary`. The old primary stays as a secondary if it is known to be alive.
    fn promote(&mut self, cx: &mut MetaContext, failover: &Failover, primary: Member) {
        let Failover { set, ref configuration, fault, .. } = *failover;
        let state = cx.state();
        let old = configuration.primary;
        let old_stays = match fault {
            // A resignation is a sign of life, even if the heartbeats do not arrive.
            PrimaryFault::Resigned => state.is_up(old) || state.link_to(old, set).is_some(),
            PrimaryFault::Stalled => state.is_up(old),
            PrimaryFault::Suspected => {
                cut_off::is_replaced(state, set, old) && self.is_primary_vouched_for(state, set)
            }
            // The successor could not open before that disk responds.
            PrimaryFault::DiskStalled => primary == old,
            PrimaryFault::Dead => false,
        };
        // A reinstated primary that reports no role may have no complete copy.
        let is_unproven = primary == old && state.report(old, set).is_none();
        let mut secondaries = Vec::new();
        for member in configuration.members().filter(|&member| member != primary) {
            let is_needed = is_unproven && cx.state().may_return(member);
            let stays =
                if member == old { old_stays } else { is_needed || !cx.ledger.is_dead(member) };
            if stays {
                secondaries.push(member);
            } else {
                recovery::record(cx, member, set, FailedMemberRole::of(member, configuration));
            }
        }
        let epoch = self.install(cx, set, primary, secondaries).epoch;
        let repair = self.set_mut(set);
        if fault == PrimaryFault::Stalled {
            repair.stalled_epochs = (repair.stalled_epochs + 1).min(STALLED_EPOCHS_MAX);
        }
        if matches!(fault, PrimaryFault::Suspected | PrimaryFault::Stalled) {
            repair.deposed.insert(old);
        }
        // A primary does not wait for its own leases, and may never open the key set.
        repair.deposed.remove(&primary);
        if old_stays {
            repair.resume_after = cx.now + RESUME_BACKOFF;
        }
        cx.outbox.log(MetaEvent::Promoted { set, epoch, primary });
    }

    /// Probes `member` if a probe is due, and returns its recent reply.
    fn probe(
        &mut self,
        state: ClusterStateRef,
        failover: &Failover,
        member: Member,
        batch: &mut MessageBatch,
    ) -> Option<ProbeReport> {
        let Failover { set, ref configuration, .. } = *failover;
        let probes = &mut self.epoch_mut(set).probes;
        let timing = &state.options.timing;
        if let Some(link) = state.link_to(member, set) {
            let query = probes.entry(member).or_default();
            if query.send_if_due(state.now, batch.query_id(link), timing.heartbeat, timing) {
                let header = BatchHeader::Probe { link, suspect: configuration.primary };
                batch.add(header, set, configuration.epoch);
            }
        }
        probes.get(&member)?.reply(state.now, timing)
    }

    /// Stores the replies of `member` to a probe. Returns whether any was expected.
    pub(crate) fn on_probe_reply(
        &mut self,
        state: ClusterStateRef,
        member: Member,
        id: QueryAttemptId,
        reports: &[ProbeReport],
    ) -> bool {
        let mut is_expected = false;
        for &report in reports {
            let Some(repair) = self.sets.get_mut(usize::from(report.set.0)) else { continue };
            let Some(query) = repair.epoch.probes.get_mut(&member) else { continue };
            if query.expects(state.now, id, &state.options.timing) {
                query.set_reply(state.now, report);
                is_expected = true;
            }
        }
        is_expected
    }

    /// Records the cause of a resignation that follows.
    pub(crate) fn on_disk_stalled(&mut self, state: ClusterStateRef, resignation: Resignation) {
        let Resignation { set, epoch, member } = resignation;
        if state
            .ledger
            .configuration(set)
            .is_some_and(|it| (it.epoch, it.primary) == (epoch, member))
        {
            self.epoch_mut(set).has_stalled_disk = true;
        }
    }

    /// Records and broadcasts a primary's statement that it has stopped serving an epoch. Any
    /// server may relay it. Returns whether it concerns the current epoch.
    pub(crate) fn on_resigned(
        &mut self,
        cx: &mut MetaContext,
        agenda: &mut ReconcileQueue,
        resignation: Resignation,
    ) -> bool {
        let Resignation { set, epoch, member } = resignation;
        let Some(configuration) = cx.ledger.configuration(set) else { return false };
        let repair = self.set_mut(set);
        let is_current = epoch == configuration.epoch && member == configuration.primary;
        let is_plausible = is_current || epoch < configuration.epoch;
        if !is_plausible || repair.resignations.contains(&resignation) {
            return false;
        }
        repair.epoch.has_resigned |= is_current;
        agenda.add(set);
        if repair.resignations.len() >= RESIGNATIONS_MAX {
            repair.resignations.remove(0);
        }
        repair.resignations.push(resignation);
        cx.outbox.view_delta().resigned.push(resignation);
        is_current
    }

    /// The latest resignations in all key sets.
    pub(crate) fn resignations(&self) -> impl Iterator<Item = Resignation> {
        self.sets.iter().flat_map(|it| &it.resignations).copied()
    }
}

/// The order of preference among successors: the longest log, then the position in the target.
fn rank(
    epoch: Epoch,
    target: &[ServerId],
    member: Member,
    report: &ProbeReport,
) -> (bool, Epoch, Op, Reverse<usize>) {
    let position = target.iter().position(|&it| it == member.server).unwrap_or(target.len());
    (report.epoch == epoch, report.last_epoch, report.last_op, Reverse(position))
}

/// Only for a planted bug: a learner's replica must never count.
fn any_learner(state: ClusterStateRef, set: KeySet) -> Option<Member> {
    let mut available = state.ledger.server_ids().filter_map(|id| state.available(id));
    available.find(|&it| learners::is_learning(state, it, set))
}
