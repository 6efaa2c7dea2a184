//! Imports a file, a directory or a Redis server. The parsers turn each into a stream of items.
//!
//! ```text
//!   directory --files----------------------------------+
//!                                  +--csv--+           |
//!   text -------decoding--scanner--+-------+--table----+--> items --loader--> cluster
//!                                  +--json-------------+
//!   server --live--> RDB file --rdb--------------------+
//! ```
//!
//! Every format is streamed: memory use depends on the longest record, not on the file.

mod copy;
mod csv;
mod decoding;
pub(crate) mod detect;
mod dry_run;
mod files;
mod header;
mod item;
mod json;
mod live;
mod loader;
mod pipeline;
pub(crate) mod rdb;
mod rdb_passes;
mod scanner;
mod signature;
mod table;
#[cfg(test)]
mod tests;
mod ttl;
mod window;

use std::time::Duration;

use bytes::Bytes;

use self::decoding::PeekedInput;
use self::detect::ImportReadOptions;
use self::item::{ImportItem, ImportRecord};
use crate::BackupError;

pub use self::copy::{CopySource, copy};
pub use self::dry_run::{ImportPreview, preview};
pub use self::live::{LiveCopyMethod, LiveSource};
pub use self::loader::ImportCounts;
pub use self::pipeline::{ImportOptions, run};
pub use self::rdb::RdbFile;
pub use self::rdb_passes::{RdbContent, RdbEntry, ReplicatedItem, replicated_entries};

/// The bytes that a line may have in addition to its key and value.
const LINE_OVERHEAD_BYTES: usize = 1 << 10;

/// The format of a text input.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ImportTextFormat {
    /// TSV or JSON, detected from the first line.
    Detect,
    /// CSV with this separator, or with a detected separator.
    Csv(Option<u8>),
    /// A key, a tab and a value on each line, without decoding or unquoting.
    Verbatim,
}

/// The policy for a key that has an etcd lease or a Consul session, whose TTL is not exported.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum LeasedKeyPolicy {
    /// Report the key as not stored. As a permanent key, a lock would be held forever.
    #[default]
    Refuse,
    Skip,
    /// Store the key without a TTL.
    Keep,
    /// Store the key with this TTL.
    Expire(Duration),
}

/// Parses `text` into keys and values, for fuzz tests. The first error is the last item.
pub fn records(
    text: &[u8],
    layout: ImportTextFormat,
) -> impl Iterator<Item = Result<(Bytes, Bytes), BackupError>> {
    let length_max = text.len() + LINE_OVERHEAD_BYTES;
    let (leased, element_bytes_max) = (LeasedKeyPolicy::Keep, usize::MAX);
    let reading =
        ImportReadOptions { layout, encoding: None, leased, length_max, element_bytes_max };
    let items = detect::items(PeekedInput::raw(text), reading);
    let items = items.unwrap_or_else(|message| Box::new(std::iter::once(Err(message))));
    items.filter_map(|item| match item {
        Ok(ImportItem::Record(ImportRecord { key, value, .. })) => Some(Ok((key, value))),
        Ok(_) => None,
        Err(message) => Some(Err(BackupError::local(message))),
    })
}
