//! Verifies a backup by reading all of it, and computes a digest of its contents.

use std::path::Path;
use std::sync::{Mutex, PoisonError};

use tandem_protocol::placement::{self, Partitioner};
use tandem_protocol::row::{FormatVersion, ValueKind};
use tandem_protocol::system::PageKey;
use tandem_protocol::types::{Key, KeySet, Value};
use xxhash_rust::xxh3::Xxh3;

use super::archive::{ArchiveReport, LimitStatus, directory};
use super::collections::{self, paged_id, spool_pages};
use super::file::{BackupBlock, BackupFileReader};
use super::in_parallel;
use super::manifest::{BackupManifest, ManifestKeySet};
use super::partial_index::{INDEX_BYTES_MAX, PartialIndex};
use super::replay::BlockStream;
use super::row::{LiveLeases, SavedRow};
use super::system::SystemRows;
use crate::transfer::local::CollectionView;
use crate::transfer::spool::PageSpool;
use crate::{BackupError, Frontend, Stage};

/// A summary of the data in a backup. It does not depend on the number of key sets.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupContentSummary {
    pub keys: u64,
    /// The total length of all keys and values, and of the entries of collections.
    pub bytes: u64,
    /// The sum of the records' hashes.
    pub digest: u128,
}

/// The latest version of a key.
enum VerifiedValue {
    /// Its size and its hash.
    Summarized(u64, u128),
    /// A collection whose pages are still to be read, and its header.
    Paged(ValueKind, Value),
}

/// What `verify` has found.
pub enum Verified {
    Backup(BackupManifest, BackupContentSummary),
    /// The report lists the damage, if there is any.
    Archive(ArchiveReport),
}

/// Reads all files of a backup or an archive.
pub fn verify(path: &Path, frontend: &dyn Frontend) -> Result<Verified, BackupError> {
    if let Some(segments) = directory::segments(path)? {
        let mut report = ArchiveReport::of(&segments, frontend);
        report.warnings.extend(LimitStatus::load(path).iter().flat_map(LimitStatus::warnings));
        return Ok(Verified::Archive(report));
    }
    let manifest = BackupManifest::load(path)?;
    let content = verify_backup(path, &manifest, frontend)?;
    Ok(Verified::Backup(manifest, content))
}

/// Checks every file of the backup in `directory`.
pub fn verify_backup(
    directory: &Path,
    manifest: &BackupManifest,
    frontend: &dyn Frontend,
) -> Result<BackupContentSummary, BackupError> {
    let leases = SystemRows::load(directory, manifest)?.resident.live_leases();
    let progress = frontend.start(Stage::Verify, Some(manifest.bytes()));
    let total = Mutex::new(BackupContentSummary::default());
    let result = in_parallel(super::cores(), &manifest.sets, |file| {
        let checked = check_set(directory, manifest, &leases, file, INDEX_BYTES_MAX);
        progress.advance(file.bytes);
        let content = checked?;
        let mut total = total.lock().unwrap_or_else(PoisonError::into_inner);
        total.keys += content.keys;
        total.bytes += content.bytes;
        total.digest = total.digest.wrapping_add(content.digest);
        Ok(())
    });
    result.map(|()| total.into_inner().unwrap_or_else(PoisonError::into_inner))
}

/// Versions before 0.1.2 placed a key with the prefix of a numbered database like any other key.
fn may_belong_to(partitioner: Partitioner, format: FormatVersion, key: &[u8], set: KeySet) -> bool {
    partitioner.key_set(key) == set
        || format == FormatVersion::V1
            && !partitioner.by_tag
            && placement::key_set(key, partitioner.count) == set
}

/// Checks the checksum of every block, that every key belongs to this key set, and that every
/// collection is complete.
fn check_set(
    directory: &Path,
    manifest: &BackupManifest,
    leases: &LiveLeases,
    file: &ManifestKeySet,
    index_bytes_max: usize,
) -> Result<BackupContentSummary, BackupError> {
    let fill =
        |keys: &mut PartialIndex<VerifiedValue>| read_keys(directory, manifest, leases, file, keys);
    let mut total = BackupContentSummary::default();
    for keys in PartialIndex::parts(index_bytes_max, fill) {
        let keys = keys?.into_entries();
        let headers = keys.values().filter_map(|it| match it {
            VerifiedValue::Paged(_, header) => Some(header),
            VerifiedValue::Summarized(..) => None,
        });
        let reader = BackupFileReader::open(file.path(directory), KeySet(file.set))?;
        let pages = spool_pages(BlockStream::new(reader, file, None, leases)?, headers)?;
        for (key, verified) in keys {
            let (bytes, hash) = match verified {
                VerifiedValue::Summarized(bytes, hash) => (bytes, hash),
                VerifiedValue::Paged(kind, header) => summarize(&key, kind, header, &pages)?,
            };
            total.keys += 1;
            total.bytes += bytes;
            total.digest = total.digest.wrapping_add(hash);
        }
    }
    Ok(total)
}

