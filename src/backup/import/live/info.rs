//! Asks a server what it is, and refuses servers that do not have current data.

use std::io;

use super::connection::SourceConnection;

/// A server whose data can be copied, or any node of a Redis Cluster.
pub struct SourceInfo {
    pub is_cluster: bool,
    pub replication: SourceReplication,
    /// The databases that have keys, in ascending order. `None` if the server does not list them.
    pub databases: Option<Vec<u64>>,
}

#[derive(Clone, Copy, Eq, PartialEq)]
pub enum SourceReplication {
    Primary,
    Connected,
    /// A replica that has lost its primary, or has not completed its synchronization.
    Disconnected,
    /// A replica that does not report the state of its link.
    Unknown,
}

impl SourceInfo {
    pub fn read(server: &mut SourceConnection) -> io::Result<SourceInfo> {
        let refusal = match server.request(&[b"INFO"])? {
            Ok(report) => return SourceInfo::from_report(&report.concat()),
            Err(refusal) => refusal,
        };
        // `INFO` is in the ACL category `@dangerous`, whereas every user may send `HELLO`.
        let fields = server.request(&[b"HELLO", b"2"])?.unwrap_or_default();
        let field = |name: &str| fields.windows(2).find(|it| it[0] == name).map(|it| &it[1][..]);
        let replication = match field("role") {
            _ if field("mode") == Some("sentinel") => return Err(sentinel(&[])),
            Some("master") => SourceReplication::Primary,
            Some(_) => SourceReplication::Unknown,
            None => {
                return Err(io::Error::other(format!(
                    "the server does not report whether it has all of the data ({refusal}); allow \
                     INFO for this user, or import an RDB file"
                )));
            }
        };
        let is_cluster = field("mode") == Some("cluster");
        Ok(SourceInfo { is_cluster, replication, databases: None })
    }

    fn from_report(report: &str) -> io::Result<SourceInfo> {
        let fields = || report.lines().filter_map(|line| line.split_once(':'));
        let field = |name: &str| fields().find(|it| it.0 == name).map(|it| it.1);
        // Valkey 8 has renamed this field.
        let mode = field("redis_mode").or_else(|| field("server_mode"));
        if mode == Some("sentinel") {
            let parts = fields().flat_map(|(_, value)| value.split(','));
            return Err(sentinel(&Vec::from_iter(
                parts.filter_map(|it| it.strip_prefix("address=")),
            )));
        }
        if field("loading") == Some("1") {
            return Err(io::Error::other(
                "the server is still loading its data; repeat the import when it has finished",
            ));
        }
        let replication = match (field("role"), field("master_link_status")) {
            (Some("slave" | "replica"), Some("up")) => SourceReplication::Connected,
            (Some("slave" | "replica"), _) => SourceReplication::Disconnected,
            _ => SourceReplication::Primary,
        };
        let numbers = fields().filter_map(|(name, _)| name.strip_prefix("db")?.parse().ok());
        Ok(SourceInfo {
            is_cluster: mode == Some("cluster") || field("cluster_enabled") == Some("1"),
            replication,
            databases: report.contains("# Keyspace").then(|| numbers.collect()),
        })
    }

    /// Fails unless the server is known to be a primary, or a replica that follows its primary.
    pub fn require_current(&self) -> io::Result<()> {
        match self.replication {
            SourceReplication::Primary | SourceReplication::Connected => Ok(()),
            SourceReplication::Disconnected => Err(disconnected_replica()),
            SourceReplication::Unknown => Err(io::Error::other(
                "the server is a replica, whose data may be stale or missing; import from its \
                 primary, or allow INFO for this user",
            )),
        }
    }
}

pub fn disconnected_replica() -> io::Error {
    io::Error::other(
        "the server is a replica that is not synchronized with its primary, so its data is stale \
         or missing; import from the primary, or, if the primary is lost, promote the replica \
         with REPLICAOF NO ONE",
    )
}

fn sentinel(primaries: &[&str]) -> io::Error {
    let addresses = match primaries {
        [] => "see SENTINEL MASTERS".to_owned(),
        _ => primaries.join(", "),
    };
    io::Error::other(format!(
        "the server is a Sentinel, which has no data; import from the primary that it monitors \
         ({addresses})"
    ))
}
