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
use tandem_protocol::types::{LinkId, Op};

use crate::replica::ReplicaContext;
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

impl WatchBackfillProgress {
    /// Starts the backfill if it is needed. Only an open primary sends its pages.
    pub(super) fn start(&mut self, state: &ReplicaState, now: Time) {
        // A restarted follower may have any of the prepared entries without their times.
        let through = state.log.prepared();
        if *self == Self::Needed {
            let running = |sent| Self::Running { sent, through, sent_at: now };
            *self = state.watch.as_ref().map_or(Self::Done, |watch| running(watch.start()));
        }
    }

    /// Sends the next page if the follower has acknowledged a message that was sent at
    /// `acknowledged`, and so has the previous page.
    pub fn advance(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        link: LinkId,
        acknowledged: Time,
    ) {
        let WatchBackfillProgress::Running { sent, through, sent_at } = *self else { return };
        let committed = state.log.committed();
        if acknowledged < sent_at || (committed..through).contains(&sent) {
            return;
        }
        // If the unsent part has been evicted, the follower starts again from the remainder.
        let after = state.watch.as_ref().map_or(through, |watch| watch.start().max(sent));
        let bytes_max = ctx.limits.chunk_bytes_max as usize;
        let page = (after < through).then(|| state.watch_page(ctx, after, bytes_max, |_| true));
        let Some(WatchPage { events: changes, through: sent }) = page.flatten() else {
            *self = WatchBackfillProgress::Done;
            return;
        };
        *self = WatchBackfillProgress::Running { sent, through, sent_at: ctx.now };
        let set = state.set;
        ctx.send(link, set, PeerMessage::Backfill { set, after, through: sent, changes });
        send_prepare(state, ctx, link, Vec::new(), committed);
    }
}
