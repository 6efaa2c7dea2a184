//! Reads records from JSON: Tandem's own objects, and the exports of Consul and etcd.
//!
//! Each object is recognized by its fields, so entries can be filtered through `jq` first.

mod collections;
mod consul;
mod etcd;
mod objects;
mod plain;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::Value;
use tandem_protocol::text;

use self::collections::CollectionLineParser;
use self::consul::ConsulExportParser;
use self::etcd::EtcdExportParser;
use self::objects::{JsonNesting, JsonObject, JsonObjectStream};
use super::LeasedKeyPolicy;
use super::item::{ImportFormatReader, ImportItem, ImportItemQueue, ImportRecord};
use super::scanner::{ImportTextScanner, at};

pub struct JsonImportReader<'a> {
    objects: JsonObjectStream<'a>,
    leased: LeasedKeyPolicy,
    collections: CollectionLineParser,
    consul: ConsulExportParser,
    etcd: EtcdExportParser,
}

/// An entry of another store's export.
struct ForeignExportEntry {
    key: Bytes,
    value: Bytes,
    /// The key is bound to an etcd lease or a Consul session, whose TTL is not in the export.
    is_leased: bool,
}

impl ImportFormatReader for JsonImportReader<'_> {
    fn advance(&mut self, out: &mut ImportItemQueue) -> Result<bool, String> {
        let Some(object) = self.objects.read()? else {
            self.collections.check_complete().map_err(|cause| format!("the input {cause}"))?;
            self.etcd.finish(out)?;
            return Ok(false);
        };
        self.emit(&object, out).map_err(|message| at(object.line, &message))?;
        Ok(true)
    }
}

impl<'a> JsonImportReader<'a> {
    pub fn new(
        from: ImportTextScanner<'a>,
        leased: LeasedKeyPolicy,
        element_bytes_max: usize,
    ) -> JsonImportReader<'a> {
        let collections = CollectionLineParser::new(element_bytes_max);
        let consul = ConsulExportParser::default();
        let etcd = EtcdExportParser::default();
        JsonImportReader { objects: JsonObjectStream::new(from), leased, collections, consul, etcd }
    }

    fn emit(&mut self, object: &JsonObject, out: &mut ImportItemQueue) -> Result<(), String> {
        if collections::is_collection(object) {
            return self.collections.line(object, out);
        }
        self.collections.check_complete()?;
        let entry = if etcd::is_entry(object) {
            self.etcd.entry(object, out)?
        } else if etcd::is_response(object) {
            return self.etcd.response(object);
        } else if let Some(names) = consul::names_of(object) {
            self.consul.entry(object, names, out)?
        } else if object.nesting == JsonNesting::Array {
            // `consul kv import` also accepts entries without flags.
            return Err(
                "has an array entry whose value may be text or base64: for text, pipe the file \
                 through `jq -c '.[]'`; for base64, through `jq 'map({key, value, flags: 0})'`"
                    .to_owned(),
            );
        } else if collections::is_listing(object) {
            return Err("lists a collection without its elements, as `scan` does: use `export -o \
                        json`"
                .to_owned());
        } else {
            let record = plain::record(object, out)?;
            out.push(ImportItem::Record(record));
            return Ok(());
        };
        self.store(entry, out);
        Ok(())
    }

    fn store(&self, entry: ForeignExportEntry, out: &mut ImportItemQueue) {
        let ForeignExportEntry { key, value, is_leased } = entry;
        let record = |ttl| ImportItem::Record(ImportRecord { key: key.clone(), value, ttl });
        match if is_leased { self.leased } else { LeasedKeyPolicy::Keep } {
            LeasedKeyPolicy::Keep => out.push(record(None)),
            LeasedKeyPolicy::Expire(ttl) => out.push(record(Some(ttl))),
            LeasedKeyPolicy::Skip => {
                out.note_once("leased", || "keys with a lease or session are skipped".to_owned());
                out.push(ImportItem::Skipped);
            }
            LeasedKeyPolicy::Refuse => out.push(ImportItem::Missing(format!(
                "{} is not stored, because the TTL of its lease or session is not in the export: \
                 use --leased skip, --leased keep, or a TTL such as --leased 60s",
                text::in_quotes(&key)
            ))),
        }
    }
}

/// Decodes a field of `store`'s export. Both stores omit an empty value or write null.
fn base64(object: &JsonObject, name: &str, store: &str) -> Result<Bytes, String> {
    let bytes = match object.fields.get(name) {
        None | Some(Value::Null) => Some(Vec::new()),
        Some(Value::String(text)) => STANDARD.decode(text).ok(),
        Some(_) => None,
    };
    bytes.map(Bytes::from).ok_or_else(|| {
        format!(
            "has the fields of an export from {store}, but its {name} is not base64: for plain \
             text, keep only the fields key and value, as with `jq -c '{{key, value}}'`"
        )
    })
}
