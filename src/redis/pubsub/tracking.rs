//! The table of client-side caching: which connections of a thread may have cached which names.
//!
//! As in Redis, a name stands for its key in every database, and is invalidated once after a read.
//! `key_changes.rs` reports the changes (rule 70).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use tandem_protocol::database::Database;

use super::pushes::{PushMessage, PushQueue};
use crate::commands::user::Restriction;

/// The limit on the table. Beyond it, names are invalidated early.
const TABLE_BYTES_MAX: usize = 128 << 20;

/// The memory of one connection's entry, apart from its name.
const ENTRY_BYTES: usize = 96;

/// Where the invalidations of one connection go.
pub struct TrackingTarget {
    pub own: Arc<PushQueue>,
    /// The ID and the queue of the connection that gets them instead.
    pub redirect: Option<(u64, Arc<PushQueue>)>,
    /// For `BCAST`: every change of a name with one of these prefixes is reported.
    pub prefixes: Vec<Bytes>,
}

#[derive(Default)]
pub struct TrackingTable {
    connections: RefCell<BTreeMap<u64, Rc<TrackingTarget>>>,
    entries: RefCell<TrackedNames>,
    names_max: Cell<Option<NonZeroUsize>>,
    /// The permissions with which the watches have started.
    pub(super) restriction: RefCell<Option<Arc<Restriction>>>,
}

/// The entries of a connection that has ended remain until their names change or are evicted.
#[derive(Default)]
struct TrackedNames {
    readers: BTreeMap<Bytes, BTreeSet<u64>>,
    bytes: usize,
}

impl TrackingTarget {
    pub fn send(&self, message: PushMessage) {
        match &self.redirect {
            Some((id, queue)) if queue.is_closed() => {
                self.own.push(PushMessage::RedirectBroken(*id))
            }
            Some((_, queue)) => queue.push(message),
            None => self.own.push(message),
        }
    }
}

impl TrackedNames {
    fn remove(&mut self, name: &[u8]) -> BTreeSet<u64> {
        let readers = self.readers.remove(name).unwrap_or_default();
        self.bytes -= readers.len() * (ENTRY_BYTES + name.len());
        readers
    }
}

impl TrackingTable {
    pub fn add_connection(&self, id: u64, target: Rc<TrackingTarget>) {
        self.connections.borrow_mut().insert(id, target);
    }

    pub fn remove_connection(&self, id: u64) {
        self.connections.borrow_mut().remove(&id);
    }

    /// False for a key that the user may read only since the watches have started.
    pub fn watches(&self, database: Database, name: &Bytes) -> bool {
        self.restriction.borrow().as_ref().is_none_or(|it| it.grant.reads(&database.key(name)))
    }

    /// 0 means no limit on the number of names.
    pub(super) fn limit_to(&self, names_max: usize) {
        self.names_max.set(NonZeroUsize::new(names_max));
        self.evict();
    }

    fn evict(&self) {
        let mut entries = self.entries.borrow_mut();
        let names_max = self.names_max.get().map_or(usize::MAX, NonZeroUsize::get);
        while (entries.bytes > TABLE_BYTES_MAX || entries.readers.len() > names_max)
            && let Some(evicted) = entries.readers.keys().next().cloned()
        {
            self.notify(&entries.remove(&evicted), &evicted);
        }
    }

    /// Must precede the read, so that a change during the read is reported.
    pub fn on_read(&self, id: u64, name: &[u8]) {
        self.evict();
        let mut entries = self.entries.borrow_mut();
        // A slice would keep the whole request in memory.
        if entries.readers.entry(Bytes::copy_from_slice(name)).or_default().insert(id) {
            entries.bytes += ENTRY_BYTES + name.len();
        }
    }

    /// A connection must not read its own old value from its cache, so it does not wait for the
    /// report of its write.
    pub fn on_own_write(&self, id: u64, name: &[u8]) {
        let mut entries = self.entries.borrow_mut();
        let Some(readers) = entries.readers.get_mut(name) else { return };
        if readers.remove(&id) {
            if readers.is_empty() {
                entries.readers.remove(name);
            }
            entries.bytes -= ENTRY_BYTES + name.len();
            self.notify(&[id].into(), &Bytes::copy_from_slice(name));
        }
    }

    pub(super) fn on_changed(&self, names: &BTreeSet<Bytes>) {
        for name in names {
            self.notify(&self.entries.borrow_mut().remove(name), name);
        }
        for target in self.connections.borrow().values() {
            for prefix in &target.prefixes {
                let matching =
                    names.range(prefix.clone()..).take_while(|name| name.starts_with(prefix));
                let matching = Vec::from_iter(matching.cloned());
                if !matching.is_empty() {
                    target.send(PushMessage::Invalidate(matching));
                }
            }
        }
    }

    /// Changes may have been missed. The entries stay, because their reads may still be running.
    pub(super) fn invalidate_all(&self) {
        self.connections
            .borrow()
            .values()
            .for_each(|target| target.send(PushMessage::InvalidateAll));
    }

    fn notify(&self, readers: &BTreeSet<u64>, name: &Bytes) {
        let connections = self.connections.borrow();
        let targets = readers.iter().filter_map(|id| connections.get(id));
        for target in targets.filter(|target| target.prefixes.is_empty()) {
            target.send(PushMessage::Invalidate(vec![name.clone()]));
        }
    }
}
