//! Asks a server what it is, and refuses servers that do not have current data.

use std::io;

use tandem_os::clock;

use super::clock::ServerClock;
use super::connection::RedisConnection;

/// A server whose data can be copied, or any node of a Redis Cluster.
pub struct RedisInfo {
    pub is_cluster: bool,
    pub replication: RedisRole,
    /// The databases that have keys, in ascending order. `None` if the server does not list them.
    pub databases: Option<Vec<u64>>,
    /// False if the server does not report its function libraries.
    pub has_functions: bool,
    /// Only `read` knows the latency of the report, and sets this.
    pub clock: ServerClock,
}

#[derive(Clone, Copy, Eq, PartialEq)]
pub enum RedisRole {
    Primary,
    Connected,
    /// A replica that has lost its primary, or has not completed its synchronization.
    Disconnected,
    /// A replica that does not report the state of its link.
    Unknown,
}

/// The text of `INFO`.
pub struct InfoReport(pub String);

impl InfoReport {
    pub fn read(server: &mut RedisConnection, section: &str) -> io::Result<InfoReport> {
        server.call(&format!("INFO {section}")).map(|report| InfoReport(report.concat()))
    }

    pub fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.lines().filter_map(|line| line.split_once(':'))
    }

    pub fn field(&self, name: &str) -> Option<&str> {
        self.fields().find(|(known, _)| *known == name).map(|(_, value)| value)
    }

    pub fn number(&self, name: &str) -> Option<u64> {
        self.field(name)?.parse().ok()
    }

    /// The databases that have keys, in ascending order.
    pub fn databases(&self) -> Vec<u64> {
        self.fields().filter_map(|(name, _)| name.strip_prefix("db")?.parse().ok()).collect()
    }
}

impl RedisInfo {
    pub fn read(server: &mut RedisConnection) -> io::Result<RedisInfo> {
        let asked = clock::now();
        let refusal = match server.request(&[b"INFO"])?.map(|it| InfoReport(it.concat())) {
            Ok(report) => {
                let clock = ServerClock::of(&report, asked);
                return Ok(RedisInfo { clock, ..RedisInfo::from_report(&report)? });
            }
            Err(refusal) => refusal,
        };
        // `INFO` is in the ACL category `@dangerous`, whereas every user may send `HELLO`.
        let fields = server.request(&[b"HELLO", b"2"])?.unwrap_or_default();
        let field = |name: &str| fields.windows(2).find(|it| it[0] == name).map(|it| &it[1][..]);
        let replication = match field("role") {
            _ if field("mode") == Some("sentinel") => return Err(sentinel(&[])),
            Some("master") => RedisRole::Primary,
            Some(_) => RedisRole::Unknown,
            None => {
                return Err(io::Error::other(format!(
                    "the server does not report whether it has all of the data ({refusal}); allow \
                     INFO for this user, or import an RDB file"
                )));
            }
        };
        let is_cluster = field("mode") == Some("cluster");
        let clock = ServerClock::default();
        Ok(RedisInfo { is_cluster, replication, databases: None, has_functions: false, clock })
    }

    pub fn from_report(report: &InfoReport) -> io::Result<RedisInfo> {
        let field = |name| report.field(name);
        // Valkey 8 has renamed this field.
        let mode = field("redis_mode").or_else(|| field("server_mode"));
        if mode == Some("sentinel") {
            let parts = report.fields().flat_map(|(_, value)| value.split(','));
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
            (Some("slave" | "replica"), Some("up")) => RedisRole::Connected,
            (Some("slave" | "replica"), _) => RedisRole::Disconnected,
            _ => RedisRole::Primary,
        };
        Ok(RedisInfo {
            is_cluster: mode == Some("cluster") || field("cluster_enabled") == Some("1"),
            replication,
            databases: report.0.contains("# Keyspace").then(|| report.databases()),
            has_functions: report.number("number_of_libraries").is_some_and(|count| count > 0),
            clock: ServerClock::default(),
        })
    }

    /// Fails unless the server is known to be a primary, or a replica that follows its primary.
    pub fn require_current(&self) -> io::Result<()> {
        match self.replication {
            RedisRole::Primary | RedisRole::Connected => Ok(()),
            RedisRole::Disconnected => Err(disconnected_replica()),
            RedisRole::Unknown => Err(io::Error::other(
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
        "the server is a Sentinel, which has no data; use the primary that it monitors \
         ({addresses}), or redis+sentinel://HOST:PORT/SERVICE"
    ))
}
