//! Copies the keys of one keyspace, or of one of its databases, into a namespace.
//!
//! Each key is read in one version, but the copy as a whole is not a snapshot.

use std::time::Duration;

use futures_util::future::try_join_all;
use tandem_client::{ScanOptions, Session, block_on};
use tandem_os::clock;
use tandem_protocol::database::{Database, is_functions_key, is_import_key};
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::row::ValueKind;
use tandem_protocol::text;
use tandem_protocol::types::Key;

use super::item::{ImportCollection, ImportRecord};
use super::loader::{ImportCounts, ImportWriter, TtlStart};
use crate::transfer::download::{Downloaded, download, download_busy};
use crate::{BackupContext, BackupError, KeyFailure, Stage};

/// The keys that are read concurrently, and the writes in flight.
const READS_MAX: usize = 32;
const WRITES_MAX: usize = 1_024;

#[derive(Clone, Copy, Debug)]
pub enum CopySource {
    /// All databases, and the functions.
    Keyspace(Keyspace),
    Database {
        from: Database,
        to: Database,
    },
}

impl CopySource {
    fn prefix(self) -> Key {
        match self {
            CopySource::Keyspace(keyspace) => Key::copy_from_slice(keyspace.prefix()),
            CopySource::Database { from, .. } => Key::copy_from_slice(from.prefix()),
        }
    }

    /// `None` for a key that is not copied.
    fn target_key(self, target: Keyspace, key: &Key) -> Option<Key> {
        let (database, name) = Database::split(key);
        match self {
            _ if is_import_key(key) => None,
            CopySource::Keyspace(from) if *key == from.functions_key() => {
                Some(target.functions_key())
            }
            _ if is_functions_key(key) => None,
            CopySource::Keyspace(_) => Some(target.adopt(key)),
            CopySource::Database { from, to } => {
                (database == from).then(|| to.key(&key.slice_ref(name)))
            }
        }
    }
}

/// Copies into `context.keyspace`. The counts have all failures.
#[must_use]
pub fn copy(context: &BackupContext, source: CopySource) -> ImportCounts {
    let progress = context.frontend.start(Stage::ImportDirectory, None);
    let mut writer = ImportWriter::new(context, WRITES_MAX, TtlStart::WhenRead, progress);
    let session = context.session();
    let mut scan = session.scan_keys(source.prefix(), ScanOptions::default());
    let mut copy_all = || {
        let mut keys = Vec::new();
        while let Some(found) = block_on(scan.next_key())? {
            keys.extend(source.target_key(context.keyspace, &found.key).map(|to| (found.key, to)));
            if keys.len() == READS_MAX {
                copy_keys(&session, &mut writer, std::mem::take(&mut keys), context.timeout)?;
            }
        }
        copy_keys(&session, &mut writer, keys, context.timeout)
    };
    let stopped = copy_all().err();
    ImportCounts { stopped, ..writer.finish() }
}

fn copy_keys(
    session: &Session,
    writer: &mut ImportWriter,
    keys: Vec<(Key, Key)>,
    timeout: Duration,
) -> Result<(), BackupError> {
    let read = async |from| download(session, from).await.map(|found| (found, clock::now()));
    let found = block_on(try_join_all(keys.iter().map(|(from, _)| read(from))))?;
    for ((from, key), (mut downloaded, mut read_at)) in keys.into_iter().zip(found) {
        // Even without writers, a hash changes when its fields expire.
        if matches!(downloaded, Downloaded::Changed) {
            read_at = clock::now();
            downloaded = block_on(download_busy(session, &from, timeout))?;
        }
        let version = match &downloaded {
            Downloaded::String(_, version) | Downloaded::Collection(_, version) => *version,
            Downloaded::Absent => continue,
            Downloaded::Changed => {
                let name = text::in_quotes(Database::split(&from).1);
                return Err(BackupError::refused(format!("{name} is changing; stop its writers")));
            }
        };
        let ttl = block_on(session.engine().remaining_ttl(version.ttl_ms, version.lease))?;
        // A large neighbour may have taken long.
        let elapsed = Duration::from(clock::now().since(read_at));
        let ttl = ttl.map(|ttl| ttl.saturating_sub(elapsed).max(Duration::from_millis(1)));
        match downloaded {
            Downloaded::String(value, _) => writer.put(ImportRecord { key, value, ttl }),
            Downloaded::Collection(content, _) => match content.view() {
                Some(view) if view.kind == ValueKind::PagedString => {
                    let value = view.string().map_err(|error| error.of_key(&from))?;
                    writer.put(ImportRecord { key, value, ttl });
                }
                _ => {
                    let content = *content;
                    writer.put_collection(ImportCollection {
                        key,
                        content,
                        ttl,
                        field_clock: None,
                    })?;
                }
            },
            Downloaded::Absent | Downloaded::Changed => {}
        }
    }
    // The next keys would fail for the same reason, or fill the servers further.
    match writer.counts.worst_failure {
        Some(kind) => Err(BackupError { kind, message: "a key was not copied".to_owned() }),
        None => Ok(()),
    }
}
