//! Watches at the primary: long polls on the watch history (rule 24).
//!
//! ```text
//!   commit --> history: the most recent changes, on every replica (`state::watch`)
//!         \--> waiting: the requests that match the key --end of the batch--> one page each
//! ```
//!
//! An empty page is a progress notification: it only advances the client's position.

mod backfill;

mod versions;
mod waiting;

pub use backfill::WatchBackfillProgress;
pub use versions::last_unreserved;
pub use waiting::WaitingWatches;

use tandem_protocol::keyspace::{Keyspace, has_prefix};
use tandem_protocol::merged::VersionKey;
use tandem_protocol::message::{Command, PeerMessage, Refusal, Reply};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::system::{
    NOTIFICATION_PREFIX, NotificationKind, is_notification, is_system, keyspace_of_row,
    remove_notifications,
};
use tandem_protocol::time::Span;
use tandem_protocol::types::{
    Key, LinkId, Op, Position, ReplicationLogEntry, RequestHandle, Value,
};

use self::waiting::WatchRequest;
use super::progress::{FollowerProgress, Followers};
use super::requests::{QueuedRequest, RequestQueue};
use super::scan::changes_forgotten;
use super::task::Tasks;
use super::transactions::TransactionTable;
use crate::replica::ReplicaContext;
use crate::replica::state::{RETENTION, ReplicaState, WatchPage};

/// How often a primary renews the retention of its followers' histories.
const RENEWAL_INTERVAL: Span = Span::from_millis(500);

/// A request is answered after at most this time, which is shorter than the client's timeout. The
/// primary looks for such requests once per `SWEEP_INTERVAL`.
const POLL_TIMEOUT: Span = Span::from_millis(50_000);
const SWEEP_INTERVAL: Span = Span::from_millis(10_000);

/// The number of progress notifications while the worker's history is replaced once. Without them,
/// unrelated writes would evict the position of an idle watch, which could then not resume after a
/// failover.
const NOTIFICATIONS_PER_BUDGET: u64 = 4;

/// The limit on waiting watch requests per key set.
const WAITING_MAX: usize = 65_536;

/// What a new watch request needs from the rest of its primary.
pub struct WatchContext<'a> {
    pub is_open: bool,
    pub serves_reads: bool,
    pub followers: &'a Followers,
    pub tasks: &'a Tasks,
    pub transactions: &'a TransactionTable,
    pub queue: &'a mut RequestQueue,
}

impl WaitingWatches {
    pub fn on_request(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
        primary: WatchContext<'_>,
    ) {
        let (prefix, after, bytes_max, has_system_rows) = match queued.request.command {
            Command::Watch { ref prefix, after, bytes_max, .. } => {
                (prefix.clone(), after, bytes_max, false)
            }
            Command::WatchRows { after, bytes_max, .. } => (Key::new(), after, bytes_max, true),
            _ => return,
        };
        let WatchContext { is_open, serves_reads, followers, tasks, transactions, queue } = primary;
        let handle = queued.handle;
        let is_first_watch = state.watch.is_none();
        if is_first_watch && !is_open {
            // The inherited entries may have been acknowledged at an unknown time, for example
            // before a restart. The history starts after them, so that it has no wrong ages.
            return ctx.refuse(handle, Refusal::Busy);
        }
        if is_first_watch && state.log.window_ops() > 0 && !serves_reads {
            // A successor may have acknowledged the uncommitted entries, also at an unknown time.
            return ctx.refuse(handle, Refusal::Busy);
        }
        let committed = state.log.committed();
        if !is_open && last_unreserved(state, committed) < committed {
            // A replica that has restarted may have recovered only a part of a commit.
            return ctx.refuse(handle, Refusal::Busy);
        }
        if !state.resident.is_loaded() {
            // The remaining parts of a large transaction are not known yet.
            return ctx.refuse(handle, Refusal::Busy);
        }
        state.retain_watch_history(ctx, RETENTION);
        match NotificationKind::split(&prefix) {
            Some((kind, _)) if kind.includes(NotificationKind::KeyEvents) => {
                state.record_key_events()
            }
            None if !has_system_rows => {
                state.watch.iter_mut().for_each(|it| it.prefixes.insert(ctx.now, &prefix))
            }
            Some(_) | None => {}
        }
        if is_first_watch {
            renew_follower_retention(state, ctx, followers);
        }
        let Some(from) = after else {
            // A watch starts after the writes that were merged while nobody watched.
            if !has_system_rows && versions::will_omit_versions(state, tasks, transactions, &prefix)
            {
                return ctx.refuse(handle, Refusal::Busy);
            }
            // The current position is a linearizable read: that of a deposed primary is stale.
            return match serves_reads {
                true => reply_with_position(state, ctx, &queued),
                false => queue.push(ctx, queued),
            };
        };
        let bytes_max = bytes_max.clamp(1, ctx.limits.page_bytes_max) as usize;
        let page = watched_page(state, ctx, from.op, bytes_max, &prefix, has_system_rows)
            .filter(|_| is_in_log(state, from));
        if page.is_none() && from.epoch > state.epoch() && !serves_reads {
            // The position may be from a successor, which has the changes after it.
            return ctx.refuse(handle, Refusal::Busy);
        }
        // A watch of all keys is also answered for no-op entries, so that it sees every position.
        let is_empty = |page: &&WatchPage| {
            page.events.is_empty() && (!prefix.is_empty() || page.through <= from.op)
        };
        let Some(&WatchPage { through, .. }) = page.as_ref().filter(is_empty) else {
            return reply_with_page(state, ctx, handle, page, &prefix, has_system_rows);
        };
        if self.count() >= WAITING_MAX {
            return ctx.refuse(handle, Refusal::Busy);
        }
        let deadline = ctx.now + POLL_TIMEOUT;
        let request = WatchRequest { handle, bytes_max, has_system_rows, after: through, deadline };
        self.add(prefix, request);
    }

