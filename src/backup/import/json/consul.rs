//! Entries of `consul kv export` (Consul's `impexp.Entry`) and of `GET /v1/kv` (`api.KVPair`).
//!
//! The key is text and the value is base64. A folder is an ordinary key that ends with a slash.

use bytes::Bytes;
use serde_json::Value;

use super::super::item::ImportItemQueue;
use super::super::scanner::at;
use super::objects::JsonObject;
use super::{ForeignExportEntry, base64};

/// The names of an entry's fields.
pub struct ConsulFieldNames {
    key: &'static str,
    value: &'static str,
    flags: &'static str,
    /// Consul Enterprise has a separate key space for each namespace of each partition.
    scope: [&'static str; 2],
}

const EXPORT: ConsulFieldNames = ConsulFieldNames {
    key: "key",
    value: "value",
    flags: "flags",
    scope: ["namespace", "partition"],
};

const HTTP: ConsulFieldNames = ConsulFieldNames {
    key: "Key",
    value: "Value",
    flags: "Flags",
    scope: ["Namespace", "Partition"],
};

/// None if the object is not from Consul. Objects from elsewhere can have a field `flags`, so an
/// entry of an export must have no field that Consul does not write.
pub fn names_of(object: &JsonObject) -> Option<&'static ConsulFieldNames> {
    let has = |names: &ConsulFieldNames| {
        object.fields.contains_key(names.key)
            && object.fields.get(names.flags).is_some_and(Value::is_number)
    };
    let is_exported = |name: &String| {
        [EXPORT.key, EXPORT.value, EXPORT.flags].contains(&&name[..])
            || EXPORT.scope.contains(&&name[..])
    };
    if has(&EXPORT) && object.fields.keys().all(is_exported) {
        return Some(&EXPORT);
    }
    has(&HTTP).then_some(&HTTP)
}

#[derive(Default)]
pub struct ConsulExportParser {
    /// The namespace and partition of the first entry.
    scope: Option<[String; 2]>,
}

impl ConsulExportParser {
    pub fn entry(
        &mut self,
        object: &JsonObject,
        names: &ConsulFieldNames,
        out: &mut ImportItemQueue,
    ) -> Result<ForeignExportEntry, String> {
        let text = |name: &str| object.fields.get(name).and_then(Value::as_str);
        let key = text(names.key).ok_or("has a key that is not a string")?;
        let value = base64(object, names.value, "Consul")?;
        let scope = names.scope.map(|name| text(name).unwrap_or("default").to_owned());
        if *self.scope.get_or_insert_with(|| scope.clone()) != scope {
            return Err(
                "is in a second Consul namespace or partition, whose keys could overwrite those of \
                 the first: import each with its own --prefix"
                    .to_owned(),
            );
        }
        out.note_once("consul", || "reading a Consul export: values are base64".to_owned());
        if object.fields.get(names.flags).and_then(Value::as_u64) != Some(0) {
            out.note_once("flags", || at(object.line, "has Consul flags, which are not stored"));
        }
        let is_leased = text("Session").is_some_and(|session| !session.is_empty());
        Ok(ForeignExportEntry { key: Bytes::copy_from_slice(key.as_bytes()), value, is_leased })
    }
}
