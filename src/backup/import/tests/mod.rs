//! Goal: a text is imported as it was meant or refused with its line, whatever its size.
//! Method: tables of small texts and their items. `boundaries` repeats every table at large sizes.

mod boundaries;
mod json;
mod tables;

use std::io::Read;

use encoding_rs::Encoding;
use tandem_protocol::message::SizeLimits;
use tandem_protocol::text::escaped;

use super::decoding::PeekedInput;
use super::detect::{ImportReadOptions, items};
use super::item::{ImportItem, ImportRecord};
use super::rdb::plan::RdbImportOptions;
use super::{ImportTextFormat, LeasedKeyPolicy};

/// A text and its items. A record is `key=value`, followed by its TTL. A message starts with
/// `note: `, `missing: ` or `error: `, and the rest is a part of it.
type Case = (&'static [u8], &'static [&'static str]);

const LENGTH_MAX: usize = 100_000;

fn reading(layout: ImportTextFormat, encoding: Option<&'static Encoding>) -> ImportReadOptions {
    ImportReadOptions {
        layout,
        encoding,
        leased: LeasedKeyPolicy::Refuse,
        length_max: LENGTH_MAX,
        element_bytes_max: LENGTH_MAX,
    }
}

/// Selects all keys, at the Unix time zero.
pub(super) fn rdb_options(value_bytes_max: u32) -> RdbImportOptions {
    RdbImportOptions {
        keyspace: Default::default(),
        databases: 16,
        prefix: Default::default(),
        database: None,
        slots: None,
        limits: SizeLimits { key_bytes_max: 32, value_bytes_max },
        clock: Default::default(),
        now_ms: || 0,
    }
}

fn read(from: impl Read, reading: ImportReadOptions) -> Vec<String> {
    match items(PeekedInput::raw(from), reading) {
        Ok(items) => items.map(shown).collect(),
        Err(message) => vec![shown(Err(message))],
    }
}

pub(super) fn shown(item: Result<ImportItem, String>) -> String {
    match item {
        Ok(ImportItem::Record(ImportRecord { key, value, ttl })) => {
            let ttl = ttl.map(|it| format!(" for {it:?}")).unwrap_or_default();
            format!("{}={}{ttl}", escaped(&key), escaped(&value))
        }
        Ok(ImportItem::Collection(collection)) => {
            let view = collection.content.view().expect("a collection is not empty");
            let mut lines = Vec::new();
            crate::transfer::json::print(&mut lines, serde_json::Map::new(), &view)
                .expect("it is valid");
            let ttl = collection.ttl.map(|it| format!(" for {it:?}")).unwrap_or_default();
            let key = escaped(&collection.key);
            format!("{key}={}{ttl}", String::from_utf8_lossy(&lines).trim_end())
        }
        Ok(ImportItem::Skipped) => "skipped".to_owned(),
        Ok(ImportItem::Note(message)) => format!("note: {message}"),
        Ok(ImportItem::Missing(message) | ImportItem::MissingKey(_, message)) => {
            format!("missing: {message}")
        }
        Err(message) => format!("error: {message}"),
    }
}

#[track_caller]
fn assert_items(items: &[String], expected: &[&str], context: &str) {
    let fits = |(item, expected): (&String, &&str)| match expected.split_once(": ") {
        Some((kind @ ("note" | "missing" | "error"), part)) => {
            item.starts_with(kind) && item.contains(part)
        }
        _ => item == expected,
    };
    let is_same = items.len() == expected.len() && items.iter().zip(expected).all(fits);
    assert!(is_same, "{context}\n     got {items:?}\nexpected {expected:?}");
}

/// Like `check`, for a format that is detected.
#[track_caller]
fn check_detected(cases: &[Case]) {
    check(reading(ImportTextFormat::Detect, None), cases);
}

/// Checks each case as it is, and then with a buffer boundary at each of its bytes.
#[track_caller]
fn check(reading: ImportReadOptions, cases: &[Case]) {
    for (text, expected) in cases {
        assert_items(&read(*text, reading), expected, &text.escape_ascii().to_string());
        boundaries::check(text, reading);
    }
}
