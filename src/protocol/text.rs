//! Reversible escaping of keys and values for display, and decoding of text files.
//!
//! Readable text is printed unchanged. Invalid UTF-8, control characters and ambiguous text use the
//! shell's ANSI-C quoting, as in `$'caf\xe9\n'`.

use std::borrow::Cow;
use std::fmt::{self, Display, Formatter, Write as _};

/// The delimiters of quoted text.
const OPEN: &[u8] = b"$'";
const CLOSE: u8 = b'\'';

/// The byte order mark.
const BOM: char = '\u{feff}';

/// Displays bytes in escaped form; see the module documentation.
#[derive(Clone, Copy, Debug)]
pub struct EscapedBytes<'a> {
    bytes: &'a [u8],
    always_quoted: bool,
}

/// Formats `bytes` as text that `read` converts back to the same bytes.
#[must_use]
pub fn escaped(bytes: &[u8]) -> EscapedBytes<'_> {
    EscapedBytes { bytes, always_quoted: false }
}

/// Like `shown`, but always quotes.
#[must_use]
pub fn quoted(bytes: &[u8]) -> EscapedBytes<'_> {
    EscapedBytes { bytes, always_quoted: true }
}

/// Formats `bytes` for use in a sentence: in double quotes, or in `$'...'` if it needs escaping.
#[must_use]
pub fn in_quotes(bytes: &[u8]) -> String {
    let shown = escaped(bytes).to_string();
    if is_quoted(shown.as_bytes()) { shown } else { format!("\"{shown}\"") }
}

impl Display for EscapedBytes<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match std::str::from_utf8(self.bytes) {
            Ok(text) if !self.always_quoted && is_plain(text) => f.write_str(text),
            Ok(_) | Err(_) => quote(self.bytes, f),
        }
    }
}

/// Whether `text` is unambiguous without quoting.
fn is_plain(text: &str) -> bool {
    let is_padded = text.starts_with(char::is_whitespace) || text.ends_with(char::is_whitespace);
    let is_taken = text.as_bytes().starts_with(OPEN) || is_csv_quoted(text);
    !is_padded && !is_taken && !text.contains(is_hidden)
}

/// Whether `text` looks like a quoted CSV field: inner quotes are doubled, and the closing quote
/// may be on a later line.
#[must_use]
pub fn is_csv_quoted(text: &str) -> bool {
    let quotes = text.matches('"').count();
    let Some(within) = text.strip_prefix('"') else { return false };
    match within.strip_suffix('"') {
        Some(within) => quotes % 2 == 1 || within.contains("\"\""),
        None => quotes % 2 == 1,
    }
}

/// Whether a character is invisible, or changes how other characters are displayed.
fn is_hidden(it: char) -> bool {
    it.is_control()
        || matches!(it, '\u{ad}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{feff}')
        || matches!(it, '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{fff9}'..='\u{fffb}')
}

fn quote(bytes: &[u8], f: &mut Formatter<'_>) -> fmt::Result {
    f.write_str("$'")?;
    for chunk in bytes.utf8_chunks() {
        for it in chunk.valid().chars() {
            match it {
                '\\' => f.write_str("\\\\")?,
                '\'' => f.write_str("\\'")?,
                '\n' => f.write_str("\\n")?,
                '\r' => f.write_str("\\r")?,
                '\t' => f.write_str("\\t")?,
                it if is_hidden(it) => escape(it.encode_utf8(&mut [0; 4]).as_bytes(), f)?,
                it => f.write_char(it)?,
            }
        }
        escape(chunk.invalid(), f)?;
    }
    f.write_char('\'')
}

fn escape(bytes: &[u8], f: &mut Formatter<'_>) -> fmt::Result {
    bytes.iter().try_for_each(|byte| write!(f, "\\x{byte:02x}"))
}

/// Whether `word` has the form `$'...'`.
#[must_use]
pub fn is_quoted(word: &[u8]) -> bool {
    word.len() > OPEN.len() && word.starts_with(OPEN) && word.ends_with(&[CLOSE])
}

