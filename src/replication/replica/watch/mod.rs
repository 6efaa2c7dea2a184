//! Watches at a replica (rule 24).
//!
//! ```text
//!   commit --> history: the most recent changes, on every replica
//!         \--> waiting: the requests that match the key --end of the batch--> one page each
//! ```
//!
//! A replica keeps a history only while its key set is watched. The primary has its followers keep
//! one too, so that watches resume after a failover, and sends its own to new followers
//! (`backfill`). All replicas of a worker share one memory budget. The worker enforces it after the
//! due requests were answered (`worker/watch_budget.rs`).

mod backfill;
mod history;
mod waiting;

use std::collections::VecDeque;

use tandem_protocol::message::{
    ChangeEvent, Command, PeerMessage, Refusal, Rejection, Reply, Request,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Ticket;
use tandem_protocol::types::{Entry, LinkId, Op, Position, Revision};

use super::admission::{Waiting, refuse};
use super::{Context, Replica, Role};
use crate::effect::{Lane, WorkerEffect};
pub use backfill::Backfill;
use history::{CHANGE_BYTES, PastChange, WatchHistory};
pub use waiting::WaitingWatches;
use waiting::WatchRequest;

/// How long a history is kept after the last watch request.
const RETENTION: Span = Span::from_millis(600_000);

/// How often a primary renews the retention at its followers.
const RENEWAL_INTERVAL: Span = Span::from_millis(500);

/// A request without changes is answered after at most this time, which is shorter than the
/// client's timeout. The primary looks for such requests once every `SWEEP_INTERVAL`.
const HOLD_MAX: Span = Span::from_millis(50_000);
const SWEEP_INTERVAL: Span = Span::from_millis(10_000);

/// The positions of waiting watches are refreshed this many times while the worker's history is
/// replaced once. Without that, unrelated writes would evict the position of an idle watch, and it
/// could not resume after a failover.
const REFRESHES_PER_BUDGET: u64 = 4;

/// The most watch requests that wait at one key set.
const WAITING_MAX: usize = 65_536;

/// The size of a history's blocks: at most this, and small enough that each key set's share of the
/// budget holds `BLOCKS_MIN` of them. Eviction removes whole blocks, so it is only that exact.
const BLOCK_BYTES_MAX: usize = 16 << 10;
const BLOCKS_MIN: usize = 32;

/// The state of a replica whose key set is watched.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Watched {
    history: WatchHistory,
    /// Backfilled changes that do not reach `history` yet.
    older: Option<WatchHistory>,
    /// On a follower: when each batch of uncommitted entries arrived, by its last op. A follower
    /// may learn of a commit long after the client, so it uses the arrival as the commit time.
    arrivals: VecDeque<(Op, Time)>,
    /// When this state is dropped, unless another watch request comes.
    until: Time,
    /// On a primary: when it last renewed the followers' retention, and last swept its requests.
    renewed_at: Time,
    swept_at: Time,
    /// On a primary: `Numbers::watch_bytes` when it last refreshed all positions.
    refreshed_at_bytes: u64,
}

impl Watched {
    pub fn bytes(&self) -> usize {
        self.history.bytes() + self.older.as_ref().map_or(0, WatchHistory::bytes)
    }

    fn commit_time(&mut self, op: Op, now: Time) -> Time {
        while self.arrivals.pop_front_if(|&mut (last, _)| last < op).is_some() {}
        self.arrivals.front().map_or(now, |&(_, at)| at)
    }
}

fn empty_history(after: Op, ctx: &Context<'_>) -> WatchHistory {
    let share = ctx.limits.watch_history_bytes_max / ctx.view.sets.len().max(1);
    WatchHistory::new(after, BLOCK_BYTES_MAX.min(share / BLOCKS_MIN))
}

