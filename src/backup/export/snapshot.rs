//! A consistent snapshot of all keys, for an export to Redis: a backup, or an archive's last point.
//!
//! In the file of a key set, a later row replaces an earlier one. To find the last rows in bounded
//! memory, a large file is first partitioned by the hashes of its keys.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use tandem_client::block_on;
use tandem_os::clock;
use tandem_protocol::database::{
    DatabaseNumber, SHARED_FUNCTIONS_KEY, is_functions_key, is_import_key,
};
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::row::{FormatVersion, ValueKind};
use tandem_protocol::system::PageKey;
use tandem_protocol::types::{Key, KeySet, Revision};
use tandem_rdb::reader::describe_key;
use tandem_rdb::writer::{RdbValue, RdbVersion};
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ExportError;
use crate::error::KeyFailure;
use crate::file::{BackupBlock, BackupFileReader, BackupFileWriter};
use crate::manifest::ManifestKeySet;
use crate::namespaces::{self, KeyspaceMap};
use crate::recovery_point::RecoveryPoint;
use crate::replay::RestoreTime;
use crate::row::{SavedExpiration, SavedRow};
use crate::take::{BackupOptions, take_backup};
use crate::transfer::field_ttls::{self, ClusterClock};
use crate::transfer::local::CollectionView;
use crate::transfer::spool::{PageSpool, temporary_file_error};
use crate::{BackupContext, BackupError, Frontend, Omission, SignalCheck, Stage, now_ms};

/// The part of a file that is in memory at a time.
const PARTITION_BYTES: u64 = 16 << 20;

/// The unseeded hash has already chosen the key set, so it would leave most partitions empty.
const PARTITION_SEED: u64 = 1;

const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

pub struct Snapshot {
    /// The shared libraries of functions, once a pass over the keys has found them.
    functions: OnceLock<Bytes>,
    pub(super) has_field_ttls: AtomicBool,
    point: RecoveryPoint,
    /// The Unix time from which the saved TTLs count.
    ttl_origin_ms: u64,
    /// The delay that converts the saved deadlines of hash fields to this machine's clock.
    field_delay_ms: i64,
    frontend: &'static dyn Frontend,
    pub(super) signals: SignalCheck,
    _temporary_backup: Option<TempDir>,
}

pub struct SnapshotKey<'a> {
    pub database: u8,
    pub name: &'a [u8],
    /// A Unix time in milliseconds.
    pub deadline_ms: Option<i64>,
    pub value: RdbValue<'a>,
}

impl SnapshotKey<'_> {
    pub fn describe(&self) -> String {
        describe_key(self.name, self.database.into())
    }
}

