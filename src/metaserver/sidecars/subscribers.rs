//! The subscribers of each channel and pattern, summed over all sidecars.
//!
//! Each name has the version of its last change, so a sidecar reads only the changes since its
//! cursor. Names without subscribers are dropped together, by starting a generation that every
//! sidecar reads from its beginning.

use std::collections::BTreeMap;

use tandem_protocol::collections::glob;
use tandem_protocol::keyspace::{Keyspace, NamespacePrefix};
use tandem_protocol::message::{
    Grant, SidecarAnswer, SubscriberCount, SubscribersCursor, SubscriptionKind,
};
use tandem_protocol::types::Key;

/// The limit on the table. Further names are not counted.
const TABLE_BYTES_MAX: usize = 256 << 20;

/// The memory of one sidecar's count, apart from its name.
const ENTRY_BYTES: usize = 256;

/// The limit on the names that one answer examines.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// A generation ends when it has more unused names than this, and than used ones.
const UNUSED_NAMES_MIN: usize = 1_024;

type Name = (SubscriptionKind, Key);

/// The counts of one sidecar.
#[derive(Default)]
pub struct OwnSubscribers(BTreeMap<Name, u32>);

#[derive(Default)]
pub struct SubscriberTable {
    /// The total, and the version of its last change.
    totals: BTreeMap<Name, (u64, u64)>,
    by_version: BTreeMap<u64, Name>,
    cursor: SubscribersCursor,
    first_generation: u64,
    unused_names: usize,
    bytes: usize,
}

fn bytes_of((_, name): &Name) -> usize {
    ENTRY_BYTES + name.len()
}

/// A channel has the permissions of the key with its name, and a pattern those of its prefix.
pub fn is_readable(
    count: &SubscriberCount,
    grant: Option<&Grant>,
    is_logged_in: impl Fn(NamespacePrefix) -> bool,
) -> bool {
    if let Keyspace::Namespace(prefix) = Keyspace::of(&count.name) {
        return is_logged_in(prefix);
    }
    grant.is_none_or(|grant| match count.kind {
        SubscriptionKind::Pattern => grant.reads(&glob::prefix(&count.name)),
        SubscriptionKind::Channel | SubscriptionKind::ShardChannel => grant.reads(&count.name),
    })
}

impl SubscriberTable {
    pub fn new(generation: u64) -> SubscriberTable {
        let cursor = SubscribersCursor { generation, version: 0 };
        SubscriberTable { cursor, first_generation: generation, ..SubscriberTable::default() }
    }

    /// Whether another table has issued this cursor.
    pub fn is_foreign(&self, cursor: SubscribersCursor) -> bool {
        let number = |it: SubscribersCursor| it.generation.wrapping_sub(self.first_generation);
        cursor != SubscribersCursor::default() && number(cursor) > number(self.cursor)
    }

    pub fn cursor(&self) -> SubscribersCursor {
        self.cursor
    }

    pub fn start_generation(&mut self) {
        self.cursor.generation = self.cursor.generation.wrapping_add(1);
        for (name, (_, version)) in self.totals.extract_if(.., |_, (total, _)| *total == 0) {
            self.by_version.remove(&version);
            self.bytes -= bytes_of(&name);
        }
        self.unused_names = 0;
    }

    pub fn update(&mut self, own: &mut OwnSubscribers, counts: Vec<SubscriberCount>) {
        for SubscriberCount { kind, name, count } in counts {
            let name = (kind, name);
            let count = u32::try_from(count).unwrap_or(u32::MAX);
            let before = own.0.remove(&name).unwrap_or(0);
            if before > 0 {
                self.bytes -= bytes_of(&name);
            } else if count == 0 || self.bytes >= TABLE_BYTES_MAX {
                continue;
            }
            if count > 0 {
                self.bytes += bytes_of(&name);
                own.0.insert(name.clone(), count);
            }
            self.replace(name, before, count);
        }
        self.drop_unused_names();
    }

    pub fn remove_all(&mut self, own: &mut OwnSubscribers) {
        for (name, count) in std::mem::take(&mut own.0) {
            self.bytes -= bytes_of(&name);
            self.replace(name, count, 0);
        }
        self.drop_unused_names();
    }

    fn replace(&mut self, name: Name, before: u32, after: u32) {
        let (total, version) = self.totals.entry(name.clone()).or_insert_with(|| {
            (self.bytes, self.unused_names) = (self.bytes + bytes_of(&name), self.unused_names + 1);
            (0, 0)
        });
        self.unused_names -= usize::from(*total == 0);
        *total = *total + u64::from(after) - u64::from(before);
        self.unused_names += usize::from(*total == 0);
        self.by_version.remove(version);
        self.cursor.version += 1;
        *version = self.cursor.version;
        self.by_version.insert(*version, name);
    }

    fn drop_unused_names(&mut self) {
        if self.unused_names > UNUSED_NAMES_MIN.max(self.totals.len() / 2) {
            self.start_generation();
        }
    }

    /// The next changes after a cursor, without the caller's own subscribers.
    pub fn changes(
        &self,
        after: SubscribersCursor,
        own: Option<&OwnSubscribers>,
        is_readable: impl Fn(&SubscriberCount) -> bool,
    ) -> SidecarAnswer {
        let start = if after.generation == self.cursor.generation { after.version } else { 0 };
        let mut counts = Vec::new();
        let mut bytes = 0;
        let mut through = self.cursor;
        for (&version, name) in self.by_version.range(start.saturating_add(1)..) {
            let own = own.and_then(|own| own.0.get(name)).copied().unwrap_or(0);
            let count = self.totals[name].0 - u64::from(own);
            let count = SubscriberCount { kind: name.0, name: name.1.clone(), count };
            counts.extend(is_readable(&count).then_some(count));
            bytes += bytes_of(name);
            if bytes >= PAGE_BYTES_MAX {
                through.version = version;
                break;
            }
        }
        SidecarAnswer::Subscribers { counts, through }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a reader of the changes arrives at the current counts.
    //! Method: it follows pages and generations, while one sidecar's channels come and go.

    use super::*;

    fn count(name: usize, count: u64) -> SubscriberCount {
        SubscriberCount { kind: SubscriptionKind::Channel, name: name.to_string().into(), count }
    }

    #[test]
    fn a_reader_converges_and_the_table_does_not_grow() {
        let (mut table, mut own) = (SubscriberTable::default(), OwnSubscribers::default());
        let (mut cursor, mut seen) = (SubscribersCursor::default(), BTreeMap::new());
        for start in (0..50_000).step_by(5_000) {
            table.remove_all(&mut own);
            table.update(&mut own, (start..start + 6_000).map(|name| count(name, 2)).collect());
            while cursor != table.cursor() {
                let SidecarAnswer::Subscribers { counts, through } =
                    table.changes(cursor, None, |_| true)
                else {
                    panic!("another answer");
                };
                seen.retain(|_, _| through.generation == cursor.generation);
                seen.extend(counts.into_iter().map(|it| (it.name, it.count)));
                cursor = through;
            }
            assert_eq!(seen.values().sum::<u64>(), 12_000);
        }
        table.remove_all(&mut own);
        assert_eq!((table.totals.len(), table.by_version.len(), table.bytes), (0, 0, 0));
    }
}
