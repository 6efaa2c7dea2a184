//! Turns the records of an RDB file into the keys to write, and names those that do not fit.

use std::io::Read;
use std::time::Duration;

use bytes::Bytes;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::SizeLimits;
use tandem_protocol::system::RESERVED_PREFIX;
use tandem_rdb::functions;

use super::{RdbKey, RdbReader, RdbRecord, RdbValuePart, describe_key};
use crate::import::item::{
    self, ImportCollection, ImportFormatReader, ImportItem, ImportItemQueue, ImportItems,
    ImportRecord, limit_advice,
};
use crate::remote::clock::ServerClock;
use crate::remote::slots::HashSlots;
use crate::transfer::builder::CollectionBuilder;
use crate::transfer::local::LocalCollectionError;

/// A packed node holds many elements, so it may exceed the size of a value by this much.
const NODE_OVERHEAD_BYTES: usize = 64 << 20;

#[derive(Clone)]
pub struct RdbImportOptions {
    pub keyspace: Keyspace,
    /// The number of databases in `keyspace`.
    pub databases: u8,
    /// Precedes each key within its database.
    pub prefix: Bytes,
    /// The keys of other databases are ignored.
    pub database: Option<u64>,
    /// The keys of other slots are ignored, because another shard serves them.
    pub slots: Option<HashSlots>,
    pub limits: SizeLimits,
    /// The clock of the file's expiry times.
    pub clock: ServerClock,
    /// The current Unix time in milliseconds.
    pub now_ms: fn() -> u64,
}

/// The items of a file. What cannot be imported is `Missing`, or a `MissingKey`.
pub fn items<'a>(
    from: impl Read + 'a,
    options: RdbImportOptions,
) -> Result<ImportItems<'a>, String> {
    let reader =
        RdbReader::new(from, options.limits.value_bytes_max as usize + NODE_OVERHEAD_BYTES)?;
    Ok(item::items(RdbItemReader { reader, options, libraries: Vec::new() }))
}

struct RdbItemReader<R> {
    reader: RdbReader<R>,
    options: RdbImportOptions,
    /// The libraries of functions, which precede the keys and are stored together.
    libraries: Vec<Bytes>,
}

impl<R: Read> ImportFormatReader for RdbItemReader<R> {
    fn advance(&mut self, out: &mut ImportItemQueue) -> Result<bool, String> {
        let record = self.reader.record()?;
        if !matches!(record, Some(RdbRecord::Library(_))) && !self.libraries.is_empty() {
            self.store_libraries(out);
        }
        match record {
            None => return Ok(false),
            Some(RdbRecord::Library(code)) => {
                let bytes: usize = self.libraries.iter().chain([&code]).map(Bytes::len).sum();
                if bytes > functions::FUNCTIONS_BYTES_MAX / 2 {
                    out.push(ImportItem::Missing("a function library beyond 8 MiB".to_owned()));
                } else {
                    self.libraries.push(code);
                }
            }
            Some(RdbRecord::Unsupported(what)) => out.push(ImportItem::Missing(what)),
            Some(RdbRecord::Slot) if self.options.slots.is_some() => {}
            Some(RdbRecord::Slot) => out.note_once("shard", || {
                "the file has only one shard of a Redis Cluster: import the file of each primary, \
                 or the URL of any node"
                    .to_owned()
            }),
            Some(RdbRecord::Key(key)) => self.read_key(&key, out)?,
        }
        Ok(true)
    }
}

impl<R: Read> RdbItemReader<R> {
    fn store_libraries(&mut self, out: &mut ImportItemQueue) {
        let value = functions::encode(&std::mem::take(&mut self.libraries));
        if self.options.database.is_some() || !self.options.prefix.is_empty() {
            out.note_once("functions", || {
                "functions are omitted, because they belong to no database or prefix; load them \
                 with FUNCTION LOAD"
                    .to_owned()
            });
        } else {
            if self.options.keyspace == Keyspace::Shared {
                out.note_once("functions", || {
                    "the functions replace the shared ones; a restricted client must load its own"
                        .to_owned()
                });
            }
            let key = self.options.keyspace.functions_key();
            out.push(ImportItem::Record(ImportRecord { key, value, ttl: None }));
        }
    }

    fn read_key(&mut self, source: &RdbKey, out: &mut ImportItemQueue) -> Result<(), String> {
        if self.options.database.is_some_and(|it| it != source.database)
            || self.options.slots.as_ref().is_some_and(|it| !it.has_key(&source.name))
        {
            return self.reader.value(&mut drop);
        }
        let value_max = self.options.limits.value_bytes_max as usize;
        let mut string = None;
        let mut builder = Ok(CollectionBuilder::new(source.kind, value_max));
        let mut key = self.target_key(source);
        let valid_key = key.clone().ok();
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
        let RdbImportOptions { clock, now_ms, .. } = self.options;
        let local_deadline =
            source.deadline_ms.map(|it| it.saturating_add_signed(-clock.ahead_ms()));
        let left_ms = local_deadline.map(|it| it.saturating_sub(now_ms()));
        if left_ms == Some(0) {
            out.note_once("expired", || "keys that have expired are omitted".to_owned());
            return Ok(());
        }
        let ttl = left_ms.map(Duration::from_millis);
        let unsupported = |cause: &str| {
            let key = describe_key(&source.name, source.database);
            let message = format!("{key}: it {cause}");
            match valid_key {
                Some(key) => ImportItem::MissingKey(key, message),
                None => ImportItem::Missing(message),
            }
        };
        out.push(match (key, string, content) {
            (Err(cause), ..) => unsupported(&cause),
            (_, Some(value), _) if value.len() > value_max => unsupported(&format!(
                "has {} bytes, which exceeds value_bytes_max {}",
                value.len(),
                limit_advice(value_max)
            )),
            (Ok(key), Some(value), _) => ImportItem::Record(ImportRecord { key, value, ttl }),
            (.., Err(error @ LocalCollectionError::Io(_))) => {
                return Err(format!("a {} {error}", source.kind));
            }
            (.., Err(error)) => unsupported(&item::describe(&error, value_max)),
            // Redis also ignores an empty collection, which some old versions saved.
            (.., Ok(content)) if content.view().is_none() => return Ok(()),
            (Ok(key), None, Ok(content)) => {
                let field_clock = Some(clock);
                ImportItem::Collection(Box::new(ImportCollection {
                    key,
                    content,
                    ttl,
                    field_clock,
                }))
            }
        });
        Ok(())
    }

    /// The key in the cluster, or why there is none.
    fn target_key(&self, source: &RdbKey) -> Result<Bytes, String> {
        let RdbImportOptions { keyspace, databases, .. } = self.options;
        let Some(database) = keyspace.numbered(source.database).filter(|it| it.index() < databases)
        else {
            let last = databases - 1;
            return Err(format!("is in a database above {last} (see --databases of a namespace)"));
        };
        let name = Bytes::from([&self.options.prefix[..], &source.name].concat());
        if database.index() == 0 && name.starts_with(RESERVED_PREFIX) {
            return Err("has a reserved prefix".to_owned());
        }
        let key = database.key(&name);
        let key_max = self.options.limits.key_bytes_max as usize;
        if key.len() > key_max {
            let bytes = key.len();
            let advice = limit_advice(key_max);
            return Err(format!(
                "needs a key of {bytes} bytes, which exceeds key_bytes_max {advice}"
            ));
        }
        Ok(key)
    }
}
