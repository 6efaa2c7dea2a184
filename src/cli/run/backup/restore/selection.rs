//! Which records of a backup are restored: the last version of each key with a selected prefix.

use std::collections::BTreeMap;

use tandem_protocol::types::Key;

use super::super::super::Failure;
use super::super::file::Stored;
use super::super::manifest::SetFile;
use super::super::moment::Opened;

/// A backup and the prefixes to restore from it.
pub(super) struct Selection<'a> {
    pub(super) opened: &'a Opened,
    /// None selects all keys.
    pub(super) prefixes: &'a [Key],
}

/// The last version of a key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Version {
    /// The number of the piece that has it.
    pub(super) piece: u32,
    pub(super) value_bytes: usize,
    pub(super) ttl_ms: Option<u64>,
}

/// The selected keys of one key set.
pub(super) type Index = BTreeMap<Key, Version>;

impl Selection<'_> {
    /// Reads a key set once, without keeping its values.
    pub(super) fn index(&self, file: &SetFile) -> Result<Index, Failure> {
        let mut source = self.opened.source(file)?;
        let mut index = Index::new();
        for number in 0.. {
            match source.next()?.0 {
                Stored::End { .. } => break,
                piece => apply(&mut index, self.prefixes, piece, number),
            }
        }
        Ok(index)
    }
}

fn apply(index: &mut Index, prefixes: &[Key], piece: Stored, number: u32) {
    let (records, deleted) = match piece {
        Stored::Records(records) => (records, Vec::new()),
        Stored::Changes { records, deleted } => (records, deleted),
        Stored::Lifetimes(ttls) => {
            for (key, ttl_ms) in ttls {
                index.entry(key).and_modify(|version| version.ttl_ms = Some(ttl_ms));
            }
            return;
        }
        Stored::End { .. } => return,
    };
    for record in records {
        if prefixes.is_empty() || prefixes.iter().any(|prefix| record.key.starts_with(prefix)) {
            let version = Version { piece: number, value_bytes: record.value.len(), ttl_ms: None };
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
    //! Method: pieces by hand.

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
        let pieces = [
            Stored::Records(records(&["a", "b", "c"])),
            Stored::Lifetimes(["a", "b", "c"].map(|key| (Key::from(key), 7)).into()),
            Stored::Changes { records: records(&["c"]), deleted },
            Stored::Records(records(&["d"])),
        ];
        let mut index = Index::new();
        (0..).zip(pieces).for_each(|(number, piece)| apply(&mut index, prefixes, piece, number));
        index.into_iter().map(|(key, it)| (key, it.piece, it.ttl_ms)).collect()
    }

    #[test]
    fn the_last_version_of_a_selected_key_counts() {
        let [a, c, d] = ["a", "c", "d"].map(Key::from);
        assert_eq!(indexed(&[]), [(a.clone(), 0, Some(7)), (c, 2, None), (d.clone(), 3, None)]);
        assert_eq!(indexed(&[a.clone(), d.clone()]), [(a, 0, Some(7)), (d, 3, None)]);
    }
}