/// Unescapes `word` if it is quoted, and otherwise returns it unchanged.
///
/// # Errors
/// The quoted text is malformed. The message does not include the text.
pub fn unescaped(word: &[u8]) -> Result<Cow<'_, [u8]>, String> {
    if !is_quoted(word) {
        return Ok(Cow::Borrowed(word));
    }
    let mut rest = word[OPEN.len()..word.len() - 1].iter().copied();
    let mut bytes = Vec::with_capacity(rest.len());
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'\\' => unescape(&mut rest)?,
            CLOSE => return Err("unescaped quote inside $'...'; write it as \\'".to_owned()),
            byte => byte,
        });
    }
    Ok(Cow::Owned(bytes))
}

/// Decodes the escape sequence after a backslash.
fn unescape(rest: &mut impl Iterator<Item = u8>) -> Result<u8, String> {
    const KNOWN: &str =
        "$'...' supports \\n, \\r, \\t, \\e, \\\\, \\', \\\" and \\xHH (two hexadecimal digits)";
    let byte = match rest.next() {
        Some(byte @ (b'\\' | b'\'' | b'"')) => Some(byte),
        Some(b'n') => Some(b'\n'),
        Some(b'r') => Some(b'\r'),
        Some(b't') => Some(b'\t'),
        Some(b'e') => Some(0x1b),
        Some(b'x') => {
            let mut digit = || char::from(rest.next()?).to_digit(16);
            digit().zip(digit()).and_then(|(high, low)| u8::try_from(high << 4 | low).ok())
        }
        Some(_) | None => None,
    };
    byte.ok_or_else(|| format!("invalid escape sequence: {KNOWN}"))
}

/// Decodes a text file: UTF-8 with or without a byte order mark, or UTF-16 with one, as editors on
/// Windows save it.
///
/// # Errors
/// The number of the first line that does not decode, counted from 1.
pub fn decode_file(bytes: Vec<u8>) -> Result<String, usize> {
    let text = decoded(bytes)?;
    // Old editors end lines with a carriage return alone.
    let is_old = text.contains('\r') && !text.contains('\n');
    Ok(if is_old { text.replace('\r', "\n") } else { text })
}

fn decoded(bytes: Vec<u8>) -> Result<String, usize> {
    match bytes[..] {
        [0xff, 0xfe, ref units @ ..] => of_units(units, u16::from_le_bytes).ok_or(1),
        [0xfe, 0xff, ref units @ ..] => of_units(units, u16::from_be_bytes).ok_or(1),
        _ => {
            let mut text = String::from_utf8(bytes).map_err(|error| {
                let before = &error.as_bytes()[..error.utf8_error().valid_up_to()];
                before.iter().filter(|&&byte| byte == b'\n').count() + 1
            })?;
            if text.starts_with(BOM) {
                text.drain(..BOM.len_utf8());
            }
            Ok(text)
        }
    }
}

fn of_units(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (pairs, []) = bytes.as_chunks() else { return None };
    String::from_utf16(&pairs.iter().map(|&pair| unit(pair)).collect::<Vec<_>>()).ok()
}

/// Returns the known word of which `found` is most likely a typo, if any is close enough.
pub fn nearest<'a>(found: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let plain = |word: &str| word.to_lowercase().replace('-', "_");
    let found = plain(found);
    let near = known.into_iter().map(|word| (distance(&found, &plain(word)), word)).min()?;
    (near.0 <= 2 && near.0 < near.1.len()).then_some(near.1)
}

/// The number of insertions, deletions and replacements that turn `a` into `b` (Levenshtein).
fn distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, from) in a.chars().enumerate() {
        let mut corner = row[0];
        row[0] = i + 1;
        for (j, &to) in b.iter().enumerate() {
            let replaced = corner + usize::from(from != to);
            corner = row[j + 1];
            row[j + 1] = replaced.min(corner + 1).min(row[j] + 1);
        }
    }
    row[b.len()]
}

#[cfg(test)]
mod tests {
    //! Goal: escaping round-trips, and a file decodes to the same text in every supported encoding.
    //! Method: typical texts, then all pairs of bytes, and seeded random strings.

