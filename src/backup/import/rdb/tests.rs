//! Goal: every encoding is read as Redis meant it, what cannot be imported is named, and a corrupt
//! file causes an error.
//! Method: files from Valkey (see `fixtures/generate`), and handwritten records of other versions.

use super::plan::{RdbImportOptions, items};
use crate::import::tests::{rdb_options, shown};

const ENCODINGS: &[u8] = include_bytes!("fixtures/encodings.rdb");

/// One second before the deadlines in the fixtures.
const NOW_MS: u64 = 4_102_444_799_000;

/// The items of a file, sorted, and with single quotes.
fn read(file: &[u8]) -> Vec<String> {
    let options = RdbImportOptions { now_ms: || NOW_MS, ..rdb_options(40) };
    let items = items(file, options).unwrap_or_else(|it| Box::new(std::iter::once(Err(it))));
    let mut items: Vec<String> = items.map(|it| shown(it).replace('"', "'")).collect();
    items.sort();
    items
}

/// Checks that each item has the corresponding text.
#[track_caller]
fn assert_contain(items: &[String], parts: &[&str]) {
    assert_eq!(items.len(), parts.len(), "{items:#?}");
    for (item, part) in items.iter().zip(parts) {
        assert!(item.contains(part), "{item} lacks {part}");
    }
}

#[test]
fn the_encodings_of_valkey_are_read() {
    let options = RdbImportOptions { prefix: "p/".into(), database: Some(3), ..rdb_options(64) };
    let selected: Vec<String> =
        items(ENCODINGS, options).expect("it is valid").map(shown).collect();
    assert_contain(&selected, &["tandem{db3}/p/other"]);
    let all = read(ENCODINGS);
    assert_contain(
        &all,
        &[
            "tandem{db3}/other",
            "binary=$'\\xff\\x00'",
            "byte=-5",
            "empty={'elements':[{'entries_added':0,'last_id':'0-0','max_deleted_id':'0-0'},\
             {'entries_read':null,",
            "expiring=v for 1s",
            "hash-listpack={'elements':[['f','v']],'type':'hash'}",
            "hash={'elements':[['f','v']]",
            "int=-70000",
            "'-70000'",
            "list={'elements':['a','7','-100','5000','-70000','20000000','9000000000',''],",
            "lzf=abababababababababababababab",
            "nodes={'elements':['a','plain'],'type':'list'}",
            "set-listpack={'elements':['a'],'type':'set'}",
            "set={'elements':['a']",
            "short=300",
            "stream={'elements':[{'fields':[['f','1']],'id':'5-7'},\
         {'fields':[['g','3'],['h','4']],'id':'7-1'},\
         {'entries_added':3,'last_id':'7-1','max_deleted_id':'6-0'},\
         {'entries_read':2,'group':'group','last_id':'6-0'},",
            "zset-listpack={'elements':[['b','-inf'],['a','0.1'],['c','3.0']]",
            "zset={'elements':[['a','0.1'],['b','inf']]",
        ],
    );
    let pending = "{'delivered_ms':1000,'deliveries':3,'pending':'6-0'}]";
    assert!(all.iter().any(|it| it.contains(pending)), "a deleted entry is still pending");
}

