//! Backfill: a primary sends its watch history to a follower that starts without one (rule 24).
//!
//! ```text
//!   primary  --Watched-->                follower: records the changes from here on
//!            --Backfill, Prepare---->    collects the older changes, oldest first
//!            <--Ack--                    ... until they reach its own history
//! ```
//!
//! One page is in flight at a time, so a backfill delays a write by at most one page. The primary
//! hands over to a follower only after the backfill, so a planned move restarts no watch.

use tandem_protocol::message::{ChangeEvent, PeerMessage};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Expiry, KeyChange, Member, Op};

use super::super::{Context, Replica, Role};
use super::empty_history;
use crate::effect::{Lane, WorkerEffect};

/// How much of the primary's history a follower lacks.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum Backfill {
    /// The follower lacks nothing that the primary knows of.
    Done,
    /// The backfill starts with the next greeting.
    Needed,
    /// The changes up to `sent` were sent at `sent_at`. The follower records those after `through`
    /// itself.
    Running { sent: Op, through: Op, sent_at: Time },
}

impl Replica {
    /// Has a follower keep a history, and starts its backfill if it needs one. The follower has
    /// just been sent this primary's commit point.
    pub(in super::super) fn share_watches(&mut self, ctx: &mut Context<'_>, member: Member) {
        let Role::Primary(primary) = &mut self.role else { return };
        let Some(follower) = primary.followers.entry(&member) else { return };
        let Some(link) = follower.link else { return };
        if follower.backfill == Backfill::Needed {
            follower.backfill = self.watched.as_ref().map_or(Backfill::Done, |watched| {
                let (sent, through) = (watched.history.after(), watched.history.last());
                Backfill::Running { sent, through, sent_at: ctx.now }
            });
        }
        self.send_watched(ctx, link);
        // The follower may become primary before it has the older positions.
        self.refresh_watches(ctx, |_| true);
    }

    /// Sends the next page, if the follower's acknowledgement of a message sent at `acknowledged`
    /// covers the last page.
    pub(in super::super) fn continue_backfill(
        &mut self,
        ctx: &mut Context<'_>,
        member: Member,
        acknowledged: Time,
    ) {
        let (set, epoch) = (self.set, self.epoch());
        let Role::Primary(primary) = &self.role else { return };
        let Some(follower) = primary.followers.get(&member) else { return };
        let (Backfill::Running { sent, through, sent_at }, Some(link)) =
            (follower.backfill, follower.link)
        else {
            return;
        };
        if acknowledged < sent_at {
            return;
        }
        // If the unsent part was evicted meanwhile, the follower starts again from what is left.
        let after = self.watched.as_ref().map_or(through, |it| it.history.after().max(sent));
        let bytes_max = ctx.limits.chunk_bytes_max as usize;
        let page = (after < through).then(|| self.read_history(ctx, after, b"", bytes_max));
        let mut backfill = Backfill::Done;
        if let Some((changes, sent)) = page.flatten() {
            backfill = Backfill::Running { sent, through, sent_at: ctx.now };
            let (commit, ask) = (follower.commit_sent, ctx.ask());
            let messages = [
                PeerMessage::Backfill { set, after, through: sent, changes },
                PeerMessage::Prepare { set, epoch, entries: Vec::new(), commit, ask },
            ];
            for message in messages {
                ctx.effect(WorkerEffect::SendPeer { link, lane: Lane::Set(set), message });
            }
        }
        if let Role::Primary(primary) = &mut self.role
            && let Some(follower) = primary.followers.entry(&member)
        {
            follower.backfill = backfill;
        }
    }

    /// A page of the primary's history: the changes after the op `after`, up to `through`.
    pub(in super::super) fn on_backfill(
        &mut self,
        ctx: &Context<'_>,
        after: Op,
        through: Op,
        events: Vec<ChangeEvent>,
    ) {
        let Some(watched) = &mut self.watched else { return };
        let older = watched.older.take().filter(|it| it.last() == after);
        if after >= watched.history.after() {
            return;
        }
        let mut older = older.unwrap_or_else(|| empty_history(after, ctx));
        for ChangeEvent { key, value, revision, age_ms, ttl_ms } in events {
            // A page that is out of order is dropped: the history must have no gap.
            if !(older.last().max(after.next())..=through).contains(&revision.op) {
                return;
            }
            let committed_at = Time(ctx.now.0.saturating_sub(u64::from(age_ms) * 1_000_000));
            let expiry =
                ttl_ms.zip(ctx.clock).map(|(left, (now, _))| Expiry(now.0.saturating_add(left)));
            if !key.is_empty() {
                let change = KeyChange { key: &key, value: value.as_ref(), expiry };
                older.push(revision.op, committed_at, change);
            }
        }
        older.advance(through);
        if through < watched.history.after() {
            watched.older = Some(older);
        } else {
            watched.history.prepend(older);
        }
    }
}
