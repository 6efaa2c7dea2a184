//! Reads records from rows of cells: tab-separated lines, as `export` prints them, or CSV.

use bytes::Bytes;
use tandem_protocol::row::ValueKind;
use tandem_protocol::text;

use super::csv;
use super::header::{ColumnPositions, is_column_name};
use super::item::{ImportFormatReader, ImportItem, ImportItemQueue, ImportRecord};
use super::scanner::{ImportTextScanner, RowStart, at};

/// The width of the widest spreadsheets.
pub const COLUMNS_MAX: usize = 16_384;

/// How many lines above a header can be a title.
const TITLE_LINES: usize = 10;

pub const QUOTED: &str = "uses CSV-style quoting: use --csv=tab";

#[derive(Clone, Copy, Eq, PartialEq)]
pub enum TableDialect {
    /// Double quotes have no meaning, and a value can contain tabs.
    Tabs,
    Csv {
        separator: u8,
    },
}

struct ImportTableRow {
    line: u64,
    /// Whether the row is the first of a later file in a concatenation.
    follows_mark: bool,
    /// At least one. Empty cells after the second are removed from the end, because a spreadsheet
    /// pads all rows to the width of the longest.
    cells: Vec<String>,
}

pub struct CsvOrTsvReader<'a> {
    from: ImportTextScanner<'a>,
    dialect: TableDialect,
    header: Option<ColumnPositions>,
    is_at_top: bool,
}

impl ImportFormatReader for CsvOrTsvReader<'_> {
    fn advance(&mut self, out: &mut ImportItemQueue) -> Result<bool, String> {
        // Rows of one cell at the top are a title if a header follows, and records otherwise.
        let mut title = Vec::new();
        let next = loop {
            match self.next_row() {
                Ok(Some(row)) if self.is_at_top && row.is_lone() && title.len() < TITLE_LINES => {
                    title.push(row);
                }
                next => break next,
            }
        };
        if let Ok(Some(row)) = &next
            && let Some(columns) = self.as_header(row)
        {
            let columns = columns.map_err(|message| at(row.line, &message))?;
            let skipped =
                if title.is_empty() { "skipped" } else { "skipped, with the title above" };
            let message = format!("is a header ({}): {skipped}", columns.names());
            out.push(ImportItem::Note(at(row.line, &message)));
            (self.header, self.is_at_top) = (Some(columns), false);
            return Ok(true);
        }
        if let Ok(Some(row)) = &next
            && (self.is_at_top || row.follows_mark)
            && row.cells.iter().any(|cell| is_column_name(cell))
        {
            let message = "looks like a header but is read as data, because a header names both \
                           key and value: rename the columns, or remove the line";
            out.note_once("header", || at(row.line, message));
        }
        self.is_at_top = false;
        title.into_iter().try_for_each(|row| self.emit(row, out))?;
        let Some(row) = next? else { return Ok(false) };
        self.emit(row, out).map(|()| true)
    }
}

