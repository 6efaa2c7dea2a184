//! Goal: tab-separated lines and CSV are read as meant. Method: texts and their items.

use bytes::Bytes;
use tandem_protocol::types::{LossEpoch, Op, Revision};

use super::{Case, ImportTextFormat, assert_items, check, check_detected, read, reading};
use crate::text::{LineFormat, record};

#[track_caller]
fn check_commas(cases: &[Case]) {
    check(reading(ImportTextFormat::Csv(Some(b',')), None), cases);
}

/// Like `check`, for texts whose meaning depends on their start.
#[track_caller]
fn check_unshifted(layout: ImportTextFormat, cases: &[(&str, &[&str])]) {
    for (text, expected) in cases {
        assert_items(&read(text.as_bytes(), reading(layout, None)), expected, text);
    }
}

#[test]
fn tab_separated_lines() {
    check_detected(&[
        (b"a\t1\r\n\r\n\t\t\r\nb\t\r\nc\t2", &["a=1", "b=", "c=2"]),
        ("é\t1\r\r𝄞\t2\r".as_bytes(), &["é=1", "𝄞=2"]),
        (b"$'caf\\xe9'\t$' \\n'", &[r"$'caf\xe9'=$' \n'"]),
        (
            b"a\t1\t\t\nb\t2\t3\nc\t4\t\t5",
            &["a=1", "note: line 2 has more", r"b=$'2\t3'", r"c=$'4\t\t5'"],
        ),
        (b"a\t\nb\t", &["a=", "b="]),
        (b"{7}state\topen\n[a]\t1", &["{7}state=open", "[a]=1"]),
        (b"jobs\t\t(list)", &["error: lists a collection"]),
        (b"REDIS0011\t1", &["REDIS0011=1"]),
        (b"Export of May\na\t1", &["error: line 1 has no tab"]),
        (b"a\t1\r\nb 2\r\nc\t3", &["a=1", "error: line 2 has no tab"]),
        (b"a,1\n", &["error: --csv"]),
        (b"a \t1", &["error: spaces around it"]),
        (b"\t1", &["error: line 1 has no key"]),
        (b"a\t$'\\q'", &["error: line 1 has invalid quoting"]),
        (b"a\t\nb\tcaf\xe9", &["a=", "error: line 2 is not valid UTF-8"]),
        (b"a\0\t\0", &["error: --encoding utf-16le"]),
    ]);
}

#[test]
fn quotes_in_tab_separated_lines() {
    check_detected(&[
        (b"a\t1\nb\t\"{\"\"c\"\": 1}\"", &["a=1", "error: line 2 uses CSV-style quoting"]),
        (b"a\t\"1\"\nb\t\"2\"", &["note: line 1 has a cell in double", "a=\"1\"", "b=\"2\""]),
    ]);
    // The start of the text decides about these.
    let table: [(&str, &[&str]); 6] = [
        ("\"key\"\t\"value\"\n\"a\"\t\"one\"\n", &["error: --csv=tab"]),
        ("\"key\"\t\"value\"\n7\t\"one\"\n", &["error: --csv=tab"]),
        ("{\"key\":\"a\"}\t\n", &["{\"key\":\"a\"}="]),
        ("key\tvalue\n\"a\"\t1\n", &["error: --csv=tab"]),
        (&"\"a\"\t\"one\"\r\n".repeat(5_000), &["error: --csv=tab"]),
        ("\"a\"\t1\nb\t2", &["note: line 1 has a cell in double quotes", "\"a\"=1", "b=2"]),
    ];
    check_unshifted(ImportTextFormat::Detect, &table);
    check(
        reading(ImportTextFormat::Csv(Some(b'\t')), None),
        &[(b"\"key\"\t\"value\"\n\"a\"\t\"one\"\n", &["note: header", "a=one"])],
    );
}

