//! Imports an RDB file or a running Redis server, in two passes over a file.
//!
//! The first pass writes nothing. It verifies the file, and names what cannot be imported.

use std::fs::File;
use std::io::{self, Read, Seek};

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
use crate::import::rdb::plan::{self, RdbImportOptions};
use crate::output::counted;
use crate::transfer::spool::temporary_file_error;

/// Copies an input that can be read only once.
pub fn to_temporary_file(mut from: impl Read) -> io::Result<File> {
    let mut file = tempfile::tempfile().map_err(|error| temporary_file_error(&error))?;
    io::copy(&mut from, &mut file)?;
    Ok(file)
}

/// Checks the file, and returns the keys to write. They already have their prefix.
pub fn checked_items(
    import: &ImportTask,
    context: &CommandContext,
    file: &File,
    progress: &ProgressBar,
) -> Result<ImportItems<'static>, CommandError> {
    let unwritten = |cause: String| import.failure(&format!("{cause}; nothing was written"));
    let options = RdbImportOptions {
        prefix: import.prefix.clone(),
        database: import.server.as_ref().and_then(|it| it.url.database),
        limits: context.limits.sizes(),
        now_ms,
    };
    let start_pass = |template: &str| {
        let rewound = || {
            let mut file = file.try_clone()?;
            file.rewind()?;
            progress.reset();
            progress.set_length(file.metadata()?.len());
            Ok(file)
        };
        style(progress, template);
        let file = rewound().map_err(|error: io::Error| error.to_string())?;
        plan::items(progress.wrap_read(file), options.clone())
    };

    let (mut unsupported, mut needs_format_2, mut is_empty) = (0_u64, false, true);
    for item in start_pass("{bar:30} {bytes}/{total_bytes} checked").map_err(unwritten)? {
        is_empty = false;
        match item.map_err(unwritten)? {
            ImportItem::Record(record) => needs_format_2 |= Database::is_numbered(&record.key),
            ImportItem::Collection(_) => needs_format_2 = true,
            ImportItem::Skipped | ImportItem::Note(_) => {}
            ImportItem::Missing(what) => {
                unsupported += 1;
                warn(progress, &format!("cannot import {what}"));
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

    let items = start_pass(super::BAR).map_err(unwritten)?;
    // Without the option, an item that is missing now, because the file has changed, is a failure.
    let skips = import.skips_unsupported;
    Ok(Box::new(items.map(move |item| match item {
        Ok(ImportItem::Missing(_)) if skips => Ok(ImportItem::Skipped),
        item => item,
    })))
}
