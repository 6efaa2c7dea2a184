//! Goal: the size of a text, and the way it is split into reads, never change its records.
//! Method: put the buffer boundaries at every byte of a text, and compare with the small text.

use std::cell::Cell;
use std::io::{self, Read};

use encoding_rs::{
    Encoding, GB18030, ISO_2022_JP, SHIFT_JIS, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1252,
};

use super::super::decoding::{BUFFER_BYTES, HEAD_BYTES, PeekedInput};
use super::super::detect::{ImportReadOptions, items};
use super::super::item::ImportItem;
use super::{ImportTextFormat, LENGTH_MAX, assert_items, read, reading};

/// Returns at most this many bytes per read, and is interrupted before each read, as a pipe can be.
struct Pipe<R> {
    from: R,
    bytes_max: usize,
    was_interrupted: bool,
}

impl<R: Read> Read for Pipe<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.was_interrupted = !self.was_interrupted;
        if self.was_interrupted {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let length = out.len().min(self.bytes_max);
        self.from.read(&mut out[..length])
    }
}

fn pipe<R: Read>(from: R, bytes_max: usize) -> Pipe<R> {
    Pipe { from, bytes_max, was_interrupted: false }
}

fn encoded(text: &str, encoding: &'static Encoding) -> Vec<u8> {
    if encoding == UTF_16LE {
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    } else if encoding == UTF_16BE {
        text.encode_utf16().flat_map(u16::to_be_bytes).collect()
    } else {
        encoding.encode(text).0.into_owned()
    }
}

/// Repeats one case of a table: byte by byte, in UTF-16, and across the end of the head.
#[track_caller]
pub fn check(text: &[u8], reading: ImportReadOptions) {
    let context = text.escape_ascii();
    let expected = read(text, reading);
    let is_verbatim = reading.layout == ImportTextFormat::Verbatim;
    // With one byte per read, the parser's buffer ends after every byte.
    let bytewise =
        items(PeekedInput { head: text.to_vec(), all: Box::new(pipe(text, 1)) }, reading);
    let bytewise: Vec<_> = bytewise.expect("a text").map(super::shown).collect();
    assert_eq!(bytewise, expected, "{context}");
    // A long first line moves the text to the end of the head, and only shifts its line numbers.
    // In JSON it is white space after a first document.
    let is_json = matches!(text, [b'{', b'"' | b'\n', ..] | [b'[', ..]);
    let filler = |length: usize| match reading.layout {
        ImportTextFormat::Verbatim => "\n".repeat(length),
        ImportTextFormat::Detect if is_json => format!("[]{}\n", " ".repeat(length - 3)),
        ImportTextFormat::Detect | ImportTextFormat::Csv(_) => {
            format!("{}\n", " ".repeat(length - 1))
        }
    };
    let unnumbered = |items: Vec<String>| -> Vec<String> {
        let is_record = |it: &str| !it.contains("line ");
        let strip = |it: String| if is_record(&it) { it } else { it.replace(char::is_numeric, "") };
        items.into_iter().map(strip).collect()
    };
    // The separator and the quoting of a text are detected in its head.
    let reading = match reading.layout {
        ImportTextFormat::Csv(None) => {
            let separator = super::super::csv::separator_of(text).expect("one separator");
            ImportReadOptions { layout: ImportTextFormat::Csv(Some(separator)), ..reading }
        }
        _ => reading,
    };
    let expected = unnumbered(expected);
    for length in [HEAD_BYTES - text.len() / 2, HEAD_BYTES + BUFFER_BYTES - text.len() / 2] {
        let long = [filler(length).as_bytes(), text].concat();
        assert_eq!(unnumbered(read(&long[..], reading)), expected, "{context} after {length}");
        if let (Ok(long), false) = (str::from_utf8(&long), is_verbatim) {
            let wide = encoded(&format!("\u{feff}{long}"), UTF_16LE);
            let items = read(pipe(&wide[..], 4_093), reading);
            assert_eq!(unnumbered(items), expected, "{context} in UTF-16 after {length}");
        }
    }
}

#[test]
fn every_encoding_is_read_at_every_size() {
    let encodings = [
        (UTF_8, "\u{feff}", "é€𝄞"),
        (UTF_16LE, "\u{feff}", "é€𝄞"),
        (UTF_16BE, "\u{feff}", "é€𝄞"),
        (UTF_16LE, "", "é€𝄞"),
        (WINDOWS_1252, "", "é€"),
        (SHIFT_JIS, "", "東ソ表"),
        (ISO_2022_JP, "", "東京"),
        (GB18030, "", "中𝄞"),
    ];
    for (encoding, mark, word) in encodings {
        let reading = reading(ImportTextFormat::Detect, mark.is_empty().then_some(encoding));
        // The first value grows byte by byte, so each byte of the last lines meets each boundary.
        let boundaries = [32, 64, BUFFER_BYTES / 2, BUFFER_BYTES, HEAD_BYTES];
        let lengths = boundaries.into_iter().flat_map(|it| it - 18..it);
        for length in lengths.chain([3 * HEAD_BYTES]) {
            let value = "x".repeat(length);
            let bytes = encoded(&format!("{mark}a\t{value}\r\n{word}\t1\r\nb"), encoding);
            let expected =
                [&format!("a={value}"), &format!("{word}=1"), "error: line 3 has no tab"];
            let context = format!("{} after {length}", encoding.name());
            assert_items(&read(&bytes[..], reading), &expected, &context);
        }
        for (end, bytes_max) in [("\n", 1), ("\r\n", 7), ("\r", usize::MAX)] {
            let lines: String = (0..2_000).map(|it| format!("{it}\t{word} {it}{end}")).collect();
            let bytes = encoded(&format!("{mark}{lines}"), encoding);
            let expected: Vec<_> = (0..2_000).map(|it| format!("{it}={word} {it}")).collect();
            let items = read(pipe(&bytes[..], bytes_max), reading);
            assert!(items == expected, "{} in reads of {bytes_max}", encoding.name());
        }
    }
}

