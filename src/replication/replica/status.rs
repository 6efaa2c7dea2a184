//! Read-only queries about a replica, for its worker, the metaserver, metrics and the simulator.

use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::message::{
    KeySetSeal, LogEnd, ProbeReport, ReplicaActivity, ReplicaHeartbeat, ReplicaStateReport, ToMeta,
    WriteStatus,
};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{
    Configuration, Epoch, Expiry, KeySet, LinkId, Member, Origin, Position, Revision,
};
use tandem_protocol::view::View;

use super::context::MemoryUsage;
use super::primary::Primary;
use super::state::WatchHistoryPart;
use super::state::log::ReplicaLog;
use super::{Replica, ReplicaRole};
use crate::dedup::DedupTable;
use crate::recovered_replica::RecoveredReplica;
use crate::stats::TransactionStats;

impl Replica {
    #[must_use]
    pub fn set(&self) -> KeySet {
        self.state.set
    }

    /// The newest configuration that this replica has learned.
    #[must_use]
    pub fn configuration(&self) -> Option<&Configuration> {
        self.state.configuration.as_ref()
    }

    /// The epoch of the newest configuration.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.state.epoch()
    }

    /// The position of the commit point.
    #[must_use]
    pub fn position(&self) -> Position {
        self.state.position()
    }

    #[must_use]
    pub fn log(&self) -> &ReplicaLog {
        &self.state.log
    }

    #[must_use]
    pub fn dedup(&self) -> &DedupTable {
        &self.state.dedup
    }

    #[must_use]
    pub fn is_primary(&self) -> bool {
        matches!(self.role, ReplicaRole::Primary(_))
    }

    #[must_use]
    pub fn is_secondary(&self) -> bool {
        matches!(self.role, ReplicaRole::Secondary(_))
    }

    #[must_use]
    pub fn is_learner(&self) -> bool {
        matches!(self.role, ReplicaRole::Learner(_))
    }

    /// Whether this is an incomplete learner that is still connected to its primary.
    pub(crate) fn expects_chunks(&self) -> bool {
        let ReplicaRole::Learner(learner) = &self.role else { return false };
        !learner.is_complete() && learner.upstream.link().is_some()
    }

    /// Whether the key set depends on this replica: it is primary, secondary or sealed.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.is_primary() || self.is_secondary() || self.state.sealed_for.is_some()
    }

    /// Whether the write `origin` is being evaluated, is in the window, or has a recorded outcome
    /// or reply.
    #[must_use]
    pub fn has_logged(&self, origin: &Origin) -> bool {
        let is_write = |it: Origin| (it.session, it.number) == (origin.session, origin.number);
        self.state.dedup.contains(origin)
            || self.state.outcomes.get(origin).is_some()
            || self.log().window().any(|entry| entry.origin.is_some_and(is_write))
            || self.suspended_writes().any(|it| is_write(it.origin))
    }

    /// The state that a restart would recover if all pending store effects were durable.
    #[must_use]
    pub fn recovered_replica(&self) -> RecoveredReplica {
        self.state.snapshot()
    }

    /// The end of the log, if this replica holds a complete copy. Reported for lost key sets.
    #[must_use]
    pub fn stale_log_end(&self) -> Option<LogEnd> {
        let set = self.set();
        let log = self.log();
        self.state.is_complete().then(|| LogEnd {
            set,
            epoch: log.last_epoch(),
            op: log.prepared(),
        })
    }

    /// Whether the key set is lost, and this replica has a snapshot of its stale copy (rule 12).
    pub(crate) fn needs_restore(&self, view: &View) -> bool {
        self.state.needs_restore(view)
    }

    /// Loads the fields that most inputs need into the CPU cache. The result has no meaning.
    #[must_use]
    pub fn prefetch(&self) -> u64 {
        let accepted = match &self.role {
            ReplicaRole::Primary(primary) => primary.prefetch(),
            ReplicaRole::Secondary(secondary) => secondary.upstream.accepted().0,
            ReplicaRole::Learner(_) | ReplicaRole::Unassigned => 0,
        };
        let first = self.log().window().next().map_or(0, |entry| entry.op.0);
        accepted.wrapping_add(first).wrapping_add(self.log().committed().0)
    }

    /// What the requests and tasks of a primary wait for.
    #[must_use]
    pub fn waits(&self) -> Vec<super::Wait> {
        self.role.as_primary().map(Primary::waits).unwrap_or_default()
    }

    /// The memory of a primary's uploads, parts and reservations (rules 61 and 62).
    #[must_use]
    #[inline]
    pub fn large_transaction_bytes(&self) -> usize {
        self.role.as_primary().map_or(0, Primary::large_transaction_bytes)
    }

    #[inline]
    pub(crate) fn memory(&self) -> MemoryUsage {
        let large_writes = self.log().large_bytes();
        let small_writes = self.log().window_bytes() - large_writes;
        let (primary_writes, queued) =
            self.role.as_primary().map_or((0, 0), |it| (small_writes, it.queued_bytes()));
        let watch_history = self.state.watch.as_ref().map_or(0, |it| it.bytes());
        let large_transactions = self.large_transaction_bytes();
        MemoryUsage {
            small_writes,
            large_writes,
            primary_writes,
            queued,
            watch_history,
            namespace_history: self.state.watch.as_ref().map_or(0, |it| it.namespaces.bytes()),
            large_transactions,
            claimed_space: self.state.claimed_bytes(),
            plain_writes: self.log().plain_bytes(),
        }
    }

    /// The commit time of the changes that `evict_watch_history` would remove.
    pub(crate) fn oldest_watch_history(&self, part: WatchHistoryPart) -> Option<Time> {
        self.state.watch.as_ref()?.oldest(part)
    }

    /// The size of each namespace's separate history.
    pub(crate) fn namespace_histories(&self) -> impl Iterator<Item = (NamespacePrefix, usize)> {
        self.state.watch.iter().flat_map(|watch| watch.namespaces.sizes())
    }

    /// The part of the watch history that holds notifications.
    pub(crate) fn notification_bytes(&self) -> usize {
        self.state.watch.as_ref().map_or(0, |it| it.notification_bytes())
    }

    /// Whether every client request has been answered.
    pub(crate) fn is_drained(&self) -> bool {
        match &self.role {
            ReplicaRole::Primary(primary) => primary.is_drained(),
            ReplicaRole::Secondary(secondary) => secondary.reads.is_empty(),
            ReplicaRole::Learner(_) | ReplicaRole::Unassigned => true,
        }
    }

    /// Whether housekeeping has nothing urgent to do until the TTL clock reaches `until`.
    pub(crate) fn is_quiescent(&self, until: Expiry) -> bool {
        let is_settled = match &self.role {
            ReplicaRole::Primary(primary) => primary.is_quiescent(&self.state, until),
            ReplicaRole::Secondary(_) | ReplicaRole::Unassigned => true,
            ReplicaRole::Learner(_) => false,
        };
        is_settled
            && self.is_drained()
            && (self.integrity.is_idle(&self.state) || !self.is_member())
    }

    /// Whether this replica keeps a watch history.
    pub(crate) fn is_watched(&self) -> bool {
        self.state.watch.is_some()
    }
}

