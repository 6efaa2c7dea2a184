//! The text of keys, values, revisions and times, which all commands share with an export.
//!
//! In JSON, bytes are a string if they are valid UTF-8. Other bytes are hexadecimal, in a field
//! whose name ends in `_hex`.

use std::fmt::{Display, Write as _};
use std::io;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use serde_json::{Map, Value};
use tandem_protocol::text;
use tandem_protocol::types::Revision;

use crate::import::detect::is_ambiguous;

/// The format of the lines of an export.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LineFormat {
    Tsv,
    Json,
}

/// Writes a key, and its value if there is one, as a line that `import` can read.
pub fn record(
    out: &mut impl io::Write,
    format: LineFormat,
    key: &[u8],
    value: Option<&Bytes>,
    of: Revision,
) -> io::Result<()> {
    match (format, value) {
        (LineFormat::Json, value) => {
            writeln!(out, "{}", Value::from(record_object(key, value, of)))
        }
        (LineFormat::Tsv, None) => writeln!(out, "{}", text::escaped(key)),
        (LineFormat::Tsv, Some(value)) => {
            let key = if is_ambiguous(key, value) { text::quoted(key) } else { text::escaped(key) };
            writeln!(out, "{key}\t{}", text::escaped(value))
        }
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

pub(crate) fn hex(bytes: &[u8]) -> String {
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

/// A number and its noun: "1 key", "2 keys". The plural of `noun` must end in a plain "s".
pub fn counted(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    let plural = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{plural}")
}

/// Formats a Unix time in milliseconds as RFC 3339, in UTC.
pub fn format_time(ms: u64) -> String {
    /// The last millisecond of the year 9999, after which RFC 3339 has no times.
    const MS_MAX: u64 = 253_402_300_799_999;
    let since = Duration::from_millis(ms.min(MS_MAX));
    humantime::format_rfc3339_millis(UNIX_EPOCH + since).to_string()
}
