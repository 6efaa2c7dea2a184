//! Assembles an RDB file from `SCAN`, `PTTL` and `DUMP`. Each key is read at a different time.
//!
//! The result of `DUMP` is the type and the value of an RDB record, followed by a footer.

use std::io::{self, Read, Seek, SeekFrom, Write};

use tandem_rdb::reader::VALKEY_VERSION_MIN;
use tandem_rdb::writer::{write_length, write_string};

use crate::import::rdb::{
    AUX_UNKNOWN_TYPE, OPCODE_AUX, OPCODE_END, OPCODE_EXPIRY_MS, OPCODE_SELECT, is_known_type,
};
use crate::now_ms;
use crate::remote::clock::ServerClock;
use crate::remote::connection::{RedisConnection, closed, unexpected_reply};
use crate::remote::slots::HashSlots;

/// The RDB version and a checksum.
const FOOTER_BYTES: usize = 10;

/// The keys whose requests are in flight together.
const PIPELINE_KEYS_MAX: usize = 64;

/// The expiry times of keys refer to the server's `clock`, as those of fields do in a `DUMP`.
pub fn copy(
    server: &mut RedisConnection,
    databases: &[u64],
    slots: Option<&HashSlots>,
    clock: ServerClock,
    out: &mut (impl Write + Seek),
) -> io::Result<()> {
    out.write_all(b"REDIS0009")?;
    let mut version = 0;
    for &database in databases {
        // A server in cluster mode rejects SELECT.
        if database > 0 {
            server.send(&[b"SELECT", database.to_string().as_bytes()])?;
            server.reply('+')?;
        }
        out.write_all(&[OPCODE_SELECT])?;
        write_length(out, database)?;
        version = version.max(copy_database(server, slots, clock, out)?);
    }
    // A checksum of zero is not verified.
    out.write_all(&[OPCODE_END, 0, 0, 0, 0, 0, 0, 0, 0])?;
    if version >= VALKEY_VERSION_MIN {
        out.seek(SeekFrom::Start(0))?;
        out.write_all(b"VALKEY080")?;
    }
    Ok(())
}

/// Returns the highest RDB version among the values.
fn copy_database(
    server: &mut RedisConnection,
    slots: Option<&HashSlots>,
    clock: ServerClock,
    out: &mut impl Write,
) -> io::Result<u16> {
    let (mut cursor, mut version) = (b"0".to_vec(), 0);
    loop {
        let mut keys;
        (cursor, keys) = server.scan(&cursor)?;
        // A node lists leftover keys of other nodes' slots, but refuses to read them.
        keys.retain(|key| slots.is_none_or(|it| it.has_key(key)));
        for keys in keys.chunks(PIPELINE_KEYS_MAX) {
            for key in keys {
                server.send(&[b"PTTL", key])?;
                server.send(&[b"DUMP", key])?;
            }
            for key in keys {
                version = version.max(copy_key(server, key, clock, out)?.unwrap_or(0));
            }
        }
        if cursor == b"0" {
            return Ok(version);
        }
    }
}

/// Reads the replies for one key. Returns its RDB version, or `None` if it has no record.
fn copy_key(
    server: &mut RedisConnection,
    key: &[u8],
    clock: ServerClock,
    out: &mut impl Write,
) -> io::Result<Option<u16>> {
    let ttl_ms = server.number(':')?;
    let Ok(length) = u64::try_from(server.number('$')?) else { return Ok(None) };
    let value_bytes = length.checked_sub(1 + FOOTER_BYTES as u64).ok_or_else(unexpected_reply)?;
    let (mut number, mut footer) = ([0], [0; FOOTER_BYTES + 2]);
    server.input().read_exact(&mut number)?;
    // Only here is the length of such a value known, so the file gets just the key's name.
    if !is_known_type(number[0]) {
        io::copy(&mut server.input().take(value_bytes), &mut io::sink())?;
        server.input().read_exact(&mut footer)?;
        out.write_all(&[OPCODE_AUX])?;
        write_string(out, AUX_UNKNOWN_TYPE)?;
        return write_string(out, key).map(|()| None);
    }
    // -1 is no TTL. After -2 the key was created between the two replies, and its TTL is unknown.
    if ttl_ms != -1 {
        out.write_all(&[OPCODE_EXPIRY_MS])?;
        let server_ms = now_ms().saturating_add_signed(clock.ahead_ms());
        // The format's times are signed.
        let deadline = server_ms.saturating_add_signed(ttl_ms).min(i64::MAX.unsigned_abs());
        out.write_all(&deadline.to_le_bytes())?;
    }
    out.write_all(&number)?;
    write_string(out, key)?;
    if io::copy(&mut server.input().take(value_bytes), out)? < value_bytes {
        return Err(closed());
    }
    server.input().read_exact(&mut footer)?;
    Ok(Some(u16::from_le_bytes([footer[0], footer[1]])))
}