    use super::*;

    /// Checks that `bytes` round-trip, and returns their display form.
    fn round_trip(bytes: &[u8]) -> String {
        for text in [quoted(bytes).to_string(), escaped(bytes).to_string()] {
            assert_eq!(unescaped(text.as_bytes()).as_deref(), Ok(bytes), "{text}");
            assert!(!text.contains(is_hidden), "{text}");
        }
        escaped(bytes).to_string()
    }

    #[test]
    fn readable_text_is_not_quoted() {
        let plain = [
            "",
            "a",
            "-5",
            "ключ",
            "a b",
            r"C:\new\table",
            r#"{"name": "Zoë"}"#,
            "it's",
            "$5",
            "👩‍🚀",
            "مرحبا",
            r#""text""#,
            r#""""#,
            r#"5" or 6""#,
        ];
        plain.iter().for_each(|text| assert_eq!(round_trip(text.as_bytes()), *text));
    }

    #[test]
    fn ambiguous_text_is_quoted() {
        let quoted: &[(&[u8], &str)] = &[
            (b"caf\xe9", r"$'caf\xe9'"),
            (b"a\tb\r\n", r"$'a\tb\r\n'"),
            (b"\0\x1b[31m", r"$'\x00\x1b[31m'"),
            (b" a", "$' a'"),
            (b"a ", "$'a '"),
            (b"$'a'", r"$'$\'a\''"),
            (b"$'\\", r"$'$\'\\'"),
            ("\u{feff}a".as_bytes(), r"$'\xef\xbb\xbfa'"),
            ("\u{202e}cba".as_bytes(), r"$'\xe2\x80\xaecba'"),
            (br#""{""a"": 1}""#, r#"$'"{""a"": 1}"'"#),
            (b"\"two", "$'\"two'"),
        ];
        quoted.iter().for_each(|(bytes, text)| assert_eq!(round_trip(bytes), *text));
    }

    #[test]
    fn all_bytes_round_trip() {
        const LIKELY: &[u8; 8] = b"$'\\\"nx0 ";
        for first in 0..=u8::MAX {
            (0..=u8::MAX).for_each(|second| drop(round_trip(&[first, second])));
        }
        let mut state = 1_u64;
        let mut random = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 48) as usize
        };
        for _ in 0..10_000 {
            let byte = |number: usize| match number % 2 {
                0 => LIKELY[number / 2 % LIKELY.len()],
                _ => (number / 2) as u8,
            };
            let bytes: Vec<u8> = (0..random() % 16).map(|_| byte(random())).collect();
            round_trip(&bytes);
        }
    }

    #[test]
    fn invalid_quoting_is_reported() {
        let wrong = [r"$'\q'", r"$'\x4'", r"$'\xg0'", "$'a'b'", r"$'\'", "$'''"];
        for word in wrong {
            let message = unescaped(word.as_bytes()).expect_err("the quoting is invalid");
            assert!(message.contains("$'...'"), "{message}");
        }
        for word in ["$'", "$'a", "$"] {
            assert_eq!(unescaped(word.as_bytes()).as_deref(), Ok(word.as_bytes()));
        }
    }

    #[test]
    fn a_file_is_read_however_it_was_saved() {
        let text = "a = \"ö€\"\n";
        let wide = |unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            BOM.to_string().encode_utf16().chain(text.encode_utf16()).flat_map(unit).collect()
        };
        let saved = [
            text.as_bytes().to_vec(),
            format!("{BOM}{text}").into_bytes(),
            wide(u16::to_le_bytes),
            wide(u16::to_be_bytes),
        ];
        saved.into_iter().for_each(|bytes| assert_eq!(decode_file(bytes).as_deref(), Ok(text)));
        assert_eq!(decode_file(b"a\rb\r".to_vec()).as_deref(), Ok("a\nb\n"));
        assert_eq!(decode_file(b"a\nb = \"\xe9\"".to_vec()), Err(2));
        assert_eq!(decode_file(vec![0xff, 0xfe, 0x61]), Err(1));
    }
}
