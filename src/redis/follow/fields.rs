//! Tracks the expiry times of hash fields, because Tandem expires a field on time although a
//! command that found it on the source may not have arrived (rule 69).
//!
//! The index has an entry for each such field, and one with the latest time of each hash. An entry
//! stays until its time has passed in the stream. One that is outdated costs at most a repair.

use bytes::Bytes;
use tandem_protocol::collections::Operation;
use tandem_protocol::collections::hash::{
    FieldTtlAction, FieldTtlChange, FieldTtlCondition, HashOperation,
};

use super::batch::BatchPlanner;
use super::index::{KeyHash, TrackedState};
use crate::commands::key_command::{KeyCommand, KeyOp};
use crate::commands::parsed::ParsedCommand;

/// How much earlier than this machine a primary may see the TTL of a field end.
pub(super) const FIELD_CLOCK_TOLERANCE_MS: i64 = 1_000;

/// The commands that do not use the earlier state of a field.
const OVERWRITING_COMMANDS: [&str; 3] = ["hmset", "hset", "hsetnx"];

impl BatchPlanner<'_> {
    fn deadline_of(&self, key: &[u8], field: Option<&[u8]>) -> Option<i64> {
        match self.state_of(KeyHash::of(key).of_field(field)) {
            TrackedState::Expires(deadline_ms) => Some(deadline_ms),
            _ => None,
        }
    }

    pub(super) fn has_field_deadlines(&self, key: &[u8]) -> bool {
        self.deadline_of(key, None).is_some()
    }

    /// Converts a time of the cluster's clock to this machine's, to which the index refers.
    fn local_time(&self, time_ms: u64) -> i64 {
        i64::try_from(time_ms).unwrap_or(i64::MAX).saturating_sub(self.cluster_ahead_ms)
    }

    /// The deadlines refer to the cluster's clock.
    pub fn track_fields(&mut self, key: &[u8], deadlines: impl IntoIterator<Item = (Bytes, u64)>) {
        let local = deadlines.into_iter().map(|(field, at)| (field, self.local_time(at)));
        self.track_local_deadlines(key, local.collect());
    }

    fn track_local_deadlines(&mut self, key: &[u8], deadlines: Vec<(Bytes, i64)>) {
        let mut latest = None;
        for (field, deadline_ms) in deadlines {
            self.set_state(
                KeyHash::of(key).of_field(Some(&field)),
                TrackedState::Expires(deadline_ms),
            );
            latest = latest.max(Some(deadline_ms));
        }
        if let Some(latest) = latest.filter(|it| Some(*it) > self.deadline_of(key, None)) {
            self.set_state(KeyHash::of(key).of_field(None), TrackedState::Expires(latest));
        }
    }

    /// Notes the fields that a command needs, and the times that it sets. Returns true if it only
    /// deletes fields that Tandem expires itself, so that their hash may be gone.
    pub(super) fn plan_fields(&mut self, name: &str, parsed: &ParsedCommand) -> bool {
        let ParsedCommand::SingleKey(KeyCommand { key, op: KeyOp::Collection(encoded), .. }) =
            parsed
        else {
            return false;
        };
        if !name.starts_with('h') {
            return false;
        }
        self.require_key_ttl(key);
        if OVERWRITING_COMMANDS.contains(&name) {
            return false;
        }
        let Some(Operation::Hash(operation)) = encoded.decode() else { return false };
        match operation {
            HashOperation::Remove(fields) | HashOperation::Take(fields) => {
                if let Some(latest) = self.deadline_of(key, None) {
                    // The remaining fields may be among those that have expired already.
                    self.note_may_empty(key, latest.min(self.now_ms));
                }
                let soon = self.now_ms + self.margin_ms + FIELD_CLOCK_TOLERANCE_MS;
                let expires =
                    |it: &Bytes| self.deadline_of(key, Some(it)).is_some_and(|at| at <= soon);
                return fields.iter().all(expires);
            }
            HashOperation::Increment { field, .. }
            | HashOperation::IncrementFloat { field, .. } => {
                self.require_fields(key, &[field]);
            }
            HashOperation::Ttl(operation) => self.plan_ttl_action(key, operation.action),
            _ => {}
        }
        false
    }

    fn plan_ttl_action(&mut self, key: &Bytes, action: FieldTtlAction) {
        let (fields, change, condition) = match action {
            FieldTtlAction::Change { fields, change, condition } => {
                self.require_fields(key, &fields);
                (fields, change, condition)
            }
            FieldTtlAction::Get { fields, change } => {
                self.require_fields(key, &fields);
                (fields, change, FieldTtlCondition::default())
            }
            FieldTtlAction::Put { pairs, change, .. } => {
                let fields = Vec::from_iter(pairs.into_iter().map(|(field, _)| field));
                if change == FieldTtlChange::Keep {
                    self.require_fields(key, &fields);
                }
                (fields, change, FieldTtlCondition::default())
            }
            _ => return,
        };
        let new = match change {
            FieldTtlChange::At(deadline_ms) => self.local_time(deadline_ms),
            FieldTtlChange::After(ttl_ms) => self.now_ms.saturating_add_unsigned(ttl_ms),
            FieldTtlChange::Keep | FieldTtlChange::Remove => return,
        };
        self.note_may_empty(key, new);
        // A condition need not have held for every field.
        let deadlines = Vec::from_iter(fields.into_iter().map(|field| {
            let old = self.deadline_of(key, Some(&field)).unwrap_or(new);
            (field, if condition == FieldTtlCondition::default() { new } else { new.min(old) })
        }));
        self.track_local_deadlines(key, deadlines);
    }

    fn note_may_empty(&mut self, key: &Bytes, from_ms: i64) {
        let earliest = self.batch.emptied_from.entry(key.clone()).or_insert(from_ms);
        *earliest = from_ms.min(*earliest);
    }

    /// A hash that an earlier command of the batch has emptied would return without its TTL.
    fn require_key_ttl(&mut self, key: &Bytes) {
        if let TrackedState::Expires(_) = self.state_of(KeyHash::of(key))
            && let Some(&from_ms) = self.batch.emptied_from.get(key)
        {
            self.require_before(key, from_ms);
        }
    }

    fn require_before(&mut self, key: &Bytes, deadline_ms: i64) {
        let earliest = self.batch.needed_fields.entry(key.clone()).or_insert(deadline_ms);
        *earliest = deadline_ms.min(*earliest);
    }

    fn require_fields(&mut self, key: &Bytes, fields: &[Bytes]) {
        if let Some(first) = fields.iter().filter_map(|it| self.deadline_of(key, Some(it))).min() {
            self.require_before(key, first);
        }
    }
}
