//! Splits CSV (RFC 4180) into cells, and detects its separator.
//!
//! The `csv` crate accepts any quoting by design, so a stray quote merges rows without an error.
//! Here a quoted cell must be closed, and must end at its closing quote. A quote inside an unquoted
//! cell, as in `24" monitor`, is unambiguous and is kept.

use super::scanner::{ImportTextScanner, TOO_LONG};
use super::table::COLUMNS_MAX;

/// The separators that are detected. The first is the default.
const SEPARATORS: [u8; 3] = *b",;\t";

/// The cells of a row, of which the bytes `taken` have been consumed already.
pub fn cells(
    from: &mut ImportTextScanner<'_>,
    separator: u8,
    mut taken: Vec<u8>,
) -> Result<Vec<Vec<u8>>, String> {
    let mut cells = Vec::new();
    while cells.len() < COLUMNS_MAX {
        let mut cell = std::mem::take(&mut taken);
        let next = if cell.is_empty() && from.peek()? == Some(b'"') {
            quoted(from, &mut cell).map_err(|message| match &message[..] {
                TOO_LONG => format!("{message}: check for an unterminated quote"),
                _ => message,
            })?
        } else {
            from.copy_until(&mut cell, |byte| byte == separator)?
        };
        cells.push(cell);
        match next {
            None | Some(b'\r' | b'\n') => return Ok(cells),
            Some(byte) if byte == separator => from.take()?,
            Some(_) => {
                return Err(format!(
                    "has a quoted cell with text after its closing quote on line {}: close the \
                     quote at the end of the cell, and write a quote inside it as \"\"",
                    from.line()
                ));
            }
        };
    }
    Err(format!("has more than {COLUMNS_MAX} columns"))
}

/// Reads a cell from its opening quote to its closing quote, and peeks at the next byte.
fn quoted(from: &mut ImportTextScanner<'_>, cell: &mut Vec<u8>) -> Result<Option<u8>, String> {
    from.take()?;
    loop {
        from.copy_until(cell, |byte| byte == b'"')?;
        match from.take()? {
            None => return Err("has a quote that is never closed".to_owned()),
            Some(b'"') => match from.peek()? {
                Some(b'"') => cell.extend(from.take()?),
                next => return Ok(next),
            },
            Some(line_end) => cell.push(line_end),
        }
    }
}

/// The separator of the first line that has one. Next to another separator, a comma between digits
/// is a decimal comma.
pub fn separator_of(head: &[u8]) -> Result<u8, String> {
    if let Some(&[separator, b'\r' | b'\n', ..]) = head.strip_prefix(b"sep=") {
        return Ok(separator);
    }
    let is_digit = |at: usize| head.get(at).is_some_and(u8::is_ascii_digit);
    let is_decimal = |at: usize| at > 0 && is_digit(at - 1) && is_digit(at + 1);
    let mut found: Vec<u8> = Vec::new();
    let (mut is_quoted, mut may_open, mut has_decimals) = (false, true, false);
    for (at, &byte) in head.iter().enumerate() {
        match byte {
            b'"' if is_quoted || may_open => is_quoted = !is_quoted,
            _ if is_quoted => {}
            b'\r' | b'\n' if has_decimals || !found.is_empty() => break,
            b',' if is_decimal(at) => has_decimals = true,
            _ if SEPARATORS.contains(&byte) && !found.contains(&byte) => found.push(byte),
            _ => {}
        }
        // A quote opens at the start of a cell, or is the second half of a doubled quote.
        may_open = SEPARATORS.contains(&byte)
            || matches!(byte, b'\r' | b'\n')
            || (byte == b'"' && may_open)
            || is_quoted;
    }
    match found[..] {
        [] => Ok(SEPARATORS[0]),
        [separator] => Ok(separator),
        _ => Err("its first row has more than one of comma, semicolon and tab: specify the \
                  separator, as in --csv=';'"
            .to_owned()),
    }
}
