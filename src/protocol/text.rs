//! Keys and values as text that people can type back, and files as people save them.
//!
//! Readable text stands as it is. All else is quoted as shells quote it, `$'caf\xe9\n'`: bytes that
//! are no UTF-8, control characters, and what would look like something else.

use std::borrow::Cow;
use std::fmt::{self, Display, Formatter, Write as _};

/// What quoted text stands between.
const OPEN: &[u8] = b"$'";
const CLOSE: u8 = b'\'';

/// The byte order mark.
const MARK: char = '\u{feff}';

/// Bytes for a person; see the module's page.
#[derive(Clone, Copy, Debug)]
pub struct Shown<'a> {
    bytes: &'a [u8],
    always_quoted: bool,
}

/// `bytes` as text that `read` turns into the same bytes.
#[must_use]
pub fn shown(bytes: &[u8]) -> Shown<'_> {
    Shown { bytes, always_quoted: false }
}

/// The same, quoted also where it need not be.
#[must_use]
pub fn quoted(bytes: &[u8]) -> Shown<'_> {
    Shown { bytes, always_quoted: true }
}

/// `bytes` within a sentence: in quotes of one kind or the other.
#[must_use]
pub fn named(bytes: &[u8]) -> String {
    let shown = shown(bytes).to_string();
    if is_quoted(shown.as_bytes()) { shown } else { format!("\"{shown}\"") }
}

impl Display for Shown<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match std::str::from_utf8(self.bytes) {
            Ok(text) if !self.always_quoted && is_plain(text) => f.write_str(text),
            Ok(_) | Err(_) => quote(self.bytes, f),
        }
    }
}

/// Whether text can be read and typed back as it stands.
fn is_plain(text: &str) -> bool {
    let is_padded = text.starts_with(char::is_whitespace) || text.ends_with(char::is_whitespace);
    let is_taken = text.as_bytes().starts_with(OPEN) || is_cell(text);
    !is_padded && !is_taken && !text.contains(is_hidden)
}

/// Whether a spreadsheet has put quotes around it: then a quote within is doubled, and the quotes
/// may be closed in a later line.
#[must_use]
pub fn is_cell(text: &str) -> bool {
    let quotes = text.matches('"').count();
    let Some(within) = text.strip_prefix('"') else { return false };
    match within.strip_suffix('"') {
        Some(within) => quotes % 2 == 1 || within.contains("\"\""),
        None => quotes % 2 == 1,
    }
}

/// Characters that are not seen, or that change how others are shown.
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

/// Whether a word is in quotes, so that `read` changes it.
#[must_use]
pub fn is_quoted(word: &[u8]) -> bool {
    word.len() > OPEN.len() && word.starts_with(OPEN) && word.ends_with(&[CLOSE])
}

/// The bytes that a word stands for: itself, unless it is quoted.
///
/// # Errors
/// What is wrong between the quotes, without what else stands there.
pub fn read(word: &[u8]) -> Result<Cow<'_, [u8]>, String> {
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

/// The byte that stands behind a backslash.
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

/// The text of a file that a person saved: UTF-8 with or without a byte order mark, or UTF-16 with
/// one, as editors on Windows save it.
///
/// # Errors
/// The first line, from 1, that is neither.
pub fn of_file(bytes: Vec<u8>) -> Result<String, usize> {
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
            if text.starts_with(MARK) {
                text.drain(..MARK.len_utf8());
            }
            Ok(text)
        }
    }
}

fn of_units(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (pairs, []) = bytes.as_chunks() else { return None };
    String::from_utf16(&pairs.iter().map(|&pair| unit(pair)).collect::<Vec<_>>()).ok()
}

/// The known word that `found` is most likely a slip of, if any is near.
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
    //! Goal: what is shown can be typed back, and files read alike however they were saved.
    //! Method: texts that people have, then every pair of bytes and seeded random ones.

    use super::*;

    /// What is shown of `bytes`, which came back.
    fn returned(bytes: &[u8]) -> String {
        for text in [quoted(bytes).to_string(), shown(bytes).to_string()] {
            assert_eq!(read(text.as_bytes()).as_deref(), Ok(bytes), "{text}");
            assert!(!text.contains(is_hidden), "{text}");
        }
        shown(bytes).to_string()
    }

    #[test]
    fn readable_text_stands_as_it_is() {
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
        plain.iter().for_each(|text| assert_eq!(returned(text.as_bytes()), *text));
    }

    #[test]
    fn all_else_is_quoted() {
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
        quoted.iter().for_each(|(bytes, text)| assert_eq!(returned(bytes), *text));
    }

    #[test]
    fn all_bytes_come_back() {
        const LIKELY: &[u8; 8] = b"$'\\\"nx0 ";
        for first in 0..=u8::MAX {
            (0..=u8::MAX).for_each(|second| drop(returned(&[first, second])));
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
            returned(&bytes);
        }
    }

    #[test]
    fn what_is_wrong_between_quotes_is_said() {
        let wrong = [r"$'\q'", r"$'\x4'", r"$'\xg0'", "$'a'b'", r"$'\'", "$'''"];
        for word in wrong {
            let words = read(word.as_bytes()).expect_err("it has no meaning");
            assert!(words.contains("$'...'"), "{words}");
        }
        for word in ["$'", "$'a", "$"] {
            assert_eq!(read(word.as_bytes()).as_deref(), Ok(word.as_bytes()));
        }
    }

    #[test]
    fn a_file_is_read_however_it_was_saved() {
        let text = "a = \"ö€\"\n";
        let wide = |unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            MARK.to_string().encode_utf16().chain(text.encode_utf16()).flat_map(unit).collect()
        };
        let saved = [
            text.as_bytes().to_vec(),
            format!("{MARK}{text}").into_bytes(),
            wide(u16::to_le_bytes),
            wide(u16::to_be_bytes),
        ];
        saved.into_iter().for_each(|bytes| assert_eq!(of_file(bytes).as_deref(), Ok(text)));
        assert_eq!(of_file(b"a\rb\r".to_vec()).as_deref(), Ok("a\nb\n"));
        assert_eq!(of_file(b"a\nb = \"\xe9\"".to_vec()), Err(2));
        assert_eq!(of_file(vec![0xff, 0xfe, 0x61]), Err(1));
    }
}