#[test]
fn the_encodings_of_other_versions_are_read() {
    const ZIPLIST: &[u8] = b"\x10\x10\0\0\0\x0d\0\0\0\x02\0\0\x01a\x03\xf3\xff";
    let cases: [(&[&[u8]], &str); 18] = [
        (&[b"\x01\x01k\x02\x01a\xc0\x05"], "['a','5'],'type':'list'"),
        (&[b"\x03\x01k\x02\x01a\x031.5\x01b\xff"], "[['b','-inf'],['a','1.5']]"),
        (&[b"\x09\x01k\x08\x01\x01f\x01\x01v?\xff"], "[['f','v']]"),
        (&[b"\x0a\x01k", ZIPLIST], "['a','2'],'type':'list'"),
        (&[b"\x0c\x01k", ZIPLIST], "[['a','2.0']],'type':'zset'"),
        (&[b"\x0d\x01k", ZIPLIST], "[['a','2']],'type':'hash'"),
        (&[b"\x0e\x01k\x02", ZIPLIST, ZIPLIST], "['a','2','a','2']"),
        (&[b"\x18\x01k", &[0; 8], b"\x01\x00\x01f\x01v"], "[['f','v']]"),
        (&[b"\x18\x01k", &[0; 8], b"\x01\x01\x01f\x01v"], "[['f','v',1]]"),
        (&[b"\x07\x01k\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x05\x01a\x00"], "module type ReJSON-RL"),
        (&[b"\xfd\x01\0\0\0\x00\x01k\x01v"], "note: keys that have expired"),
        (&[b"\x63"], "unknown type 99"),
        (&[b"\x63\x01k"], "the key 'k' in database 0 has the unknown type 99"),
        (&[b"\x6b\x05\x79\x07\x00\x01k\x01v"], "k=v"),
        (&[b"\x13\x01k\0\0\x01\0\0\0\x05\0\x01\0"], "'last_id':'1-0','max_deleted_id':'1-0'"),
        (&[b"\xfe\x01\x00\x00\x01v"], r"$'\x00tandem{db1}/'=v"),
        (&[b"\xf4\x01\x01\x00"], "note: the file has only one shard"),
        (&[b"\xfa\x09slot-info\x051,1,0"], "note: the file has only one shard"),
    ];
    for (record, part) in cases {
        assert_contain(&read(&[b"REDIS0004", &record.concat()[..], b"\xff"].concat()), &[part]);
    }
}

#[test]
fn what_cannot_be_imported_is_named() {
    assert_contain(
        &read(include_bytes!("fixtures/unsupported.rdb")),
        &[
            r"$'\x00tandem{db0}/'=value",
            "#!lua name=library",
            "fine=value",
            "'high' in database 16: it is in a database above 15",
            "'large' in database 0: it has 41 bytes, which exceeds value_bytes_max (40 bytes",
            "'long' in database 0: it has an element that is longer than value_bytes_max",
            "note: the functions replace the shared ones",
            "session={'elements':[['token',",
            "visitors=$'HYLL",
        ],
    );
}

#[test]
fn the_base_file_of_an_append_only_directory_is_refused() {
    let file = |flag: &[u8]| [b"REDIS0004\xfa\x08aof-base\xc0", flag, b"\0\x01k\x01v\xff"].concat();
    assert_contain(&read(&file(b"\0")), &["k=v"]);
    assert_contain(&read(&file(b"\x01")), &["error: it lacks all writes since the last rewrite"]);
}

#[test]
fn only_the_mark_of_a_diskless_transfer_may_follow_the_data() {
    let mark = "0123456789abcdef0123456789abcdef01234567";
    let with = |rest: &str| read(&[ENCODINGS, rest.as_bytes()].concat());
    assert_eq!(with(mark), read(ENCODINGS));
    for rest in [&mark[1..], &format!("{mark}0"), &mark.replacen('0', "*", 1)] {
        assert!(with(rest).iter().any(|it| it.contains("it continues after")), "{rest}");
    }
}

#[test]
fn every_corruption_is_an_error() {
    let fails = |file: &[u8]| read(file).iter().any(|it| it.starts_with("error: "));
    assert!(fails(&[ENCODINGS, b"*1\r\n$4\r\nPING\r\n"].concat()));
    for index in 0..ENCODINGS.len() {
        assert!(fails(&ENCODINGS[..index]), "truncated to {index}");
        for mask in [1 << (index % 8), 0xff] {
            let mut file = ENCODINGS.to_vec();
            file[index] ^= mask;
            assert!(fails(&file), "byte {index}, mask {mask}");
        }
    }
    // Lengths of 2^63: of a list, a string, and the result of LZF.
    for record in [&b"\x01\x01k\x81\x80"[..], b"\0\x01k\x81\x80", b"\0\x01k\xc3\x01\x81\x80"] {
        assert!(fails(&[b"REDIS0009", record, &[0; 7]].concat()));
    }
}
