//! Writes the keys of a cluster as lines that an import reads, or a `Snapshot` for Redis.

mod collections;
mod output;
mod printer;
mod redis;
mod snapshot;

use std::io::{self, Write};

use tandem_client::engine::SkippedDamage;
use tandem_client::{ScanOptions, block_on};
use tandem_protocol::types::Key;

use self::printer::ExportPrinter;
use crate::{BackupContext, BackupError, Omission, Stage};

pub use self::collections::{CollectionFilter, write_collection};
pub use self::redis::RedisTarget;
pub use self::snapshot::Snapshot;
pub use tandem_rdb::writer::RdbVersion;

/// The limits on the keys whose TTLs are requested together.
const BATCH_KEYS_MAX: usize = 1_024;
const BATCH_BYTES_MAX: usize = 4 << 20;

/// Why an export is incomplete.
#[derive(Debug)]
pub enum ExportError {
    /// The lines cannot be written. Their reader may have closed its pipe on purpose.
    Output(io::Error),
    Source(BackupError),
}

impl From<io::Error> for ExportError {
    fn from(error: io::Error) -> ExportError {
        ExportError::Output(error)
    }
}

impl<E: Into<BackupError>> From<E> for ExportError {
    fn from(error: E) -> ExportError {
        ExportError::Source(error.into())
    }
}

/// Writes the keys with `prefix` to `out`, in the format of `filter`.
pub fn run(
    context: &BackupContext,
    prefix: Key,
    filter: CollectionFilter,
    out: impl Write,
) -> Result<(), ExportError> {
    let progress = context.frontend.start(Stage::Export, None);
    let prefix = context.keyspace.qualify_prefix(&prefix);
    let mut scan = context.session().scan(prefix, ScanOptions::default()).skipping_damage();
    let mut printer = ExportPrinter::new(context, filter, out);
    let mut batch = Vec::new();
    let mut bytes = 0;
    while let Some(record) = block_on(scan.next_key())? {
        bytes += record.key.len() + record.value.len();
        batch.push(record);
        if batch.len() >= BATCH_KEYS_MAX || bytes >= BATCH_BYTES_MAX {
            printer.print(std::mem::take(&mut batch))?;
            bytes = 0;
        }
        progress.advance(1);
    }
    printer.print(batch)?;
    let SkippedDamage { ranges, keys } = scan.take_skipped();
    let ranges = ranges.iter().flat_map(|(set, it)| it.iter().map(|it| Omission::range(*set, it)));
    printer.finish(ranges.chain(keys.iter().map(|key| Omission::key(key))).collect())
}
