//! Verifies a backup by reading all of it, and computes a digest of its contents.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use tandem_protocol::placement::Partitioner;
use tandem_protocol::types::{Key, KeySet, Record};
use xxhash_rust::xxh3::Xxh3;

use super::file::{BackupBlock, BackupFileReader};
use super::manifest::{BackupManifest, ManifestKeySet};
use super::{damaged, in_parallel, progress_bar};
use crate::failure::CommandError;

const BAR: &str = "{bar:40} {bytes}/{total_bytes} read, {bytes_per_sec}, {eta} left";

/// A summary of the data in a backup. It does not depend on the number of key sets.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupContentSummary {
    pub keys: u64,
    /// The total length of all keys and values.
    pub bytes: u64,
    /// The sum of the records' hashes.
    pub digest: u128,
}

/// Checks every file of the backup in `directory`.
pub fn verify_backup(
    directory: &Path,
    manifest: &BackupManifest,
) -> Result<BackupContentSummary, CommandError> {
    let progress = progress_bar(BAR, manifest.bytes());
    let total = Mutex::new(BackupContentSummary::default());
    let result = in_parallel(super::cores(), &manifest.sets, |file| {
        let checked = check_set(directory, manifest.spread(), file);
        progress.inc(file.bytes);
        let content = checked?;
        let mut total = total.lock().unwrap_or_else(PoisonError::into_inner);
        total.keys += content.keys;
        total.bytes += content.bytes;
        total.digest = total.digest.wrapping_add(content.digest);
        Ok(())
    });
    progress.finish_and_clear();
    result.map(|()| total.into_inner().unwrap_or_else(PoisonError::into_inner))
}

/// Checks the checksum of every block, and that every key belongs to this key set.
fn check_set(
    directory: &Path,
    partitioner: Partitioner,
    file: &ManifestKeySet,
) -> Result<BackupContentSummary, CommandError> {
    let (path, set) = (file.path(directory), KeySet(file.set));
    let corrupt = |why: &str| damaged(format!("the backup is damaged: {} {why}", path.display()));
    let mut reader = BackupFileReader::open(path.clone(), set)?;
    let mut keys: BTreeMap<Key, (u64, u128)> = BTreeMap::new();
    let put = |keys: &mut BTreeMap<Key, (u64, u128)>, records: Vec<Record>| {
        for record in records {
            if partitioner.key_set(&record.key) != set {
                return Err(corrupt("contains a key from another key set"));
            }
            let bytes = (record.key.len() + record.value.len()) as u64;
            let hash = hash(&record);
            keys.insert(record.key, (bytes, hash));
        }
        Ok(())
    };
    loop {
        match reader.next()?.0 {
            BackupBlock::Records(records) => put(&mut keys, records)?,
            BackupBlock::Changes { records, deleted } => {
                put(&mut keys, records)?;
                for key in deleted {
                    keys.remove(&key);
                }
            }
            BackupBlock::Ttls(ttls) => {
                if ttls.iter().any(|(key, _)| partitioner.key_set(key) != set) {
                    return Err(corrupt("contains a TTL for a key from another key set"));
                }
            }
            BackupBlock::End { revision } => {
                if revision != file.revision() {
                    return Err(corrupt("does not have the revision recorded in the manifest"));
                }
                reader.end()?;
                let empty = BackupContentSummary {
                    keys: keys.len() as u64,
                    ..BackupContentSummary::default()
                };
                return Ok(keys.values().fold(empty, |sum, &(bytes, hash)| BackupContentSummary {
                    bytes: sum.bytes + bytes,
                    digest: sum.digest.wrapping_add(hash),
                    ..sum
                }));
            }
        }
    }
}

fn hash(record: &Record) -> u128 {
    let mut hasher = Xxh3::new();
    hasher.update(&(record.key.len() as u64).to_le_bytes());
    hasher.update(&record.key);
    hasher.update(&record.value);
    hasher.digest128()
}
