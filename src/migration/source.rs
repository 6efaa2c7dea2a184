//! Finds the current primaries of the source: one server, or one for each shard of a cluster.
//!
//! Behind NAT or a tunnel, an address that a server reports may lead to an unrelated server. So the
//! server that responds there must prove its identity.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use tandem_backup::remote::cluster::ListedNode;
use tandem_backup::remote::connection::{RedisConnection, unexpected_reply};
use tandem_backup::remote::info::{InfoReport, RedisInfo, RedisRole};
use tandem_backup::remote::slots::HashSlots;
use tandem_backup::remote::url::RedisUrl;
use tandem_backup::remote::{RedisServer, cluster};
use tandem_protocol::database::Database;
use tandem_protocol::keyspace::Keyspace;
use tandem_redis::follow::{FollowScope, ShardPosition};

/// The size of the keys whose payloads are in flight, unless one is larger.
const PIPELINE_BYTES_MAX: u64 = 1 << 20;

/// The assumed size of a key, if the server refuses `MEMORY USAGE`.
const UNKNOWN_KEY_BYTES: u64 = 128 << 10;

/// The limit on a chain of replicas, which may be a cycle.
const REPLICA_CHAIN_MAX: usize = 8;

#[derive(Clone)]
pub struct Source {
    pub server: RedisServer,
    pub timeout: Duration,
    /// The nodes of a cluster at the last lookup, which are asked if the URL's node has failed.
    pub nodes: Vec<ListedNode>,
}

#[derive(Clone, Eq, PartialEq)]
pub struct SourcePrimary {
    pub url: RedisUrl,
    pub slots: Option<HashSlots>,
}

/// A connection to a primary.
pub struct ShardClient {
    pub primary: SourcePrimary,
    pub connection: RedisConnection,
    selected: Database,
}

/// How far a primary has written its replication stream.
#[derive(Clone)]
pub struct StreamHead {
    pub replication_id: String,
    pub offset: u64,
}

impl Source {
    pub fn new(server: &RedisServer, timeout: Duration) -> Source {
        Source { server: server.clone(), timeout, nodes: Vec::new() }
    }

    pub fn scope(&self, keyspace: Keyspace) -> FollowScope {
        let url = &self.server.url;
        FollowScope {
            source: url.to_string(),
            database: url.database.and_then(|it| keyspace.numbered(it)),
            keyspace,
        }
    }

    pub fn open(&self, url: &RedisUrl) -> io::Result<RedisConnection> {
        self.server.open(url, self.timeout).map_err(|error| at(url, &error))
    }

    /// The primaries, in the order of their slots.
    pub fn primaries(&mut self) -> io::Result<Vec<SourcePrimary>> {
        self.primaries_from_any(&self.server.locate(self.timeout)?)
    }

    /// Like `primaries`, for a caller that compares them with primaries or streams that it knows.
    pub fn unconfirmed_primaries(&mut self) -> io::Result<Vec<SourcePrimary>> {
        self.primaries_from_any(&self.server.locate_unconfirmed(self.timeout)?)
    }

    fn primaries_from_any(&mut self, seed: &RedisUrl) -> io::Result<Vec<SourcePrimary>> {
        let mut found = self.primaries_from(seed);
        for node in self.nodes.clone() {
            found = found.or_else(|error| {
                let confirmed = self.open(&node.url).and_then(|mut it| node.confirm(&mut it));
                confirmed.and_then(|()| self.primaries_from(&node.url)).map_err(|_| error)
            });
        }
        found
    }

    /// Connects to all primaries.
    pub fn clients(&mut self) -> io::Result<Vec<ShardClient>> {
        self.primaries()?.into_iter().map(|primary| self.client(primary)).collect()
    }

    pub fn client(&self, primary: SourcePrimary) -> io::Result<ShardClient> {
        let connection = self.open(&primary.url)?;
        Ok(ShardClient { primary, connection, selected: Database::DEFAULT })
    }

    /// A former primary names its successor.
    fn primaries_from(&mut self, seed: &RedisUrl) -> io::Result<Vec<SourcePrimary>> {
        let mut connection = self.open(seed)?;
        let report = InfoReport::read(&mut connection, "default")?;
        let info = RedisInfo::from_report(&report)?;
        if report.field("tandem_version").is_some() {
            return Err(io::Error::other("it is a Tandem sidecar; name the Redis server"));
        }
        if info.is_cluster {
            let mut shards = cluster::shards(seed, &|url| self.server.open(url, self.timeout))?;
            shards.sort_by_key(|shard| shard.slots.iter().next());
            self.nodes = cluster::live_nodes(&mut connection, seed)?;
            let primary =
                |it: cluster::RedisShard| SourcePrimary { url: it.url, slots: Some(it.slots) };
            return Ok(shards.into_iter().map(primary).collect());
        }
        let (mut url, mut report) = (seed.clone(), report);
        for _ in 0..REPLICA_CHAIN_MAX {
            if RedisInfo::from_report(&report)?.replication == RedisRole::Primary {
                return Ok(vec![SourcePrimary { url, slots: None }]);
            }
            (url, report) = self.upstream_of(&url, &report)?;
        }
        Err(io::Error::other("it is a replica of other replicas; use the URL of the primary"))
    }