    /// Makes the watch requests due that match a committed entry.
    pub fn on_committed(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        entry: &ReplicationLogEntry,
    ) {
        if state.watch.is_none() {
            return;
        }

        if self.count() > 0 {
            let first_op = versions::first_op(entry);
            for change in entry.changes().filter(|it| !is_system(it.key)) {
                self.on_change(change.key, first_op);
                if state.records_key_events() {
                    self.on_change(&NotificationKind::KeyEvents.row_key(change.key), entry.op);
                    self.on_namespace_event(NotificationKind::AllEvents, change.key, entry.op);
                }
            }
            for row in entry.notifications().filter(|it| VersionKey::decode(it.key).is_none()) {
                self.on_change(row.key, entry.op);
                if NotificationKind::split(row.key)
                    .is_some_and(|it| it.0 != NotificationKind::KeyEvents)
                {
                    self.on_namespace_event(NotificationKind::AllMessages, row.key, entry.op);
                    self.on_namespace_event(NotificationKind::AllEvents, row.key, entry.op);
                }
            }
            self.on_entry(entry.op);
        }
        if self.has_due() {
            state.mark_dirty(ctx);
        }
    }

    /// Makes the requests due that watch all notifications of the namespace of `key` (rule 85).
    fn on_namespace_event(&mut self, kind: NotificationKind, key: &[u8], op: Op) {
        if let Keyspace::Namespace(namespace) = keyspace_of_row(key) {
            self.on_change(&kind.row_key(namespace.as_bytes()), op);
        }
    }

    pub fn reply_to_due(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        for (prefix, request) in self.take_due() {
            let WatchRequest { handle, after, bytes_max, has_system_rows, .. } = request;
            let page = watched_page(state, ctx, after, bytes_max, &prefix, has_system_rows);
            reply_with_page(state, ctx, handle, page, &prefix, has_system_rows);
        }
    }

    /// Schedules a progress notification for the waiting requests that match `predicate`.
    pub fn schedule_progress(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        predicate: impl Fn(&WatchRequest) -> bool,
    ) {
        self.notify_progress(state.log.committed(), predicate);
        if self.has_due() {
            state.mark_dirty(ctx);
        }
    }

    /// Sends the periodic progress notifications, and renews the followers' retention.
    pub fn maintain(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        followers: &Followers,
    ) {
        let Some(timers) = state.watch.as_mut().map(|watch| &mut watch.timers) else { return };
        let now = ctx.now;
        let is_renewal_due = now.since(timers.last_renewal) >= RENEWAL_INTERVAL;
        let recorded = ctx.counters.watch_bytes - timers.bytes_at_last_progress;
        if recorded > ctx.limits.watch_history_bytes_max as u64 / NOTIFICATIONS_PER_BUDGET {
            timers.bytes_at_last_progress = ctx.counters.watch_bytes;
            self.schedule_progress(state, ctx, |_| true);
        } else if now.since(timers.last_sweep) >= SWEEP_INTERVAL {
            timers.last_sweep = now;
            self.schedule_progress(state, ctx, |request| request.deadline <= now + SWEEP_INTERVAL);
        }
        if is_renewal_due {
            renew_follower_retention(state, ctx, followers);
        }
    }

    /// Asks a follower to keep a history, and starts its backfill if it needs one. The follower has
    /// just been sent the commit point.
    pub fn share_history(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        follower: &mut FollowerProgress,
    ) {
        let Some(link) = follower.link else { return };
        follower.backfill.start(state, ctx.now);
        send_retention(state, ctx, link);
        // The follower may become primary before it has the older positions.
        self.schedule_progress(state, ctx, |_| true);
    }
}

