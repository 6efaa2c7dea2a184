//! The stored data that not every supported version can read.
//!
//! A binary lists the features that it reads in `tandem version -o json`. A server refuses to
//! restart into an older binary that lacks a feature of its data.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use tandem_os::persist;

/// The features that this process has read or written, as a bit set.
static SEEN: AtomicU32 = AtomicU32::new(0);

/// A kind of stored data that was added after version 0.2.0, and that a reader must not ignore.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum StorageFeature {
    /// Damaged ranges in the log or the store, and the log records of their repair (rule 76).
    DamagedRanges,
    /// The marker of a log that has lost writes (rule 75).
    LostWrites,
    /// The keys of namespaces, and their list in the cluster settings (rules 83 and 84).
    Namespaces,
    /// Hashes whose fields have TTLs, which an older primary would not maintain (rule 86).
    FieldTtls,
}

impl StorageFeature {
    pub const ALL: [StorageFeature; 4] = [
        StorageFeature::DamagedRanges,
        StorageFeature::LostWrites,
        StorageFeature::Namespaces,
        StorageFeature::FieldTtls,
    ];

    /// The name, which never changes.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            StorageFeature::DamagedRanges => "damaged-ranges",
            StorageFeature::LostWrites => "lost-writes",
            StorageFeature::Namespaces => "namespaces",
            StorageFeature::FieldTtls => "field-ttls",
        }
    }

    /// Records that this process has read or written such data. It counts until the process exits,
    /// because a restart may replay any log file that still exists.
    pub fn note(self) {
        SEEN.fetch_or(1 << self as u32, Ordering::Relaxed);
    }

    /// Whether the data of this process may have the feature. `worker` is a worker's directory.
    #[must_use]
    pub fn is_used_in(self, worker: &Path) -> bool {
        let marker = match self {
            StorageFeature::DamagedRanges => Some("store/lost-rows"),
            StorageFeature::LostWrites => Some("log/lost-writes"),
            StorageFeature::Namespaces => None,
            StorageFeature::FieldTtls => Some("store/field-ttls"),
        };
        self.is_noted() || marker.is_some_and(|it| worker.join(it).exists())
    }

    fn is_noted(self) -> bool {
        SEEN.load(Ordering::Relaxed) & 1 << self as u32 != 0
    }
}

/// Precedes a checkpoint in the directory `store`. After it, only the rows would show the feature.
pub(crate) fn mark_field_ttls(store: &Path) -> io::Result<()> {
    let marker = store.join(StorageFeature::FieldTtls.name());
    if StorageFeature::FieldTtls.is_noted() && !marker.exists() {
        File::create(marker)?;
        persist::sync_directory(store)?;
    }
    Ok(())
}