type KeySink<'a> = &'a mut dyn FnMut(SnapshotKey<'_>) -> Result<(), ExportError>;

impl Snapshot {
    /// Takes a backup into a temporary directory.
    pub fn of_cluster(context: &BackupContext) -> Result<Snapshot, BackupError> {
        let frontend = context.frontend;
        let directory = temporary_directory()?;
        let signals = frontend.catch_signals()?;
        let is_over = AtomicBool::new(false);
        let started = clock::now();
        let started_ms = now_ms();
        let manifest = std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_over.load(Relaxed) && signals().is_ok() {
                    std::thread::sleep(SIGNAL_INTERVAL);
                }
                is_over.store(true, Relaxed);
            });
            let options = BackupOptions { ttl_origin: Some(started), is_compressed: false };
            let manifest = take_backup(context, directory.path(), options, &is_over);
            is_over.store(true, Relaxed);
            manifest
        });
        // A backup of format 1 ignores the origin, so its keys expire late rather than early.
        let has_origin = signals().and(manifest)?.format() != FormatVersion::V1;
        let ttl_origin_ms = if has_origin { started_ms } else { now_ms() };
        let mut point = RecoveryPoint::open(directory.path(), RestoreTime::default(), &mut drop)?;
        point.keyspaces = KeyspaceMap::only(context.keyspace, Keyspace::Shared);
        let cluster = ClusterClock::default();
        let key = context.keyspace.functions_key();
        let ahead_ms = match block_on(cluster.refresh(&context.session(), &key)) {
            Ok(()) => cluster.ahead_ms(),
            // Version 0.2.0 cannot answer. The backup's own reading is only a little older.
            Err(_) => field_ttls::age_ms(point.ttl_clock).saturating_neg(),
        };
        let snapshot = Snapshot::new(point, frontend, signals);
        Ok(Snapshot {
            ttl_origin_ms,
            field_delay_ms: field_ttls::field_delay_ms(ahead_ms, 0),
            _temporary_backup: Some(directory),
            ..snapshot
        })
    }

    /// As in a restore, each key gets the TTL that it had left.
    pub fn of_backup(
        path: &Path,
        namespace: Option<&str>,
        frontend: &'static dyn Frontend,
    ) -> Result<Snapshot, BackupError> {
        let mut point =
            RecoveryPoint::open(path, RestoreTime::default(), &mut |it| frontend.warn(&it))?;
        let from =
            namespaces::find(&point.namespaces, namespace.unwrap_or(namespaces::SHARED_NAME))?;
        point.keyspaces = KeyspaceMap::only(from, Keyspace::Shared);
        Ok(Snapshot::new(point, frontend, frontend.catch_signals()?))
    }

    fn new(point: RecoveryPoint, frontend: &'static dyn Frontend, signals: SignalCheck) -> Self {
        let functions = OnceLock::new();
        let ttl_origin_ms = now_ms();
        Snapshot {
            functions,
            has_field_ttls: false.into(),
            field_delay_ms: field_ttls::age_ms(point.ttl_clock),
            point,
            ttl_origin_ms,
            frontend,
            signals,
            _temporary_backup: None,
        }
    }

    /// The keys that the snapshot lacks, because they were damaged.
    #[must_use]
    pub fn omitted(&self) -> &[Omission] {
        &self.point.manifest.omitted
    }

    /// Fails if the snapshot lacks keys. `reason` says why, and what to do instead.
    pub fn forbid_omissions(&self, reason: &str) -> Result<(), BackupError> {
        crate::omissions::forbid(self.omitted(), reason, self.frontend)
    }

    /// Warns about a key that only some servers can read in this version.
    pub(super) fn warn_if_version_matters(&self, key: &SnapshotKey<'_>, version: RdbVersion) {
        if key.value.needs_matching_version() {
            let advice = match version {
                RdbVersion::V9 => {
                    "Redis 8 and Valkey 9 cannot read; for them, use --rdb-version 10"
                }
                RdbVersion::V10 => "Redis 7.0 cannot read; for it, use --rdb-version 9",
                RdbVersion::V12 | RdbVersion::V80 => return,
            };
            self.frontend.warn(&format!("{} has a stream entry that {advice}", key.describe()));
        }
    }

    /// The libraries that `for_each` has found, if this version can hold them.
    pub(super) fn functions(&self, version: RdbVersion) -> Option<&Bytes> {
        let functions = self.functions.get()?;
        if version < RdbVersion::V10 {
            self.frontend.warn("functions are omitted, because they need --rdb-version 10");
            return None;
        }
        Some(functions)
    }

    /// Passes each key whose stored name starts with `prefix` to `sink`, and returns their number.
    pub(super) fn for_each(&self, prefix: &[u8], sink: KeySink<'_>) -> Result<u64, ExportError> {
        let progress = self.frontend.start(Stage::Export, None);
        let mut count = 0;
        for file in &self.point.manifest.sets {
            self.read_key_set(file, prefix, &mut |key| {
                (self.signals)()?;
                progress.advance(1);
                count += 1;
                sink(key)
            })?;
        }
        Ok(count)
    }

    fn read_key_set(
        &self,
        file: &ManifestKeySet,
        prefix: &[u8],
        sink: KeySink<'_>,
    ) -> Result<(), ExportError> {
        let mut source = self.point.source(file)?;
        let mut pages = PageSpool::default();
        // The blocks without their pages.
        let mut next_block = || -> Result<BackupBlock, BackupError> {
            (self.signals)()?;
            let block = source.next()?.0;
            if matches!(block, BackupBlock::End { .. } | BackupBlock::Ttls(_)) {
                return Ok(block);
            }
            let mut rows = Vec::new();
            for row in block.into_rows() {
                match PageKey::decode(&row.key) {
                    Some(key) => pages
                        .set(key.collection, key.page, row.value)
                        .map_err(|error| BackupError::local(error.to_string()))?,
                    None if row.key.starts_with(prefix) && !is_import_key(&row.key) => {
                        rows.push(row)
                    }
                    None => {}
                }
            }
            Ok(BackupBlock::Rows(rows))
        };
        let set = KeySet(file.set);
        let count = file.bytes.div_ceil(PARTITION_BYTES);
        if count <= 1 {
            let rows = last_rows(&mut next_block)?;
            return self.emit(rows, &pages, sink);
        }
        let directory = temporary_directory()?;
        let path = |index: u64| directory.path().join(index.to_string());
        let unwritable = |error| BackupError::local(temporary_file_error(&error).to_string());
        let create = |index| BackupFileWriter::create(&path(index), set);
        let partitions: Result<Vec<_>, _> = (0..count).map(create).collect();
        let mut partitions = partitions.map_err(unwritable)?;
        let index_of = |key: &Key| (xxh3_64_with_seed(key, PARTITION_SEED) % count) as usize;
        loop {
            match next_block()? {
                BackupBlock::End { .. } => break,
                BackupBlock::Ttls(ttls) => ttls.into_iter().try_for_each(|ttl| {
                    partitions[index_of(&ttl.0)].write(&BackupBlock::Ttls(vec![ttl]))
                }),
                block => block.into_rows().try_for_each(|row| {
                    partitions[index_of(&row.key)].write(&BackupBlock::Rows(vec![row]))
                }),
            }
            .map_err(unwritable)?;
        }
        for (index, partition) in (0..).zip(partitions) {
            partition.end(Revision::default()).map_err(unwritable)?;
            let mut reader = BackupFileReader::open(path(index), set)?;
            self.emit(last_rows(&mut || Ok(reader.read()?.0))?, &pages, sink)?;
        }
        Ok(())
    }

    fn emit(
        &self,
        rows: BTreeMap<Key, SavedRow>,
        pages: &PageSpool,
        sink: KeySink<'_>,
    ) -> Result<(), ExportError> {
        for SavedRow { key, value, expiration, kind } in rows.into_values() {
            let Some(value) = value else { continue };
            let deadline_ms = match expiration {
                SavedExpiration::Never => None,
                SavedExpiration::After(ttl_ms) => Some(self.ttl_origin_ms.saturating_add(ttl_ms)),
                SavedExpiration::WithLease(id) => {
                    Some(now_ms().saturating_add(self.point.leases[&id].ttl_ms))
                }
            };
            let deadline_ms = deadline_ms.map(|ms| i64::try_from(ms).unwrap_or(i64::MAX));
            let saved = CollectionView { kind, header: value, pages };
            let delayed = saved.with_delayed_fields(self.field_delay_ms);
            let delayed = delayed.map_err(|error| error.of_key(&key))?;
            let view = delayed.as_ref().and_then(|copy| copy.view()).unwrap_or(saved);
            let content;
            let value = match kind {
                ValueKind::String => RdbValue::String(&view.header),
                ValueKind::PagedString => {
                    content = view.string().map_err(|error| error.of_key(&key))?;
                    RdbValue::String(&content)
                }
                _ => RdbValue::Collection(&view),
            };
            if is_functions_key(&key) {
                if let (RdbValue::String(value), SHARED_FUNCTIONS_KEY) = (value, &key[..]) {
                    self.functions.get_or_init(|| Bytes::copy_from_slice(value));
                } else {
                    self.frontend.warn("the functions of a restricted client are omitted");
                }
                continue;
            }
            let (number, name) = DatabaseNumber::split(&key);
            sink(SnapshotKey { database: number.get(), name, deadline_ms, value })?;
        }
        Ok(())
    }
}

/// The last row of each key in a sequence of blocks.
fn last_rows(
    next_block: &mut dyn FnMut() -> Result<BackupBlock, BackupError>,
) -> Result<BTreeMap<Key, SavedRow>, BackupError> {
    let mut rows: BTreeMap<Key, SavedRow> = BTreeMap::new();
    loop {
        match next_block()? {
            BackupBlock::End { .. } => return Ok(rows),
            BackupBlock::Ttls(ttls) => {
                for (key, ttl_ms) in ttls {
                    rows.entry(key)
                        .and_modify(|row| row.expiration = SavedExpiration::After(ttl_ms));
                }
            }
            block => rows.extend(block.into_rows().map(|row| (row.key.clone(), row))),
        }
    }
}

/// Other users of the machine must not read the keys.
fn temporary_directory() -> Result<TempDir, BackupError> {
    let mut builder = tempfile::Builder::new();
    let directory = builder.prefix("tandem-").permissions(Permissions::from_mode(0o700)).tempdir();
    directory.map_err(|error| BackupError::local(temporary_file_error(&error).to_string()))
}