/// Queries that only a primary answers.
impl Replica {
    /// The commit point of an open primary, which a client needs for its first write.
    #[must_use]
    pub fn base(&self) -> Option<Revision> {
        self.role.as_primary()?.is_open().then(|| self.position().revision())
    }

    /// Whether this replica is an open primary that holds all required leases at `now`.
    #[must_use]
    pub fn serves_reads(&self, now: Time, timing: &Timing) -> bool {
        self.role.as_primary().is_some_and(|it| it.serves_reads(now, timing))
    }

    /// When the first required lease expires. `None` if one was never granted, or none is required.
    #[must_use]
    pub fn leased_until(&self, lease: Span) -> Option<Time> {
        self.role.as_primary()?.leased_until(lease)
    }

    /// The number of requests that wait for admission.
    #[must_use]
    pub fn queued(&self) -> usize {
        self.role.as_primary().map_or(0, Primary::queued)
    }

    pub(crate) fn add_stats(&self, now: Time, stats: &mut TransactionStats) {
        if let Some(primary) = self.role.as_primary() {
            primary.add_stats(now, stats);
        }
    }

    /// The number of watch requests that wait at this primary.
    #[must_use]
    pub fn waiting_watches(&self) -> usize {
        self.role.as_primary().map_or(0, Primary::waiting_watches)
    }