#[test]
fn headers() {
    check_detected(&[
        (b"Key\tValue\na\t1", &["note: line 1 is a header", "a=1"]),
        (b"May\t\n\nkey\tvalue\na\t1", &["note: line 3 is a header (key, value)", "a=1"]),
        (b"a\t1\nkey\tvalue\nb\t2", &["a=1", "note: line 2 is a header", "b=2"]),
        (b"value\tkey\n1\ta\n\tb", &["note: (value, key)", "a=1", "b="]),
        (b"value\tkey\n1\ta\tx", &["note: header", "error: line 2 has 3 columns"]),
        (b"value\tkey\n1\t", &["note: header", "error: line 2 has no key"]),
        (b"a\t1\nvalue\tkey\nb\t2", &["a=1", "value=key", "b=2"]),
        (b"key\tvalue\nvalue\tkey", &["note: header", "error: line 2 is a header whose columns"]),
        (
            b"key\tvalue\tttl\na\t1\t60\nb\t2\t\nc\t\t1h\nkey\tvalue\t5",
            &["note: header", "a=1 for 60s", "b=2", "c= for 3600s", "key=value for 5s"],
        ),
        (b"key\t1", &["note: line 1 looks like a header", "key=1"]),
        (
            b"name\tvalue\tttl",
            &["note: looks like a header", "note: more than two", r"name=$'value\tttl'"],
        ),
        (b"key\tvalue\tcomment\na\t1\tx", &["error: line 1 is a header whose column 3"]),
    ]);
    check(
        reading(ImportTextFormat::Csv(None), None),
        &[
            (
                b"value,key\ntwo,b\nvalue,key\nx,c",
                &["note: header", "b=two", "note: line 3", "c=x"],
            ),
            (b"Export of May,\nkey,value\na,1", &["note: with the title", "a=1"]),
            (b"TTL_ms;Value;Key\n1500;1;a\n-1;2;b", &["note: header", "a=1 for 1.5s", "b=2"]),
            (b"key,value,ttl\na,1,soon", &["note: header", "error: line 2 has an invalid TTL"]),
            (b"key,value,expires_at\na,1,\nb,2,9", &["note: header", "a=1", "error: an expiry"]),
            (b"value,name\n1,ttl", &["note: line 1 looks like a header", "value=name", "1=ttl"]),
            (b"name,email\na,b", &["name=email", "a=b"]),
            (b"id,key,value\n7,a,1", &["error: column 1 cannot be imported"]),
        ],
    );
}

