//! Holds of commits, with which a backup reads the commit points of one instant (rule 42).
//!
//! A primary that holds its commits still serves reads, and still logs and replicates writes. A
//! hold promises nothing: its client validates it with a second read.

use tandem_protocol::message::Command;
use tandem_protocol::time::Span;

use crate::replica::ReplicaContext;
use crate::replica::primary::Primary;
use crate::replica::primary::requests::QueuedRequest;
use crate::replica::state::ReplicaState;

impl Primary {
    /// Reads the commit point like a watch, and then starts or ends a hold.
    pub(in crate::replica::primary) fn on_hold(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        mut queued: QueuedRequest,
        hold_ms: u32,
    ) {
        let link = queued.handle.link;
        queued.request.command = Command::WatchRows { set: state.set, after: None, bytes_max: 1 };
        self.on_watch(state, ctx, queued);
        let Some(watch) = &mut state.watch else { return };
        // A release whose read waits for a lease leaves the hold to its timeout.
        if hold_ms > 0 || self.serves_reads(ctx.now, ctx.timing) {
            watch.holds.replace(ctx.now, link, Span::from_millis(hold_ms.into()));
        }
        self.advance_commit_point(state, ctx);
    }

    #[inline]
    pub(in crate::replica::primary) fn is_holding_commits(
        &self,
        state: &ReplicaState,
        ctx: &ReplicaContext<'_>,
    ) -> bool {
        state.watch.as_ref().is_some_and(|watch| watch.holds.is_active(ctx.now)) && self.is_open()
    }

    pub(super) fn expire_hold(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        if state.watch.as_mut().is_some_and(|watch| watch.holds.expire(ctx.now)) {
            self.advance_commit_point(state, ctx);
        }
    }
}
