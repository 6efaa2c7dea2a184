//! Which records of a backup are restored: the last version of each key with a selected prefix.

use std::collections::BTreeMap;

use tandem_protocol::database::Database;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::placement::Partitioner;
use tandem_protocol::row::{ValueKind, length_of};
use tandem_protocol::system::PageKey;
use tandem_protocol::text;
use tandem_protocol::types::{Key, KeySet, Value};

use super::key::restored_name;
use crate::BackupError;
use crate::collections::{paged_id, spool_pages};
use crate::file::BackupBlock;
use crate::manifest::ManifestKeySet;
use crate::omissions::OmittedKeys;
use crate::partial_index::{INDEX_BYTES_MAX, PartialIndex};
use crate::recovery_point::RecoveryPoint;
use crate::row::{SavedExpiration, SavedRow};
use crate::transfer::local::CollectionView;
use crate::transfer::spool::PageSpool;

/// A backup and the prefixes to restore from it.
pub(super) struct RestoreSelection<'a> {
    pub(super) point: &'a RecoveryPoint,
    /// None selects all keys.
    pub(super) prefixes: &'a [Key],
    /// If set, a key must also be one of these.
    pub(super) omitted: Option<&'a OmittedKeys>,
    /// If set, a key must also belong to one of these.
    pub(super) key_sets: Option<&'a TargetKeySets>,
}

/// Some key sets of the target cluster, which may have another number of them than the backup.
pub(super) struct TargetKeySets {
    partitioner: Partitioner,
    sets: Vec<KeySet>,
}

impl TargetKeySets {
    pub(super) fn new(partitioner: Partitioner, sets: &[KeySet]) -> Result<Self, BackupError> {
        match sets.iter().find(|set| set.0 >= partitioner.count) {
            Some(KeySet(set)) => Err(BackupError::local(format!(
                "the cluster has no key set {set}; --key-sets takes numbers from 0 to {}",
                partitioner.count - 1
            ))),
            None => Ok(TargetKeySets { partitioner, sets: sets.to_vec() }),
        }
    }

    fn contains(&self, key: &Key) -> bool {
        self.sets.contains(&self.partitioner.key_set(&restored_name(key.clone())))
    }
}

/// The last version of a key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct LatestKeyVersion {
    /// The number of the block that contains this version.
    pub(super) block: u32,
    pub(super) kind: ValueKind,
    /// The limit on values that the key needs. That of a paged collection is not known yet.
    pub(super) value_bytes: usize,
    /// The header of a collection that has pages.
    pub(super) paged_header: Option<Value>,
    pub(super) expiration: SavedExpiration,
}

/// The selected keys of one key set, or of a range of its keys.
pub(super) type SelectedKeyIndex = BTreeMap<Key, LatestKeyVersion>;

impl RestoreSelection<'_> {
    pub(super) fn contains(&self, key: &Key) -> bool {
        is_selected(self.prefixes, key)
            && self.omitted.is_none_or(|it| it.contains(key))
            && self.key_sets.is_none_or(|it| it.contains(key))
    }

    /// The prefixes, and those that name no database in every numbered database.
    pub(super) fn prefixes_in_all_databases(&self) -> Vec<Key> {
        let mut all = self.prefixes.to_vec();
        let is_plain =
            |it: &&Key| !Database::is_numbered(it) && Keyspace::of(it) == Keyspace::Shared;
        for prefix in self.prefixes.iter().filter(is_plain) {
            all.extend(Database::ALL[1..].iter().map(|database| database.key_prefix(prefix)));
        }
        all
    }

    /// Reads a key set once for each part of its index, without keeping its values.
    pub(super) fn index_parts(
        &self,
        file: &ManifestKeySet,
    ) -> impl Iterator<Item = Result<PartialIndex<LatestKeyVersion>, BackupError>> {
        PartialIndex::parts(INDEX_BYTES_MAX, move |index| {
            let mut source = self.point.source(file)?;
            for number in 0.. {
                match source.next()?.0 {
                    BackupBlock::End { .. } => break,
                    block => apply(index, |key| self.contains(key), block, number),
                }
            }
            Ok(())
        })
    }

    /// Reads a key set again if `index` has collections with pages.
    pub(super) fn pages(
        &self,
        file: &ManifestKeySet,
        index: &SelectedKeyIndex,
    ) -> Result<PageSpool, BackupError> {
        let headers = index.values().filter_map(|it| it.paged_header.as_ref());
        spool_pages(self.point.source(file)?, headers)
    }
}

