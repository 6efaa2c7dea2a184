//! Learners: the copy mechanism that copy-primary and copy-secondary share.
//!
//! ```text
//!   a target server is not a member --> queued --> `Copy` to the primary, retried with backoff
//!     --> the learner catches up --> the primary requests `Add` --> the learner is a member
//! ```
//!
//! A key set has at most one learner, and a learner receives at most `copies_max` key sets at a
//! time. The two steps decide which queued copies start. A learner that makes no progress costs
//! messages, but never an epoch. `progress` has its deadline.

use std::collections::BTreeMap;

use tandem_protocol::message::ReplicaActivity;
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, Member, RecoveryId, ServerId};

use super::batch::{BatchHeader, MessageBatch};
use super::links::ServerPair;
use super::{Repair, copy_secondary, recovery};
use crate::context::{ClusterStateRef, MetaContext};
use crate::placement::Placement;
use crate::retry::RetriedCommand;
use crate::scheduler::ReconcileQueue;
use crate::state::Ledger;

/// How long a stopping server waits for a learner that is down. It exits 5 s after that, within the
/// ten seconds that container runtimes allow.
const STOP_DOWNTIME_MAX: Span = Span::from_millis(4_000);

/// Why a key set wants a learner, the most urgent reason first.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
enum LearnerPurpose {
    RepairDamage,
    Rejoin,
    ReachTarget,
}

/// The copies that wait to start in the current pass.
#[derive(Debug, Default)]
pub(super) struct ReplicaCopyQueue {
    /// Each key set with its learner, in ascending order.
    waiting: Vec<(KeySet, Member)>,
    /// The number of copies in progress to each learner.
    active: BTreeMap<Member, usize>,
}

impl ReplicaCopyQueue {
    /// Dequeues the `selected` key sets, and returns those whose learner has a free slot.
    pub(super) fn take(
        &mut self,
        limit: usize,
        selected: impl Fn(KeySet) -> bool,
    ) -> Vec<(KeySet, Member)> {
        let mut copies: Vec<_> = self.waiting.extract_if(.., |it| selected(it.0)).collect();
        copies.retain(|&(_, learner)| {
            let active = self.active.entry(learner).or_default();
            let has_slot = *active < limit;
            *active += usize::from(has_slot);
            has_slot
        });
        copies
    }
}

impl Repair {
    /// Cancels obsolete copies, retries the others, and queues the missing ones.
    pub(super) fn review_learners(
        &mut self,
        cx: &mut MetaContext,
        agenda: &ReconcileQueue,
        placement: &Placement,
        batch: &mut MessageBatch,
    ) -> ReplicaCopyQueue {
        let mut queue = ReplicaCopyQueue::default();
        let now = cx.now;
        let timing = &cx.options.timing;
        let mut incoming: BTreeMap<ServerId, u64> = BTreeMap::new();
        for set in agenda.sets() {
            self.check_progress(cx.state(), placement, set);
            self.check_rejoin_deadline(cx.state(), set);
            self.cancel_abandoned_copies(cx.state(), placement, set, batch);
            let learner = self.choose_learner(cx.state(), placement, set, &incoming);
            self.cancel_obsolete_copy(cx.state(), placement, set, learner, batch);
            let Some(learner) = learner else { continue };
            if let Some(size) = placement.usage().size_of(cx.ledger, set) {
                let bytes = incoming.entry(learner.server).or_default();
                *bytes = bytes.saturating_add(size.footprint());
            }
            let is_stalled = self.is_stalled(cx.state(), set, learner);
            let Some(command) = &mut self.epoch_mut(set).copy else {
                queue.waiting.push((set, learner));
                continue;
            };
            // A copy that does not get going must not block the learner's other copies.
            let is_active =
                is_learning(cx.state(), learner, set) || now.since(command.issued) < timing.resign;
            *queue.active.entry(learner).or_default() += usize::from(is_active && !is_stalled);
            if command.retry(now, timing) {
                copy_secondary::ensure_recovery(cx, set, learner);
                send_copy(cx.state(), set, learner, batch);
            }
        }
        queue
    }

    /// Commands the primary of `set` to copy it to `learner`.
    pub(super) fn start_copy(
        &mut self,
        state: ClusterStateRef,
        set: KeySet,
        learner: Member,
        batch: &mut MessageBatch,
    ) {
        self.start_timer(state, set, learner);
        let command = RetriedCommand::new(state.now, learner, &state.options.timing);
        self.epoch_mut(set).copy = Some(command);
        self.epoch_mut(set).learners.entry(learner).or_default().on_copy();
        send_copy(state, set, learner, batch);
    }

