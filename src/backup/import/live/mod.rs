//! Copies the data of a running Redis or Valkey server into temporary RDB files, one per shard.
//!
//! `SYNC` gives a consistent snapshot, as a replica receives it. `scan` is the alternative for
//! servers that do not allow replication.

mod scan;
#[cfg(test)]
mod tests;

use std::io::{self, BufWriter, Write};
use std::time::Duration;

use super::rdb::RdbFile;
use crate::Progress;
use crate::context::Metered;
use crate::remote::connection::RedisConnection;
use crate::remote::info::{self, RedisInfo, RedisRole};
use crate::remote::slots::HashSlots;
use crate::remote::url::RedisUrl;
use crate::remote::{RedisServer, cluster, snapshot};
use crate::transfer::spool::{TemporaryFile, temporary_file_error};

const REPLICA_WARNING: &str =
    "the server is a replica, so the copy lacks any writes that it has not received";

const FUNCTIONS_WARNING: &str = "--scan omits the server's functions; load them with FUNCTION LOAD";

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LiveCopyMethod {
    Replication,
    Scan,
}

#[derive(Debug)]
pub struct LiveSource {
    pub server: RedisServer,
    pub method: LiveCopyMethod,
}

pub struct LiveCopy {
    pub files: Vec<RdbFile>,
    pub warnings: Vec<&'static str>,
}

/// Copies a server, or all shards of the cluster that it belongs to.
pub fn copy(source: &LiveSource, timeout: Duration, progress: &Progress) -> io::Result<LiveCopy> {
    let open = |url: &RedisUrl| source.server.open(url, timeout);
    let url = source.server.locate(timeout)?;
    let mut server = open(&url)?;
    let info = RedisInfo::read(&mut server)?;
    let omits_functions = info.has_functions && source.method == LiveCopyMethod::Scan;
    let mut warnings = Vec::from_iter(omits_functions.then_some(FUNCTIONS_WARNING));
    if !info.is_cluster {
        let file = copy_server(source, server, &info, None, progress)?;
        warnings.extend((info.replication != RedisRole::Primary).then_some(REPLICA_WARNING));
        return Ok(LiveCopy { files: vec![file], warnings });
    }
    drop(server);

    let shards = cluster::shards(&url, &open)?;
    let mut files = Vec::new();
    for shard in &shards {
        let file = open(&shard.url).and_then(|mut server| {
            let info = RedisInfo::read(&mut server)?;
            copy_server(source, server, &info, Some(&shard.slots), progress)
        });
        files.push(file.map_err(|error| cluster::at_node(&shard.url, &error))?);
    }
    // A key that has moved between two shards may be in neither of their copies.
    let cause = match cluster::shards(&url, &open) {
        Ok(after) if after == shards => return Ok(LiveCopy { files, warnings }),
        Ok(_) => "a slot has moved or a primary has failed over; repeat the import".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(io::Error::other(format!("the cluster changed during the copy: {cause}")))
}

fn copy_server(
    source: &LiveSource,
    mut server: RedisConnection,
    info: &RedisInfo,
    slots: Option<&HashSlots>,
    progress: &Progress,
) -> io::Result<RdbFile> {
    let file = tempfile::tempfile().map_err(|error| temporary_file_error(&error))?;
    let mut out = BufWriter::new(Metered(TemporaryFile(&file), progress.clone()));
    match source.method {
        LiveCopyMethod::Replication => {
            // A replica that hides the state of its link still refuses `SYNC` without a primary.
            if info.replication != RedisRole::Unknown {
                info.require_current()?;
            }
            replicate(&mut server, &mut out)?;
        }
        LiveCopyMethod::Scan => {
            info.require_current()?;
            let databases = source.server.url.database.map(|it| vec![it]);
            let databases = databases.or_else(|| info.databases.clone()).ok_or_else(|| {
                io::Error::other(
                    "the server does not list its databases; allow INFO for this user, or add a \
                     database to the URL, such as /0",
                )
            })?;
            scan::copy(&mut server, &databases, slots, info.clock, &mut out)?;
            RedisInfo::read(&mut server)?.require_current()?;
        }
    }
    out.flush()?;
    drop(out);
    Ok(RdbFile { file, slots: slots.cloned(), clock: info.clock })
}

fn replicate(server: &mut RedisConnection, out: &mut impl Write) -> io::Result<()> {
    snapshot::configure(server, ["rdb-only", "1"])?;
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
    snapshot::receive(server, &line, out)
}
