//! Reads records from JSON: Tandem's own objects, and the exports of Consul and etcd.
//!
//! Each object is recognized by its fields, so entries can be filtered through `jq` first.

mod consul;
mod etcd;
mod objects;
mod plain;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::Value;
use tandem_protocol::text;

use self::consul::Consul;
use self::etcd::Etcd;
use self::objects::{Nesting, Object, Objects};
use super::Leased;
use super::item::{Item, Output, Reader, Record};
use super::scanner::{Scanner, at};

pub struct Json<'a> {
    objects: Objects<'a>,
    leased: Leased,
    consul: Consul,
    etcd: Etcd,
}

/// An entry of another store's export.
struct Entry {
    key: Bytes,
    value: Bytes,
    /// The key is bound to an etcd lease or a Consul session, whose TTL is not in the export.
    is_leased: bool,
}

impl Reader for Json<'_> {
    fn advance(&mut self, out: &mut Output) -> Result<bool, String> {
        let Some(object) = self.objects.read()? else {
            self.etcd.finish(out)?;
            return Ok(false);
        };
        self.emit(&object, out).map_err(|message| at(object.line, &message))?;
        Ok(true)
    }
}

impl<'a> Json<'a> {
    pub fn new(from: Scanner<'a>, leased: Leased) -> Json<'a> {
        let (consul, etcd) = (Consul::default(), Etcd::default());
        Json { objects: Objects::new(from), leased, consul, etcd }
    }

    fn emit(&mut self, object: &Object, out: &mut Output) -> Result<(), String> {
        let entry = if etcd::is_entry(object) {
            self.etcd.entry(object, out)?
        } else if etcd::is_response(object) {
            return self.etcd.response(object);
        } else if let Some(names) = consul::names_of(object) {
            self.consul.entry(object, names, out)?
        } else if object.nesting == Nesting::Array {
            // `consul kv import` also accepts entries without flags.
            return Err(
                "has an array entry whose value may be text or base64: for text, pipe the file \
                 through `jq -c '.[]'`; for base64, through `jq 'map({key, value, flags: 0})'`"
                    .to_owned(),
            );
        } else {
            let record = plain::record(object, out)?;
            out.push(Item::Record(record));
            return Ok(());
        };
        self.store(entry, out);
        Ok(())
    }

    fn store(&self, Entry { key, value, is_leased }: Entry, out: &mut Output) {
        match if is_leased { self.leased } else { Leased::Keep } {
            Leased::Keep => out.push(Item::Record(Record { key, value, ttl: None })),
            Leased::Expire(ttl) => out.push(Item::Record(Record { key, value, ttl: Some(ttl) })),
            Leased::Skip => {
                out.note_once("leased", || "keys with a lease or session are skipped".to_owned());
            }
            Leased::Refuse => out.push(Item::Missing(format!(
                "{} is not stored, because the TTL of its lease or session is not in the export: \
                 use --leased skip, --leased keep, or a TTL such as --leased 60s",
                text::in_quotes(&key)
            ))),
        }
    }
}

/// Decodes a field of `store`'s export. Both stores omit an empty value or write null.
fn base64(object: &Object, name: &str, store: &str) -> Result<Bytes, String> {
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
