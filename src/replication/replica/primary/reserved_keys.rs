//! Renames the keys of format 1 that the later formats would misread (rule 35).
//!
//! Versions before 0.1.2 stored any key. One with the prefix of the system rows would pass for such
//! a row. One with the prefix of a numbered database may be in another key set than that database.
//!
//! Invariant: a key set gets its first system row, `Format`, only after those keys are renamed. A
//! primary that finds no such row therefore scans again, and no other write overtakes its scan.

use tandem_protocol::placement::Partitioner;
use tandem_protocol::row::Row;
use tandem_protocol::system::{RESERVED_PREFIX, is_system};
use tandem_protocol::types::{EntryChange, Key, KeySet, TransactionChange, Written};

use super::Primary;
use super::evaluate::Mutation;
use super::requests::PendingStoreRead;
use crate::effect::{PageLimits, StoreRead, WorkerEvent};
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// The renames of one page may exceed the limit of the window by this many entries.
const PAGE_KEYS_MAX: u32 = 16;

/// The progress of a primary's scan of the keys with the reserved prefix.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct ReservedKeyScan {
    after: Option<Key>,
    is_reading: bool,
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
        let prefix = Key::from_static(RESERVED_PREFIX);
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
        let Some(scan) = &mut self.reserved_keys else { return };
        scan.is_reading = false;
        // The next housekeeping reads the page again. The write floor does not apply, because the
        // writes that it refuses would otherwise wait.
        if !self.has_window_space(state, ctx) {
            return;
        }
        let (set, partitioner) = (state.set, ctx.view.spread());
        let is_misread = |row: &Row| is_system(&row.key) || partitioner.key_set(&row.key) != set;
        for Row { key, value, .. } in rows.into_iter().filter(is_misread) {
            let (name, expiry) = (new_name(&key, set, partitioner), state.expiries.of(&key));
            ctx.note(WorkerEvent::ReservedKeyRenamed { set, to: name.clone() });
            let change = EntryChange::Several(vec![
                TransactionChange { key: key.clone(), value: None, expiry: None },
                TransactionChange { key: name, value: Some(value), expiry },
            ]);
            self.append(state, ctx, Mutation { key, change, written: Written::Stored }, None);
        }
        self.reserved_keys =
            through.map(|key| ReservedKeyScan { after: Some(key), is_reading: false });
        if self.reserved_keys.is_some() {
            self.read_reserved_keys(state, ctx);
        } else {
            // This entry gets the row `Format`.
            self.append_rows(state, ctx, Vec::new());
            self.admit_queued(state, ctx);
        }
    }
}

/// `{recovered-N}/KEY`, with the lowest N for which that name belongs to the key set `set`.
fn new_name(key: &[u8], set: KeySet, partitioner: Partitioner) -> Key {
    let mut names = (0_u64..).map(|n| [format!("{{recovered-{n}}}/").as_bytes(), key].concat());
    names.find(|name| partitioner.key_set(name) == set).expect("there are infinitely many").into()
}
