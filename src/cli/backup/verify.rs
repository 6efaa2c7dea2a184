//! Verifies a backup by reading all of it, and computes a digest of its contents.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use tandem_protocol::placement::Partitioner;
use tandem_protocol::types::{Key, KeySet};
use xxhash_rust::xxh3::Xxh3;

use super::file::{BackupBlock, BackupFileReader};
use super::manifest::{BackupManifest, ManifestKeySet};
use super::row::{LiveLeases, SavedRow};
use super::system::SystemRows;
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
    let leases = SystemRows::load(directory, manifest)?.resident.live_leases();
    let progress = progress_bar(BAR, manifest.bytes());
    let total = Mutex::new(BackupContentSummary::default());
    let result = in_parallel(super::cores(), &manifest.sets, |file| {
        let checked = check_set(directory, manifest.spread(), &leases, file);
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
    leases: &LiveLeases,
    file: &ManifestKeySet,
) -> Result<BackupContentSummary, CommandError> {
    let (path, set) = (file.path(directory), KeySet(file.set));
    let corrupt = |why: &str| damaged(format!("the backup is damaged: {} {why}", path.display()));
    let mut reader = BackupFileReader::open(path.clone(), set)?;
    let mut keys: BTreeMap<Key, (u64, u128)> = BTreeMap::new();
    loop {
        match reader.next()?.0 {
            block @ (BackupBlock::Records(_)
            | BackupBlock::Changes { .. }
            | BackupBlock::Rows(_)) => {
                for SavedRow { key, value, .. } in block.into_rows().map(|it| it.restored(leases)) {
                    let Some(value) = value else {
                        keys.remove(&key);
                        continue;
                    };
                    if partitioner.key_set(&key) != set {
                        return Err(corrupt("contains a key from another key set"));
                    }
                    let summary = ((key.len() + value.len()) as u64, hash(&key, &value));
                    keys.insert(key, summary);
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

fn hash(key: &[u8], value: &[u8]) -> u128 {
    let mut hasher = Xxh3::new();
    hasher.update(&(key.len() as u64).to_le_bytes());
    hasher.update(key);
    hasher.update(value);
    hasher.digest128()
}
