//! The wording of the obstacles of repairs and moves (rule 81). Commands are enclosed in backticks.

use serde_json::{Value, json};
use tandem_protocol::message::{BlockedKeySets, Obstacle, Overview};
use tandem_protocol::types::KeySet;

/// What the key sets wait for, and how to remove that obstacle.
#[must_use]
pub fn describe(BlockedKeySets { obstacle, sets }: &BlockedKeySets) -> (String, String) {
    let (cause, remedy) = match *obstacle {
        Obstacle::Lost => (
            "no current replica is left".to_owned(),
            "Start a server that has a replica, or run `tandem admin recover`.".to_owned(),
        ),
        Obstacle::Restoring { server } => (
            format!("server {} is restoring a stale replica", server.0),
            format!(
                "Do not restart server {}, and free space there if it is full. Wait until `tandem \
                 status` lists the replica.",
                server.0
            ),
        ),
        Obstacle::MetaserverDiskFull => (
            "the metaserver cannot write its state".to_owned(),
            "Free space for the metaserver.".to_owned(),
        ),
        Obstacle::MembersDown { primary } => (
            "the metaserver reaches no server with a current replica".to_owned(),
            format!("Start server {} or another replica, or check their network.", primary.0),
        ),
        Obstacle::NotOpen { primary } => (
            format!("the primary on server {} does not serve requests", primary.0),
            format!("Check the log and the disk of server {}.", primary.0),
        ),
        Obstacle::ServerDown { server } => (
            format!("the metaserver does not reach server {}", server.0),
            format!("Start server {}, check its network, or add a server.", server.0),
        ),
        Obstacle::ServerFull { server } => (
            format!(
                "server {} has no space for a replica, and no other server has taken it",
                server.0
            ),
            format!(
                "Free or add space on server {0}, delete keys, or add a server. If replicas are on \
                 all servers, run `tandem admin drain {0}` instead of adding one.",
                server.0
            ),
        ),
        Obstacle::CopyStalled { from, to } => {
            let (from, to) = (from.0, to.0);
            (
                format!("the copy from server {from} to server {to} makes no progress"),
                format!(
                    "Check that servers {from} and {to} reach each other over UDP, and that their \
                     disks respond. Otherwise add a server."
                ),
            )
        }
        Obstacle::NoReceiver => (
            "every running server is short of space, drained or already a replica".to_owned(),
            "Start or add a server, undrain one, or free space. Do not kill an in-memory server \
             that is stopping: it may have the only replica."
                .to_owned(),
        ),
        Obstacle::HandoverStalled { from, to } => (
            format!("server {} does not hand over to server {}", from.0, to.0),
            format!("Check the logs of both servers, or restart server {}.", from.0),
        ),
    };
    let count = sets.len();
    let subject = if count == 1 { "key set is" } else { "key sets are" };
    (format!("{count} {subject} blocked: {cause}."), remedy)
}

/// The obstacles that the status does not already show as a loss, a full metaserver or a server
/// that is down.
pub fn unexplained(overview: &Overview) -> impl Iterator<Item = &BlockedKeySets> {
    overview.obstacles.iter().filter(|blocked| match blocked.obstacle {
        Obstacle::Lost
        | Obstacle::MetaserverDiskFull
        | Obstacle::MembersDown { .. }
        | Obstacle::ServerDown { .. } => false,
        Obstacle::NotOpen { .. }
        | Obstacle::ServerFull { .. }
        | Obstacle::CopyStalled { .. }
        | Obstacle::NoReceiver
        | Obstacle::HandoverStalled { .. }
        | Obstacle::Restoring { .. } => true,
    })
}

/// The lost key sets of which a server is restoring a stale replica.
#[must_use]
pub fn restoring(overview: &Overview) -> Vec<KeySet> {
    let blocked = overview.obstacles.iter();
    let restoring = blocked.filter(|it| matches!(it.obstacle, Obstacle::Restoring { .. }));
    restoring.flat_map(|it| it.sets.iter().copied()).collect()
}

/// Whether the repair of `set` has an obstacle, and so must not be shown as in progress.
#[must_use]
pub fn is_blocked(overview: &Overview, set: KeySet) -> bool {
    overview.obstacles.iter().any(|blocked| {
        // A key set that misses one server may still be copied to another.
        !matches!(blocked.obstacle, Obstacle::ServerDown { .. } | Obstacle::NoReceiver)
            && blocked.sets.binary_search(&set).is_ok()
    })
}

pub(super) fn json(blocked: &BlockedKeySets) -> Value {
    let (summary, remedy) = describe(blocked);
    json!({
        "obstacle": blocked.obstacle.name(),
        "servers": blocked.obstacle.servers().iter().map(|id| id.0).collect::<Vec<u16>>(),
        "sets": blocked.sets.iter().map(|set| set.0).collect::<Vec<u16>>(),
        "summary": summary,
        "remedy": remedy,
    })
}
