//! The state of a replica that outlasts roles and epochs.
//!
//! The tables here change only when an entry commits, so
//! every replica derives the same tables from the log, and any member can take over as primary.

mod changed_keys;
mod copy;
mod deletes;
mod intent_space;
pub mod log;
mod persistence;
mod resident;
mod resync_snapshot;
mod watch;
mod watch_history;

pub use changed_keys::ChangedKeyTracker;
pub use intent_space::{CLAIMING_INTENT_BYTES_MIN, INTENT_COPIES};
pub use watch::{RETENTION, WatchHistoryPart, WatchInterest, WatchPage, WatchState};

use std::rc::Rc;

use tandem_protocol::damage::DamagedRanges;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{Outcome, PeerMessage, Refusal, Reply, WriteStatus};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::StoredValue;
use tandem_protocol::time::Time;
use tandem_protocol::types::{
    Configuration, Epoch, Expiry, Key, KeyChange, KeySet, LinkId, LossEpoch, Member, Op, Position,
    ReplicationLogEntry, RequestHandle, Revision,
};

use self::deletes::RecentDeletes;
use self::log::ReplicaLog;
use self::persistence::PersistentStateTracker;
use self::resident::ResidentRows;
use self::resync_snapshot::ResyncSnapshot;
use super::ReplicaContext;
use super::explore::ModelAssumptions;
use crate::dedup::DedupTable;
use crate::effect::StoreEffect;
use crate::expiries::ExpiryIndex;
use crate::lease::LeasePromises;
use crate::outcomes::OutcomeTable;
use crate::partial_copy::PartialCopy;

/// The role-independent state of a replica.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct ReplicaState {
    pub set: KeySet,
    /// The newest configuration that this replica has learned.
    pub configuration: Option<Configuration>,
    pub log: ReplicaLog,
    pub dedup: DedupTable,
    pub outcomes: OutcomeTable,
    pub resident: ResidentRows,
    /// The deadlines of format 1.
    pub expiries: ExpiryIndex,
    deletes: RecentDeletes,
    /// The ranges whose rows the store has lost (rule 76).
    pub damage: DamagedRanges,
    /// Present while a range is being fetched from another member.
    pub changed_keys: Option<Box<ChangedKeyTracker>>,
    /// Present while the key set is watched.
    pub watch: Option<Box<WatchState>>,
    pub promises: LeasePromises,
    /// The replica is a complete copy once its log reaches this op. `None` during a resync.
    pub complete_at: Option<Op>,
    /// Empty while `complete_at` is set.
    pub partial: PartialCopy,
    /// The last complete state of an incomplete copy (rule 12).
    resync_snapshot: Option<Box<ResyncSnapshot>>,
    /// Deletes leave tombstones during a resync, so that they mask older chunks.
    keeps_tombstones: bool,
    /// The replica has restarted from disk, and has not learned the newest configuration yet.
    pub is_recovering: bool,
    /// The loss epoch in which this replica keeps its data, while it is sealed (rule 31).
    pub sealed_for: Option<LossEpoch>,
    persistence: PersistentStateTracker,
    /// The replica is listed in `PendingWork::dirty`.
    pub is_dirty: bool,
}

/// A stored value and its revision, or `None` if the key does not exist.
pub type ValueIfPresent = Option<StoredValue>;

impl ReplicaState {
    pub fn new(set: KeySet) -> ReplicaState {
        ReplicaState {
            set,
            configuration: None,
            log: ReplicaLog::default(),
            dedup: DedupTable::default(),
            outcomes: OutcomeTable::default(),
            resident: ResidentRows::default(),
            expiries: ExpiryIndex::default(),
            deletes: RecentDeletes::default(),
            damage: DamagedRanges::default(),
            changed_keys: None,
            watch: None,
            promises: LeasePromises::default(),
            complete_at: None,
            partial: PartialCopy::default(),
            resync_snapshot: None,
            keeps_tombstones: false,
            is_recovering: false,
            sealed_for: None,
            persistence: PersistentStateTracker::default(),
            is_dirty: false,
        }
    }

    pub fn epoch(&self) -> Epoch {
        self.configuration.as_ref().map_or(Epoch(0), |it| it.epoch)
    }

