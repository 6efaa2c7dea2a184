//! Imports an RDB file or a running Redis server, in two passes over the files.
//!
//! The first pass writes nothing. It verifies the files, and names what cannot be imported.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::rc::Rc;

use indicatif::ProgressBar;
use tandem_client::block_on;
use tandem_protocol::database::Database;
use tandem_server::Exit;

use super::loader::warn;
use super::{ImportTask, style};
use crate::backup::now_ms;
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::import::item::{ImportItem, ImportItems};
use crate::import::rdb::RdbFile;
use crate::import::rdb::plan::{self, RdbImportOptions};
use crate::output::counted;
use crate::transfer::spool::temporary_file_error;

/// Copies an input that can be read only once.
pub fn to_temporary_file(mut from: impl Read) -> io::Result<File> {
    let mut file = tempfile::tempfile().map_err(|error| temporary_file_error(&error))?;
    io::copy(&mut from, &mut file)?;
    Ok(file)
}

/// Checks the files, and returns the keys to write. They already have their prefix.
pub fn checked_items(
    import: &ImportTask,
    context: &CommandContext,
    files: Vec<RdbFile>,
    progress: &ProgressBar,
) -> Result<ImportItems<'static>, CommandError> {
    let unwritten = |cause: String| import.failure(&format!("{cause}; nothing was written"));
    let options = RdbImportOptions {
        prefix: import.prefix.clone(),
        database: import.server.as_ref().and_then(|it| it.url.database),
        slots: None,
        limits: context.limits.sizes(),
        now_ms,
    };
    let files: Rc<[RdbFile]> = files.into();
    let start_pass = |template: &str| {
        style(progress, template);
        read_all(files.clone(), options.clone(), progress.clone())
    };

    let (mut unsupported, mut needs_format_2, mut is_empty) = (0_u64, false, true);
    for item in start_pass("{bar:30} {bytes}/{total_bytes} checked") {
        is_empty = false;
        match item.map_err(unwritten)? {
            ImportItem::Record(record) => needs_format_2 |= Database::is_numbered(&record.key),
            ImportItem::Collection(_) => needs_format_2 = true,
            ImportItem::Skipped | ImportItem::Note(_) => {}
            ImportItem::Missing(what) => {
                unsupported += 1;
                let verb = if import.skips_unsupported { "skipping" } else { "cannot import" };
                warn(progress, &format!("{verb} {what}"));
            }
        }
    }
    if let Some(database) = options.database.filter(|_| is_empty) {
        warn(progress, &format!("the server has no keys in database {database}"));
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
        return Err(CommandError { exit: Exit::Refused, ..unwritten(cause.to_owned()) });
    }

    let items = start_pass(super::BAR);
    // Without the option, an item that is missing now, because the file has changed, is a failure.
    let skips = import.skips_unsupported;
    Ok(Box::new(items.map(move |item| match item {
        Ok(ImportItem::Missing(_)) if skips => Ok(ImportItem::Skipped),
        item => item,
    })))
}

/// The items of all files. Only one file has a reader at a time.
fn read_all(
    files: Rc<[RdbFile]>,
    options: RdbImportOptions,
    progress: ProgressBar,
) -> ImportItems<'static> {
    progress.reset();
    progress.set_length(files.iter().flat_map(|it| it.file.metadata()).map(|it| it.len()).sum());
    Box::new((0..files.len()).flat_map(move |index| {
        let RdbFile { file, slots } = &files[index];
        let options = RdbImportOptions { slots: slots.clone(), ..options.clone() };
        let rewound = file.try_clone().and_then(|mut file| file.rewind().map(|()| file));
        let items = rewound
            .map_err(|error| error.to_string())
            .and_then(|file| plan::items(progress.wrap_read(file), options));
        items.unwrap_or_else(|error| Box::new(std::iter::once(Err(error))))
    }))
}
