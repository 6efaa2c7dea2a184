//! Prints results to standard output, as text or as JSON.

use std::fmt::Display;
use std::io::{self, Write as _};

use clap::ValueEnum;
use serde_json::Value;
use tandem_backup::text::LineFormat;
use tandem_client::ScannedKey;
use tandem_protocol::text;
use tandem_protocol::types::Position;

pub use tandem_backup::text::{bytes_field, counted, record, record_object, revision};

/// The value of `--output`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum OutputFormat {
    Table,
    Json,
}

impl OutputFormat {
    /// Prints a result as JSON or as a line of text.
    pub fn print(self, document: impl FnOnce() -> Value, text: &str) -> io::Result<()> {
        match self {
            OutputFormat::Json => json(&document()),
            OutputFormat::Table => line(text),
        }
    }

    /// The format of the lines that `record` writes.
    pub fn of_lines(self) -> LineFormat {
        match self {
            OutputFormat::Table => LineFormat::Tsv,
            OutputFormat::Json => LineFormat::Json,
        }
    }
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

pub fn position(position: Position) -> Value {
    position.to_string().into()
}
