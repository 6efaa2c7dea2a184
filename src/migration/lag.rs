//! Waits until an importer has applied what the source has written.

use std::io;
use std::time::Duration;

use tandem_backup::text::counted;
use tandem_client::{Session, block_on};
use tandem_os::clock;
use tandem_protocol::keyspace::Keyspace;
use tandem_redis::follow::{FollowCheckpoint, FollowPhase, ShardPosition};

use crate::elapsed;
use crate::source::{ShardClient, StreamHead, has_same_slots};

pub const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Which stale keys `catch_up` waits for.
#[derive(Clone, Copy)]
pub enum StaleKeys {
    /// Those of the writes before the call. A busy source keeps causing new ones (rule 69).
    Earlier,
    All,
}

/// Returns the first checkpoint that includes all writes before the call and has none of the
/// `awaited` stale keys, or that has ended.
pub fn catch_up(
    session: &Session,
    keyspace: Keyspace,
    shards: &mut [ShardClient],
    awaited: StaleKeys,
    timeout: Duration,
) -> io::Result<FollowCheckpoint> {
    let started = clock::now();
    let heads = shards.iter_mut().map(ShardClient::head).collect::<io::Result<Vec<_>>>()?;
    let primaries = Vec::from_iter(shards.iter().map(|shard| shard.primary.clone()));
    let mut cause = "no time is left".to_owned();
    // The first checkpoint that was seen to include the writes.
    let mut reached = None;
    while let Some(left) = timeout.checked_sub(elapsed(started)) {
        cause = match block_on(FollowCheckpoint::read(&session.with_timeout(left), keyspace)) {
            // The last read has had almost no time.
            Err(_) if left < timeout / 10 => break,
            Err(error) => error,
            Ok(None) => return Err(io::Error::other("no import follows the source")),
            Ok(Some(checkpoint)) => match &checkpoint.phase {
                FollowPhase::CutOver(_) | FollowPhase::Reopened(_) => return Ok(checkpoint),
                FollowPhase::Loading => "the import is loading a snapshot".to_owned(),
                FollowPhase::Streaming(positions) if !has_same_slots(&primaries, positions) => {
                    "the import follows other shards".to_owned()
                }
                FollowPhase::Streaming(positions) => match missing_bytes(&heads, positions) {
                    None => format!(
                        "the import follows another server ({}), or the source has restarted or \
                         failed over: see the importer's output",
                        checkpoint.scope.source
                    ),
                    Some(0) => {
                        let reached = reached.get_or_insert_with(|| checkpoint.clone());
                        let is_repaired = match awaited {
                            StaleKeys::Earlier => checkpoint.has_repaired(reached),
                            StaleKeys::All => checkpoint.stale_keys == 0,
                        };
                        if is_repaired {
                            return Ok(checkpoint);
                        }
                        format!("the import has {}", counted(checkpoint.stale_keys, "stale key"))
                    }
                    Some(bytes) => format!("the import is {bytes} bytes behind, or is not running"),
                },
            },
        };
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, cause))
}

/// Returns none if an offset belongs to another history.
fn missing_bytes(heads: &[StreamHead], positions: &[ShardPosition]) -> Option<u64> {
    let missing = |(head, position): (&StreamHead, &ShardPosition)| {
        (head.replication_id == position.replication_id)
            .then(|| head.offset.saturating_sub(position.applied.offset))
    };
    heads.iter().zip(positions).map(missing).sum()
}