impl Replica {
    /// A client's watch request. This replica is primary, and has not resigned.
    pub(super) fn on_watch(&mut self, ctx: &mut Context<'_>, ticket: Ticket, request: Request) {
        let is_first = self.watched.is_none();
        self.on_watched(ctx, RETENTION);
        if is_first {
            self.renew_followers(ctx);
        }
        let Command::Watch { prefix, after, bytes_max, .. } = &request.command else { return };
        let from = match *after {
            Some(from) => from,
            // The current position is a linearizable read: that of a deposed primary is stale.
            None if self.serves_reads(ctx.now, ctx.timing) => {
                return self.answer_position(ctx, ticket);
            }
            None => {
                let until = ctx.now + ctx.timing.queue;
                return self.admit(ctx, Waiting { ticket, request, until, begun: None });
            }
        };
        let bytes_max = (*bytes_max).clamp(1, ctx.limits.page_bytes_max) as usize;
        let page = self.read_history(ctx, from.op, prefix, bytes_max);
        let Some((events, through)) = page.filter(|_| self.is_in_log(from)) else {
            return self.reject_watch(ctx, ticket);
        };
        // A watch of all keys also follows no-op entries, so that it reaches every position.
        if !events.is_empty() || prefix.is_empty() && through > from.op {
            return self.answer_watch(ctx, ticket, events, through);
        }
        let Role::Primary(primary) = &mut self.role else { return };
        let watches = &mut primary.requests.watches;
        if watches.count() >= WAITING_MAX {
            return refuse(ctx, ticket, Refusal::Busy);
        }
        let until = ctx.now + HOLD_MAX;
        watches.add(prefix.clone(), WatchRequest { ticket, bytes_max, after: through, until });
    }

    /// Whether a position can be from this replica's log. It may be ahead of the commit point,
    /// because a new primary commits its predecessor's last ops again.
    fn is_in_log(&self, position: Position) -> bool {
        let is_rewritten =
            || self.log.id_of(position.op).is_some_and(|it| it.epoch > position.epoch);
        position.loss_epoch == self.position().loss_epoch
            && position.op <= self.log.prepared()
            && !is_rewritten()
    }

    /// The changes after `after` as events, and the op that they reach; none if some of them were
    /// evicted.
    fn read_history(
        &self,
        ctx: &Context<'_>,
        after: Op,
        prefix: &[u8],
        bytes_max: usize,
    ) -> Option<(Vec<ChangeEvent>, Op)> {
        let history = &self.watched.as_ref()?.history;
        if after < history.after() && !planted(Mutant::WatchSkipsEvicted) {
            return None;
        }
        let page = history.page(after, prefix, bytes_max);
        let loss_epoch = self.position().loss_epoch;
        let event = |PastChange { op, committed_at, key, value, expiry }| {
            let age_ms = u32::try_from(ctx.now.since(committed_at).as_millis()).unwrap_or(u32::MAX);
            let ttl_ms = expiry.zip(ctx.clock).map(|(end, (now, _))| end.0.saturating_sub(now.0));
            let revision = Revision { loss_epoch, op };
            ChangeEvent { key, value, revision, age_ms, ttl_ms }
        };
        Some((page.changes.into_iter().map(event).collect(), page.through))
    }

    /// Answers a watch request that asks for the current position.
    pub(super) fn answer_position(&self, ctx: &mut Context<'_>, ticket: Ticket) {
        self.answer_watch(ctx, ticket, Vec::new(), self.log.committed());
    }

    fn answer_watch(
        &self,
        ctx: &mut Context<'_>,
        ticket: Ticket,
        events: Vec<ChangeEvent>,
        op: Op,
    ) {
        let position = Position { op, ..self.position() };
        let answer = Reply::Events { position, events };
        ctx.effect(WorkerEffect::Reply { ticket, answer });
    }

    fn reject_watch(&self, ctx: &mut Context<'_>, ticket: Ticket) {
        let (position, reason) = (self.position(), Rejection::ChangesForgotten);
        ctx.effect(WorkerEffect::Reply { ticket, answer: Reply::Rejected { position, reason } });
    }

    /// A follower received the entries from `first` through `last`.
    pub(super) fn note_arrival(&mut self, now: Time, first: Op, last: Op) {
        let Some(watched) = &mut self.watched else { return };
        while watched.arrivals.pop_back_if(|&mut (op, _)| op >= first).is_some() {}
        watched.arrivals.push_back((last, now));
    }

    /// Records a committed entry, and makes the matching watch requests due.
    pub(super) fn record_for_watches(&mut self, ctx: &mut Context<'_>, entry: &Entry) {
        let Some(watched) = &mut self.watched else { return };
        assert_eq!(entry.op, watched.history.last().next(), "the history follows the log");
        let committed_at = watched.commit_time(entry.op, ctx.now);
        for change in entry.changes().filter(|_| !entry.is_no_op()) {
            watched.history.push(entry.op, committed_at, change);
        }
        watched.history.advance(entry.op);
        ctx.numbers.watch_bytes += (CHANGE_BYTES + super::log::entry_bytes(entry)) as u64;
        let Role::Primary(primary) = &mut self.role else { return };
        let watches = &mut primary.requests.watches;
        if watches.count() > 0 {
            entry.changes().for_each(|change| watches.on_change(change.key, entry.op));
        }
        if watches.has_due() {
            self.mark_dirty(ctx);
        }
    }

