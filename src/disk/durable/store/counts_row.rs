//! The stored form of a checkpoint's key counts (`docs/internals/formats.md`).

use tandem_protocol::database::Database;
use tandem_protocol::key_counts::{KeyCounts, SharedKeyCounts};
use tandem_protocol::types::KeySet;

use crate::durable::base::StoredCounts;

/// The whole row, unless a namespace has keys.
pub type SharedPart = Vec<(KeySet, Option<SharedKeyCounts>)>;

/// Follows the shared part, with an entry for each of its entries.
pub type NamespacePart = Vec<Vec<(Database, u64)>>;

/// The second part is `None` if no namespace has keys, so that 0.2.0 can read the row.
pub fn split(counts: &StoredCounts) -> (SharedPart, Option<NamespacePart>) {
    let shared = counts.iter().map(|(set, it)| (*set, it.as_ref().map(KeyCounts::shared)));
    let namespaces = Vec::from_iter(
        counts.iter().map(|(_, it)| Vec::from_iter(it.iter().flat_map(KeyCounts::in_namespaces))),
    );
    (shared.collect(), Some(namespaces).filter(|all| all.iter().any(|it| !it.is_empty())))
}

pub fn join(shared: SharedPart, namespaces: Option<NamespacePart>) -> StoredCounts {
    let mut namespaces = namespaces.into_iter().flatten();
    let join_set = |(set, shared): (KeySet, Option<SharedKeyCounts>)| {
        let mut counts = shared.map(KeyCounts::from);
        for (database, keys) in namespaces.next().into_iter().flatten() {
            counts.iter_mut().for_each(|counts| counts.add_to(database, keys));
        }
        (set, counts)
    };
    shared.into_iter().map(join_set).collect()
}