    /// The learner that `set` should have now.
    fn choose_learner(
        &self,
        state: ClusterStateRef,
        placement: &Placement,
        set: KeySet,
        incoming: &BTreeMap<ServerId, u64>,
    ) -> Option<Member> {
        let configuration = state.ledger.configuration(set)?;
        if !state.is_serving(set) || self.epoch(set).has_resigned {
            return None;
        }
        let sources = self.possible_sources(state, set).filter_map(|id| state.available(id));
        let rejoining = self.rejoining_servers(state, set).filter_map(|id| state.available(id));
        let wanted = sources
            .map(|it| (it, LearnerPurpose::RepairDamage))
            .chain(rejoining.map(|it| (it, LearnerPurpose::Rejoin)))
            .chain(state.missing_replicas(set).map(|it| (it, LearnerPurpose::ReachTarget)));
        let wanted = wanted.filter(|&(it, _)| !self.lacks_space(state, placement, set, it));
        // A stalled copy must not hold up the key set's other missing replicas: they take turns.
        let current = self.epoch(set).copy.map(|command| command.subject);
        let best = wanted.min_by_key(|&(it, purpose)| {
            let pair = ServerPair::new(configuration.primary.server, it.server);
            (
                self.is_stalled(state, set, it),
                purpose,
                Some(it) != current,
                self.links.last_stall(pair),
            )
        });
        best.map(|(learner, _)| learner).or_else(|| {
            state.needs_substitute(set).then(|| placement.substitute(state, self, set, incoming))?
        })
    }

    /// The server to which a stopping primary is copying `set`, unless that copy has stalled.
    /// Another choice would discard its progress. A new metaserver finds it in the reports.
    pub(crate) fn running_substitute(
        &self,
        state: ClusterStateRef,
        set: KeySet,
    ) -> Option<ServerId> {
        let primary = state.ledger.configuration(set)?.primary.server;
        if !state.ledger.is_leaving(primary) {
            return None;
        }
        let reported = || {
            let listed = state.registry.listed();
            listed.filter_map(|id| state.available(id)).find(|&it| is_learning(state, it, set))
        };
        let learner = self.epoch(set).copy.map(|it| it.subject).or_else(reported)?;
        (!self.is_stalled(state, set, learner)).then_some(learner.server)
    }

    /// Cancels a copy to a learner other than `wanted`. A learner that is still needed and only
    /// suspected keeps its copy. So does a full one, until its deadline. A durable server that is
    /// stopping neither waits for a learner that is down, nor fills a substitute.
    fn cancel_obsolete_copy(
        &mut self,
        state: ClusterStateRef,
        placement: &Placement,
        set: KeySet,
        wanted: Option<Member>,
        batch: &mut MessageBatch,
    ) {
        let copy = self.epoch(set).copy;
        let Some(learner) = copy.map(|it| it.subject).filter(|&it| Some(it) != wanted) else {
            return;
        };
        let ledger = state.ledger;
        let is_stopping =
            ledger.configuration(set).is_some_and(|it| ledger.is_leaving(it.primary.server));
        let may_exit = is_stopping && state.options.durable;
        let is_filled = may_exit && placement.usage().level(learner.server) >= SpaceLevel::High;
        let is_gone = may_exit && state.downtime(learner.server) >= STOP_DOWNTIME_MAX;
        let is_needed = is_stopping && !is_filled || ledger.target(set).contains(&learner.server);
        let may_resume =
            is_needed && !is_gone && ledger.is_live(learner) && !ledger.is_leaving(learner.server);
        if wanted.is_some() || !may_resume || self.ran_out_of_space(state, set, learner) {
            self.epoch_mut(set).copy = None;
            batch.add_for_primary(state, set, |link| BatchHeader::CancelCopy { link, learner });
        }
    }

    /// Whether a primary's request to add `learner` matches an open recovery and a wanted replica.
    pub(super) fn wants_learner(
        &self,
        ledger: &Ledger,
        set: KeySet,
        learner: Member,
        recovery: RecoveryId,
    ) -> bool {
        let planned = Member::placeholder(learner.server);
        let is_wanted = self.epoch(set).copy.is_some_and(|it| it.subject == learner)
            || recovery::invalidated_in(ledger, set).next().is_some_and(|it| it.failed == planned)
            || ledger.target(set).contains(&learner.server);
        is_wanted && recovery::invalidated_in(ledger, set).any(|it| it.id == recovery)
    }

    /// Whether `set` needs no further copy: it is lost, or it has all target replicas and no
    /// substitute is pending.
    pub(super) fn is_copied(&self, state: ClusterStateRef, set: KeySet) -> bool {
        state.ledger.configuration(set).is_none()
            || (state.is_fully_replicated(set) && self.epoch(set).copy.is_none())
    }
}

/// Whether `member` reports that it is a learner of `set`.
pub(super) fn is_learning(state: ClusterStateRef, member: Member, set: KeySet) -> bool {
    state
        .report(member, set)
        .is_some_and(|it| matches!(it.activity, ReplicaActivity::Learner { .. }))
}

fn send_copy(state: ClusterStateRef, set: KeySet, learner: Member, batch: &mut MessageBatch) {
    if let Some(recovery) = recovery::invalidated_in(state.ledger, set).next().map(|it| it.id) {
        batch.add_for_primary(state, set, |link| BatchHeader::Copy { link, recovery, learner });
    }
}
