//! Imports an RDB file or a running Redis server, in two passes over the files.
//!
//! The first pass writes nothing. It verifies the files, and names what cannot be imported.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::rc::Rc;

use tandem_client::block_on;
use tandem_protocol::database::Database;
use tandem_protocol::message::SizeLimits;

use super::ImportOptions;
use crate::context::Metered;
use crate::import::item::{ImportItem, ImportItems};
use crate::import::rdb::RdbFile;
use crate::import::rdb::plan::{self, RdbImportOptions};
use crate::now_ms;
use crate::text::counted;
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
) -> Result<(ImportItems<'static>, Progress), BackupError> {
    let unwritten = |cause: String| import.failure(&format!("{cause}; nothing was written"));
    let options = RdbImportOptions {
        prefix: import.prefix.clone(),
        database: import.server.as_ref().and_then(|it| it.url.database),
        slots: None,
        limits: SizeLimits {
            value_bytes_max: context.limits.longest_value(),
            ..context.limits.sizes()
        },
        // An unreachable cluster is reported by the first write.
        allows_empty_key: tandem_client::block_on(context.session().supports_format_3(b""))
            .unwrap_or(true),
        now_ms,
    };
    let files: Rc<[RdbFile]> = files.into();
    let frontend = context.frontend;
    let bytes = Some(files.iter().flat_map(|it| it.file.metadata()).map(|it| it.len()).sum());

    let (mut unsupported, mut needs_format_2, mut is_empty) = (0_u64, false, true);
    for item in read_all(files.clone(), options.clone(), frontend.start(Stage::CheckRdb, bytes)) {
        is_empty = false;
        match item.map_err(unwritten)? {
            ImportItem::Record(record) => needs_format_2 |= Database::is_numbered(&record.key),
            ImportItem::Collection(_) => needs_format_2 = true,
            ImportItem::Skipped | ImportItem::Note(_) => {}
            ImportItem::Missing(what) => {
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
    if needs_format_2 && !block_on(context.session().supports_format_2())? {
        let cause = "it has collections or numbered databases, which need format 2 (run `tandem \
                     admin finalize-format`)";
        return Err(BackupError::refused(unwritten(cause.to_owned()).message));
    }

    let progress = frontend.start(Stage::Import, bytes);
    let items = read_all(files, options, progress.clone());
    // Without the option, an item that is missing now, because the file has changed, is a failure.
    let skips = import.skips_unsupported;
    let items = items.map(move |item| match item {
        Ok(ImportItem::Missing(_)) if skips => Ok(ImportItem::Skipped),
        item => item,
    });
    Ok((Box::new(items), progress))
}

/// The items of all files. Only one file has a reader at a time.
fn read_all(
    files: Rc<[RdbFile]>,
    options: RdbImportOptions,
    progress: Progress,
) -> ImportItems<'static> {
    Box::new((0..files.len()).flat_map(move |index| {
        let RdbFile { file, slots } = &files[index];
        let options = RdbImportOptions { slots: slots.clone(), ..options.clone() };
        let rewound = file.try_clone().and_then(|mut file| file.rewind().map(|()| file));
        let items = rewound
            .map_err(|error| error.to_string())
            .and_then(|file| plan::items(Metered(file, progress.clone()), options));
        items.unwrap_or_else(|error| Box::new(std::iter::once(Err(error))))
    }))
}
