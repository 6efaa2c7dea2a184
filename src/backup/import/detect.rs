//! Detects the format of a text, and chooses its reader.

use bytes::Bytes;
use encoding_rs::Encoding;
use serde_json::{Map, Value};

use super::decoding::PeekedInput;
use super::header::is_header;
use super::item::{
    self, ImportFormatReader, ImportItem, ImportItemQueue, ImportItems, ImportRecord,
};
use super::json::JsonImportReader;
use super::scanner::{ImportTextScanner, LineEnds, at};
use super::table::{CsvOrTsvReader, QUOTED, TableDialect, is_in_quotes};
use super::{ImportTextFormat, LeasedKeyPolicy, csv};

/// The options for reading a text.
#[derive(Clone, Copy)]
pub struct ImportReadOptions {
    pub layout: ImportTextFormat,
    pub encoding: Option<&'static Encoding>,
    pub leased: LeasedKeyPolicy,
    /// The maximum length of one record in the text.
    pub length_max: usize,
    /// The maximum length of an element of a collection.
    pub element_bytes_max: usize,
}

/// # Errors
/// The start of the text shows that it cannot be imported with these options.
pub fn items(text: PeekedInput<'_>, options: ImportReadOptions) -> Result<ImportItems<'_>, String> {
    let ImportReadOptions { layout, encoding, leased, length_max, element_bytes_max } = options;
    if layout == ImportTextFormat::Verbatim {
        let from = ImportTextScanner::new(text.all, LineEnds::Feed, length_max);
        return Ok(item::items(VerbatimLineReader(from)));
    }
    let PeekedInput { head, all } = text.decoded(encoding)?;
    let from = ImportTextScanner::new(all, LineEnds::Any, length_max);
    let dialect = match layout {
        ImportTextFormat::Csv(Some(separator)) => TableDialect::Csv { separator },
        ImportTextFormat::Csv(None) => TableDialect::Csv { separator: csv::separator_of(&head)? },
        _ if is_json(&head) => {
            return Ok(item::items(JsonImportReader::new(from, leased, element_bytes_max)));
        }
        _ if is_quoted_table(&head) => {
            return Err(format!("it {QUOTED}, or --verbatim to store the quotes"));
        }
        _ => TableDialect::Tabs,
    };
    Ok(item::items(CsvOrTsvReader::new(from, dialect)))
}

/// Whether `import` could mistake a line with this key and value for a header, a spreadsheet's row
/// or JSON. `export` quotes such a key.
pub fn is_ambiguous(key: &[u8], value: &[u8]) -> bool {
    is_header(key, value)
        || is_in_quotes(key)
        || (key.starts_with(b"{") && is_object_with_key(&[key, b"\t", value].concat()))
}

fn lines(head: &[u8]) -> impl Iterator<Item = &[u8]> {
    head.split(|byte| matches!(byte, b'\r' | b'\n')).filter(|line| !line.trim_ascii().is_empty())
}

/// A key can start with a bracket, as in `{7}state`, but then its line has a tab.
fn is_json(head: &[u8]) -> bool {
    let Some(line) = lines(head).next().map(<[u8]>::trim_ascii_start) else { return false };
    match line.iter().position(|&byte| byte == b'\t') {
        None => matches!(line[0], b'{' | b'['),
        Some(tab) => is_object_with_key(line) && !is_object_with_key(&line[..tab]),
    }
}

fn is_object_with_key(line: &[u8]) -> bool {
    serde_json::from_slice::<Map<String, Value>>(line).is_ok_and(|it| it.contains_key("key"))
}

/// A spreadsheet that quotes text quotes the header or every key. A few keys in quotes among others
/// are data.
fn is_quoted_table(head: &[u8]) -> bool {
    let rows = lines(head).filter_map(|line| {
        let mut cells = line.split(|&byte| byte == b'\t');
        cells.next().zip(cells.next())
    });
    let mut rows = rows.filter(|(first, second)| !is_header(first, second));
    match rows.next() {
        Some(([b'"', first @ .., b'"'], [b'"', second @ .., b'"'])) if is_header(first, second) => {
            true
        }
        Some((key, _)) => is_in_quotes(key) && rows.all(|(key, _)| is_in_quotes(key)),
        None => false,
    }
}

/// Lines of a key, a tab and a value, whatever their bytes are.
struct VerbatimLineReader<'a>(ImportTextScanner<'a>);

impl ImportFormatReader for VerbatimLineReader<'_> {
    fn advance(&mut self, out: &mut ImportItemQueue) -> Result<bool, String> {
        let Some((number, line)) = self.0.next_line()? else { return Ok(false) };
        let tab = line.iter().position(|&byte| byte == b'\t');
        let tab = tab.ok_or_else(|| at(number, "has no tab: expected a key, a tab and a value"))?;
        let line = Bytes::from(line);
        let key = line.slice(..tab);
        let value = line.slice(tab + 1..);
        out.push(ImportItem::Record(ImportRecord { key, value, ttl: None }));
        Ok(true)
    }
}
