//! Assembles an RDB file from `SCAN`, `PTTL` and `DUMP`. Each key is read at a different time.
//!
//! The result of `DUMP` is the type and the value of an RDB record, followed by a footer.

use std::io::{self, Read, Seek, SeekFrom, Write};

use super::connection::{SourceConnection, closed, unexpected_reply};
use crate::backup::now_ms;
use crate::import::rdb::{OPCODE_END, OPCODE_EXPIRY_MS, OPCODE_SELECT};

/// The RDB version and a checksum.
const FOOTER_BYTES: usize = 10;

/// Valkey's own RDB versions start here.
const VALKEY_VERSION_MIN: u16 = 80;

/// The keys whose requests are in flight together.
const PIPELINE_KEYS_MAX: usize = 64;

pub fn copy(
    server: &mut SourceConnection,
    database: Option<u64>,
    out: &mut (impl Write + Seek),
) -> io::Result<()> {
    out.write_all(b"REDIS0009")?;
    let mut version = 0;
    for database in database.map_or_else(|| databases(server), |it| Ok(vec![it]))? {
        // A server in cluster mode rejects SELECT.
        if database > 0 {
            server.send(&[b"SELECT", database.to_string().as_bytes()])?;
            server.reply('+')?;
        }
        out.write_all(&[OPCODE_SELECT])?;
        write_length(out, database)?;
        version = version.max(copy_database(server, out)?);
    }
    // A checksum of zero is not verified.
    out.write_all(&[OPCODE_END, 0, 0, 0, 0, 0, 0, 0, 0])?;
    if version >= VALKEY_VERSION_MIN {
        out.seek(SeekFrom::Start(0))?;
        out.write_all(b"VALKEY080")?;
    }
    Ok(())
}

/// The databases that have keys, in ascending order.
fn databases(server: &mut SourceConnection) -> io::Result<Vec<u64>> {
    server.send(&[b"INFO", b"keyspace"])?;
    let report = server.string()?;
    let number = |line: &str| line.strip_prefix("db")?.split_once(':')?.0.parse().ok();
    Ok(String::from_utf8_lossy(&report).lines().filter_map(number).collect())
}

/// Returns the highest RDB version among the values.
fn copy_database(server: &mut SourceConnection, out: &mut impl Write) -> io::Result<u16> {
    let (mut cursor, mut version) = (b"0".to_vec(), 0);
    loop {
        server.send(&[b"SCAN", &cursor, b"COUNT", b"256"])?;
        server.number('*')?;
        cursor = server.string()?;
        let keys = (0..server.number('*')?).map(|_| server.string());
        for keys in keys.collect::<io::Result<Vec<_>>>()?.chunks(PIPELINE_KEYS_MAX) {
            for key in keys {
                server.send(&[b"PTTL", key])?;
                server.send(&[b"DUMP", key])?;
            }
            for key in keys {
                version = version.max(copy_key(server, key, out)?.unwrap_or(0));
            }
        }
        if cursor == b"0" {
            return Ok(version);
        }
    }
}

/// Reads the replies for one key. Returns its RDB version, or `None` if the key has been deleted.
fn copy_key(
    server: &mut SourceConnection,
    key: &[u8],
    out: &mut impl Write,
) -> io::Result<Option<u16>> {
    let ttl_ms = server.number(':')?;
    let Ok(length) = u64::try_from(server.number('$')?) else { return Ok(None) };
    let value_bytes = length.checked_sub(1 + FOOTER_BYTES as u64).ok_or_else(unexpected_reply)?;
    // -1 is no TTL. After -2 the key was created between the two replies, and its TTL is unknown.
    if ttl_ms != -1 {
        out.write_all(&[OPCODE_EXPIRY_MS])?;
        // The format's times are signed.
        let deadline = now_ms().saturating_add_signed(ttl_ms).min(i64::MAX.unsigned_abs());
        out.write_all(&deadline.to_le_bytes())?;
    }
    let (mut number, mut footer) = ([0], [0; FOOTER_BYTES + 2]);
    server.input().read_exact(&mut number)?;
    out.write_all(&number)?;
    write_length(out, key.len() as u64)?;
    out.write_all(key)?;
    if io::copy(&mut server.input().take(value_bytes), out)? < value_bytes {
        return Err(closed());
    }
    server.input().read_exact(&mut footer)?;
    Ok(Some(u16::from_le_bytes([footer[0], footer[1]])))
}

fn write_length(out: &mut impl Write, length: u64) -> io::Result<()> {
    out.write_all(&[0x81])?;
    out.write_all(&length.to_be_bytes())
}
