//! Runs an import: opens the input, and passes its items to the writer.

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;

use bytes::Bytes;
use encoding_rs::Encoding;
use tandem_protocol::database::{Database, DatabaseNumber, SHARED_FUNCTIONS_KEY};
use tandem_protocol::keyspace::Keyspace;

use super::decoding::PeekedInput;
use super::detect::{self, ImportReadOptions};
use super::item::{ImportItem, ImportItems, ImportRecord};
use super::live::{self, LiveSource};
use super::loader::{ImportCounts, ImportWriter, TtlStart};
use super::rdb::RdbFile;
use super::{ImportTextFormat, LINE_OVERHEAD_BYTES, LeasedKeyPolicy, files, rdb_passes, signature};
use crate::context::Metered;
use crate::remote::clock::ServerClock;
use crate::{BackupContext, BackupError, Progress, Stage, now_ms};

/// The most characters that one byte can take in a text: `\u0000` in JSON.
const CHARACTERS_PER_BYTE_MAX: usize = 6;

/// A line of a collection has many elements, so it may exceed a low limit on values.
const LINE_BYTES_MIN: usize = 1 << 20;

#[derive(Debug)]
pub struct ImportOptions {
    pub path: PathBuf,
    pub prefix: Bytes,
    pub outstanding: usize,
    pub layout: ImportTextFormat,
    pub encoding: Option<&'static Encoding>,
    pub leased: LeasedKeyPolicy,
    /// The server that `path` names, if it is a URL.
    pub server: Option<LiveSource>,
    pub skips_unsupported: bool,
}

impl ImportOptions {
    /// The error for an input that cannot be imported.
    pub(super) fn failure(&self, cause: &str) -> BackupError {
        BackupError::local(format!("cannot import {}: {cause}", self.name()))
    }

    fn name(&self) -> String {
        match &self.server {
            Some(source) => source.server.url.to_string(),
            None if self.is_stdin() => "standard input".to_owned(),
            None => self.path.display().to_string(),
        }
    }

    fn is_stdin(&self) -> bool {
        self.path.as_os_str() == "-"
    }
}

/// An input that has been opened.
pub(super) enum ImportInput<'a> {
    /// Reading the items advances the progress.
    Items(ImportItems<'a>, Progress),
    Rdb(Vec<RdbFile>),
}

/// Imports the input. An error means that nothing was written; the counts have all later failures.
pub fn run(context: &BackupContext, import: &ImportOptions) -> Result<ImportCounts, BackupError> {
    let (items, progress, prefix, ttl_start) =
        match open(import, context).map_err(|cause| import.failure(&cause))? {
            ImportInput::Items(items, progress) => {
                (items, progress, &import.prefix[..], TtlStart::WhenStored)
            }
            ImportInput::Rdb(files) => {
                let (items, progress) = rdb_passes::checked_items(import, context, files, now_ms)?;
                (items, progress, &[][..], TtlStart::WhenRead)
            }
        };
    let mut writer = ImportWriter::new(context, import.outstanding, ttl_start, progress);
    let target_key = |key: &[u8]| {
        let key = prefixed(context.keyspace, prefix, key);
        if ![context.keyspace, Keyspace::Shared].contains(&Keyspace::of(&key))
            && context.keyspace != Keyspace::Shared
        {
            return Err(BackupError::local(
                "the file has the stored keys of another namespace; export with --namespace",
            ));
        }
        context.require_databases(Database::split(&key).0.index() + 1).map(|()| key)
    };
    let written = items.into_iter().try_for_each(|item| {
        match item.map_err(|cause| BackupError::local(format!("{cause} ({})", import.name())))? {
            ImportItem::Record(record) => {
                writer.put(ImportRecord { key: target_key(&record.key)?, ..record });
            }
            ImportItem::Collection(mut collection) => {
                collection.key = target_key(&collection.key)?;
                writer.put_collection(*collection)?;
            }
            ImportItem::Skipped => writer.counts.skipped += 1,
            ImportItem::Note(message) => context.frontend.warn(&message),
            ImportItem::Missing(message) | ImportItem::MissingKey(_, message) => {
                writer.count(Err(BackupError::local(message)))
            }
        }
        writer.check_stalled()
    });
    Ok(ImportCounts { stopped: written.err(), ..writer.finish() })
}