    pub fn loss_epoch(&self) -> LossEpoch {
        self.configuration.as_ref().map_or(LossEpoch(0), |it| it.loss_epoch)
    }

    /// The position of the commit point.
    pub fn position(&self) -> Position {
        self.position_at(self.log.committed())
    }

    /// The position of `op` in the current epoch.
    pub fn position_at(&self, op: Op) -> Position {
        Position { loss_epoch: self.loss_epoch(), epoch: self.epoch(), op }
    }

    /// The position of a read that started at the commit point `started_at`, and found a value with
    /// `revision`. A slow store may return a later write. The ops of earlier loss epochs are not
    /// comparable, because a recovered replica may have a shorter log.
    #[inline]
    pub fn position_of_read(&self, started_at: Op, revision: Revision) -> Position {
        self.position_at(self.revision_at(started_at).max(revision).op)
    }

    pub fn revision_at(&self, op: Op) -> Revision {
        Revision { loss_epoch: self.loss_epoch(), op }
    }

    pub fn primary(&self) -> Option<Member> {
        self.configuration.as_ref().map(|it| it.primary)
    }

    /// Whether `epoch` is the current epoch, and `member` is its primary.
    pub fn is_led_by(&self, member: Member, epoch: Epoch) -> bool {
        epoch == self.epoch() && self.primary() == Some(member)
    }

    pub fn is_member(&self, member: Member) -> bool {
        self.configuration.as_ref().is_some_and(|it| it.contains(member))
    }

    pub fn member_count(&self) -> usize {
        self.configuration.as_ref().map_or(0, Configuration::copies)
    }

    /// Replies with an outcome that needs no entry.
    pub fn reply_executed(
        &self,
        ctx: &mut ReplicaContext<'_>,
        to: RequestHandle,
        outcome: Outcome,
    ) {
        ctx.reply(to, Reply::Executed { position: self.position(), outcome });
    }

    /// Whether there are too few members to accept writes (rule 12).
    pub fn is_below_write_floor(&self, limits: &ServerLimits) -> bool {
        self.member_count() < usize::from(limits.min_write_copies)
    }

    /// Schedules a flush at the end of this batch of inputs.
    pub fn mark_dirty(&mut self, ctx: &mut ReplicaContext<'_>) {
        if !self.is_dirty {
            self.is_dirty = true;
            ctx.pending.dirty.push(self.set);
        }
    }

    /// Sends the newest configuration to a peer that does not know it.
    pub fn fence(&self, ctx: &mut ReplicaContext<'_>, link: LinkId) {
        if let Some(configuration) = self.configuration.clone() {
            ctx.send(link, self.set, PeerMessage::Fenced { set: self.set, configuration });
        }
    }

    /// Fences the sender of a message if the message's `epoch` is stale.
    pub fn fence_if_stale(&self, ctx: &mut ReplicaContext<'_>, link: LinkId, epoch: Epoch) {
        if epoch < self.epoch() {
            self.fence(ctx, link);
        }
    }

    /// Refuses a request, and points its client to the primary.
    pub fn redirect(&self, ctx: &mut ReplicaContext<'_>, handle: RequestHandle) {
        ctx.refuse(handle, Refusal::NotPrimary { configuration: self.configuration.clone() });
    }

    /// Drops the promises that have expired, and those to primaries that are proven dead.
    pub fn release_promises(&mut self, ctx: &ReplicaContext<'_>) {
        self.promises.release(ctx.now, |member| member != ctx.me && ctx.view.is_dead(member));
    }

