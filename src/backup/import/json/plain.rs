//! Objects as `export -o json` and `get -o json` print them.

use std::time::Duration;

use bytes::Bytes;
use serde_json::{Map, Value};
use tandem_protocol::text;

use super::super::item::{ImportItemQueue, ImportRecord};
use super::super::scanner::at;
use super::super::ttl::TtlFieldUnit;
use super::objects::JsonObject;
use crate::transfer::json::bytes_of_hex;

/// The fields that Tandem prints, apart from the TTL.
const KNOWN: [&str; 8] =
    ["key", "key_hex", "value", "value_hex", "revision", "position", "found", "age_ms_max"];

pub fn record(object: &JsonObject, out: &mut ImportItemQueue) -> Result<ImportRecord, String> {
    let (key, value) = (field(&object.fields, "key")?, field(&object.fields, "value")?);
    Ok(ImportRecord { key, value, ttl: ttl(object, &[], out)? })
}

/// Reads the TTL, and notes the other fields that are neither in `KNOWN` nor in `known`.
pub fn ttl(
    object: &JsonObject,
    known: &[&str],
    out: &mut ImportItemQueue,
) -> Result<Option<Duration>, String> {
    // A TTL that `export` has printed is not a timestamp, however long it is.
    let exported_ms = object.fields.get("revision").and(object.fields.get("ttl_ms"));
    let exported_ms = exported_ms.and_then(Value::as_u64).filter(|&it| it > 0);
    let mut ttl = exported_ms.map(Duration::from_millis);
    let is_known = |name: &str| KNOWN.contains(&name) || known.contains(&name);
    for (name, content) in object.fields.iter().filter(|(name, _)| !is_known(name)) {
        match TtlFieldUnit::named(name) {
            Some(_) if name == "ttl_ms" && exported_ms.is_some() => {}
            Some(field) => match (ttl, ttl_of(field, content)?) {
                (Some(one), Some(other)) if one != other => {
                    return Err("has two different TTLs".to_owned());
                }
                (one, other) => ttl = one.or(other),
            },
            None => {
                let name: String = name.chars().take(64).collect();
                let topic = format!("field {}", text::in_quotes(name.as_bytes()));
                out.note_once(&topic, || at(object.line, &format!("has the {topic}: ignored")));
            }
        }
    }
    Ok(ttl)
}

fn ttl_of(field: TtlFieldUnit, content: &Value) -> Result<Option<Duration>, String> {
    match content {
        Value::Null => Ok(None),
        Value::String(text) => field.read(text),
        other => field.read(&other.to_string()),
    }
}

/// The bytes of `name`, or of `name_hex`.
pub fn field(fields: &Map<String, Value>, name: &str) -> Result<Bytes, String> {
    let hex = format!("{name}_hex");
    match (fields.get(name), fields.get(&hex)) {
        (Some(Value::String(text)), None) => Ok(Bytes::copy_from_slice(text.as_bytes())),
        (Some(Value::Number(number)), None) if number.is_i64() || number.is_u64() => {
            Ok(number.to_string().into())
        }
        (None, Some(Value::String(digits))) => {
            bytes_of_hex(digits).ok_or_else(|| format!("has a {hex} that is not hexadecimal"))
        }
        (None, None) => Err(format!(
            "has no {name}: expected objects such as {{\"key\": \"a\", \"value\": \"1\"}}; `jq -c \
             'to_entries[]'` converts the fields of a single object to this form"
        )),
        (Some(_), Some(_)) => Err(format!("has both {name} and {hex}")),
        (Some(_), None) | (None, Some(_)) => Err(format!("has a {name} that is not a string")),
    }
}
