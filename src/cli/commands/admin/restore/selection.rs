//! Which records of a backup are restored: the last version of each key with a selected prefix.

use std::collections::BTreeMap;

use tandem_protocol::types::Key;

use crate::backup::file::BackupBlock;
use crate::backup::manifest::ManifestKeySet;
use crate::backup::recovery_point::RecoveryPoint;
use crate::failure::CommandError;

/// A backup and the prefixes to restore from it.
pub(super) struct RestoreSelection<'a> {
    pub(super) point: &'a RecoveryPoint,
    /// None selects all keys.
    pub(super) prefixes: &'a [Key],
}

/// The last version of a key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct LatestKeyVersion {
    /// The number of the block that contains this version.
    pub(super) block: u32,
    pub(super) value_bytes: usize,
    pub(super) ttl_ms: Option<u64>,
}

/// The selected keys of one key set.
pub(super) type SelectedKeyIndex = BTreeMap<Key, LatestKeyVersion>;

impl RestoreSelection<'_> {
    /// Reads a key set once, without keeping its values.
    pub(super) fn index(&self, file: &ManifestKeySet) -> Result<SelectedKeyIndex, CommandError> {
        let mut source = self.point.source(file)?;
        let mut index = SelectedKeyIndex::new();
        for number in 0.. {
            match source.next()?.0 {
                BackupBlock::End { .. } => break,
                block => apply(&mut index, self.prefixes, block, number),
            }
        }
        Ok(index)
    }
}

fn apply(index: &mut SelectedKeyIndex, prefixes: &[Key], block: BackupBlock, number: u32) {
    let (records, deleted) = match block {
        BackupBlock::Records(records) => (records, Vec::new()),
        BackupBlock::Changes { records, deleted } => (records, deleted),
        BackupBlock::Ttls(ttls) => {
            for (key, ttl_ms) in ttls {
                index.entry(key).and_modify(|version| version.ttl_ms = Some(ttl_ms));
            }
            return;
        }
        BackupBlock::End { .. } => return,
    };
    for record in records {
        if prefixes.is_empty() || prefixes.iter().any(|prefix| record.key.starts_with(prefix)) {
            let version =
                LatestKeyVersion { block: number, value_bytes: record.value.len(), ttl_ms: None };
            index.insert(record.key, version);
        }
    }
    for key in deleted {
        index.remove(&key);
    }
}

#[cfg(test)]
mod tests {
    //! Goal: only the last version of a selected key counts, with the TTL of that version.
    //! Method: handwritten blocks.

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

    fn indexed(prefixes: &[Key]) -> Vec<(Key, u32, Option<u64>)> {
        let deleted = vec![Key::from("b"), Key::from("elsewhere")];
        let blocks = [
            BackupBlock::Records(records(&["a", "b", "c"])),
            BackupBlock::Ttls(["a", "b", "c"].map(|key| (Key::from(key), 7)).into()),
            BackupBlock::Changes { records: records(&["c"]), deleted },
            BackupBlock::Records(records(&["d"])),
        ];
        let mut index = SelectedKeyIndex::new();
        (0..).zip(blocks).for_each(|(number, block)| apply(&mut index, prefixes, block, number));
        index.into_iter().map(|(key, it)| (key, it.block, it.ttl_ms)).collect()
    }

    #[test]
    fn the_last_version_of_a_selected_key_counts() {
        let [a, c, d] = ["a", "c", "d"].map(Key::from);
        assert_eq!(indexed(&[]), [(a.clone(), 0, Some(7)), (c, 2, None), (d.clone(), 3, None)]);
        assert_eq!(indexed(&[a.clone(), d.clone()]), [(a, 0, Some(7)), (d, 3, None)]);
    }
}
