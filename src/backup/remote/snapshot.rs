//! Receives a snapshot, as a replica does.

use std::io::{self, BufRead, Read, Write};

use tandem_rdb::reader::MARK_BYTES;

use super::connection::{self, RedisConnection};

/// Selects a snapshot that bypasses the server's disk, and Valkey 9's format. A server may reject
/// any option.
pub fn configure(server: &mut RedisConnection, option: [&str; 2]) -> io::Result<()> {
    for [name, value] in [["capa", "eof"], option, ["version", "9.0.0"]] {
        server.send(&[b"REPLCONF", name.as_bytes(), value.as_bytes()])?;
        server.line()?;
    }
    Ok(())
}

/// Copies the snapshot whose first line is `line`.
pub fn receive(server: &mut RedisConnection, line: &str, out: &mut impl Write) -> io::Result<()> {
    if let Some(mark) = line.strip_prefix("$EOF:").filter(|it| it.len() == MARK_BYTES) {
        return copy_until_mark(server.input(), mark.as_bytes(), out);
    }
    let length = line.strip_prefix('$').and_then(|it| it.parse().ok());
    let length = length.ok_or_else(connection::unexpected_reply)?;
    if io::copy(&mut server.input().take(length), out)? < length {
        return Err(connection::closed());
    }
    Ok(())
}

/// The server sends nothing after the mark until it is acknowledged, so the mark is
/// at the end of a read.
fn copy_until_mark(from: &mut impl BufRead, mark: &[u8], out: &mut impl Write) -> io::Result<()> {
    let mut held = Vec::new();
    loop {
        let received = from.fill_buf()?;
        if received.is_empty() {
            return Err(connection::closed());
        }
        held.extend_from_slice(received);
        let count = received.len();
        from.consume(count);
        let data_bytes = held.len().saturating_sub(mark.len());
        out.write_all(&held[..data_bytes])?;
        held.drain(..data_bytes);
        if held == mark {
            return Ok(());
        }
    }
}
