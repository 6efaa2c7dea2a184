//! The output of `etcdctl get -w json` and of `POST /v3/kv/range`: etcd's `RangeResponse`.
//!
//! Keys and values are base64. Empty and zero fields are omitted, including `value` and `kvs`. The
//! HTTP gateway writes 64-bit numbers as strings.

use serde_json::Value;

use super::super::item::{ImportItem, ImportItemQueue};
use super::objects::{JsonNesting, JsonObject};
use super::{ForeignExportEntry, base64};

pub fn is_entry(object: &JsonObject) -> bool {
    let has = |name| object.fields.contains_key(name);
    object.nesting == JsonNesting::Kvs
        || (has("key") && has("create_revision") && has("mod_revision"))
}

/// Whether the object is the document around the entries.
pub fn is_response(object: &JsonObject) -> bool {
    let JsonObject { fields, nesting, .. } = object;
    let is_known = |name: &String| ["header", "kvs", "more", "count"].contains(&&name[..]);
    let has_header = fields.get("header").is_some_and(|it| it.get("revision").is_some());
    let has_kvs = match fields.get("kvs") {
        None | Some(Value::Null) => false,
        Some(Value::Array(entries)) if entries.is_empty() => true,
        // These entries were not streamed, so accepting the document would drop them.
        Some(_) => return false,
    };
    *nesting == JsonNesting::Top && (has_header || has_kvs) && fields.keys().all(is_known)
}

#[derive(Default)]
pub struct EtcdExportParser {
    has_entries: bool,
    has_values: bool,
    /// The latest response says that the range has more keys. Another page can follow.
    has_more: bool,
}

impl EtcdExportParser {
    pub fn entry(
        &mut self,
        object: &JsonObject,
        out: &mut ImportItemQueue,
    ) -> Result<ForeignExportEntry, String> {
        let (key, value) = (base64(object, "key", "etcd")?, base64(object, "value", "etcd")?);
        if key.is_empty() {
            return Err("has an etcd entry without a key".to_owned());
        }
        out.note_once("etcd", || "reading an etcd export: keys and values are base64".to_owned());
        self.has_entries = true;
        self.has_values |= !value.is_empty();
        Ok(ForeignExportEntry { key, value, is_leased: is_nonzero(object, "lease") })
    }

    pub fn response(&mut self, object: &JsonObject) -> Result<(), String> {
        if is_nonzero(object, "count") && !object.fields.get("kvs").is_some_and(Value::is_array) {
            return Err("has a count but no keys: export without --count-only".to_owned());
        }
        self.has_more = object.fields.get("more") == Some(&Value::Bool(true));
        Ok(())
    }

    /// Reports the errors that can only be detected at the end of the input.
    pub fn finish(&self, out: &mut ImportItemQueue) -> Result<(), String> {
        if self.has_entries && !self.has_values {
            let message = "all values of the etcd export are empty: was it made with --keys-only?";
            out.push(ImportItem::Note(message.to_owned()));
        }
        if self.has_more {
            let message = "the etcd export is incomplete (\"more\": true): export without --limit";
            return Err(message.to_owned());
        }
        Ok(())
    }
}

fn is_nonzero(object: &JsonObject, name: &str) -> bool {
    object.fields.get(name).is_some_and(|it| !it.is_null() && *it != 0 && *it != "0")
}
