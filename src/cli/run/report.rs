//! Results as JSON. Bytes are a string where they are UTF-8, and hexadecimal in a field of
//! another name where they are not.

use std::fmt::{Display, Write as _};
use std::io::{self, Write as _};

use bytes::Bytes;
use serde_json::{Map, Value, json};
use tandem_protocol::text;
use tandem_protocol::types::{Configuration, Member, Position, Revision};
use tandem_server::Format;

use super::import::is_ambiguous;

/// One object with `name` or `name_hex`.
pub(super) fn bytes(name: &str, bytes: &[u8]) -> Map<String, Value> {
    let mut object = Map::new();
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), text.into()),
        Err(_) => {
            let mut hex = String::with_capacity(2 * bytes.len());
            for byte in bytes {
                // Writing to a string does not fail.
                let _ = write!(hex, "{byte:02x}");
            }
            object.insert(format!("{name}_hex"), hex.into())
        }
    };
    object
}

/// One line for a key, with its value if it has one here.
///
/// # Errors
/// The output cannot be written.
pub fn record(
    out: &mut impl io::Write,
    format: Format,
    key: &[u8],
    value: Option<&Bytes>,
    of: Revision,
) -> io::Result<()> {
    match (format, value) {
        (Format::Json, value) => {
            let mut object = bytes("key", key);
            object.extend(value.into_iter().flat_map(|value| bytes("value", value)));
            object.insert("revision".to_owned(), revision(of).into());
            writeln!(out, "{}", Value::from(object))
        }
        (Format::People, None) => writeln!(out, "{}", text::shown(key)),
        (Format::People, Some(value)) => {
            let key = if is_ambiguous(key, value) { text::quoted(key) } else { text::shown(key) };
            writeln!(out, "{key}\t{}", text::shown(value))
        }
    }
}

/// A revision as the command line takes it.
pub(super) fn revision(revision: Revision) -> String {
    format!("{}.{}", revision.loss_epoch.0, revision.op.0)
}

pub(super) fn position(position: Position) -> Value {
    position.to_string().into()
}

pub(super) fn member(member: Member) -> Value {
    json!({ "server": member.server.0, "incarnation": member.incarnation.0 })
}

pub(super) fn configuration(configuration: &Configuration) -> Value {
    let secondaries: Vec<Value> = configuration.secondaries.iter().map(|&it| member(it)).collect();
    json!({
        "loss_epoch": configuration.loss_epoch.0,
        "epoch": configuration.epoch.0,
        "primary": member(configuration.primary),
        "secondaries": secondaries,
    })
}

/// Prints a line for people.
pub(super) fn line(words: impl Display) -> io::Result<()> {
    text(&format!("{words}\n"))
}

/// Prints text for people, which ends with its last line.
pub(super) fn text(words: &str) -> io::Result<()> {
    io::stdout().lock().write_all(words.as_bytes())
}

/// Prints one document.
pub(super) fn print(value: &Value) -> io::Result<()> {
    let mut out = io::stdout().lock();
    serde_json::to_writer(&mut out, value)?;
    out.write_all(b"\n")
}

/// A number and its noun: "1 key", "2 keys". The plural of `noun` must end in a plain "s".
pub(super) fn counted(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    let plural = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{plural}")
}
