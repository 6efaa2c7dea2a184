//! Copies the data of a running Redis or Valkey server into a temporary RDB file.
//!
//! `SYNC` gives a consistent snapshot, as a replica receives it. `scan` is the alternative for
//! servers that do not allow replication.

mod connection;
mod scan;
#[cfg(test)]
mod tests;
mod tls;
pub mod url;

use std::fs::File;
use std::io::{self, BufRead, BufWriter, Read, Write};
use std::path::PathBuf;
use std::time::Duration;

use indicatif::ProgressBar;

use self::connection::SourceConnection;
use self::url::RedisUrl;
use crate::transfer::spool::temporary_file_error;

/// The length of the random mark that ends a snapshot of unknown size.
const MARK_BYTES: usize = 40;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LiveCopyMethod {
    Replication,
    Scan,
}

#[derive(Debug)]
pub struct SourceServer {
    pub url: RedisUrl,
    pub method: LiveCopyMethod,
    /// The CAs to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
}

pub fn copy(
    SourceServer { url, method, ca_file }: &SourceServer,
    timeout: Duration,
    progress: &ProgressBar,
) -> io::Result<File> {
    let file = tempfile::tempfile().map_err(|error| temporary_file_error(&error))?;
    let mut server = SourceConnection::open(url, ca_file.as_deref(), timeout)?;
    let mut out = BufWriter::new(progress.wrap_write(&file));
    match method {
        LiveCopyMethod::Replication => replicate(&mut server, &mut out)?,
        LiveCopyMethod::Scan => scan::copy(&mut server, url.database, &mut out)?,
    }
    out.flush()?;
    drop(out);
    Ok(file)
}

fn replicate(server: &mut SourceConnection, out: &mut impl Write) -> io::Result<()> {
    // A server may reject any of these. They select a snapshot that bypasses the server's disk, no
    // changes after it, and Valkey 9's format.
    for [name, value] in [["capa", "eof"], ["rdb-only", "1"], ["version", "9.0.0"]] {
        server.send(&[b"REPLCONF", name.as_bytes(), value.as_bytes()])?;
        server.line()?;
    }
    server.send(&[b"SYNC"])?;
    let line = server.line()?;
    if let Some(refusal) = line.strip_prefix('-') {
        return Err(io::Error::other(format!(
            "the server refused to send a snapshot ({refusal}); allow SYNC for this user, import \
             an RDB file, or copy the keys one by one with --scan"
        )));
    }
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

/// The server sends nothing after the mark, so it is at the end of a read.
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
