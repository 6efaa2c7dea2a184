//! The servers of the source that are primaries or may become one, and how their writes are
//! stopped.
//!
//! A server is fenced by requiring more replicas than it can have. That also holds for scripts, and
//! for a replica that is promoted. Redis checks it before a pause, so a fenced server never pauses.

use std::io;
use std::time::Duration;

use tandem_backup::Frontend;
use tandem_backup::remote::connection::RedisConnection;
use tandem_backup::remote::info::InfoReport;
use tandem_backup::remote::url::RedisUrl;

use crate::source::{ShardClient, Source, at, setting};

const REPLICAS_SETTING: &str = "min-replicas-to-write";

/// Is added to the setting, so that `reopen` needs no record of the former value.
const FENCE_REPLICAS: u64 = 1_000_000;

/// A pause of ten years.
const ENDLESS_PAUSE: Duration = Duration::from_secs(10 * 365 * 86_400);

pub struct SourceNode {
    pub url: RedisUrl,
    pub is_primary: bool,
    pub was_fenced: bool,
    connection: RedisConnection,
    /// The scripts of Redis 6.2 ignore the setting, so such a server also stays paused.
    needs_pause: bool,
    /// The setting without the fence.
    replicas: u64,
}

impl SourceNode {
    pub fn open(source: &Source, url: &RedisUrl, is_primary: bool) -> io::Result<SourceNode> {
        let mut connection = source.open(url)?;
        let report =
            InfoReport::read(&mut connection, "server").map_err(|error| at(url, &error))?;
        let needs_pause = report.field("redis_version").is_some_and(|it| it.starts_with("6."));
        let value = setting(&mut connection, REPLICAS_SETTING)?.ok_or_else(|| {
            let cause = "it refuses CONFIG GET; allow CONFIG and CLIENT for this user, or stop the \
                         applications, run `tandem verify`, and stop the import";
            at(url, &io::Error::other(cause))
        })?;
        let (replicas, was_fenced) = (value % FENCE_REPLICAS, value >= FENCE_REPLICAS);
        Ok(SourceNode {
            url: url.clone(),
            is_primary,
            was_fenced,
            connection,
            needs_pause,
            replicas,
        })
    }

    /// Fails if the server would refuse a later step. It changes nothing.
    pub fn check(&mut self) -> io::Result<()> {
        let lag = setting(&mut self.connection, "min-replicas-max-lag")?.filter(|lag| *lag > 0);
        let cause = "min-replicas-max-lag is 0, so it cannot refuse writes; set it to 10";
        let lag = lag.ok_or_else(|| at(&self.url, &io::Error::other(cause)))?;
        self.call(&format!("CONFIG SET min-replicas-max-lag {lag}"))?;
        self.pause(Duration::ZERO)
    }

    pub fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.connection.set_read_timeout(timeout.max(Duration::from_millis(1)))
    }

    /// An earlier pause that ends later remains.
    pub fn pause(&mut self, time: Duration) -> io::Result<()> {
        self.call(&format!("CLIENT PAUSE {} WRITE", time.as_millis()))
    }

    pub fn hold(&mut self) -> io::Result<()> {
        self.pause(ENDLESS_PAUSE)
    }

    pub fn fence(&mut self) -> io::Result<()> {
        self.set_replicas(self.replicas + FENCE_REPLICAS)?;
        if self.needs_pause { self.hold() } else { Ok(()) }
    }

    /// Lets a fenced server refuse the writes that are waiting.
    pub fn release(&mut self) -> io::Result<()> {
        if self.needs_pause { Ok(()) } else { self.call("CLIENT UNPAUSE") }
    }

    pub fn save_settings(&mut self) -> io::Result<()> {
        self.call("CONFIG REWRITE")
    }

    /// Uses a new connection, because the old one may still get a reply that has timed out.
    pub fn reopen(&mut self, source: &Source) -> io::Result<()> {
        self.connection = source.open(&self.url)?;
        self.set_replicas(self.replicas)?;
        self.call("CLIENT UNPAUSE")
    }

    fn set_replicas(&mut self, replicas: u64) -> io::Result<()> {
        self.call(&format!("CONFIG SET {REPLICAS_SETTING} {replicas}"))
    }

    fn call(&mut self, command: &str) -> io::Result<()> {
        self.connection.call(command).map(drop).map_err(|error| at(&self.url, &error))
    }
}

/// Connects to the replicas, and then to the primaries.
pub fn connect(
    source: &Source,
    shards: &mut [ShardClient],
    frontend: &dyn Frontend,
) -> io::Result<Vec<SourceNode>> {
    let has_failover = source.server.url.sentinel.is_some() || !source.nodes.is_empty();
    let mut nodes = Vec::new();
    for url in &replicas(source, shards)? {
        match SourceNode::open(source, url, false) {
            Ok(node) => nodes.push(node),
            Err(error) if has_failover => return Err(error),
            Err(error) => frontend.warn(&format!("a replica is left unchanged: {error}")),
        }
    }
    for shard in shards {
        nodes.push(SourceNode::open(source, &shard.primary.url, true)?);
    }
    Ok(nodes)
}

pub fn replicas(source: &Source, shards: &mut [ShardClient]) -> io::Result<Vec<RedisUrl>> {
    let is_primary = |url: &&RedisUrl| shards.iter().any(|shard| shard.primary.url == **url);
    let mut replicas = Vec::from_iter(source.nodes.iter().filter(|url| !is_primary(url)).cloned());
    if let [ShardClient { primary, connection, .. }] = shards
        && primary.slots.is_none()
    {
        let report = InfoReport::read(connection, "replication")?;
        let listed = report.fields().filter(|(name, _)| name.starts_with("slave"));
        replicas.extend(listed.filter_map(|(_, line)| {
            let part = |name| line.split(',').find_map(|part| part.strip_prefix(name));
            // An importer announces no port.
            let port = part("port=")?.parse().ok().filter(|port| *port != 0)?;
            Some(primary.url.at(part("ip=")?, port))
        }));
    }
    Ok(replicas)
}
