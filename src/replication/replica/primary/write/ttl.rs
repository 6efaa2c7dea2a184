//! Keys with a TTL: the primary deletes a key once the TTL clock has passed its expiry.
//!
//! Such a delete is an ordinary log entry without an origin. Readers see the value until the delete
//! commits, and no follower expires a key on its own.

use std::collections::BTreeSet;
use std::rc::Rc;

use tandem_protocol::message::Refusal;
use tandem_protocol::types::{Change, Expiry, Key, ReplicationLogEntry, Value, Written};

use crate::replica::ReplicaContext;
use crate::replica::primary::Primary;
use crate::replica::state::ReplicaState;

/// The limit on deletes per key set and housekeeping pass, so that client writes are not starved.
const EXPIRY_BATCH_MAX: usize = 512;

/// Checks that `key` can be given a TTL: a clock is known, and the TTL table has space.
pub fn check_ttl_allowed(
    state: &ReplicaState,
    ctx: &ReplicaContext<'_>,
    key: &[u8],
) -> Result<(), Refusal> {
    let bytes_max = ctx.limits.expiries_bytes_max;
    if ctx.clock.is_none() {
        return Err(Refusal::Busy);
    }
    if state.expiries.bytes() >= bytes_max as usize && state.expiries.of(key).is_none() {
        return Err(Refusal::TooManyTtls { bytes_max });
    }
    Ok(())
}

/// The change that stores `value`, with a TTL that starts now.
pub fn put(ctx: &ReplicaContext<'_>, value: Value, ttl_ms: Option<u64>) -> Change {
    match ttl_ms.zip(ctx.clock) {
        Some((ttl_ms, clock)) => {
            Change::Expiring(value, Expiry(clock.time.0.saturating_add(ttl_ms)))
        }
        None => Change::Put(value),
    }
}

impl Primary {
    /// Deletes expired keys. A key with a write in progress is skipped, because that write may
    /// change its TTL.
    pub(in crate::replica::primary) fn expire_keys(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        let Some(clock) = ctx.clock.filter(|_| !state.expiries.is_empty()) else { return };
        if state.is_below_write_floor(ctx.limits) || !self.accepts_writes(state, ctx) {
            return;
        }
        let uncommitted: BTreeSet<&Key> =
            state.log.window().flat_map(|entry| entry.changes()).map(|it| it.key).collect();
        let expired: Vec<Key> = state
            .expiries
            .due(clock.time)
            .filter(|key| !uncommitted.contains(key) && !self.requests.latches.is_latched(key))
            .take(EXPIRY_BATCH_MAX)
            .cloned()
            .collect();
        for key in expired {
            if !self.accepts_writes(state, ctx) {
                break;
            }
            let (epoch, op) = (state.epoch(), self.next_op(state, ctx));
            let (change, written) = (Change::Delete.into(), Written::Deleted);
            state.log.push(Rc::new(ReplicationLogEntry {
                epoch,
                first_epoch: epoch,
                op,
                origin: None,
                key,
                change,
                written,
            }));
            state.mark_dirty(ctx);
        }
    }
}
