//! The handshake of a replica: `PSYNC`, from an offset or with a new snapshot.

use std::fs::File;
use std::io::{self, BufWriter, Write};

use tandem_backup::remote::connection::{RedisConnection, unexpected_reply};
use tandem_backup::remote::info::{InfoReport, RedisInfo};
use tandem_backup::remote::snapshot;
use tandem_backup::{Metered, Progress};
use tandem_rdb::spool::{TemporaryFile, temporary_file_error};

use crate::source::StreamHead;

/// Why a server cannot continue a stream.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Discontinuity {
    Unrelated,
    Diverged,
    BacklogGone,
}

impl Discontinuity {
    pub fn cause(self) -> &'static str {
        match self {
            Discontinuity::Unrelated => {
                "the source has restarted, was replaced, or has freed its backlog (see \
                 repl-backlog-ttl)"
            }
            Discontinuity::Diverged => "the source has lost writes in a failover or a restart",
            Discontinuity::BacklogGone => {
                "the source's backlog no longer has the next write (see repl-backlog-size)"
            }
        }
    }

    /// Whether Tandem may have writes that the server lacks.
    pub fn may_lose_data(self) -> bool {
        match self {
            Discontinuity::Unrelated | Discontinuity::Diverged => true,
            Discontinuity::BacklogGone => false,
        }
    }

    /// Predicts the reply to `PSYNC`, because a refusal would start a snapshot at once.
    pub fn of(report: &InfoReport, from: &StreamHead) -> Option<Discontinuity> {
        let (next, id) = (from.offset + 1, Some(&from.replication_id[..]));
        if report.field("master_replid") != id {
            if report.field("master_replid2") != id {
                return Some(Discontinuity::Unrelated);
            }
            if report.number("second_repl_offset").is_none_or(|end| next > end) {
                return Some(Discontinuity::Diverged);
            }
        }
        // A server keeps its replication ID if its virtual machine is restored from a snapshot.
        if report.number("master_repl_offset").is_some_and(|end| from.offset > end) {
            return Some(Discontinuity::Diverged);
        }
        let has_next = report.number("repl_backlog_active") == Some(1)
            && report.number("repl_backlog_first_byte_offset").is_some_and(|first| first <= next);
        (!has_next).then_some(Discontinuity::BacklogGone)
    }
}

/// The `INFO` of a primary. One that is still loading its data does not know its history yet.
pub fn read_history(connection: &mut RedisConnection) -> io::Result<InfoReport> {
    let report = InfoReport::read(connection, "default")?;
    RedisInfo::from_report(&report)?;
    StreamHead::of(&report)?;
    Ok(report)
}

/// Returns why the snapshots of these primaries may lack the writes up to one of `origins`. Slots
/// may have moved, so any primary may continue an origin.
pub fn find_loss(reports: &[InfoReport], origins: &[StreamHead]) -> Option<Discontinuity> {
    origins.iter().find_map(|origin| {
        let mut loss = Discontinuity::Unrelated;
        for report in reports {
            if Discontinuity::of(report, origin).filter(|it| it.may_lose_data())?
                == Discontinuity::Diverged
            {
                loss = Discontinuity::Diverged;
            }
        }
        Some(loss)
    })
}

/// Continues the stream after `from`, and returns the server's replication ID.
pub fn resume(
    connection: &mut RedisConnection,
    from: &StreamHead,
) -> io::Result<Result<String, Discontinuity>> {
    let report = read_history(connection)?;
    if let Some(discontinuity) = Discontinuity::of(&report, from) {
        return Ok(Err(discontinuity));
    }
    let reply = request(connection, &from.replication_id, &(from.offset + 1).to_string())?;
    match Vec::from_iter(reply.split(' '))[..] {
        ["+CONTINUE", id] => Ok(Ok(id.to_owned())),
        ["+CONTINUE"] => Ok(Ok(from.replication_id.clone())),
        ["+FULLRESYNC", ..] => Ok(Err(Discontinuity::BacklogGone)),
        _ => Err(unexpected_reply()),
    }
}

/// Saves a new snapshot. The stream continues after the returned offset.
pub fn start(
    connection: &mut RedisConnection,
    progress: Progress,
) -> io::Result<(File, StreamHead)> {
    let reply = request(connection, "?", "-1")?;
    let ["+FULLRESYNC", id, offset] = Vec::from_iter(reply.split(' '))[..] else {
        return Err(unexpected_reply());
    };
    let offset = offset.parse::<i64>().ok().and_then(|offset| offset.try_into().ok());
    let head =
        StreamHead { replication_id: id.to_owned(), offset: offset.ok_or_else(unexpected_reply)? };
    let file = tempfile::tempfile().map_err(|error| temporary_file_error(&error))?;
    let mut out = BufWriter::new(Metered(TemporaryFile(&file), progress));
    let line = connection.line()?;
    snapshot::receive(connection, &line, &mut out)?;
    out.flush()?;
    drop(out);
    Ok((file, head))
}

fn request(connection: &mut RedisConnection, id: &str, offset: &str) -> io::Result<String> {
    snapshot::configure(connection, ["capa", "psync2"])?;
    connection.send(&[b"PSYNC", id.as_bytes(), offset.as_bytes()])?;
    let reply = connection.line()?;
    match reply.strip_prefix('-') {
        None => Ok(reply),
        Some(refusal) => Err(io::Error::other(format!(
            "the server refused PSYNC ({refusal}); allow PSYNC and REPLCONF for this user. If a \
             managed service forbids them, ask its provider to enable them, or stop the \
             applications and import with --scan instead of --follow"
        ))),
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the prediction has the boundaries of Redis's own decision.
    //! Method: a primary that was promoted after offset 199, with a backlog from offset 101.

    use super::Discontinuity::{BacklogGone, Diverged, Unrelated};
    use super::*;

    #[test]
    fn a_stream_continues_only_within_its_history_and_the_backlog() {
        let report = InfoReport(
            "master_replid:new\nmaster_replid2:old\nsecond_repl_offset:200\n\
             master_repl_offset:300\n\
             repl_backlog_active:1\nrepl_backlog_first_byte_offset:101\n"
                .to_owned(),
        );
        for (id, offset, expected) in [
            ("new", 300, None),
            ("new", 301, Some(Diverged)),
            ("new", 100, None),
            ("new", 99, Some(BacklogGone)),
            ("old", 199, None),
            ("old", 200, Some(Diverged)),
            ("other", 150, Some(Unrelated)),
        ] {
            let from = StreamHead { replication_id: id.to_owned(), offset };
            assert_eq!(Discontinuity::of(&report, &from), expected, "{id} {offset}");
            let shards = ["master_replid:third", &report.0].map(|it| InfoReport(it.to_owned()));
            assert_eq!(find_loss(&shards, &[from]), expected.filter(|it| *it != BacklogGone));
        }
    }
}
