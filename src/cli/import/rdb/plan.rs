//! Turns the records of an RDB file into the keys to write, and names those that do not fit.

use std::io::Read;
use std::time::Duration;

use bytes::Bytes;
use tandem_protocol::database::Database;
use tandem_protocol::message::SizeLimits;
use tandem_protocol::system::RESERVED_PREFIX;
use tandem_protocol::text;

use super::{RdbKey, RdbReader, RdbRecord, RdbValuePart};
use crate::import::item::{
    self, ImportCollection, ImportFormatReader, ImportItem, ImportItemQueue, ImportItems,
    ImportRecord,
};
use crate::transfer::build::CollectionBuilder;
use crate::transfer::local::LocalCollectionError;

/// A packed node holds many elements, so it may exceed the size of a value by this much.
const NODE_OVERHEAD_BYTES: usize = 64 << 20;

/// A message shows at most this many bytes of a key.
const KEY_SHOWN_MAX: usize = 200;

#[derive(Clone)]
pub struct RdbImportOptions {
    /// Precedes each key within its database.
    pub prefix: Bytes,
    /// The keys of other databases are ignored.
    pub database: Option<u64>,
    pub limits: SizeLimits,
    /// The current Unix time in milliseconds.
    pub now_ms: fn() -> u64,
}

/// The items of a file. What cannot be imported is an `ImportItem::Missing`.
pub fn items<'a>(
    from: impl Read + 'a,
    options: RdbImportOptions,
) -> Result<ImportItems<'a>, String> {
    let reader =
        RdbReader::new(from, options.limits.value_bytes_max as usize + NODE_OVERHEAD_BYTES)?;
    Ok(item::items(RdbItemReader { reader, options }))
}

struct RdbItemReader<R> {
    reader: RdbReader<R>,
    options: RdbImportOptions,
}

impl<R: Read> ImportFormatReader for RdbItemReader<R> {
    fn advance(&mut self, out: &mut ImportItemQueue) -> Result<bool, String> {
        match self.reader.record()? {
            None => return Ok(false),
            Some(RdbRecord::Unsupported(what)) => out.push(ImportItem::Missing(what)),
            Some(RdbRecord::Key(key)) => self.read_key(&key, out)?,
        }
        Ok(true)
    }
}

impl<R: Read> RdbItemReader<R> {
    fn read_key(&mut self, source: &RdbKey, out: &mut ImportItemQueue) -> Result<(), String> {
        if self.options.database.is_some_and(|it| it != source.database) {
            return self.reader.value(&mut drop);
        }
        let value_max = self.options.limits.value_bytes_max as usize;
        let (mut string, mut builder) = (None, Ok(CollectionBuilder::new(source.kind, value_max)));
        let mut key = self.target_key(source);
        self.reader.value(&mut |part| match part {
            _ if key.is_err() => {}
            RdbValuePart::String(value) => string = Some(value),
            RdbValuePart::Element(element) => {
                if let Some(error) = builder.as_mut().ok().and_then(|it| it.push(element).err()) {
                    builder = Err(error);
                }
            }
            RdbValuePart::Unsupported(cause) => key = Err(cause),
        })?;
        let content = builder.and_then(CollectionBuilder::finish);
        let left_ms = source.deadline_ms.map(|it| it.saturating_sub((self.options.now_ms)()));
        if left_ms == Some(0) {
            out.note_once("expired", || "keys that have expired are omitted".to_owned());
            return Ok(());
        }
        let ttl = left_ms.map(Duration::from_millis);
        let unsupported = |cause: &str| {
            let name = text::in_quotes(&source.name[..source.name.len().min(KEY_SHOWN_MAX)]);
            ImportItem::Missing(format!(
                "the key {name} in database {}: it {cause}",
                source.database
            ))
        };
        out.push(match (key, string, content) {
            (Err(cause), ..) => unsupported(&cause),
            (_, Some(value), _) if is_hyperloglog(&value) => unsupported("is a HyperLogLog"),
            (_, Some(value), _) if value.len() > value_max => {
                unsupported(&format!("has {} bytes, which exceeds value_bytes_max", value.len()))
            }
            (Ok(key), Some(value), _) => ImportItem::Record(ImportRecord { key, value, ttl }),
            (.., Err(error @ LocalCollectionError::Io(_))) => {
                return Err(format!("a {} {error}", source.kind));
            }
            (.., Err(error)) => unsupported(&error.to_string()),
            // Redis also ignores an empty collection, which some old versions saved.
            (.., Ok(content)) if content.view().is_none() => return Ok(()),
            (Ok(key), None, Ok(content)) => {
                ImportItem::Collection(Box::new(ImportCollection { key, content, ttl }))
            }
        });
        Ok(())
    }

    /// The key in the cluster, or why there is none.
    fn target_key(&self, source: &RdbKey) -> Result<Bytes, String> {
        let Some(database) = Database::new(source.database) else {
            return Err(format!("is in a database above {}", Database::COUNT - 1));
        };
        let key = [database.prefix(), &self.options.prefix, &source.name].concat();
        if key.is_empty() {
            return Err("is the empty key".to_owned());
        }
        if database == Database::DEFAULT && key.starts_with(RESERVED_PREFIX) {
            return Err("has a reserved prefix".to_owned());
        }
        if key.len() > self.options.limits.key_bytes_max as usize {
            return Err(format!("needs a key of {} bytes, which exceeds key_bytes_max", key.len()));
        }
        Ok(key.into())
    }
}

/// Redis stores a HyperLogLog as a string with a header of 16 bytes.
fn is_hyperloglog(value: &[u8]) -> bool {
    value.len() >= 16 && matches!(value, [b'H', b'Y', b'L', b'L', 0 | 1, 0, 0, 0, ..])
}
