//! Values that expire: their primary writes a delete once the clock is past their time.
//!
//! A delete of this kind is a write without an origin, with a place in the key set's history like
//! any other: readers see the value until it is committed, and no copy decides for itself.

use std::collections::BTreeSet;
use std::rc::Rc;

use tandem_protocol::message::{Lifetimes, Refusal};
use tandem_protocol::types::{Change, Entry, Expiry, Key, Value, Written};

use super::{Context, Replica, Role};

/// Deletes of one key set at a time: clients' writes have their turn between them.
const AT_ONCE_MAX: usize = 512;

impl Replica {
    /// Whether one more key may expire.
    pub(super) fn judge_lifetime(&self, ctx: &Context<'_>, key: &[u8]) -> Result<(), Refusal> {
        let bytes_max = ctx.limits.expiries_bytes_max;
        if ctx.clock.is_none() {
            return Err(Refusal::Busy);
        }
        if self.expiries.bytes() >= bytes_max as usize && self.expiries.of(key).is_none() {
            return Err(Refusal::TooManyExpire { bytes_max });
        }
        Ok(())
    }

    /// A change that stores `value`, for `lifetime_ms` from now on if that is given.
    pub(super) fn stored(&self, ctx: &Context<'_>, value: Value, ttl_ms: Option<u64>) -> Change {
        match (ttl_ms, ctx.clock) {
            (Some(lifetime), Some((now, _))) => {
                Change::Expiring(value, Expiry(now.0.saturating_add(lifetime)))
            }
            (None, _) | (_, None) => Change::Put(value),
        }
    }

    /// The keys that expire, with what is left of their time at `now`; only at an open primary.
    #[must_use]
    pub fn lifetimes(&self, now: Expiry) -> Option<Lifetimes> {
        let as_of = self.base()?;
        let left = |(key, expiry): (Key, Expiry)| (key, expiry.0.saturating_sub(now.0).max(1));
        let keys = self.expiries.snapshot().into_iter().map(left).collect();
        Some(Lifetimes { as_of, keys })
    }

    /// When the key's newest value expires, committed or not.
    pub(super) fn expiry_of(&self, key: &[u8]) -> Option<Expiry> {
        match self.log.window().rev().find_map(|entry| entry.change_of(key)) {
            Some(change) => change.expiry,
            None => self.expiries.of(key),
        }
    }

    /// Writes the deletes whose time has come. What is being written already keeps its place: the
    /// table knows the outcome when that commits.
    pub(super) fn expire_keys(&mut self, ctx: &mut Context<'_>) {
        let Some((now, _)) = ctx.clock.filter(|_| !self.expiries.is_empty()) else { return };
        let copies = self.configuration.as_ref().map_or(0, |it| it.copies());
        let Role::Primary(primary) = &self.role else { return };
        if copies < usize::from(ctx.limits.min_write_copies) || !self.may_write(ctx) {
            return;
        }
        let written = self.log.window().flat_map(|entry| entry.changes());
        let written: BTreeSet<&Key> = written.map(|it| it.key).collect();
        let due = self.expiries.due(now);
        let due = due.filter(|key| !written.contains(key) && !primary.requests.is_held(key));
        let due: Vec<Key> = due.take(AT_ONCE_MAX).cloned().collect();
        let epoch = self.epoch();
        for key in due {
            if !self.may_write(ctx) {
                break;
            }
            let op = self.next_op(ctx);
            let (change, written) = (Change::Delete, Written::Deleted);
            let entry = Entry { epoch, born: epoch, op, origin: None, key, change, written };
            self.log.push(Rc::new(entry));
            self.mark_dirty(ctx);
        }
    }
}

/// Expiries in messages of so many bytes of keys, or one key each where that is longer.
pub(super) fn parts(all: Vec<(Key, Expiry)>, bytes_max: usize) -> Vec<Vec<(Key, Expiry)>> {
    let mut parts: Vec<Vec<(Key, Expiry)>> = Vec::new();
    let mut bytes = bytes_max;
    for (key, expiry) in all {
        bytes += key.len();
        match parts.last_mut().filter(|_| bytes <= bytes_max) {
            Some(part) => part.push((key, expiry)),
            None => {
                bytes = key.len();
                parts.push(vec![(key, expiry)]);
            }
        }
    }
    parts
}
