//! The watch state that every replica of a watched key set keeps (rule 24).
//!
//! Followers keep a history too, so that watches resume after a failover. A new follower records
//! changes from the moment it joins, and the primary backfills the older ones. The histories of a
//! worker's replicas share one memory budget: see `WorkerReplicas::evict_watch_history`.
//!
//! Invariant: the history has no change whose time this replica does not know.

mod arrivals;
mod hold;
mod namespaces;
mod prefixes;
mod transactions;

use std::rc::Rc;

use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::message::ChangeEvent;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::Expiration;
use tandem_protocol::system::{is_index, is_notification};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Epoch, Expiry, Key, KeyChange, LinkId, Op, ReplicationLogEntry};

use self::arrivals::{EntryArrivals, SendTimeEstimator};
use self::hold::CommitHolds;
use self::namespaces::NamespaceHistories;
pub use self::prefixes::WatchInterest;
use self::prefixes::WatchedPrefixes;
use super::ReplicaState;
use super::log::entry_bytes;
use super::watch_history::{CHANGE_BYTES, WatchHistory, WatchHistoryEntry, WatchHistoryPage};
use crate::replica::ReplicaContext;

/// How long a history is kept after the last watch request.
pub const RETENTION: Span = Span::from_millis(600_000);

/// Eviction removes whole blocks. A block is at most this large, and small enough that each key
/// set's share of the budget holds `BLOCKS_MIN` of them.
const BLOCK_BYTES_MAX: usize = 16 << 10;
const BLOCKS_MIN: usize = 32;

/// The state of a replica whose key set is watched.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct WatchState {
    history: WatchHistory,
    pub namespaces: NamespaceHistories,
    /// Backfilled changes that do not connect to `history` yet.
    backfill: Option<WatchHistory>,
    /// The latest page of a backfill. It waits for the `Prepare` that follows it, which shows when
    /// the page was sent.
    page: Option<BackfillPage>,
    arrivals: EntryArrivals,
    send_times: SendTimeEstimator,
    /// When this state is dropped, unless the retention is renewed.
    expires_at: Time,
    /// Whether entries get rows of key events while this replica is primary (rule 56).
    records_key_events: bool,
    pub prefixes: WatchedPrefixes,
    pub timers: WatchTimers,
    pub holds: CommitHolds,
}

/// A page of the primary's history: the changes in the ops `after + 1 ..= through`.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct BackfillPage {
    after: Op,
    through: Op,
    events: Vec<ChangeEvent>,
    /// The time to which the ages and the TTLs of the events refer.
    sent_at: Time,
}

/// What an eviction removes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WatchHistoryPart {
    Everything,
    Notifications,
}

/// When the primary last ran each of its periodic watch tasks.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct WatchTimers {
    pub last_renewal: Time,
    pub last_sweep: Time,
    /// The value of `WorkerCounters::watch_bytes` at the last progress notification.
    pub bytes_at_last_progress: u64,
}

/// Consecutive changes under one prefix.
pub struct WatchPage {
    pub events: Vec<ChangeEvent>,
    /// The page has every matching change up to this op.
    pub through: Op,
}

fn block_bytes(budget: usize, ctx: &ReplicaContext<'_>) -> usize {
    let share = budget / ctx.view.sets.len().max(1);
    BLOCK_BYTES_MAX.min(share / BLOCKS_MIN)
}

fn empty_history(after: Op, ctx: &ReplicaContext<'_>) -> WatchHistory {
    WatchHistory::new(after, block_bytes(ctx.limits.watch_history_bytes_max, ctx))
}

fn empty_namespaces(after: Op, ctx: &ReplicaContext<'_>) -> NamespaceHistories {
    NamespaceHistories::new(after, block_bytes(ctx.limits.namespace_history_bytes_max(), ctx))
}

impl ReplicaState {
    /// Keeps a watch history for the next `duration`.
    pub fn retain_watch_history(&mut self, ctx: &ReplicaContext<'_>, duration: Span) {
        let expires_at = ctx.now + duration.min(RETENTION);
        let epoch = self.epoch();
        let watch = self.watch.get_or_insert_with(|| {
            // An earlier primary may have acknowledged its entries long ago, for example before
            // this replica restarted. The current primary's were uncommitted a moment ago.
            let mut arrivals = EntryArrivals::default();
            for entry in self.log.window() {
                let is_recent = entry.first_epoch == epoch || planted(Mutant::RecoveredEntryDated);
                arrivals.record(entry, is_recent.then_some(ctx.now));
            }
            // No-op entries do not outdate the position of a watcher that was disconnected.
            let mut history = empty_history(self.log.unchanged_since(), ctx);
            history.advance(self.log.committed());
            Box::new(WatchState {
                namespaces: empty_namespaces(history.after(), ctx),
                history,
                backfill: None,
                page: None,
                arrivals,
                send_times: SendTimeEstimator::default(),
                expires_at,
                records_key_events: false,
                holds: CommitHolds::default(),
                prefixes: WatchedPrefixes::default(),
                timers: WatchTimers {
                    last_renewal: ctx.now,
                    last_sweep: ctx.now,
                    bytes_at_last_progress: ctx.counters.watch_bytes,
                },
            })
        });
        watch.expires_at = expires_at;
    }

