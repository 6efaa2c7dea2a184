//! Backfill: a primary sends its watch history to a follower that starts without one (rule 24).
//!
//! ```text
//!   primary  --Watched-->                follower: records the changes from here on
//!            --Backfill, Prepare---->    collects the older changes, oldest first
//!            <--Ack--                    ... until they connect to its own history
//! ```
//!
//! One page is in flight at a time, so a backfill delays a write by at most one page. The primary
//! hands over to a follower only after its backfill, so a planned move restarts no watch.

use tandem_protocol::message::PeerMessage;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Member, Op};

use super::send_retention;
use crate::replica::ReplicaContext;
use crate::replica::primary::Primary;
use crate::replica::primary::replicate::send_prepare;
use crate::replica::state::{ReplicaState, WatchPage};

/// The progress of a follower's backfill.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum WatchBackfillProgress {
    /// The follower has all the history that the primary has.
    Done,
    /// The backfill starts with the first message of the next epoch, link or resync.
    Needed,
    /// The changes up to `sent` were sent at `sent_at`. The follower records those after `through`
    /// itself.
    Running { sent: Op, through: Op, sent_at: Time },
}

impl Primary {
    /// Asks a follower to keep a history, and starts its backfill if it needs one. The follower has
    /// just been sent the commit point.
    pub(in crate::replica::primary) fn share_watch_history(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        member: Member,
    ) {
        let Some(follower) = self.followers.get_mut(member) else { return };
        let Some(link) = follower.link else { return };
        if follower.backfill == WatchBackfillProgress::Needed {
            follower.backfill = state.watch.as_ref().map_or(WatchBackfillProgress::Done, |watch| {
                WatchBackfillProgress::Running {
                    sent: watch.start(),
                    // A restarted follower may have any of these entries without their times.
                    through: state.log.prepared(),
                    sent_at: ctx.now,
                }
            });
        }
        send_retention(state, ctx, link);
        // The follower may become primary before it has the older positions.
        self.notify_progress(state, ctx, |_| true);
    }

    /// Sends the first pages of this epoch. The history now has the inherited entries.
    pub(in crate::replica::primary) fn start_backfills(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        for member in self.followers.select(|_, it| it.is_streaming()) {
            self.continue_backfill(state, ctx, member, ctx.now);
        }
    }

    /// Sends the next page if the follower has acknowledged a message that was sent at
    /// `acknowledged`, and so has the previous page.
    pub(in crate::replica::primary) fn continue_backfill(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        member: Member,
        acknowledged: Time,
    ) {
        if !self.is_open() {
            return;
        }
        let Some(follower) = self.followers.get_mut(member) else { return };
        let (WatchBackfillProgress::Running { sent, through, sent_at }, Some(link)) =
            (follower.backfill, follower.link)
        else {
            return;
        };
        let committed = state.log.committed();
        if acknowledged < sent_at || (committed..through).contains(&sent) {
            return;
        }
        // If the unsent part has been evicted, the follower starts again from the remainder.
        let after = state.watch.as_ref().map_or(through, |watch| watch.start().max(sent));
        let bytes_max = ctx.limits.chunk_bytes_max as usize;
        let page = (after < through).then(|| state.watch_page(ctx, after, bytes_max, |_| true));
        let Some(WatchPage { events: changes, through: sent }) = page.flatten() else {
            follower.backfill = WatchBackfillProgress::Done;
            return;
        };
        follower.backfill = WatchBackfillProgress::Running { sent, through, sent_at: ctx.now };
        let set = state.set;
        ctx.send(link, set, PeerMessage::Backfill { set, after, through: sent, changes });
        send_prepare(state, ctx, link, Vec::new(), committed);
    }
}