#[test]
fn csv() {
    check_commas(&[
        (
            b"a,1\r\n,\r\n\"b\",\"x, \"\"y\"\"\r\nz\"\r\nc,\"\"",
            &["a=1", r#"b=$'x, "y"\r\nz'"#, "c="],
        ),
        (b"a,24\" monitor\nb,2", &["a=24\" monitor", "b=2"]),
        (b"a,\"first\nb,second\nc,third", &["error: line 1 has a quote that is never closed"]),
        (b"a,1\rb,\"x\"\"", &["a=1", "error: line 2 has a quote that is never closed"]),
        (b"d,\"24 inch\ne,2\nf,\"27 inch\ng,4\n", &["error: closing quote on line 3"]),
        (b"h,\"Best\" offer\n", &["error: line 1 has a quoted cell with text after"]),
        (b"a,\"24\nb,27\"\n", &["note: line 1 has a quoted cell that spans", r"a=$'24\nb,27'"]),
        (b"a,\"1\r\n\r\n2\"\r\nb,2,3", &[r"a=$'1\r\n\r\n2'", "error: line 4 has 3 columns"]),
        (b"a, 1", &["error: spaces around it"]),
        (b"a", &["error: one column"]),
        (b"a,caf\xe9", &["error: --encoding"]),
    ]);
}

#[test]
fn concatenated_files_have_byte_order_marks() {
    check_commas(&[
        ("a,1\r\n\u{feff}b,2\r\n\u{feff}\u{feff}\r\n\u{feff}".as_bytes(), &["a=1", "b=2"]),
        (
            "key,value\na,1\n\u{feff}sep=,\n\u{feff}\"key\",value\n\u{feff}\"b,\",2".as_bytes(),
            &["note: line 1 is a header", "a=1", "note: line 4 is a header", "b,=2"],
        ),
        ("a,1\n\u{feff}value,key".as_bytes(), &["a=1", "error: line 2 is a header whose columns"]),
        ("a,\"1\n\u{feff}\"".as_bytes(), &[r"a=$'1\n\xef\xbb\xbf'"]),
        // These keys begin with one and two bytes of a mark.
        ("\u{ff21},1\n\u{fefb},2".as_bytes(), &["\u{ff21}=1", "\u{fefb}=2"]),
    ]);
    const LINES: &[u8] = "a\t1\n\u{feff}key\tvalue\n\u{fefb}\t2".as_bytes();
    check_detected(&[(LINES, &["a=1", "note: header", "\u{fefb}=2"])]);
    check(
        reading(ImportTextFormat::Verbatim, None),
        &[(LINES, &["a=1", r"$'\xef\xbb\xbfkey'=value", "\u{fefb}=2"])],
    );
}

#[test]
fn the_separator_is_detected() {
    let table: [(&str, &[&str]); 8] = [
        ("a;1;;\rb;2,5;\r", &["a=1", "b=2,5"]),
        ("sep=;\na;1,5", &["a=1,5"]),
        ("a,1;2", &["error: specify the separator"]),
        ("a;1,5\n", &["a=1,5"]),
        ("1,5\n2,6\n", &["1=5", "2=6"]),
        ("\"a,\"\";\"\t1", &["a,\";=1"]),
        ("24\" screen;1\nb;x,y", &["24\" screen=1", "b=x,y"]),
        ("a;24\"\nb;27\",x", &["a=24\"", "b=27\",x"]),
    ];
    check_unshifted(ImportTextFormat::Csv(None), &table);
}

#[test]
fn verbatim_lines_are_bytes() {
    check(
        reading(ImportTextFormat::Verbatim, None),
        &[(
            b"key\tvalue\n\n \t\xff\t\r\nc",
            &["key=value", r"$' '=$'\xff\t\r'", "error: line 4 has no tab"],
        )],
    );
}

#[test]
fn binary_files_are_named() {
    let at = |offset: usize, magic: &[u8]| [&vec![0; offset], magic].concat();
    let table: [(&[u8], &str); 12] = [
        (b"REDIS0010\xfa\x09redis-ver\x067.0.15\xff", "error: Redis RDB file"),
        (b"VALKEY080\xfa\x0avalkey-ver", "error: Redis RDB file"),
        (b"*2\r\n$6\r\nSELECT\r\n", "error: append-only file, which import cannot read: load it"),
        (b"file appendonly.aof.1.base.rdb seq 1 type b\n", "error: append-only directory"),
        (&at(16, b"\xed\xda\x0c\xed\x02"), "error: etcd snapshot"),
        (&at(257, b"ustar\x0000"), "error: tar archive"),
        (b"SQLite format 3\0", "error: SQLite"),
        (b"PK\x03\x04", "error: as CSV"),
        (b"\x1f\x8b\x08", "error: gunzip"),
        (b"\x28\xb5\x2f\xfd", "error: unzstd"),
        (b"\xfd7zXZ\0", "error: unxz"),
        (b"\xff\xfe\0\0a\0\0\0", "error: UTF-32"),
    ];
    for (bytes, expected) in table {
        assert_items(&read(bytes, reading(ImportTextFormat::Detect, None)), &[expected], expected);
    }
}

#[test]
fn every_exported_line_is_imported_unchanged() {
    let message = [
        "key",
        "Value",
        "a",
        "\"a\"",
        "\"",
        "[",
        "{",
        "{\"key\":",
        "\"a\"}",
        "{\"key\":1}",
        "$'a'",
        " ",
        "sep=;",
        "\u{feff}a",
        "a\tb",
        "REDIS0011",
        "",
    ];
    let revision = Revision { loss_epoch: LossEpoch(0), op: Op(1) };
    for key in message.into_iter().filter(|key| !key.is_empty()) {
        for (value, format) in
            message.iter().flat_map(|it| [(it, LineFormat::Tsv), (it, LineFormat::Json)])
        {
            let (mut line, value) = (Vec::new(), Bytes::from_static(value.as_bytes()));
            record(&mut line, format, key.as_bytes(), Some(&value), revision)
                .expect("a vector grows");
            let records: Vec<_> = super::super::records(&line, ImportTextFormat::Detect).collect();
            assert_eq!(records, [Ok((key.into(), value))], "{}", line.escape_ascii());
        }
    }
}
