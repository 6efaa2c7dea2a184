//! Counts the keys of a key set in constant time (rule 59).
//!
//! The store maintains the counts. A count is admitted like a point read, and waits for write
//! intents like a scan. It is returned only if the leases are valid after the store has read it
//! (rule 2).

use tandem_protocol::database::KeyCounts;
use tandem_protocol::message::{Command, Refusal, Reply};
use tandem_protocol::mutants::{Mutant, planted};

use super::Primary;
use super::requests::{PendingStoreRead, QueuedRequest, ScanProgress};
use super::scan::is_blocked;
use crate::effect::{ReadToken, StoreRead};
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// A store that has lost its counts must scan first. Further counts are refused in the meantime.
const PENDING_MAX: usize = 32;

impl Primary {
    pub(super) fn start_count(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) {
        let started_at = state.log.committed();
        if queued.scan == ScanProgress::New && is_blocked(state, &queued, started_at) {
            ctx.counters.transactions.lock_waits += 1;
            return self.requests.blocked_scans.push(ctx, started_at, queued);
        }
        if self.requests.reads.counts() >= PENDING_MAX {
            return ctx.refuse(queued.handle, Refusal::Busy);
        }
        let read = PendingStoreRead::Count { queued: Box::new(queued), started_at };
        let token = self.requests.reads.start(ctx, read);
        ctx.effect(StoreRead::Count { set: state.set, token });
    }

    /// The store has read its counts, as of the start of the read.
    pub fn on_count_done(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        token: ReadToken,
        counts: &KeyCounts,
    ) {
        let Some(PendingStoreRead::Count { queued, started_at }) =
            self.requests.reads.finish(token)
        else {
            return;
        };
        if !self.may_return_read(ctx) {
            return self.requests.queue.push(ctx, *queued);
        }
        let mut keys = match queued.request.command {
            Command::Count { database: Some(database), .. } => counts.get(database),
            _ => counts.total(),
        };
        if planted(Mutant::CountIncludesWindow) {
            keys += state.log.window_ops() as u64;
        }
        ctx.reply(queued.handle, Reply::Count { position: state.position_at(started_at), keys });
    }
}
