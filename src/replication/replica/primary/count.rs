//! Counts the keys of a key set in constant time (rule 59).
//!
//! The store maintains the counts. A count is admitted like a point read, and waits for write
//! intents like a scan. It is returned only if the leases are valid after the store has read it
//! (rule 2).

use tandem_protocol::database::KeyCounts;
use tandem_protocol::message::{Command, Refusal, Reply};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::Op;

use super::requests::{PendingStoreRead, QueuedRequest, ScanProgress, UnansweredRequests};
use super::scan::is_blocked;
use crate::effect::StoreRead;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// A store that has lost its counts must scan first. Further counts are refused in the meantime.
const PENDING_MAX: usize = 32;

pub fn start_count(
    requests: &mut UnansweredRequests,
    state: &ReplicaState,
    ctx: &mut ReplicaContext<'_>,
    queued: QueuedRequest,
) {
    let started_at = state.log.committed();
    if queued.scan == ScanProgress::New && is_blocked(state, &queued, started_at) {
        ctx.counters.transactions.lock_waits += 1;
        return requests.blocked_scans.push(ctx, started_at, queued);
    }
    if requests.reads.counts() >= PENDING_MAX {
        return ctx.refuse(queued.handle, Refusal::Busy);
    }
    let read = PendingStoreRead::Count { queued: Box::new(queued), started_at };
    let token = requests.reads.start(ctx, read);
    ctx.effect(StoreRead::Count { set: state.set, token });
}

pub fn count_reply(
    state: &ReplicaState,
    command: &Command,
    counts: &KeyCounts,
    started_at: Op,
) -> Reply {
    let mut keys = match *command {
        Command::Count { database: Some(database), .. } => counts.get(database),
        _ => counts.total(),
    };
    if planted(Mutant::CountIncludesWindow) {
        keys += state.log.window_ops() as u64;
    }
    Reply::Count { position: state.position_at(started_at), keys }
}
