//! Copies the data of a running Redis or Valkey server into temporary RDB files, one per shard.
//!
//! `SYNC` gives a consistent snapshot, as a replica receives it. `scan` is the alternative for
//! servers that do not allow replication.

pub mod cluster;
pub mod connection;
pub mod info;
mod scan;
#[cfg(test)]
mod tests;
mod tls;
pub mod url;

use std::io::{self, BufRead, BufWriter, Read, Write};
use std::path::PathBuf;
use std::time::Duration;

use self::connection::SourceConnection;
use self::info::{SourceInfo, SourceReplication};
use self::url::RedisUrl;
use super::rdb::slots::HashSlots;
use super::rdb::{MARK_BYTES, RdbFile};
use crate::Progress;
use crate::context::Metered;
use crate::transfer::spool::temporary_file_error;

const REPLICA_WARNING: &str =
    "the server is a replica, so the copy lacks any writes that it has not received";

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

pub struct LiveCopy {
    pub files: Vec<RdbFile>,
    pub warning: Option<&'static str>,
}

/// Copies a server, or all shards of the cluster that it belongs to.
pub fn copy(source: &SourceServer, timeout: Duration, progress: &Progress) -> io::Result<LiveCopy> {
    let open = |url: &RedisUrl| SourceConnection::open(url, source.ca_file.as_deref(), timeout);
    let mut server = open(&source.url)?;
    let info = SourceInfo::read(&mut server)?;
    if !info.is_cluster {
        let file = copy_server(source, server, &info, None, progress)?;
        let warning = (info.replication != SourceReplication::Primary).then_some(REPLICA_WARNING);
        return Ok(LiveCopy { files: vec![file], warning });
    }
    drop(server);

    let shards = cluster::shards(&source.url, &open)?;
    let mut files = Vec::new();
    for shard in &shards {
        let file = open(&shard.url).and_then(|mut server| {
            let info = SourceInfo::read(&mut server)?;
            copy_server(source, server, &info, Some(&shard.slots), progress)
        });
        files.push(file.map_err(|error| cluster::at_node(&shard.url, &error))?);
    }
    // A key that has moved between two shards may be in neither of their copies.
    let cause = match cluster::shards(&source.url, &open) {
        Ok(after) if after == shards => return Ok(LiveCopy { files, warning: None }),
        Ok(_) => "a slot has moved or a primary has failed over; repeat the import".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(io::Error::other(format!("the cluster changed during the copy: {cause}")))
}

fn copy_server(
    source: &SourceServer,
    mut server: SourceConnection,
    info: &SourceInfo,
    slots: Option<&HashSlots>,
    progress: &Progress,
) -> io::Result<RdbFile> {
    let file = tempfile::tempfile().map_err(|error| temporary_file_error(&error))?;
    let mut out = BufWriter::new(Metered(&file, progress.clone()));
    match source.method {
        LiveCopyMethod::Replication => {
            // A replica that hides the state of its link still refuses `SYNC` without a primary.
            if info.replication != SourceReplication::Unknown {
                info.require_current()?;
            }
            replicate(&mut server, &mut out)?;
        }
        LiveCopyMethod::Scan => {
            info.require_current()?;
            let databases = source.url.database.map(|it| vec![it]);
            let databases = databases.or_else(|| info.databases.clone()).ok_or_else(|| {
                io::Error::other(
                    "the server does not list its databases; allow INFO for this user, or add a \
                     database to the URL, such as /0",
                )
            })?;
            scan::copy(&mut server, &databases, slots, &mut out)?;
            SourceInfo::read(&mut server)?.require_current()?;
        }
    }
    out.flush()?;
    drop(out);
    Ok(RdbFile { file, slots: slots.cloned() })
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
    if line.starts_with("-NOMASTERLINK") {
        return Err(info::disconnected_replica());
    }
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