fn is_selected(prefixes: &[Key], key: &Key) -> bool {
    prefixes.is_empty() || prefixes.iter().any(|prefix| key.starts_with(prefix))
}

fn apply(
    index: &mut PartialIndex<LatestKeyVersion>,
    selects: impl Fn(&Key) -> bool,
    block: BackupBlock,
    number: u32,
) {
    if let BackupBlock::Ttls(ttls) = block {
        for (key, ttl_ms) in ttls {
            if let Some(version) = index.get_mut(&key) {
                version.expiration = SavedExpiration::After(ttl_ms);
            }
        }
        return;
    }
    let is_key = |it: &SavedRow| selects(&it.key) && PageKey::decode(&it.key).is_none();
    for SavedRow { key, value, expiration, kind } in block.into_rows().filter(is_key) {
        let Some(value) = value.filter(|_| index.covers(&key)) else {
            index.remove(&key);
            continue;
        };
        let (value_bytes, paged_header) = if !kind.is_collection() {
            (value.len(), None)
        } else if kind == ValueKind::PagedString {
            (length_of(kind, &value) as usize, paged_id(&value).map(|_| value))
        } else if paged_id(&value).is_some() {
            (0, Some(value))
        } else {
            // An invalid header has failed the verification, or fails the write.
            let digest =
                CollectionView { kind, header: value, pages: &PageSpool::default() }.digest();
            (digest.map_or(0, |it| it.value_bytes()), None)
        };
        let last = LatestKeyVersion { block: number, kind, value_bytes, paged_header, expiration };
        index.insert(key, last);
    }
}

/// The keys with a stored prefix, in the terms of `--prefix` and `--database`.
pub(super) fn describe_prefix(prefix: &[u8]) -> String {
    match Database::split(prefix) {
        (Database::DEFAULT, _) => format!("with the prefix {}", text::escaped(prefix)),
        (database, _) if database.keyspace().prefix() == prefix => "in the namespace".to_owned(),
        (database, []) => format!("in database {database}"),
        (database, name) => {
            format!("with the prefix {} in database {database}", text::escaped(name))
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: only the last version of a selected key counts, with the TTL of that version.
    //! Method: handwritten blocks, and an index with room for one key or for all.

    use tandem_protocol::types::{Record, Revision};

    use super::*;

    fn records(keys: &[&'static str]) -> Vec<Record> {
        let record = |key: &&'static str| Record {
            key: Key::from(*key),
            value: Key::new(),
            revision: Revision::default(),
        };
        keys.iter().map(record).collect()
    }

    fn blocks() -> [BackupBlock; 4] {
        let deleted = vec![Key::from("b"), Key::from("elsewhere")];
        [
            BackupBlock::Records(records(&["a", "b", "c"])),
            BackupBlock::Ttls(["a", "b", "c"].map(|key| (Key::from(key), 7)).into()),
            BackupBlock::Changes { records: records(&["c"]), deleted },
            BackupBlock::Records(records(&["d"])),
        ]
    }

    fn indexed(prefixes: &[Key], bytes_max: usize) -> Vec<(Key, u32, SavedExpiration)> {
        let selects = |key: &Key| is_selected(prefixes, key);
        let parts = PartialIndex::parts(bytes_max, |index| {
            (0..).zip(blocks()).for_each(|(number, block)| apply(index, selects, block, number));
            Ok::<(), ()>(())
        });
        let versions = parts.flat_map(|part| part.expect("no block fails").into_entries());
        versions.map(|(key, it)| (key, it.block, it.expiration)).collect()
    }

    #[test]
    fn the_last_version_of_a_selected_key_counts() {
        let [a, c, d] = ["a", "c", "d"].map(Key::from);
        let (ttl, never) = (SavedExpiration::After(7), SavedExpiration::Never);
        let all = [(a.clone(), 0, ttl), (c, 2, never), (d.clone(), 3, never)];
        for bytes_max in [0, INDEX_BYTES_MAX] {
            assert_eq!(indexed(&[], bytes_max), all);
            let selected = indexed(&[a.clone(), d.clone()], bytes_max);
            assert_eq!(selected, [all[0].clone(), all[2].clone()]);
        }
    }
}
