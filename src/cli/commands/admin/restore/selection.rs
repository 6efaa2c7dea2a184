//! Which records of a backup are restored: the last version of each key with a selected prefix.

use std::collections::BTreeMap;

use tandem_protocol::types::Key;

use crate::backup::file::BackupBlock;
use crate::backup::manifest::ManifestKeySet;
use crate::backup::recovery_point::RecoveryPoint;
use crate::backup::row::{SavedExpiration, SavedRow};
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
    pub(super) expiration: SavedExpiration,
}

/// The selected keys of one key set.
pub(super) type SelectedKeyIndex = BTreeMap<Key, LatestKeyVersion>;

impl RestoreSelection<'_> {
    pub(super) fn contains(&self, key: &Key) -> bool {
        is_selected(self.prefixes, key)
    }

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

fn is_selected(prefixes: &[Key], key: &Key) -> bool {
    prefixes.is_empty() || prefixes.iter().any(|prefix| key.starts_with(prefix))
}

fn apply(index: &mut SelectedKeyIndex, prefixes: &[Key], block: BackupBlock, number: u32) {
    if let BackupBlock::Ttls(ttls) = block {
        for (key, ttl_ms) in ttls {
            index.entry(key).and_modify(|it| it.expiration = SavedExpiration::After(ttl_ms));
        }
        return;
    }
    let selected = block.into_rows().filter(|it| is_selected(prefixes, &it.key));
    for SavedRow { key, value, expiration } in selected {
        match value.map(|it| it.len()) {
            Some(value_bytes) => {
                index.insert(key, LatestKeyVersion { block: number, value_bytes, expiration })
            }
            None => index.remove(&key),
        };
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

    fn indexed(prefixes: &[Key]) -> Vec<(Key, u32, SavedExpiration)> {
        let deleted = vec![Key::from("b"), Key::from("elsewhere")];
        let blocks = [
            BackupBlock::Records(records(&["a", "b", "c"])),
            BackupBlock::Ttls(["a", "b", "c"].map(|key| (Key::from(key), 7)).into()),
            BackupBlock::Changes { records: records(&["c"]), deleted },
            BackupBlock::Records(records(&["d"])),
        ];
        let mut index = SelectedKeyIndex::new();
        (0..).zip(blocks).for_each(|(number, block)| apply(&mut index, prefixes, block, number));
        index.into_iter().map(|(key, it)| (key, it.block, it.expiration)).collect()
    }

    #[test]
    fn the_last_version_of_a_selected_key_counts() {
        let [a, c, d] = ["a", "c", "d"].map(Key::from);
        let (ttl, never) = (SavedExpiration::After(7), SavedExpiration::Never);
        assert_eq!(indexed(&[]), [(a.clone(), 0, ttl), (c, 2, never), (d.clone(), 3, never)]);
        assert_eq!(indexed(&[a.clone(), d.clone()]), [(a, 0, ttl), (d, 3, never)]);
    }
}
