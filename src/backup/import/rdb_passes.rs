//! Imports an RDB file or a running Redis server, in two passes over the files.
//!
//! The first pass writes nothing. It verifies the files, and names what cannot be imported.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::rc::Rc;

use bytes::Bytes;
use tandem_protocol::message::SizeLimits;

use super::ImportOptions;
use crate::context::Metered;
use crate::import::item::{ImportItem, ImportItems};
use crate::import::rdb::RdbFile;
use crate::import::rdb::plan::{self, RdbImportOptions};
use crate::remote::clock::ServerClock;
use crate::text::counted;
use crate::transfer::local::LocalCollection;
use crate::transfer::spool::temporary_file_error;
use crate::{BackupContext, BackupError, Progress, Stage};

/// Copies an input that can be read only once.
pub fn to_temporary_file(mut from: impl Read) -> io::Result<File> {
    let mut file = tempfile::tempfile().map_err(|error| temporary_file_error(&error))?;
    io::copy(&mut from, &mut file)?;
    Ok(file)
}

/// Checks the files, and returns the keys to write, which already have their prefix, and the
/// progress of reading them.
pub fn checked_items(
    import: &ImportOptions,
    context: &BackupContext,
    files: Vec<RdbFile>,
    now_ms: fn() -> u64,
) -> Result<(ImportItems<'static>, Progress), BackupError> {
    let (items, progress) = check(import, context, files, now_ms)?;
    // Without the option, an item that is missing now, because the file has changed, is a failure.
    let skips = import.skips_unsupported;
    let items = items.map(move |item| match item {
        Ok(ImportItem::Missing(_) | ImportItem::MissingKey(..)) if skips => Ok(ImportItem::Skipped),
        item => item,
    });
    Ok((Box::new(items), progress))
}

/// Makes the first pass, and returns the second.
fn check(
    import: &ImportOptions,
    context: &BackupContext,
    files: Vec<RdbFile>,
    now_ms: fn() -> u64,
) -> Result<(ImportItems<'static>, Progress), BackupError> {
    let unwritten = |cause: String| import.failure(&format!("{cause}; nothing was written"));
    let options = options_of(import, context, now_ms);
    let files: Rc<[RdbFile]> = files.into();
    let frontend = context.frontend;
    let bytes = Some(files.iter().flat_map(|it| it.file.metadata()).map(|it| it.len()).sum());

    let mut unsupported = 0_u64;
    let mut is_empty = true;
    for item in read_all(files.clone(), options.clone(), frontend.start(Stage::CheckRdb, bytes)) {
        is_empty = false;
        match item.map_err(unwritten)? {
            ImportItem::Record(_) | ImportItem::Collection(_) => {}
            ImportItem::Skipped | ImportItem::Note(_) => {}
            ImportItem::Missing(what) | ImportItem::MissingKey(_, what) => {
                unsupported += 1;
                let verb = if import.skips_unsupported { "skipping" } else { "cannot import" };
                frontend.warn(&format!("{verb} {what}"));
            }
        }
    }
    if let Some(database) = options.database.filter(|_| is_empty) {
        frontend.warn(&format!("the server has no keys in database {database}"));
    }
    if unsupported > 0 && !import.skips_unsupported {
        return Err(unwritten(format!(
            "it has {}, which --skip-unsupported omits",
            counted(unsupported, "unsupported item")
        )));
    }

    let progress = frontend.start(Stage::Import, bytes);
    Ok((read_all(files, options, progress.clone()), progress))
}

pub enum ReplicatedItem {
    Entry(RdbEntry),
    /// Unsupported data other than a key with a valid name.
    Skipped,
}

/// A key of a replicated snapshot.
pub struct RdbEntry {
    pub key: Bytes,
    pub content: RdbContent,
    /// A Unix time of this machine in milliseconds, which may have passed.
    pub deadline_ms: Option<i64>,
}

pub enum RdbContent {
    String(Bytes),
    /// With the clock of the deadlines of a hash's fields.
    Collection(Box<LocalCollection>, ServerClock),
    /// Tandem cannot store the key.
    Unsupported,
}

/// Checks the snapshots that precede replication streams, and returns their keys. That includes
/// those that have expired, because a stream may extend their TTLs.
pub fn replicated_entries(
    import: &ImportOptions,
    context: &BackupContext,
    files: Vec<RdbFile>,
) -> Result<impl Iterator<Item = Result<ReplicatedItem, String>> + use<>, BackupError> {
    // At time zero, a TTL equals its deadline.
    let (items, progress) = check(import, context, files, || 0)?;
    let frontend = context.frontend;
    let mut count = 0_u64;
    Ok(items.filter_map(move |item| {
        let (key, content, ttl) = match item {
            Ok(ImportItem::Record(it)) => (it.key, RdbContent::String(it.value), it.ttl),
            Ok(ImportItem::Collection(it)) => {
                let clock = it.field_clock.unwrap_or_default();
                (it.key, RdbContent::Collection(Box::new(it.content), clock), it.ttl)
            }
            Ok(ImportItem::MissingKey(key, _)) => (key, RdbContent::Unsupported, None),
            Ok(ImportItem::Missing(_) | ImportItem::Skipped) => {
                return Some(Ok(ReplicatedItem::Skipped));
            }
            Ok(ImportItem::Note(message)) => {
                frontend.warn(&message);
                return None;
            }
            Err(cause) => return Some(Err(cause)),
        };
        count += 1;
        if count.is_multiple_of(1_000) {
            progress.set_status(count.to_string());
        }
        let deadline_ms = ttl.map(|ttl| ttl.as_millis().try_into().unwrap_or(i64::MAX));
        Some(Ok(ReplicatedItem::Entry(RdbEntry { key, content, deadline_ms })))
    }))
}

pub fn options_of(
    import: &ImportOptions,
    context: &BackupContext,
    now_ms: fn() -> u64,
) -> RdbImportOptions {
    RdbImportOptions {
        keyspace: context.keyspace,
        databases: context.databases,
        prefix: import.prefix.clone(),
        database: import.server.as_ref().and_then(|it| it.server.url.database),
        slots: None,
        limits: SizeLimits {
            value_bytes_max: context.limits.longest_value(),
            ..context.limits.sizes()
        },
        clock: ServerClock::default(),
        now_ms,
    }
}

/// The items of all files. Only one file has a reader at a time.
pub fn read_all(
    files: Rc<[RdbFile]>,
    options: RdbImportOptions,
    progress: Progress,
) -> ImportItems<'static> {
    Box::new((0..files.len()).flat_map(move |index| {
        let RdbFile { file, slots, clock } = &files[index];
        let options = RdbImportOptions { slots: slots.clone(), clock: *clock, ..options.clone() };
        let rewound = file.try_clone().and_then(|mut file| file.rewind().map(|()| file));
        let items = rewound
            .map_err(|error| error.to_string())
            .and_then(|file| plan::items(Metered(file, progress.clone()), options));
        items.unwrap_or_else(|error| Box::new(std::iter::once(Err(error))))
    }))
}
