//! The manifest of a backup, which is written after all other files are durable.

use std::env;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::types::{KeySet, LossEpoch, Op, Revision};
use tandem_session::cut::Cut;
use xxhash_rust::xxh3::xxh3_64;

use crate::{BackupError, Omission};

pub const NAME: &str = "manifest.json";
const TEMPORARY: &str = "manifest.unfinished";
/// The file with the leases and the intents.
pub const SYSTEM_FILE: &str = "system.tandem";

/// The format of a manifest is that of its cluster.
const FORMAT_1: u32 = 1;
const FORMAT_2: u32 = 2;

/// One key set of a backup.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct ManifestKeySet {
    pub set: u16,
    pub loss_epoch: u32,
    pub op: u64,
    /// The length of the key set's file.
    pub bytes: u64,
}

impl ManifestKeySet {
    pub fn new(set: KeySet, revision: Revision, bytes: u64) -> ManifestKeySet {
        ManifestKeySet { set: set.0, loss_epoch: revision.loss_epoch.0, op: revision.op.0, bytes }
    }

    pub fn revision(&self) -> Revision {
        Revision { loss_epoch: LossEpoch(self.loss_epoch), op: Op(self.op) }
    }

    pub fn path(&self, directory: &Path) -> PathBuf {
        path_of(directory, KeySet(self.set))
    }
}

/// The file of a key set.
pub fn path_of(directory: &Path, set: KeySet) -> PathBuf {
    directory.join(format!("set-{:05}.tandem", set.0))
}

/// Whether a backup writes a file of this name.
pub fn is_backup_file(name: &str) -> bool {
    let set = name.strip_prefix("set-").and_then(|it| it.strip_suffix(".tandem"));
    let is_set = set.is_some_and(|it| it.len() == 5 && it.bytes().all(|it| it.is_ascii_digit()));
    is_set || [NAME, TEMPORARY, SYSTEM_FILE].contains(&name)
}

/// The contents of `manifest.json`.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct BackupManifest {
    pub(crate) format: u32,
    /// The version of the binary that took the backup.
    pub version: String,
    /// The ID of the source cluster.
    pub cluster: String,
    pub key_sets: u16,
    pub sets: Vec<ManifestKeySet>,
    /// The checksum covers this field, so a version without it rejects an incomplete backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<Omission>,
    /// For the same reason, a version without namespaces rejects a backup that has any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<crate::namespaces::SavedNamespace>,
}

/// A manifest with its checksum.
#[derive(Deserialize, Serialize)]
struct ChecksummedManifest {
    manifest: BackupManifest,
    xxh3: String,
}

impl BackupManifest {
    pub fn new(cluster: String, mut sets: Vec<ManifestKeySet>) -> BackupManifest {
        sets.sort_by_key(|it| it.set);
        let key_sets = u16::try_from(sets.len()).unwrap_or(u16::MAX);
        let version = env!("CARGO_PKG_VERSION").to_owned();
        BackupManifest {
            format: FORMAT_2,
            version,
            cluster,
            key_sets,
            sets,
            omitted: Vec::new(),
            namespaces: Vec::new(),
        }
    }

    pub fn format(&self) -> FormatVersion {
        if self.format == FORMAT_1 { FormatVersion::V1 } else { FormatVersion::V2 }
    }

    pub fn cut(&self) -> Cut {
        self.sets.iter().map(ManifestKeySet::revision).collect()
    }

    /// The source cluster's mapping of keys to key sets. See `ClusterId::has_tags`.
    pub fn spread(&self) -> Partitioner {
        let version = self.cluster.split('-').nth(2);
        Partitioner { count: self.key_sets, by_tag: version.is_some_and(|it| it.starts_with('8')) }
    }

    pub fn bytes(&self) -> u64 {
        self.sets.iter().map(|it| it.bytes).sum()
    }

    fn seal(&self) -> io::Result<String> {
        Ok(format!("{:016x}", xxh3_64(&serde_json::to_vec(self)?)))
    }

    /// Writes the manifest atomically and syncs the directory. This is the commit point of a
    /// backup.
    pub fn store(&self, directory: &Path) -> io::Result<()> {
        let xxh3 = self.seal()?;
        let text =
            serde_json::to_vec_pretty(&ChecksummedManifest { manifest: self.clone(), xxh3 })?;
        let unfinished = directory.join(TEMPORARY);
        let mut file = File::create(&unfinished)?;
        file.write_all(&text)?;
        file.sync_all()?;
        std::fs::rename(unfinished, directory.join(NAME))?;
        File::open(directory)?.sync_all()?;
        // The directory itself may be new, so its parent is synced too.
        let above = std::path::absolute(directory)?;
        above.parent().map_or(Ok(()), |above| File::open(above)?.sync_all())
    }

    pub fn load(directory: &Path) -> Result<BackupManifest, BackupError> {
        let path = directory.join(NAME);
        let text = std::fs::read(&path).map_err(|error| {
            let directory = directory.display();
            BackupError::damaged(format!(
                "{directory} is not a complete backup: cannot read its {NAME}: {error}"
            ))
        })?;
        let corrupt = |why: &str| BackupError::damaged_file(&path, why);
        let sealed: ChecksummedManifest = serde_json::from_slice(&text)
            .map_err(|error| corrupt(&format!("cannot be parsed: {error}")))?;
        let ChecksummedManifest { manifest, xxh3 } = sealed;
        if !(FORMAT_1..=FORMAT_2).contains(&manifest.format) {
            let format = manifest.format;
            return Err(corrupt(&format!(
                "has format {format}, but this version reads only formats up to {FORMAT_2}"
            )));
        }
        if manifest.seal().ok() != Some(xxh3) {
            return Err(corrupt("has a checksum mismatch"));
        }
        let complete = manifest.sets.iter().map(|it| it.set).eq(0..manifest.key_sets);
        if !complete {
            return Err(corrupt("does not list every key set exactly once"));
        }
        Ok(manifest)
    }
}
