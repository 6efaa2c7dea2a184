//! Joins the lines of a collection, as `export -o json` prints them.

use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use tandem_protocol::collections::ValueKind;
use tandem_protocol::text;

use super::super::item::{ImportCollection, ImportItem, ImportItemQueue, describe};
use super::objects::JsonObject;
use super::plain;
use crate::remote::clock::ServerClock;
use crate::transfer::builder::CollectionBuilder;
use crate::transfer::json::decode;

/// The fields of a collection's line, in addition to those of a string.
const FIELDS: [&str; 4] = ["type", "elements", "part", "more"];

/// A collection whose last line has not been read.
struct OpenCollection {
    key: Bytes,
    kind: ValueKind,
    ttl: Option<Duration>,
    builder: CollectionBuilder,
    next_part: u64,
}

pub struct CollectionLineParser {
    element_bytes_max: usize,
    open: Option<OpenCollection>,
}

/// A string may have other fields with these names, which are ignored.
pub fn is_collection(object: &JsonObject) -> bool {
    object.fields.contains_key("elements") && !has_value(object)
}

/// Whether an object without elements is a collection, as `scan -o json` prints it.
pub fn is_listing(object: &JsonObject) -> bool {
    kind_of(object).is_some() && !has_value(object)
}

fn has_value(object: &JsonObject) -> bool {
    ["value", "value_hex"].iter().any(|it| object.fields.contains_key(*it))
}

fn kind_of(object: &JsonObject) -> Option<ValueKind> {
    let name = object.fields.get("type")?.as_str()?;
    ValueKind::ALL.into_iter().find(|it| it.is_collection() && it.name() == name)
}

impl CollectionLineParser {
    pub fn new(element_bytes_max: usize) -> CollectionLineParser {
        CollectionLineParser { element_bytes_max, open: None }
    }

    /// Fails if a collection has lines to come.
    pub fn check_complete(&self) -> Result<(), String> {
        self.open.as_ref().map_or(Ok(()), |OpenCollection { key, kind, next_part, .. }| {
            Err(format!("lacks part {next_part} of the {kind} {}", text::in_quotes(key)))
        })
    }

    pub fn line(&mut self, object: &JsonObject, out: &mut ImportItemQueue) -> Result<(), String> {
        let field = |name: &str| object.fields.get(name).unwrap_or(&Value::Null);
        let key = plain::field(&object.fields, "key")?;
        let ttl = plain::ttl(object, &FIELDS, out)?;
        let kind = kind_of(object)
            .ok_or("has elements, but its type is not list, hash, set, zset or stream")?;
        let part = field("part").as_u64().unwrap_or(0);
        let continued =
            self.open.take_if(|it| it.key == key && it.kind == kind && it.next_part == part);
        let mut open = match continued {
            Some(open) => open,
            None => {
                self.check_complete()?;
                if part > 0 {
                    return Err(format!("has part {part} of a {kind} without the earlier parts"));
                }
                let builder = CollectionBuilder::new(kind, self.element_bytes_max);
                OpenCollection { key: key.clone(), kind, ttl, builder, next_part: 0 }
            }
        };
        let bytes_max = self.element_bytes_max;
        let failed = |error| {
            format!("has the key {}, which {}", text::in_quotes(&key), describe(&error, bytes_max))
        };
        let elements = field("elements").as_array().ok_or("has elements that are not an array")?;
        for (index, element) in elements.iter().enumerate() {
            let element = decode(kind, element);
            let element =
                element.ok_or_else(|| format!("has an invalid element at index {index}"))?;
            open.builder.push(element).map_err(failed)?;
        }
        if field("more").as_bool() == Some(true) {
            self.open = Some(OpenCollection { next_part: part + 1, ..open });
            return Ok(());
        }
        let content = open.builder.finish().map_err(failed)?;
        if content.view().is_none() {
            return Err(format!("has an empty {kind}, which cannot be stored"));
        }
        let field_clock = Some(ServerClock::default());
        let collection = ImportCollection { key, content, ttl: open.ttl, field_clock };
        out.push(ImportItem::Collection(Box::new(collection)));
        Ok(())
    }
}