fn renew_follower_retention(
    state: &mut ReplicaState,
    ctx: &mut ReplicaContext<'_>,
    followers: &Followers,
) {
    let Some(watch) = &mut state.watch else { return };
    watch.timers.last_renewal = ctx.now;
    for link in followers.values().filter_map(|follower| follower.link) {
        send_retention(state, ctx, link);
    }
}

/// The next page of a watch, or `None` if a part of it was evicted.
fn watched_page(
    state: &ReplicaState,
    ctx: &ReplicaContext<'_>,
    after: Op,
    bytes_max: usize,
    prefix: &[u8],
    has_system_rows: bool,
) -> Option<WatchPage> {
    let Some((kind, name)) = NotificationKind::split(prefix) else {
        let is_wanted = |key: &[u8]| match VersionKey::decode(key) {
            // A backup or an archive needs only the states between commits.
            Some(version) => !has_system_rows && has_prefix(version.key(), prefix),
            None if has_system_rows => !is_notification(key),
            None => has_prefix(key, prefix) && !is_system(key),
        };
        let mut page = state.watch_page(ctx, after, bytes_max, is_wanted)?;
        page.events = versions::expand(page.events, after)?;
        for event in &mut page.events {
            event.value.iter_mut().for_each(|value| remove_notifications(&event.key, value));
        }
        return Some(page);
    };
    // A plain put or delete has no row of events, so the changes are delivered too (rule 56).
    let is_wanted = |key: &[u8]| match NotificationKind::split(key) {
        Some((row, subject)) => kind.includes(row) && has_prefix(subject, name),
        None if key == NOTIFICATION_PREFIX => !planted(Mutant::MessageEvictedSilently),
        None => {
            kind.includes(NotificationKind::KeyEvents) && has_prefix(key, name) && !is_system(key)
        }
    };
    let Keyspace::Namespace(namespace) = Keyspace::of(name) else {
        return state.watch_page(ctx, after, bytes_max, is_wanted).filter(has_no_marker);
    };
    let own = state.namespace_page(ctx, namespace, after, bytes_max, is_wanted);
    let mut page = own.or_else(|| state.watch_page(ctx, after, bytes_max, is_wanted))?;
    // A notification does not include the value of its key.
    for change in page.events.iter_mut().filter(|event| !is_notification(&event.key)) {
        change.value = change.value.take().map(|_| Value::new());
    }
    Some(page).filter(has_no_marker)
}

/// Whether no notification was evicted from the ops of `page`.
fn has_no_marker(page: &WatchPage) -> bool {
    page.events.iter().all(|it| it.key != NOTIFICATION_PREFIX)
}

/// Asks a follower to keep a history for as long as this primary does.
fn send_retention(state: &ReplicaState, ctx: &mut ReplicaContext<'_>, link: LinkId) {
    if let Some(watch) = &state.watch {
        let set = state.set;
        let keep = watch.expires_at().since(ctx.now);
        ctx.send(link, set, PeerMessage::Watched { set, keep });
    }
}

/// Whether `position` can be from this replica's log. It may be ahead of the commit point, because
/// a new primary commits its predecessor's last ops again.
fn is_in_log(state: &ReplicaState, position: Position) -> bool {
    let is_overwritten =
        || state.log.id_of(position.op).is_some_and(|it| it.epoch > position.epoch);
    position.loss_epoch == state.loss_epoch()
        && position.op <= state.log.prepared()
        && !is_overwritten()
}

/// Replies to a watch request that asks for the current position.
pub fn reply_with_position(
    state: &ReplicaState,
    ctx: &mut ReplicaContext<'_>,
    queued: &QueuedRequest,
) {
    if let Command::Watch { prefix, .. } = &queued.request.command
        && state.is_within_transaction(prefix)
    {
        return ctx.refuse(queued.handle, Refusal::Busy);
    }
    ctx.reply(queued.handle, Reply::events(state.position(), Vec::new()));
}

/// Replies with a page, or rejects the request if the history does not cover its position.
fn reply_with_page(
    state: &ReplicaState,
    ctx: &mut ReplicaContext<'_>,
    handle: RequestHandle,
    page: Option<WatchPage>,
    prefix: &[u8],
    has_system_rows: bool,
) {
    let reply = match page {
        Some(page) => {
            // A backup gets the parts themselves, and so is consistent at every op (rule 42).
            let continued =
                if has_system_rows { Vec::new() } else { state.continued_ops(&page, prefix) };
            let WatchPage { mut events, through } = page;
            // A collection's header is meaningless without its pages.
            for event in events.iter_mut().filter(|it| it.kind.is_collection() && !has_system_rows)
            {
                event.value = event.value.take().map(|_| Value::new());
            }
            Reply::Events { position: state.position_at(through), events, continued }
        }
        None => changes_forgotten(state.position()),
    };
    ctx.reply(handle, reply);
}