/// Reads the whole file, and checks the keys that `keys` covers.
fn read_keys(
    directory: &Path,
    manifest: &BackupManifest,
    leases: &LiveLeases,
    file: &ManifestKeySet,
    keys: &mut PartialIndex<VerifiedValue>,
) -> Result<(), BackupError> {
    let (partitioner, format) = (manifest.spread(), manifest.format());
    let (path, set) = (file.path(directory), KeySet(file.set));
    let corrupt = |why: &str| BackupError::damaged_file(&path, why);
    let mut reader = BackupFileReader::open(path.clone(), set)?;
    let no_pages = PageSpool::default();
    loop {
        match reader.next()?.0 {
            block @ (BackupBlock::Records(_)
            | BackupBlock::Changes { .. }
            | BackupBlock::Rows(_)) => {
                let rows = block.into_rows().filter(|it| PageKey::decode(&it.key).is_none());
                for SavedRow { key, value, kind, .. } in rows.map(|it| it.restored(leases)) {
                    let Some(value) = value.filter(|_| keys.covers(&key)) else {
                        keys.remove(&key);
                        continue;
                    };
                    if !may_belong_to(partitioner, format, &key, set) {
                        return Err(corrupt("contains a key from another key set"));
                    }
                    let verified = if kind.is_collection() && paged_id(&value).is_some() {
                        VerifiedValue::Paged(kind, value)
                    } else {
                        let (bytes, hash) = summarize(&key, kind, value, &no_pages)?;
                        VerifiedValue::Summarized(bytes, hash)
                    };
                    keys.insert(key, verified);
                }
            }
            BackupBlock::Ttls(ttls) => {
                if ttls.iter().any(|(key, _)| !may_belong_to(partitioner, format, key, set)) {
                    return Err(corrupt("contains a TTL for a key from another key set"));
                }
            }
            BackupBlock::End { revision } => {
                if revision != file.revision() {
                    return Err(corrupt("does not have the revision recorded in the manifest"));
                }
                return reader.end();
            }
        }
    }
}

/// The size and the hash of a key and its content.
fn summarize(
    key: &Key,
    kind: ValueKind,
    value: Value,
    pages: &PageSpool,
) -> Result<(u64, u128), BackupError> {
    if !kind.is_collection() {
        return Ok(((key.len() + value.len()) as u64, hash(key, &value)));
    }
    let digest = collections::check(key, &CollectionView { kind, header: value, pages })?;
    Ok((key.len() as u64 + digest.bytes, hash(key, &digest.hash.to_le_bytes())))
}

fn hash(key: &[u8], value: &[u8]) -> u128 {
    let mut hasher = Xxh3::new();
    hasher.update(&(key.len() as u64).to_le_bytes());
    hasher.update(key);
    hasher.update(value);
    hasher.digest128()
}

#[cfg(test)]
mod tests {
    //! Goal: a key in its key set of format 1 is not taken for damage, and the summary does not
    //! depend on the memory of the index.
    //! Method: a key with the prefix of a numbered database, which later formats place by that tag;
    //! a file with an overwrite and a delete, read with room for one key and for all.

    use tandem_protocol::types::Revision;

    use super::*;
    use crate::file::BackupFileWriter;
    use crate::manifest::path_of;

    #[test]
    fn a_key_set_that_exceeds_the_index_has_the_same_summary() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (set, revision) = (KeySet(0), Revision::default());
        let put = |key: &'static str, value: &'static str| {
            SavedRow::new(key.into(), Some(value.into()), ValueKind::String, None, None)
        };
        let writer = BackupFileWriter::create(&path_of(directory.path(), set), set);
        let mut writer = writer.expect("writable");
        writer.write_rows([put("b", "1"), put("c", "1"), put("d", "1")]).expect("writable");
        let changes = [put("a", "22"), SavedRow::delete("b".into()), put("d", "333")];
        writer.write_rows(changes).expect("writable");
        let file = ManifestKeySet::new(set, revision, writer.end(revision).expect("writable"));
        let manifest = BackupManifest::new(String::new(), vec![file.clone()]);
        let [in_parts, at_once] = [0, INDEX_BYTES_MAX].map(|bytes_max| {
            let total =
                check_set(directory.path(), &manifest, &LiveLeases::new(), &file, bytes_max);
            total.map(|it| (it.keys, it.bytes, it.digest)).expect("the file is intact")
        });
        assert_eq!(in_parts, at_once);
        assert_eq!((in_parts.0, in_parts.1), (3, 9));
    }

    #[test]
    fn a_key_may_be_where_format_1_has_placed_it() {
        let key = b"\0tandem{db1}/a";
        let partitioner = Partitioner::from(64);
        let found = |format| {
            let sets = (0..64).map(KeySet);
            Vec::from_iter(sets.filter(|&set| may_belong_to(partitioner, format, key, set)))
        };
        let mut expected = [placement::key_set(key, 64), partitioner.key_set(key)];
        expected.sort_unstable();
        assert_eq!(found(FormatVersion::V1), expected);
        assert_eq!(found(FormatVersion::V2), [partitioner.key_set(key)]);
    }
}
