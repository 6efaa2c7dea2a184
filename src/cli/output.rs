//! Prints results to standard output, as text or as JSON.
//!
//! In JSON, bytes are a string if they are valid UTF-8. Other bytes are hexadecimal, in a field
//! whose name ends in `_hex`.

use std::fmt::{Display, Write as _};
use std::io::{self, Write as _};

use bytes::Bytes;
use clap::ValueEnum;
use serde_json::{Map, Value};
use tandem_protocol::row::ScannedKey;
use tandem_protocol::text;
use tandem_protocol::types::{Position, Revision};

use crate::import::detect::is_ambiguous;

/// The value of `--output`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum OutputFormat {
    Table,
    Json,
}

/// Prints a line of text.
pub fn line(line: impl Display) -> io::Result<()> {
    text(&format!("{line}\n"))
}

/// Prints text that has its own final newline.
pub fn text(text: &str) -> io::Result<()> {
    io::stdout().lock().write_all(text.as_bytes())
}

/// Prints `bytes` and flushes standard output.
pub fn flushed(bytes: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush())
}

/// Prints a JSON document on one line.
pub fn json(value: &Value) -> io::Result<()> {
    let mut out = io::stdout().lock();
    serde_json::to_writer(&mut out, value)?;
    out.write_all(b"\n")
}

/// Writes a key, and its value if there is one, as a line that `import` can read.
pub fn record(
    out: &mut impl io::Write,
    format: OutputFormat,
    key: &[u8],
    value: Option<&Bytes>,
    of: Revision,
) -> io::Result<()> {
    match (format, value) {
        (OutputFormat::Json, value) => {
            writeln!(out, "{}", Value::from(record_object(key, value, of)))
        }
        (OutputFormat::Table, None) => writeln!(out, "{}", text::escaped(key)),
        (OutputFormat::Table, Some(value)) => {
            let key = if is_ambiguous(key, value) { text::quoted(key) } else { text::escaped(key) };
            writeln!(out, "{key}\t{}", text::escaped(value))
        }
    }
}

/// Writes a key that holds a collection. In a table, the column of the value stays empty and the
/// type follows, so that no reader takes the type for a value.
pub fn collection(
    out: &mut impl io::Write,
    format: OutputFormat,
    found: &ScannedKey,
) -> io::Result<()> {
    let ScannedKey { key, kind, revision, .. } = found;
    match format {
        OutputFormat::Json => {
            let mut object = record_object(key, None, *revision);
            object.insert("type".to_owned(), kind.name().into());
            writeln!(out, "{}", Value::from(object))
        }
        OutputFormat::Table => writeln!(out, "{}\t\t({kind})", text::escaped(key)),
    }
}

/// The JSON object that `record` prints.
pub fn record_object(key: &[u8], value: Option<&Bytes>, of: Revision) -> Map<String, Value> {
    let mut object = bytes_field("key", key);
    object.extend(value.into_iter().flat_map(|value| bytes_field("value", value)));
    object.insert("revision".to_owned(), revision(of).into());
    object
}

/// A JSON object with the single field `name` or `name_hex`.
pub fn bytes_field(name: &str, bytes: &[u8]) -> Map<String, Value> {
    let mut object = Map::new();
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), text.into()),
        Err(_) => object.insert(format!("{name}_hex"), hex(bytes).into()),
    };
    object
}

pub fn hex(bytes: &[u8]) -> String {
    let mut hex = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        // Writing to a string does not fail.
        let _ = write!(hex, "{byte:02x}");
    }
    hex
}

/// Formats a revision as `cas --revision` accepts it.
pub fn revision(revision: Revision) -> String {
    format!("{}.{}", revision.loss_epoch.0, revision.op.0)
}

pub fn position(position: Position) -> Value {
    position.to_string().into()
}

/// A number and its noun: "1 key", "2 keys". The plural of `noun` must end in a plain "s".
pub fn counted(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    let plural = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{plural}")
}
