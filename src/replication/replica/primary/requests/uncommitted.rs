//! An index of the uncommitted writes by session and request number.
//!
//! The deduplication table knows only committed writes. This index detects a retry that arrives
//! before its first attempt has committed.

use std::hash::{Hash, Hasher};

use hashbrown::HashTable;
use tandem_protocol::types::{Op, Origin, ReplicationLogEntry, RequestNumber, SessionId};
use xxhash_rust::xxh3::xxh3_64;

/// The client writes that this primary has added to the window.
#[derive(Clone, Debug, Default)]
pub struct UncommittedWrites {
    table: HashTable<UncommittedWrite>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
struct UncommittedWrite {
    session: SessionId,
    number: RequestNumber,
    op: Op,
}

fn hash(session: SessionId, number: RequestNumber) -> u64 {
    let mut bytes = [0; 24];
    bytes[..16].copy_from_slice(&session.0.to_le_bytes());
    bytes[16..].copy_from_slice(&number.0.to_le_bytes());
    xxh3_64(&bytes)
}

impl UncommittedWrites {
    pub fn insert(&mut self, entry: &ReplicationLogEntry) {
        let Some(Origin { session, number, .. }) = entry.origin else { return };
        let write = UncommittedWrite { session, number, op: entry.op };
        self.table.insert_unique(hash(session, number), write, |it| hash(it.session, it.number));
    }

    pub fn remove(&mut self, entry: &ReplicationLogEntry) {
        let Some(Origin { session, number, .. }) = entry.origin else { return };
        if let Ok(write) = self.table.find_entry(hash(session, number), |it| it.op == entry.op) {
            write.remove();
        }
    }

    /// The op of an earlier attempt of the write `origin`.
    pub fn find(&self, origin: &Origin) -> Option<Op> {
        let Origin { session, number, .. } = *origin;
        let is_same = |it: &UncommittedWrite| (it.session, it.number) == (session, number);
        self.table.find(hash(session, number), is_same).map(|write| write.op)
    }

    fn sorted(&self) -> Vec<UncommittedWrite> {
        let mut writes: Vec<UncommittedWrite> = self.table.iter().copied().collect();
        writes.sort_unstable();
        writes
    }
}

/// Equality and hash depend on the writes, and not on their slots in the table.
impl PartialEq for UncommittedWrites {
    fn eq(&self, other: &UncommittedWrites) -> bool {
        self.sorted() == other.sorted()
    }
}

impl Eq for UncommittedWrites {}

impl Hash for UncommittedWrites {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.sorted().hash(state);
    }
}