    /// The learner that this primary has proposed as a member, while the outcome is unknown.
    #[must_use]
    pub fn proposed(&self) -> Option<Member> {
        self.role.as_primary()?.proposed()
    }

    /// The followers that this primary needs links to.
    pub(crate) fn followers(&self) -> impl Iterator<Item = Member> + '_ {
        self.role.as_primary().into_iter().flat_map(Primary::followers)
    }

    /// The links to the followers whose leases are at least `age` old.
    pub(crate) fn leases_older_than(
        &self,
        now: Time,
        age: Span,
    ) -> impl Iterator<Item = LinkId> + '_ {
        self.role.as_primary().into_iter().flat_map(move |it| it.leases_older_than(now, age))
    }

    /// The learners of a primary, and when each last stored a chunk of its current attempt.
    pub(crate) fn resyncing_learners(
        &self,
        includes_idle: bool,
    ) -> impl Iterator<Item = (Member, Option<Time>)> {
        let resyncs = self.role.as_primary().into_iter().flat_map(Primary::resyncs);
        resyncs
            .filter(move |(_, resync)| includes_idle || resync.is_started())
            .map(|(learner, resync)| (learner, resync.last_stored()))
    }

    /// The status of the write that was acknowledged at position `write`. This is a read, so the
    /// result is `None` unless this replica serves reads.
    pub(crate) fn write_status(
        &self,
        now: Time,
        timing: &Timing,
        write: Position,
    ) -> Option<WriteStatus> {
        self.serves_reads(now, timing).then(|| self.state.write_status(write))
    }
}

/// Reports to the metaserver.
impl Replica {
    /// This replica's entry in the heartbeat, if it has a role.
    #[must_use]
    pub fn report(&self, now: Time, timing: &Timing) -> Option<ReplicaHeartbeat> {
        let activity = match &self.role {
            ReplicaRole::Primary(primary) => primary.activity(now, timing),
            ReplicaRole::Secondary(_) => ReplicaActivity::Secondary,
            ReplicaRole::Learner(learner) => {
                ReplicaActivity::Learner { complete: learner.is_complete() }
            }
            ReplicaRole::Unassigned => return None,
        };
        let committed = self.log().committed();
        let prepared = self.log().prepared();
        Some(ReplicaHeartbeat {
            set: self.set(),
            epoch: self.epoch(),
            activity,
            committed,
            prepared,
        })
    }

    /// Whether `suspect` may still hold a lease from this replica, and how far its log reaches.
    pub(crate) fn probe(&self, now: Time, suspect: Member) -> ProbeReport {
        let (last_epoch, last_op) =
            self.stale_log_end().map(|it| (it.epoch, it.op)).unwrap_or_default();
        let hears = self.state.promises.hears(suspect, now);
        ProbeReport {
            set: self.set(),
            epoch: if self.state.is_complete() { self.epoch() } else { Epoch(0) },
            lease_may_be_held: hears,
            last_epoch,
            last_op,
        }
    }

    /// The report for a metaserver that rebuilds its state.
    pub(crate) fn state_report(&self, now: Time, timing: &Timing) -> ReplicaStateReport {
        ReplicaStateReport {
            set: self.set(),
            activity: self.report(now, timing).map(|it| it.activity),
            is_complete: self.state.is_complete(),
            proposed: self.proposed(),
        }
    }

    /// The report of this replica's seal, once that is durable.
    pub(crate) fn seal_report(&self) -> Option<ToMeta> {
        self.state.seal_report()
    }

    /// The report of a stale replica that `keep_for` has moved past the loss epoch of `lost`.
    pub(crate) fn kept_report(&self, lost: &Configuration) -> Option<ToMeta> {
        let seal = KeySetSeal {
            set: self.set(),
            epoch: self.epoch(),
            loss_epoch: self.state.loss_epoch(),
        };
        let is_kept = seal.epoch == lost.epoch && seal.loss_epoch > lost.loss_epoch;
        is_kept.then_some(ToMeta::StaleReplicaLossEpoch(seal))
    }
}