    /// The server that a replica replicates, and its `INFO`.
    fn upstream_of(
        &self,
        replica: &RedisUrl,
        report: &InfoReport,
    ) -> io::Result<(RedisUrl, InfoReport)> {
        RedisInfo::from_report(report)?.require_current().map_err(|error| at(replica, &error))?;
        let port = report.field("master_port").and_then(|port| port.parse().ok());
        let (host, port) = report.field("master_host").zip(port).ok_or_else(unexpected_reply)?;
        let url = replica.at(host, port);
        let upstream = InfoReport::read(&mut self.open(&url)?, "default");
        let upstream = upstream.map_err(|error| at(&url, &error))?;
        if !has_same_stream(report, &upstream) {
            return Err(io::Error::other(format!(
                "it is a replica of {host}:{port}, but on this machine another server responds at \
                 that address; use the URL at which this machine reaches the primary"
            )));
        }
        Ok((url, upstream))
    }

    /// Names the primary, if the URL is that of a replica.
    pub fn note_on(&self, primary: &SourcePrimary) -> Option<String> {
        let (own, url) = (&self.server.url, &primary.url);
        (own.sentinel.is_none() && primary.slots.is_none() && own != url).then(|| {
            format!("the server is a replica, so its primary {}:{} is used", url.host, url.port)
        })
    }
}

/// Whether two servers have the same replication ID, as a primary and its replicas do.
pub fn has_same_stream(one: &InfoReport, other: &InfoReport) -> bool {
    one.field("master_replid").is_some_and(|id| Some(id) == other.field("master_replid"))
}

impl SourcePrimary {
    pub fn has_name(&self, name: &[u8]) -> bool {
        self.slots.as_ref().is_none_or(|slots| slots.has_key(name))
    }

    pub fn slots_text(&self) -> Option<String> {
        self.slots.as_ref().map(HashSlots::to_string)
    }
}

/// Whether the positions are those of these shards.
pub fn has_same_slots(primaries: &[SourcePrimary], positions: &[ShardPosition]) -> bool {
    primaries.iter().map(SourcePrimary::slots_text).eq(positions.iter().map(|it| it.slots.clone()))
}

impl ShardClient {
    pub fn head(&mut self) -> io::Result<StreamHead> {
        let report = InfoReport::read(&mut self.connection, "replication");
        report.and_then(|report| StreamHead::of(&report)).map_err(|it| at(&self.primary.url, &it))
    }

    /// The number of Tandem's databases that the server has. Most clusters have only one.
    pub fn count_databases(&mut self, keyspace: Keyspace, count_max: u8) -> io::Result<u8> {
        for database in &keyspace.databases(count_max)[1..] {
            if self.connection.request(&[b"SELECT", database.to_string().as_bytes()])?.is_err() {
                return Ok(database.index());
            }
            self.selected = *database;
        }
        Ok(count_max)
    }

    /// Divides names of the selected database into pipelines of `DUMP`. The replies count towards
    /// the server's `maxmemory`, so a large pipeline would make it evict keys.
    pub fn dump_pipelines(&mut self, names: &[Bytes]) -> io::Result<Vec<Range<usize>>> {
        self.connection.send_all(names.iter().map(|name| [&b"MEMORY"[..], b"USAGE", name]))?;
        let (mut pipelines, mut bytes) = (Vec::<Range<usize>>::new(), 0_u64);
        for index in 0..names.len() {
            let reply = self.connection.line()?;
            let size = reply.strip_prefix(':').and_then(|size| size.parse().ok());
            let size = size.unwrap_or(if reply.starts_with('-') { UNKNOWN_KEY_BYTES } else { 0 });
            bytes = bytes.saturating_add(size);
            match pipelines.last_mut() {
                Some(last) if bytes <= PIPELINE_BYTES_MAX => last.end += 1,
                _ => {
                    pipelines.push(index..index + 1);
                    bytes = size;
                }
            }
        }
        Ok(pipelines)
    }

    /// Selects the database of a stored key, and returns the key's name in it.
    pub fn select(&mut self, key: &Bytes) -> io::Result<Bytes> {
        let (database, name) = Database::split(key);
        if database.number() != self.selected.number() {
            self.connection.call(&format!("SELECT {database}"))?;
            self.selected = database;
        }
        Ok(key.slice_ref(name))
    }
}

impl StreamHead {
    /// # Errors
    /// The server is not a primary.
    pub fn of(report: &InfoReport) -> io::Result<StreamHead> {
        if report.field("role") != Some("master") {
            return Err(io::Error::other("it is not a primary"));
        }
        let head = report.field("master_replid").zip(report.number("master_repl_offset"));
        let (id, offset) = head.ok_or_else(unexpected_reply)?;
        Ok(StreamHead { replication_id: id.to_owned(), offset })
    }
}

/// The value of a setting. Returns none if the server refuses `CONFIG GET`.
pub fn setting(connection: &mut RedisConnection, name: &str) -> io::Result<Option<u64>> {
    let reply = connection.request(&[b"CONFIG", b"GET", name.as_bytes()])?.unwrap_or_default();
    Ok(reply.get(1).and_then(|value| value.parse().ok()))
}

/// Adds the address of a server to its error.
pub fn at(url: &RedisUrl, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}:{}: {error}", url.host, url.port))
}