#[test]
fn a_malformed_character_is_reported_on_its_line() {
    let table: [(_, &[u8]); 3] = [(SHIFT_JIS, b"\x81"), (UTF_16LE, b"\0\xdcb\0"), (UTF_16BE, b"a")];
    for (encoding, tail) in table {
        for lines in [0, 1, HEAD_BYTES / 4 - 1, HEAD_BYTES / 4, HEAD_BYTES / 2] {
            let bytes = [&encoded(&"a\t1\n".repeat(lines), encoding), tail].concat();
            let items = read(&bytes[..], reading(ImportTextFormat::Detect, Some(encoding)));
            let expected = format!("error: line {} is not valid {}", lines + 1, encoding.name());
            assert_eq!(items[lines..], [expected]);
        }
    }
}

#[test]
fn a_read_error_is_never_the_end_of_the_input() {
    struct FailsOnce(bool);
    impl Read for FailsOnce {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            if std::mem::take(&mut self.0) { Err(io::Error::other("bad disk")) } else { Ok(0) }
        }
    }
    for encoding in [None, Some(WINDOWS_1252)] {
        for lines in [0, 1, HEAD_BYTES / 4, HEAD_BYTES / 4 + 1] {
            let text = "a\t1\r".repeat(lines);
            let from = text.as_bytes().chain(FailsOnce(true));
            let items = read(from, reading(ImportTextFormat::Detect, encoding));
            let expected = format!("error: line {} cannot be read: bad disk", lines + 1);
            assert_eq!(items[lines..], [expected]);
        }
    }
}

#[test]
fn an_endless_record_is_refused() {
    let table: [(ImportTextFormat, &[u8], u8, &str); 7] = [
        (ImportTextFormat::Detect, b"a\t", b'x', "error: line 1 exceeds the maximum"),
        (ImportTextFormat::Verbatim, b"a\t", b'x', "error: line 1 exceeds the maximum"),
        (ImportTextFormat::Csv(None), b"a,\"", b'\n', "error: check for an unterminated quote"),
        (ImportTextFormat::Csv(None), b"a", b',', "error: columns"),
        (ImportTextFormat::Detect, b"[{\"key\":\"", b'x', "error: line 1 exceeds the maximum"),
        (ImportTextFormat::Detect, b"{\"a\":", b'[', "error: line 1 exceeds the maximum"),
        (ImportTextFormat::Detect, b"{\"kvs\":[]", b'\n', "error: line 1 exceeds the maximum"),
    ];
    for (layout, start, byte, expected) in table {
        let items = read(start.chain(io::repeat(byte)), reading(layout, None));
        assert_items(&items, &[expected], &start.escape_ascii().to_string());
    }
    let longest = "x".repeat(LENGTH_MAX - 2);
    let text = format!("a\t{longest}\nb\t{longest}x");
    let items = read(text.as_bytes(), reading(ImportTextFormat::Detect, None));
    let expected = [&format!("a={longest}"), "error: line 2 exceeds the maximum"];
    assert_items(&items, &expected, "the limit");
}

#[test]
fn one_large_document_is_streamed() {
    struct Counted<'a>(&'a [u8], &'a Cell<usize>);
    impl Read for Counted<'_> {
        fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
            self.0.read(out).inspect(|length| self.1.set(self.1.get() + length))
        }
    }
    const ENTRIES: usize = 8_000;
    let documents = [
        ("[", r#"{"key":"a","flags":0,"value":"MQ=="}"#, "]"),
        (r#"{"header":{"revision":2},"kvs":["#, r#"{"key":"YQ==","value":"MQ=="}"#, "]}"),
    ];
    for (start, entry, end) in documents {
        let text = format!("{start}{}{end}", vec![entry; ENTRIES].join(","));
        assert!(text.len() > 2 * LENGTH_MAX);
        let (consumed, mut count) = (Cell::new(0), 0);
        let from = PeekedInput::raw(Counted(text.as_bytes(), &consumed));
        for item in items(from, reading(ImportTextFormat::Detect, None)).expect("JSON") {
            if let ImportItem::Record(record) = item.expect("a valid document") {
                assert_eq!((&record.key[..], &record.value[..]), (&b"a"[..], &b"1"[..]));
                count += 1;
                assert!(consumed.get() <= count * (entry.len() + 1) + HEAD_BYTES, "{count}");
            }
        }
        assert_eq!(count, ENTRIES);
    }
}
