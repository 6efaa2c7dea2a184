//! Renames the keys of format 1 that the later formats would misread (rule 35).
//!
//! Versions before 0.1.2 stored any key. One with the prefix of the system rows would pass for such
//! a row. One with the prefix of a numbered database may be in another key set than that database.
//!
//! Invariant: a key set gets its first system row, `Format`, only after those keys are renamed. A
//! primary that finds no such row therefore scans again, and no other write overtakes its scan.
//!
//! A new name is `{recovered-N}/KEY`. Each N is above that of every such key in the key set, so a
//! name is unique even if KEY must be shortened.

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::row::Row;
use tandem_protocol::system::{RESERVED_PREFIX, SYSTEM_PREFIX};
use tandem_protocol::types::{EntryChange, Key, KeySet, TransactionChange, Written};

use super::Primary;
use super::evaluate::Mutation;
use super::requests::PendingStoreRead;
use crate::effect::{PageLimits, StoreRead, WorkerEvent};
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// The renames of one page may exceed the limit of the window by this many entries.
const PAGE_KEYS_MAX: u32 = 16;

const NEW_PREFIX: &str = "{recovered-";

/// The progress of a primary's scan: first of the keys with `NEW_PREFIX`, and then of those with
/// the reserved prefix.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct ReservedKeyScan {
    knows_names: bool,
    /// The lowest N that no name has.
    next_number: u128,
    after: Option<Key>,
    is_reading: bool,
}

impl ReservedKeyScan {
    /// Skips the N of an existing name.
    fn avoid(&mut self, name: &[u8]) {
        let digits = name[NEW_PREFIX.len()..].split(|&byte| byte == b'}').next();
        let number = digits.and_then(|digits| str::from_utf8(digits).ok()?.parse::<u64>().ok());
        if let Some(number) = number.filter(|_| !planted(Mutant::RenameOverwrites)) {
            self.next_number = self.next_number.max(u128::from(number) + 1);
        }
    }

    /// An unused name for `key` that belongs to the key set `set`.
    fn new_name(&mut self, key: &[u8], set: KeySet, spread: Partitioner, bytes_max: usize) -> Key {
        loop {
            let mut name = format!("{NEW_PREFIX}{}}}/", self.next_number).into_bytes();
            self.next_number += 1;
            name.extend(key.iter().take(bytes_max.saturating_sub(name.len())));
            // A rename is one entry in this log, so numbers that map to another key set are
            // skipped.
            if spread.key_set(&name) == set {
                return name.into();
            }
        }
    }
}

impl Primary {
    /// Reads the next page, if a scan is in progress.
    pub(super) fn read_reserved_keys(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        let is_open = self.is_open();
        let Some(scan) = self.reserved_keys.as_mut().filter(|scan| is_open && !scan.is_reading)
        else {
            return;
        };
        scan.is_reading = true;
        let token = self.requests.reads.start(ctx, PendingStoreRead::ReservedKeys);
        let prefix = Key::from_static(if scan.knows_names {
            RESERVED_PREFIX
        } else {
            NEW_PREFIX.as_bytes()
        });
        let size = PageLimits::new(PAGE_KEYS_MAX, ctx.limits.page_bytes_max);
        let after = scan.after.clone();
        ctx.effect(StoreRead::Range { set: state.set, token, prefix, after, size });
    }

    /// Renames the keys of a page, each in one entry.
    pub(super) fn on_reserved_keys_read(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        rows: Vec<Row>,
        through: Option<Key>,
    ) {
        let Some(mut scan) = self.reserved_keys.clone() else { return };
        scan.is_reading = false;
        if !scan.knows_names {
            // All existing names are read before the first rename, so that no rename overwrites a
            // key.
            rows.iter().for_each(|row| scan.avoid(&row.key));
            scan.knows_names = through.is_none();
            self.reserved_keys = Some(ReservedKeyScan { after: through, ..scan });
            return self.read_reserved_keys(state, ctx);
        }
        // The next housekeeping reads the page again. The write floor does not apply, because the
        // writes that it refuses would otherwise wait.
        if !self.has_window_space(state, ctx) {
            self.reserved_keys = Some(scan);
            return;
        }
        let set = state.set;
        let partitioner = ctx.view.spread();
        let is_misread =
            |row: &Row| row.key.starts_with(SYSTEM_PREFIX) || partitioner.key_set(&row.key) != set;
        for Row { key, value, .. } in rows.into_iter().filter(is_misread) {
            let name = scan.new_name(&key, set, partitioner, ctx.limits.key_bytes_max as usize);
            let expiry = state.expiries.of(&key);
            ctx.note(WorkerEvent::ReservedKeyRenamed { set, from: key.clone(), to: name.clone() });
            let change = EntryChange::Several(vec![
                TransactionChange { key: key.clone(), value: None, expiry: None },
                TransactionChange { key: name, value: Some(value), expiry },
            ]);
            self.append(state, ctx, Mutation { key, change, written: Written::Stored }, None);
        }
        self.reserved_keys = through.map(|key| ReservedKeyScan { after: Some(key), ..scan });
        if self.reserved_keys.is_some() {
            self.read_reserved_keys(state, ctx);
        } else {
            // This entry gets the row `Format`.
            self.append_rows(state, ctx, Vec::new());
            self.admit_queued(state, ctx);
        }
    }
}