    /// Answers the watch requests that are due.
    pub(super) fn answer_watches(&mut self, ctx: &mut Context<'_>) {
        let Role::Primary(primary) = &mut self.role else { return };
        for (prefix, request) in primary.requests.watches.take_due() {
            let WatchRequest { ticket, bytes_max, after, .. } = request;
            match self.read_history(ctx, after, &prefix, bytes_max) {
                Some((events, through)) => self.answer_watch(ctx, ticket, events, through),
                None => self.reject_watch(ctx, ticket),
            }
        }
    }

    /// Has all followers keep a history for as long as this primary does.
    fn renew_followers(&mut self, ctx: &mut Context<'_>) {
        let (Role::Primary(primary), Some(watched)) = (&self.role, &mut self.watched) else {
            return;
        };
        watched.renewed_at = ctx.now;
        for link in primary.followers.values().filter_map(|it| it.link) {
            self.send_watched(ctx, link);
        }
    }

    fn send_watched(&self, ctx: &mut Context<'_>, link: LinkId) {
        let (set, Some(watched)) = (self.set, &self.watched) else { return };
        let message = PeerMessage::Watched { set, keep: watched.until.since(ctx.now) };
        ctx.effect(WorkerEffect::SendPeer { link, lane: Lane::Set(set), message });
    }

    /// Gives the waiting watches that `is_stale` selects the current position.
    fn refresh_watches(&mut self, ctx: &mut Context<'_>, is_stale: impl Fn(&WatchRequest) -> bool) {
        let Role::Primary(primary) = &mut self.role else { return };
        primary.requests.watches.refresh(self.log.committed(), is_stale);
        if primary.requests.watches.has_due() {
            self.mark_dirty(ctx);
        }
    }

    /// Housekeeping: drops an unused history, renews the followers' retention, and refreshes the
    /// positions of waiting watches.
    pub(super) fn maintain_watches(&mut self, ctx: &mut Context<'_>) {
        let now = ctx.now;
        if self.watched.take_if(|it| it.until <= now).is_some() {
            // Requests can only be left after a pause of this process. Their clients restart.
            return self.refresh_watches(ctx, |_| true);
        }
        let (Role::Primary(_), Some(watched)) = (&self.role, &mut self.watched) else { return };
        let is_renewal_due = now.since(watched.renewed_at) >= RENEWAL_INTERVAL;
        let recorded = ctx.numbers.watch_bytes - watched.refreshed_at_bytes;
        if recorded > ctx.limits.watch_history_bytes_max as u64 / REFRESHES_PER_BUDGET {
            watched.refreshed_at_bytes = ctx.numbers.watch_bytes;
            self.refresh_watches(ctx, |_| true);
        } else if now.since(watched.swept_at) >= SWEEP_INTERVAL {
            watched.swept_at = now;
            self.refresh_watches(ctx, |it| it.until <= now + SWEEP_INTERVAL);
        }
        if is_renewal_due {
            self.renew_followers(ctx);
        }
    }

    /// The key set is watched: this replica keeps a history for the time `keep`.
    pub(super) fn on_watched(&mut self, ctx: &Context<'_>, keep: Span) {
        let until = ctx.now + keep.min(RETENTION);
        let watched = self.watched.get_or_insert_with(|| {
            Box::new(Watched {
                history: empty_history(self.log.committed(), ctx),
                older: None,
                arrivals: VecDeque::new(),
                until,
                renewed_at: ctx.now,
                swept_at: ctx.now,
                refreshed_at_bytes: ctx.numbers.watch_bytes,
            })
        });
        watched.until = until;
    }

    /// The commit time of the changes that `evict_history` would remove; none if there are none.
    #[must_use]
    pub fn oldest_history(&self) -> Option<Time> {
        let watched = self.watched.as_ref()?;
        watched.older.as_ref().and_then(WatchHistory::oldest).or(watched.history.oldest())
    }

    /// Evicts the oldest block of the watch history.
    pub fn evict_history(&mut self) {
        let Some(watched) = &mut self.watched else { return };
        let older = watched.older.as_mut().filter(|it| it.oldest().is_some());
        older.unwrap_or(&mut watched.history).evict();
    }
}
