//! `admin verify-backup`: reads all of a backup, and tells what it holds. It needs no cluster.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use serde_json::json;
use tandem_protocol::placement::Spread;
use tandem_protocol::types::{Key, KeySet, Record};
use tandem_server::Exit;
use tandem_server::Format;
use xxhash_rust::xxh3::Xxh3;

use super::super::{Failure, report};
use super::archive::directory;
use super::archive::report::Report;
use super::file::{Reader, Stored};
use super::manifest::{Manifest, SetFile};
use super::{bar, cores, damaged};
use crate::run::report::counted;

const BAR: &str = "{bar:40} {bytes}/{total_bytes} read, {bytes_per_sec}, {eta} left";

/// What a backup holds: the same in every backup of the same keys and values, whatever the key
/// sets.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Content {
    pub(super) keys: u64,
    /// Length of keys and values.
    pub(super) bytes: u64,
    /// The sum of the records' hashes.
    pub(super) digest: u128,
}

pub(in super::super) fn run(folder: &Path, format: Format) -> Result<Exit, Failure> {
    if let Some(segments) = directory::segments(folder)? {
        return Report::of(&segments).print(format);
    }
    let manifest = Manifest::load(folder)?;
    let content = check(folder, &manifest)?;
    let digest = format!("{:032x}", content.digest);
    match format {
        Format::Json => {
            let sets = manifest.sets.iter().map(|it| report::revision(it.revision()));
            let sets: Vec<String> = sets.collect();
            report::print(&json!({
                "cluster": manifest.cluster,
                "key_sets": manifest.key_sets,
                "keys": content.keys,
                "bytes": content.bytes,
                "digest": digest,
                "revisions": sets,
            }))?;
        }
        Format::People => report::line(format_args!(
            "backup verified: {keys} in {key_sets}, {bytes} of keys and values, digest {digest}",
            keys = counted(content.keys, "key"),
            key_sets = counted(manifest.key_sets, "key set"),
            bytes = counted(content.bytes, "byte")
        ))?,
    }
    Ok(Exit::Done)
}

/// Reads everything.
pub(super) fn check(folder: &Path, manifest: &Manifest) -> Result<Content, Failure> {
    let progress = bar(BAR, manifest.bytes());
    let next = AtomicUsize::new(0);
    let sum = Mutex::new(Ok(Content::default()));
    thread::scope(|scope| {
        for _ in 0..cores() {
            scope.spawn(|| {
                while let Some(file) = manifest.sets.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let checked = check_set(folder, manifest.spread(), file);
                    progress.inc(file.bytes);
                    let mut sum = sum.lock().unwrap_or_else(|poison| poison.into_inner());
                    match (&mut *sum, checked) {
                        (Err(_), _) => return,
                        (Ok(sum), Ok(content)) => {
                            sum.keys += content.keys;
                            sum.bytes += content.bytes;
                            sum.digest = sum.digest.wrapping_add(content.digest);
                        }
                        (failed, Err(failure)) => *failed = Err(failure),
                    }
                }
            });
        }
    });
    progress.finish_and_clear();
    sum.into_inner().unwrap_or_else(|poison| poison.into_inner())
}

/// One key set: every piece is what was written, and every key belongs to it.
fn check_set(folder: &Path, spread: Spread, file: &SetFile) -> Result<Content, Failure> {
    let (path, set) = (file.path(folder), KeySet(file.set));
    let wrong = |why: &str| damaged(format!("the backup is damaged: {} {why}", path.display()));
    let mut reader = Reader::open(path.clone(), set)?;
    let mut keys: BTreeMap<Key, (u64, u128)> = BTreeMap::new();
    let put = |keys: &mut BTreeMap<Key, (u64, u128)>, records: Vec<Record>| {
        for record in records {
            if spread.key_set(&record.key) != set {
                return Err(wrong("contains a key from another key set"));
            }
            let bytes = (record.key.len() + record.value.len()) as u64;
            let hash = hash(&record);
            keys.insert(record.key, (bytes, hash));
        }
        Ok(())
    };
    loop {
        match reader.next()?.0 {
            Stored::Records(records) => put(&mut keys, records)?,
            Stored::Changes { records, deleted } => {
                put(&mut keys, records)?;
                for key in deleted {
                    keys.remove(&key);
                }
            }
            Stored::Lifetimes(lifetimes) => {
                if lifetimes.iter().any(|(key, _)| spread.key_set(key) != set) {
                    return Err(wrong("contains a TTL for a key from another key set"));
                }
            }
            Stored::End { revision } => {
                if revision != file.revision() {
                    return Err(wrong("does not have the revision recorded in the manifest"));
                }
                reader.end()?;
                let empty = Content { keys: keys.len() as u64, ..Content::default() };
                return Ok(keys.values().fold(empty, |sum, &(bytes, hash)| Content {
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
