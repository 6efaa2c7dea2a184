//! TTL semantics: a value never expires early, and expires soon after its TTL has elapsed.
//!
//! The store expires a value with an internal delete that no client observes. The checkers model
//! that delete as a write of unknown outcome: a `cas` from the value to absent, invoked when the
//! TTL elapses (`expiration_of`). Every checker therefore accepts a timely expiration and rejects
//! an early one. Linearizability does not require that a value ever expires, so `overdue`
//! separately finds reads of values that are long past their TTL.
//!
//! The store's clock and the recorder's clock drift apart by at most 1 %. A value that is written
//! without a TTL, or by `incr`, never expires.

use std::collections::HashMap;

use crate::history::History;
use crate::operation::{Completion, Expect, Operation, Reply, Request, Text};

/// Tolerance for the store's millisecond clock resolution.
const RESOLUTION_NS: u64 = 2_000_000;

const MS: u64 = 1_000_000;

/// The value that `operation` stores with a TTL, and the TTL in nanoseconds.
fn stored(operation: &Operation) -> Option<(&Text, u64)> {
    let ttl_ns = operation.lifetime_ms?.saturating_mul(MS);
    match &operation.request {
        Request::Put { value } => Some((value, ttl_ns)),
        Request::Cas { value, .. } => Some((value.as_ref()?, ttl_ns)),
        Request::Get | Request::Delete | Request::Incr { .. } => None,
    }
}

/// The expiration of the value that `operation` may have stored, as a write of unknown outcome.
#[must_use]
pub fn expiration_of(operation: &Operation) -> Option<Operation> {
    let (value, ttl_ns) = stored(operation)?;
    let may_have_applied = match &operation.completion {
        Completion::Ok { answer, .. } => answer.has_effect(),
        Completion::Fail { .. } => false,
        Completion::Unknown => true,
    };
    let min_ttl_ns = (ttl_ns - ttl_ns / 100).saturating_sub(RESOLUTION_NS);
    may_have_applied.then(|| Operation {
        request: Request::Cas { expect: Expect::Value(value.clone()), value: None },
        lifetime_ms: None,
        invoke_ns: operation.invoke_ns.saturating_add(min_ttl_ns),
        completion: Completion::Unknown,
        ..operation.clone()
    })
}

/// A read of a value that should already have expired.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Overdue<'a> {
    pub read: &'a Operation,
    pub write: &'a Operation,
    /// The latest time at which the TTL can have elapsed.
    pub end_ns: u64,
}

/// Finds reads that were invoked more than `late_ns` after their value's TTL elapsed. Values must
/// be unique. Faults delay expiration, so a caller that injects faults must discard the reads that
/// they explain.
#[must_use]
pub fn overdue(history: &History, late_ns: u64) -> Vec<Overdue<'_>> {
    let mut deadlines: HashMap<(&Text, &Text), (&Operation, u64)> = HashMap::new();
    for operation in &history.operations {
        let Some((value, ttl_ns)) = stored(operation) else { continue };
        // The time of a write with an unknown outcome is unknown too.
        let Some(began) = operation.answer().and(operation.return_ns()) else { continue };
        let end = began.saturating_add(ttl_ns + ttl_ns / 100).saturating_add(RESOLUTION_NS);
        deadlines.insert((&operation.key, value), (operation, end));
    }
    let reads = history.operations.iter().filter_map(|read| {
        let Reply::Value(Some(value)) = &read.answer()?.reply else { return None };
        let &(write, end_ns) = deadlines.get(&(&read.key, value))?;
        (read.invoke_ns > end_ns.saturating_add(late_ns)).then_some(Overdue { read, write, end_ns })
    });
    reads.collect()
}
