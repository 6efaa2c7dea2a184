//! Verifies a backup by reading all of it, and computes a digest of its contents.

use std::collections::BTreeMap;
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
        let checked = check_set(directory, manifest.spread(), manifest.format(), &leases, file);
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
    partitioner: Partitioner,
    format: FormatVersion,
    leases: &LiveLeases,
    file: &ManifestKeySet,
) -> Result<BackupContentSummary, BackupError> {
    let (path, set) = (file.path(directory), KeySet(file.set));
    let corrupt = |why: &str| BackupError::damaged_file(&path, why);
    let mut reader = BackupFileReader::open(path.clone(), set)?;
    let mut keys: BTreeMap<Key, VerifiedValue> = BTreeMap::new();
    let no_pages = PageSpool::default();
    loop {
        match reader.next()?.0 {
            block @ (BackupBlock::Records(_)
            | BackupBlock::Changes { .. }
            | BackupBlock::Rows(_)) => {
                let rows = block.into_rows().filter(|it| PageKey::decode(&it.key).is_none());
                for SavedRow { key, value, kind, .. } in rows.map(|it| it.restored(leases)) {
                    let Some(value) = value else {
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
                reader.end()?;
                break;
            }
        }
    }
    let headers = keys.values().filter_map(|it| match it {
        VerifiedValue::Paged(_, header) => Some(header),
        VerifiedValue::Summarized(..) => None,
    });
    let source = BlockStream::new(BackupFileReader::open(path, set)?, file, None, leases)?;
    let pages = spool_pages(source, headers)?;
    let mut total = BackupContentSummary::default();
    for (key, verified) in keys {
        let (bytes, hash) = match verified {
            VerifiedValue::Summarized(bytes, hash) => (bytes, hash),
            VerifiedValue::Paged(kind, header) => summarize(&key, kind, header, &pages)?,
        };
        total.keys += 1;
        total.bytes += bytes;
        total.digest = total.digest.wrapping_add(hash);
    }
    Ok(total)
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
    //! Goal: a key in its key set of format 1 is not taken for damage.
    //! Method: a key with the prefix of a numbered database, which later formats place by that tag.

    use super::*;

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
