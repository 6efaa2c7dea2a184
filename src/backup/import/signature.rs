//! Recognizes binary files by their magic numbers, so that an error can name the format and an
//! alternative.

/// The magic number of bbolt, after the 16-byte header of its first page.
const BBOLT: &[u8] = &[0xed, 0xda, 0x0c, 0xed];

pub use tandem_rdb::reader::REDIS_ADVICE;

/// Whether `head` is the start of an RDB file or an append-only file.
pub fn is_redis(head: &[u8]) -> bool {
    is_rdb(head) || is_resp(head)
}

/// # Errors
/// `head` is the start of another database's file.
pub fn refuse_database(head: &[u8]) -> Result<(), String> {
    let message = if is_rdb(head) {
        "it is a Redis RDB file, not text: import it without --csv, --encoding and --verbatim"
    } else if has_at(head, 16, BBOLT) {
        "it is an etcd snapshot or another bbolt database: import the output of `etcdctl get '' \
         --prefix -w json`"
    } else if head.starts_with(b"SQLite format 3\0") {
        "it is an SQLite database: export two columns with `sqlite3 -csv`"
    } else {
        return Ok(());
    };
    Err(message.to_owned())
}

/// # Errors
/// `head` is the start of a file that is not text in a supported encoding.
pub fn refuse_binary(head: &[u8]) -> Result<(), String> {
    refuse_database(head)?;
    let compressed = |tool| format!("it is compressed: {tool} -c FILE | tandem import -");
    Err(match head {
        [b'P', b'K', 3, 4, ..] | [0xd0, 0xcf, 0x11, 0xe0, 0xa1, 0xb1, ..] => {
            "it is a workbook or an archive: save it as CSV".to_owned()
        }
        [0x1f, 0x8b, ..] => compressed("gunzip"),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => compressed("unzstd"),
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => compressed("unxz"),
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => {
            "it is UTF-32: iconv -f utf-32 -t utf-8 FILE | tandem import -".to_owned()
        }
        _ if has_at(head, 257, b"ustar\0") || has_at(head, 257, b"ustar  \0") => {
            "it is a tar archive: unpack it and import the directory; for a Consul snapshot, \
             import the output of `consul kv export`"
                .to_owned()
        }
        _ if is_resp(head) => format!("it is a Redis append-only file, {REDIS_ADVICE}"),
        _ if is_aof_manifest(head) => {
            format!("it is the manifest of a Redis append-only directory, {REDIS_ADVICE}")
        }
        _ => return Ok(()),
    })
}

/// A first line such as `file appendonly.aof.1.base.rdb seq 1 type b`.
fn is_aof_manifest(head: &[u8]) -> bool {
    let line = head.split(|byte| *byte == b'\n').next().unwrap_or_default().trim_ascii_end();
    let last_words = Vec::from_iter(line.rsplit(|byte| *byte == b' ').take(4));
    line.starts_with(b"file ")
        && !line.contains(&b'\t')
        && matches!(last_words[..], [b"b" | b"h" | b"i", b"type", _, b"seq"])
}

fn has_at(head: &[u8], offset: usize, magic: &[u8]) -> bool {
    head.get(offset..).is_some_and(|rest| rest.starts_with(magic))
}

/// `REDIS0011` or `VALKEY080`, and then an opcode, which no UTF-8 text can contain.
pub fn is_rdb(head: &[u8]) -> bool {
    let Some((magic, [0xf5..=0xff, ..])) = head.split_at_checked(9) else { return false };
    let version = magic.strip_prefix(b"REDIS").or_else(|| magic.strip_prefix(b"VALKEY"));
    version.is_some_and(|digits| digits.iter().all(u8::is_ascii_digit))
}

/// An array of bulk strings: `*3\r\n$`.
fn is_resp(head: &[u8]) -> bool {
    let Some(rest) = head.strip_prefix(b"*") else { return false };
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    digits > 0 && has_at(rest, digits, b"\r\n$")
}

#[cfg(test)]
mod tests {
    //! Goal: only a manifest is taken for one, whatever its file names.
    //! Method: a quoted name, and a table with the same words.

    use super::*;

    #[test]
    fn a_manifest_is_recognized_by_its_first_line() {
        assert!(is_aof_manifest(b"file \"my app.aof.1.base.rdb\" seq 1 type b\n"));
        assert!(!is_aof_manifest(b"file\treport.pdf\nseq\t12\ntype\tb\n"));
    }
}