/// A key stays in its database. One that names a namespace already stays in that.
pub(super) fn prefixed(keyspace: Keyspace, prefix: &[u8], key: &[u8]) -> Bytes {
    if Keyspace::of(key) != Keyspace::Shared && prefix.is_empty() {
        return Bytes::copy_from_slice(key);
    }
    if key.is_empty() && prefix.is_empty() {
        // The cluster refuses it. Only an RDB file or an export has the empty name of a database.
        return Bytes::new();
    }
    let (database, name) = Database::split(key);
    let (database, name) = match (database.keyspace(), keyspace) {
        (Keyspace::Shared, Keyspace::Namespace(_)) => {
            let (number, name) = DatabaseNumber::split(key);
            (keyspace.first_database().select(number), name)
        }
        _ => (database, name),
    };
    if key == SHARED_FUNCTIONS_KEY && prefix.is_empty() {
        return keyspace.functions_key();
    }
    database.key(&[prefix, name].concat().into())
}

pub(super) fn open<'a>(
    import: &'a ImportOptions,
    context: &BackupContext,
) -> Result<ImportInput<'a>, String> {
    let BackupContext { limits, timeout, frontend, .. } = context;
    if let Some(server) = &import.server {
        let progress = frontend.start(Stage::CopyRedis, None);
        let copy = live::copy(server, *timeout, &progress).map_err(|error| error.to_string())?;
        copy.warnings.into_iter().for_each(|warning| frontend.warn(warning));
        return Ok(ImportInput::Rdb(copy.files));
    }
    let value_max = limits.longest_value() as usize;
    let length_max =
        CHARACTERS_PER_BYTE_MAX * (limits.key_bytes_max as usize + value_max) + LINE_OVERHEAD_BYTES;
    let length_max = length_max.max(LINE_BYTES_MIN);
    let ImportOptions { ref path, mut layout, encoding, leased, .. } = *import;
    let (from, length): (Box<dyn Read>, Option<u64>) = if import.is_stdin() {
        (Box::new(io::stdin()), None)
    } else {
        let metadata = path.metadata().map_err(|error| error.to_string())?;
        if metadata.is_dir() {
            files::refuse_redis(path)?;
            let items = files::with_redis_warning(files::items(path, value_max));
            return Ok(ImportInput::Items(items, frontend.start(Stage::ImportDirectory, None)));
        }
        let is_csv = path.extension().is_some_and(|it| it.eq_ignore_ascii_case("csv"));
        if is_csv && layout == ImportTextFormat::Detect {
            layout = ImportTextFormat::Csv(None);
        }
        let file = File::open(path).map_err(|error| error.to_string())?;
        (Box::new(file), metadata.is_file().then_some(metadata.len()))
    };
    // The progress starts after the first read, which may wait for a user's typing.
    let mut text = PeekedInput::raw(from);
    let progress = frontend.start(Stage::Import, length);
    text.all = Box::new(Metered(text.all, progress.clone()));
    if signature::is_rdb(&text.head) && layout == ImportTextFormat::Detect && encoding.is_none() {
        let file = match length {
            Some(_) => File::open(path),
            None => rdb_passes::to_temporary_file(text.all),
        };
        let file = file.map_err(|error| error.to_string())?;
        let file = RdbFile { file, slots: None, clock: ServerClock::default() };
        return Ok(ImportInput::Rdb(vec![file]));
    }
    signature::refuse_database(&text.head)?;
    let options =
        ImportReadOptions { layout, encoding, leased, length_max, element_bytes_max: value_max };
    Ok(ImportInput::Items(detect::items(text, options)?, progress))
}

#[cfg(test)]
mod tests {
    //! Goal: `--prefix` applies within the database of a key.
    //! Method: the stored keys of two databases.

    use super::*;

    #[test]
    fn a_prefixed_key_stays_in_its_database() {
        assert_eq!(prefixed(Keyspace::Shared, b"copy/", b"a"), "copy/a");
        assert_eq!(
            prefixed(Keyspace::Shared, b"copy/", b"\0tandem{db1}/a"),
            "\0tandem{db1}/copy/a"
        );
    }
}