    /// Commits the next entry: records it in all tables, and applies it to the store.
    pub fn commit_next(&mut self, ctx: &mut ReplicaContext<'_>) -> Option<Rc<ReplicationLogEntry>> {
        let window_bytes = self.log.window_bytes();
        let entry = self.log.commit_next()?;
        let revision = self.revision_at(entry.op);
        self.dedup.record(&entry, revision.loss_epoch, ctx.limits.into());
        self.outcomes.record(&entry, revision.loss_epoch, ctx.now);
        if entry.outcome().is_some() {
            self.expire_outcomes(ctx);
        }
        let intent_bytes = self.resident.intent_bytes();
        self.resident.record(&entry, revision);
        match intent_space::written_bytes(&entry, intent_bytes, self.resident.intent_bytes()) {
            0 => {
                ctx.counters.written_plain_bytes += (window_bytes - self.log.window_bytes()) as u64
            }
            bytes => ctx.counters.written_intent_bytes += bytes as u64,
        }
        self.expiries.record(&entry);
        self.deletes.record(&entry, ctx.limits.recent_deletes_max / ctx.view.sets.len().max(1));
        self.changed_keys.take_if(|changed| !changed.record(&entry));
        if let Some(watch) = &mut self.watch {
            watch.record(ctx, &entry);
        }
        ctx.effect(StoreEffect::Apply {
            set: self.set,
            revision,
            entry: entry.clone(),
            keep_tombstone: self.keeps_tombstones && !planted(Mutant::CopyResurrects),
        });
        Some(entry)
    }

    pub fn expire_outcomes(&mut self, ctx: &ReplicaContext<'_>) {
        self.outcomes.expire(ctx.now, self.log.outcome_bytes(), ctx.limits);
    }

    /// The row that a change in the entry `op` leaves.
    pub fn stored_value(&self, op: Op, change: KeyChange<'_>) -> ValueIfPresent {
        let revision = self.revision_at(op);
        let expiration = change.expiration;
        change.value.map(|value| StoredValue {
            value: value.clone(),
            revision,
            expiration,
            kind: change.kind,
        })
    }

    /// The expiry of the newest value of `key`, whether or not that is committed.
    pub fn latest_expiry(&self, key: &[u8]) -> Option<Expiry> {
        match self.log.last_change(key) {
            Some((_, change)) => change.expiry,
            None => self.expiries.of(key),
        }
    }

    /// Whether it is certain that no committed write after `since` deleted `key`.
    pub fn is_undeleted_since(&self, key: &Key, since: Revision) -> bool {
        since.loss_epoch == self.loss_epoch()
            && self.deletes.excludes(key, since.op, self.log.committed())
    }

    /// Whether the write that was acknowledged at position `write` is in this log (rule 20).
    pub fn write_status(&self, write: Position) -> WriteStatus {
        if write.loss_epoch != self.loss_epoch() {
            return WriteStatus::Unknown;
        }
        if write.op > self.log.prepared() {
            return WriteStatus::Lost;
        }
        match self.log.id_of(write.op) {
            None => WriteStatus::Unknown,
            Some(id) if id.epoch != write.epoch => WriteStatus::Lost,
            Some(_) if write.op > self.log.committed() => WriteStatus::Pending,
            Some(_) => WriteStatus::Kept,
        }
    }

    /// State-space reduction: see `explore`.
    pub fn canonicalize(&mut self, now: Time, explored: ModelAssumptions) {
        // Every decision about promises first drops those that have expired.
        self.promises.release(now, |_| false);
        self.persistence.canonicalize();
        // No model recovers a lost key set, and a snapshot may be released at any time.
        self.resync_snapshot = None;
        if !explored.questions {
            self.promises.forget_heard();
        }
    }
}

/// The remaining TTL of a key. It is at least 1 ms until the delete of the key commits.
pub fn remaining_ttl_ms(expiry: Expiry, now: Expiry) -> u64 {
    expiry.0.saturating_sub(now.0).max(1)
}

#[cfg(test)]
mod tests {
    //! Goal: the position of a read covers a later write, but never passes the log.
    //! Method: values from the current loss epoch and from an earlier one.

    use super::*;
    use crate::worker::harness::{SET, configuration};

    #[test]
    fn only_the_current_loss_epoch_advances_the_position_of_a_read() {
        let mut state = ReplicaState::new(SET);
        state.configuration =
            Some(Configuration { loss_epoch: LossEpoch(1), ..configuration(2, 1, &[]) });
        let read = |loss_epoch, op| {
            let revision = Revision { loss_epoch: LossEpoch(loss_epoch), op: Op(op) };
            state.position_of_read(Op(5), revision).op
        };
        assert_eq!([read(1, 4), read(1, 7), read(0, 7)], [5, 7, 5].map(Op));
    }
}