    /// Records the causes of changes for as long as the key set is watched.
    pub fn record_key_events(&mut self) {
        self.watch.iter_mut().for_each(|watch| watch.records_key_events = true);
    }

    #[inline]
    pub fn records_key_events(&self) -> bool {
        self.watch.as_ref().is_some_and(|watch| watch.records_key_events)
    }

    pub fn watch_interest(&self, now: Time, key: &Key) -> WatchInterest {
        self.watch.as_ref().map_or(WatchInterest::Nobody, |watch| watch.prefixes.interest(now, key))
    }

    /// Drops the watch history if its retention has expired. Returns whether it did.
    pub fn expire_watch_history(&mut self, now: Time) -> bool {
        self.watch.take_if(|watch| watch.expires_at <= now).is_some()
    }

    /// The changes after the op `after` to the keys that `is_wanted`. `None` if some were evicted.
    pub fn watch_page(
        &self,
        ctx: &ReplicaContext<'_>,
        after: Op,
        bytes_max: usize,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Option<WatchPage> {
        let history = &self.watch.as_ref()?.history;
        if after < history.after() && !planted(Mutant::WatchSkipsEvicted) {
            return None;
        }
        Some(self.with_events(ctx, history.page(after, bytes_max, is_wanted)))
    }

    /// Like `watch_page`, from the separate history of `namespace`. It has no values of keys.
    pub fn namespace_page(
        &self,
        ctx: &ReplicaContext<'_>,
        namespace: NamespacePrefix,
        after: Op,
        bytes_max: usize,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Option<WatchPage> {
        let watch = self.watch.as_ref()?;
        let last = watch.history.last();
        let page = watch.namespaces.page(namespace, after, last, bytes_max, is_wanted)?;
        Some(self.with_events(ctx, page))
    }

    fn with_events(&self, ctx: &ReplicaContext<'_>, page: WatchHistoryPage) -> WatchPage {
        let event =
            |WatchHistoryEntry { op, committed_at, key, value, expiry, lease, kind }| ChangeEvent {
                kind,
                key,
                value,
                revision: self.revision_at(op),
                age_ms: u32::try_from(ctx.now.since(committed_at).as_millis()).unwrap_or(u32::MAX),
                ttl_ms: expiry
                    .zip(ctx.clock)
                    .map(|(end, clock)| end.0.saturating_sub(clock.time.0)),
                lease,
            };
        WatchPage { events: page.changes.into_iter().map(event).collect(), through: page.through }
    }
}

impl WatchState {
    pub fn bytes(&self) -> usize {
        self.history.bytes() + self.backfill.as_ref().map_or(0, WatchHistory::bytes)
    }

    pub fn notification_bytes(&self) -> usize {
        self.history.notification_bytes()
    }

    pub fn expires_at(&self) -> Time {
        self.expires_at
    }

    /// The history has every change after this op.
    pub fn start(&self) -> Op {
        self.history.after()
    }

    /// The replica has appended `entries`, which count as received `at`.
    pub fn on_entries_received(&mut self, at: Time, entries: &[Rc<ReplicationLogEntry>]) {
        entries.iter().for_each(|entry| self.arrivals.record(entry, Some(at)));
    }

    /// A learner has appended `entries`, which the primary of `epoch` sent at `sent_at`. An earlier
    /// primary may have acknowledged its own entries long before, so those get no date.
    pub fn on_entries_learned(
        &mut self,
        sent_at: Time,
        epoch: Epoch,
        entries: &[Rc<ReplicationLogEntry>],
    ) {
        for entry in entries {
            self.arrivals.record(entry, (entry.first_epoch == epoch).then_some(sent_at));
        }
    }

    /// The primary of `epoch` has a lease, and is about to commit up to the op `through`.
    pub fn on_leased_commit(&mut self, epoch: Epoch, through: Op) {
        self.arrivals.forget(epoch, through);
    }

    /// A follower has received a `Prepare` that its primary sent at `sent` on its own clock.
    /// Returns that time on the follower's clock.
    pub fn on_prepare(&mut self, now: Time, link: LinkId, sent: Time) -> Time {
        let sent_at = self.send_times.estimate(link, sent, now);
        if let Some(page) = &mut self.page {
            page.sent_at = page.sent_at.min(sent_at);
        }
        sent_at
    }

    /// Records a committed entry.
    pub(super) fn record(&mut self, ctx: &mut ReplicaContext<'_>, entry: &ReplicationLogEntry) {
        assert_eq!(entry.op, self.history.last().next(), "the history follows the log");
        let Some(committed_at) = self.arrivals.on_commit(entry, ctx.now) else {
            // The history starts again after this entry, until a backfill supplies it.
            let older = std::mem::replace(&mut self.history, empty_history(entry.op, ctx));
            self.namespaces = empty_namespaces(entry.op, ctx);
            if older.after() < older.last() {
                self.backfill = Some(older);
            }
            return;
        };
        let changes = entry.changes().filter(|it| !entry.is_no_op() && !is_index(it.key));
        for change in changes.chain(entry.notifications()) {
            self.history.push(entry.op, committed_at, change);
            self.namespaces.push(entry.op, committed_at, change);
        }
        self.history.advance(entry.op);
        ctx.counters.watch_bytes += (CHANGE_BYTES + entry_bytes(entry)) as u64;
    }

    /// Takes a page of the primary's history: the changes in the ops `after + 1 ..= through`.
    pub fn on_backfill(
        &mut self,
        ctx: &ReplicaContext<'_>,
        after: Op,
        through: Op,
        events: Vec<ChangeEvent>,
    ) {
        let page = BackfillPage { after, through, events, sent_at: ctx.now };
        if let Some(previous) = self.page.replace(page) {
            self.add_page(ctx, previous);
        }
    }

    /// Adds the latest page, once a follower has handled its primary's commit point. An older
    /// primary may send the page of an undated entry before that entry's commit.
    pub fn continue_backfill(&mut self, ctx: &ReplicaContext<'_>) {
        let last = self.history.last();
        let is_due = |it: &mut BackfillPage| it.through <= last || !self.arrivals.has_undated(last);
        if let Some(page) = self.page.take_if(is_due) {
            self.add_page(ctx, page);
        }
    }

    fn add_page(&mut self, ctx: &ReplicaContext<'_>, page: BackfillPage) {
        let BackfillPage { after, through, events, sent_at } = page;
        let older = self.backfill.take().filter(|it| it.last() == after);
        if after >= self.history.after() {
            return;
        }
        let mut older = older.unwrap_or_else(|| empty_history(after, ctx));
        let delay_ms = ctx.now.since(sent_at).as_millis();
        for ChangeEvent { key, value, revision, age_ms, ttl_ms, lease, kind } in events {
            // A malformed page is dropped, because the history must have no gap.
            if !(older.last().max(after.next())..=through).contains(&revision.op) {
                return;
            }
            let committed_at = sent_at - Span::from_millis(age_ms.into());
            let ttl_ms = ttl_ms.map(|ttl| ttl.saturating_sub(delay_ms));
            let expiry =
                ttl_ms.zip(ctx.clock).map(|(ttl, clock)| Expiry(clock.time.0.saturating_add(ttl)));
            let expiration = lease.map_or(Expiration::Never, Expiration::WithLease);
            let is_omitted = planted(Mutant::MessagesNotBackfilled) && is_notification(&key);
            if !is_omitted {
                older.push(
                    revision.op,
                    committed_at,
                    KeyChange { key: &key, value: value.as_ref(), expiry, expiration, kind },
                );
            }
        }
        older.advance(through);
        if through < self.history.after() {
            self.backfill = Some(older);
        } else {
            self.history.prepend(older);
        }
    }

    /// The commit time of the changes that `evict` would remove.
    pub fn oldest(&self, part: WatchHistoryPart) -> Option<Time> {
        if part == WatchHistoryPart::Notifications {
            return self.history.oldest_notifications();
        }
        self.backfill.as_ref().and_then(WatchHistory::oldest).or(self.history.oldest())
    }

    /// Evicts the oldest block, or the oldest notifications.
    pub fn evict(&mut self, part: WatchHistoryPart) {
        if part == WatchHistoryPart::Notifications {
            return self.history.evict_notifications();
        }
        let backfill = self.backfill.as_mut().filter(|it| it.oldest().is_some());
        backfill.unwrap_or(&mut self.history).evict();
    }
}