impl<'a> CsvOrTsvReader<'a> {
    pub fn new(from: ImportTextScanner<'a>, dialect: TableDialect) -> CsvOrTsvReader<'a> {
        CsvOrTsvReader { from, dialect, header: None, is_at_top: true }
    }

    /// The next row that is not blank.
    fn next_row(&mut self) -> Result<Option<ImportTableRow>, String> {
        let mut follows_mark = false;
        loop {
            let Some(RowStart { line, is_marked, mut taken }) = self.from.start_row()? else {
                return Ok(None);
            };
            follows_mark |= is_marked;
            let cells: Vec<Vec<u8>> = match self.dialect {
                TableDialect::Tabs => {
                    self.from.copy_until(&mut taken, |_| false).map_err(|it| at(line, &it))?;
                    taken.splitn(COLUMNS_MAX, |&byte| byte == b'\t').map(<[u8]>::to_vec).collect()
                }
                TableDialect::Csv { separator } => {
                    let cells =
                        csv::cells(&mut self.from, separator, taken).map_err(|it| at(line, &it))?;
                    // Excel's hint, which `csv::separator_of` reads.
                    if (line == 1 || is_marked) && cells[0] == b"sep=" {
                        continue;
                    }
                    cells
                }
            };
            let cells: Result<Vec<String>, _> = cells.into_iter().map(utf8).collect();
            let mut cells = cells.map_err(|message| at(line, message))?;
            while cells.len() > 2 && cells.pop_if(|cell| cell.is_empty()).is_some() {}
            if !cells.iter().all(|cell| cell.trim().is_empty()) {
                return Ok(Some(ImportTableRow { line, follows_mark, cells }));
            }
        }
    }

    /// Concatenated files repeat their header. The order of the columns never changes.
    fn as_header(&self, row: &ImportTableRow) -> Option<Result<ColumnPositions, String>> {
        match ColumnPositions::of_header(&row.cells)? {
            columns if self.is_at_top => Some(columns),
            Ok(columns) if columns == self.header.unwrap_or(ColumnPositions::DEFAULT) => {
                Some(Ok(columns))
            }
            // Earlier versions of `export` print the key "value" with the value "key" unquoted.
            Ok(ColumnPositions { ttl: None, .. }) if self.header.is_none() && !row.follows_mark => {
                None
            }
            Ok(_) => {
                Some(Err("is a header whose columns differ from the rows above: import each part \
                          separately, or write the key as $'...' if the row is data"
                    .to_owned()))
            }
            Err(message) => row.follows_mark.then_some(Err(message)),
        }
    }

    fn emit(&self, row: ImportTableRow, out: &mut ImportItemQueue) -> Result<(), String> {
        let line = row.line;
        let record = self.record(row, out).map_err(|message| at(line, &message))?;
        out.push(ImportItem::Record(record));
        Ok(())
    }

    fn record(
        &self,
        ImportTableRow { line, mut cells, .. }: ImportTableRow,
        out: &mut ImportItemQueue,
    ) -> Result<ImportRecord, String> {
        let columns = self.header.unwrap_or(ColumnPositions::DEFAULT);
        if self.dialect == TableDialect::Tabs
            && columns == ColumnPositions::DEFAULT
            && cells.len() > 2
        {
            let is_type =
                |kind: &ValueKind| kind.is_collection() && cells[2] == format!("({kind})");
            if cells.len() == 3 && cells[1].is_empty() && ValueKind::ALL.iter().any(is_type) {
                return Err(
                    "lists a collection without its elements, as `scan` does: use `export \
                            -o json`"
                        .to_owned(),
                );
            }
            let message = "has more than two columns: everything after the first tab is the value";
            out.note_once("wide", || at(line, message));
            let value = cells.split_off(1).join("\t");
            cells.push(value);
        }
        if cells.len() == 1 || cells.len() > columns.count() {
            return Err(self.wrong_width(&cells, columns));
        }
        let cell = |index: usize| cells.get(index).map_or("", String::as_str);
        let (key, value) = (cell(columns.key), cell(columns.value));
        self.check_quoting(line, key, value, out)?;
        if key.is_empty() {
            return Err("has no key".to_owned());
        }
        if key != key.trim() {
            let message = "has a key with spaces around it: remove them, or write it as $' key'";
            return Err(message.to_owned());
        }
        let ttl = columns.ttl.map_or(Ok(None), |(index, field)| field.read(cell(index)))?;
        Ok(ImportRecord { key: unescaped(key)?, value: unescaped(value)?, ttl })
    }

    fn wrong_width(&self, cells: &[String], columns: ColumnPositions) -> String {
        match (cells, self.dialect) {
            ([only], TableDialect::Tabs) => {
                let commas = if only.contains([',', ';']) { "; for commas use --csv" } else { "" };
                format!("has no tab: expected a key, a tab and a value{commas}")
            }
            ([_], TableDialect::Csv { .. }) => {
                "has one column: expected a key and a value".to_owned()
            }
            _ => format!("has {} columns: expected only {}", cells.len(), columns.names()),
        }
    }

    /// Refuses quoting that was certainly meant differently, and warns about doubtful quoting.
    fn check_quoting(
        &self,
        line: u64,
        key: &str,
        value: &str,
        out: &mut ImportItemQueue,
    ) -> Result<(), String> {
        match self.dialect {
            TableDialect::Tabs if text::is_csv_quoted(key) || text::is_csv_quoted(value) => {
                return Err(QUOTED.to_owned());
            }
            TableDialect::Tabs
                if is_in_quotes(key.as_bytes()) || is_in_quotes(value.as_bytes()) =>
            {
                let message =
                    "has a cell in double quotes, which are stored; --csv=tab removes them";
                out.note_once("quotes", || at(line, message));
            }
            TableDialect::Csv { .. } if value != value.trim() => {
                return Err("has a value with spaces around it: remove them, or write it as \
                            $' text'"
                    .to_owned());
            }
            // Two stray quotes can form a valid cell, from the start of one to the end of another.
            TableDialect::Csv { separator }
                if has_row(key, separator) || has_row(value, separator) =>
            {
                let message = "has a quoted cell that spans several lines which look like rows; \
                               they are stored as one record";
                out.note_once("rows", || at(line, message));
            }
            TableDialect::Tabs | TableDialect::Csv { .. } => {}
        }
        Ok(())
    }
}

impl ImportTableRow {
    fn is_lone(&self) -> bool {
        self.cells[1..].iter().all(String::is_empty)
    }
}

pub fn is_in_quotes(cell: &[u8]) -> bool {
    matches!(cell, [b'"', .., b'"'])
}

/// Whether the last of several lines in a cell contains the separator.
fn has_row(cell: &str, separator: u8) -> bool {
    cell.rsplit_once(['\r', '\n']).is_some_and(|(_, last)| last.as_bytes().contains(&separator))
}

fn unescaped(cell: &str) -> Result<Bytes, String> {
    let bytes = text::unescaped(cell.as_bytes())
        .map_err(|message| format!("has invalid quoting: {message}"))?;
    Ok(bytes.into_owned().into())
}

fn utf8(bytes: Vec<u8>) -> Result<String, &'static str> {
    match String::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => Ok(text),
        Ok(_) => Err("has NUL bytes: use --encoding utf-16le for UTF-16, or --verbatim to store \
                      the bytes unchanged"),
        Err(_) => {
            Err("is not valid UTF-8: specify the encoding, such as --encoding windows-1252, or \
                 store the bytes unchanged with --verbatim")
        }
    }
}
