//! The life cycle of a lease (rules 45 and 46).
//!
//! ```text
//!   Acquire --> Waiting --the key is absent, and this is its first waiter--> Held
//!      |           |                                                          | ^ Acquire
//!      |           +--- Revoke, the deadline, or the key leaves the lease ----+
//!      |                                   |
//!      +-- no record             Revoked, until its keys are deleted --> no record
//! ```
//!
//! Every transition is evaluated while its task holds the lease's name key.

use tandem_protocol::message::{
    LeaseAction, LeaseCommand, LeaseKind, LeaseState, Outcome, Refusal,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::{Expiration, LeaseId, RowChange};
use tandem_protocol::system::{IndexEntry, LeaseRecord, ResidentKey, ResidentRow};
use tandem_protocol::types::{Expiry, Value};

use super::{Evaluator, Mutation};
use crate::replica::primary::task::{TaskRow, TaskRows};

impl Evaluator<'_> {
    /// Every outcome is logged, like that of a batch (rule 49).
    pub(super) fn lease(
        &self,
        command: &LeaseCommand,
        rows: &mut TaskRows,
    ) -> Result<Mutation, Refusal> {
        let nonce = command.nonce;
        let row = rows.at(0);
        let old = self.tables.leases.get(nonce);
        if old.is_some_and(|record| record.key != command.key) {
            return Err(Refusal::Malformed);
        }
        if self.ctx.clock.is_none() {
            return Err(Refusal::Busy);
        }
        let mut changes = Vec::new();
        let new = match (&command.action, old) {
            (&LeaseAction::Acquire { kind, ref value, ttl_ms, waits }, None) => {
                self.acquire(nonce, self.new_record(row, kind, value, ttl_ms), waits, row)?
            }
            (_, None) => None,
            (_, Some(record)) if record.state == LeaseState::Revoked => Some(record.clone()),
            (LeaseAction::Acquire { .. } | LeaseAction::Await { .. }, Some(record)) => {
                Some(record.clone())
            }
            (LeaseAction::Renew, Some(record))
                if !self.is_detached(nonce, record, row) || planted(Mutant::RenewByValue) =>
            {
                Some(LeaseRecord { deadline: self.deadline_in(record.ttl_ms), ..record.clone() })
            }
            (LeaseAction::Renew | LeaseAction::Revoke, Some(record)) => {
                self.revoke(nonce, record, row, &mut changes)
            }
        };
        let info = new
            .as_ref()
            .map(|record| self.tables.leases.describe(nonce, record, self.ctx.ttl_time()));
        if new.as_ref() != old {
            changes.push(record_change(nonce, new));
        }
        changes.extend(rows.changes());
        Ok(Mutation::of_rows(changes, Some(Outcome::Lease(info))))
    }

    /// Revokes the leases of the task's only key that have ended, or grants it to its first waiter.
    pub(super) fn settle_leases(&self, rows: &mut TaskRows) -> Option<Mutation> {
        let row = rows.at(0);
        let now = self.ctx.ttl_time();
        let was_absent = row.state.is_none();
        let mut changes = Vec::new();
        let mut first_waiter = None;
        for (nonce, record) in self.tables.leases.of_key(&row.key.clone()) {
            if record.deadline > now && !self.is_detached(nonce, record, row) {
                first_waiter = first_waiter
                    .or(matches!(record.state, LeaseState::Waiting { .. })
                        .then_some((nonce, record)));
            } else if changes.len() < self.ctx.limits.index_page_rows_max as usize
                || matches!(record.state, LeaseState::Held { .. })
            {
                let revoked = self.revoke(nonce, record, row, &mut changes);
                changes.push(record_change(nonce, revoked));
            }
        }
        // A key that this entry deletes is granted by the next one, so that watchers see both.
        if let Some((nonce, record)) = first_waiter.filter(|_| was_absent) {
            changes.push(record_change(nonce, Some(self.grant(nonce, record.clone(), row))));
        }
        changes.extend(rows.changes());
        (!changes.is_empty()).then(|| Mutation::of_rows(changes, None))
    }

    /// Whether `row` is the name key of the lease `nonce`, and the lease is held.
    pub(super) fn is_held(&self, nonce: u64, row: &TaskRow) -> bool {
        self.tables.leases.get(nonce).is_some_and(|record| {
            record.key == row.key
                && matches!(record.state, LeaseState::Held { .. })
                && !self.is_detached(nonce, record, row)
        })
    }

    /// Whether a held lease has lost its name key, which was deleted or overwritten.
    fn is_detached(&self, nonce: u64, record: &LeaseRecord, row: &TaskRow) -> bool {
        matches!(record.state, LeaseState::Held { .. }) && row.expiration() != self.attached(nonce)
    }

    fn attached(&self, nonce: u64) -> Expiration {
        Expiration::WithLease(LeaseId { set: self.state.set, nonce })
    }

    fn deadline_in(&self, ttl_ms: u64) -> Expiry {
        Expiry(self.ctx.ttl_time().0.saturating_add(ttl_ms))
    }

    fn new_record(
        &self,
        row: &TaskRow,
        kind: LeaseKind,
        value: &Value,
        ttl_ms: u64,
    ) -> LeaseRecord {
        LeaseRecord {
            key: row.key.clone(),
            kind,
            state: LeaseState::Waiting { since: self.revision },
            value: value.clone(),
            ttl_ms,
            deadline: self.deadline_in(ttl_ms),
            sets: Vec::new(),
        }
    }

    fn acquire(
        &self,
        nonce: u64,
        record: LeaseRecord,
        waits: bool,
        row: &mut TaskRow,
    ) -> Result<Option<LeaseRecord>, Refusal> {
        let has_waiters =
            self.tables.leases.has_waiters(&row.key) && !planted(Mutant::AcquireSkipsQueue);
        let is_free = row.state.is_none() && !has_waiters;
        if !is_free && !waits {
            return Ok(None);
        }
        self.shortage.for_leases().check_growth(&self.ctx.policy.caches, &row.key)?;
        let bytes_max = self.ctx.limits.leases_bytes_max;
        if self.tables.leases.bytes() >= bytes_max as usize {
            return Err(Refusal::TooManyLeases { bytes_max });
        }
        Ok(Some(if is_free { self.grant(nonce, record, row) } else { record }))
    }

    /// Creates the name key for a waiting lease.
    fn grant(&self, nonce: u64, mut record: LeaseRecord, row: &mut TaskRow) -> LeaseRecord {
        row.put(std::mem::take(&mut record.value), self.attached(nonce));
        LeaseRecord { state: LeaseState::Held { since: self.revision }, ..record }
    }

    /// Deletes a lease's name key. Returns the record, if that is needed to delete other keys.
    fn revoke(
        &self,
        nonce: u64,
        record: &LeaseRecord,
        row: &mut TaskRow,
        changes: &mut Vec<RowChange>,
    ) -> Option<LeaseRecord> {
        let expiration = self.attached(nonce);
        if row.expiration() == expiration {
            row.delete();
        } else if self.is_detached(nonce, record, row) {
            // A plain put leaves the index row behind.
            changes.push(IndexEntry { key: row.key.clone(), expiration }.delete());
        }
        (!record.sets.is_empty())
            .then(|| LeaseRecord { state: LeaseState::Revoked, ..record.clone() })
    }
}

fn record_change(nonce: u64, record: Option<LeaseRecord>) -> RowChange {
    match record {
        Some(record) => ResidentRow::Lease { nonce, record }.put(),
        None => ResidentKey::Lease(nonce).delete(),
    }
}
