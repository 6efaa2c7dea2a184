//! The servers of the source that are primaries or may become one, and how their writes are
//! stopped.
//!
//! A server is fenced by requiring more replicas than it can have. That also holds for scripts, and
//! for a replica that is promoted. Redis checks it before a pause, so a fenced server never pauses.
//!
//! A replica's address comes from another server, so nothing is changed there before the server
//! that responds has shown that it is that replica.

use std::io;
use std::time::Duration;

use tandem_backup::Frontend;
use tandem_backup::remote::cluster::ListedNode;
use tandem_backup::remote::connection::RedisConnection;
use tandem_backup::remote::info::InfoReport;
use tandem_backup::remote::url::RedisUrl;
use tandem_backup::text::counted;

use super::stalled::close_stalled;
use crate::source::{ShardClient, Source, at, has_same_stream, setting};

const REPLICAS_SETTING: &str = "min-replicas-to-write";

/// Is added to the setting, so that `reopen` needs no record of the former value.
const FENCE_REPLICAS: u64 = 1_000_000;

/// A pause of ten years.
const ENDLESS_PAUSE: Duration = Duration::from_secs(10 * 365 * 86_400);

/// The error of `CONFIG REWRITE` on a server that has no settings to restore at a restart.
const NO_CONFIG_FILE: &str = "without a config file";

/// A server that another server has listed.
pub enum ListedReplica {
    ClusterNode(ListedNode),
    /// Has the `INFO` of its primary.
    Standalone(RedisUrl, InfoReport),
}

pub struct SourceNode {
    pub url: RedisUrl,
    pub is_primary: bool,
    pub was_fenced: bool,
    /// The server's `INFO` when it was opened.
    pub report: InfoReport,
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
            InfoReport::read(&mut connection, "default").map_err(|error| at(url, &error))?;
        let needs_pause = report.field("redis_version").is_some_and(|it| it.starts_with("6."));
        let value = setting(&mut connection, REPLICAS_SETTING)?.ok_or_else(|| {
            let cause = "it refuses CONFIG GET; allow CONFIG and CLIENT for this user, or stop the \
                         applications, run `tandem verify`, and stop the import";
            at(url, &io::Error::other(cause))
        })?;
        let replicas = value % FENCE_REPLICAS;
        let was_fenced = value >= FENCE_REPLICAS;
        let url = url.clone();
        Ok(SourceNode { url, is_primary, was_fenced, report, connection, needs_pause, replicas })
    }

    /// Fails if the server would refuse a later step. It changes nothing.
    pub fn check(&mut self) -> io::Result<()> {
        let lag = setting(&mut self.connection, "min-replicas-max-lag")?.filter(|lag| *lag > 0);
        let cause = "min-replicas-max-lag is 0, so it cannot refuse writes; set it to 10";
        let lag = lag.ok_or_else(|| at(&self.url, &io::Error::other(cause)))?;
        self.call(&format!("CONFIG SET min-replicas-max-lag {lag}"))?;
        self.pause(Duration::ZERO)
    }

    /// Behind NAT, the addresses of several replicas may lead to one of them.
    fn check_distinct(&self, others: &[SourceNode]) -> io::Result<()> {
        let Some(id) = self.report.field("run_id") else { return Ok(()) };
        if others.iter().all(|other| other.report.field("run_id") != Some(id)) {
            return Ok(());
        }
        let cause = "the addresses of two replicas lead to this server; set replica-announce-ip \
                     and replica-announce-port of each to an address that this machine reaches";
        Err(at(&self.url, &io::Error::other(cause)))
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

    /// Must follow the end of a pause. A failure does not change the outcome of the cutover.
    pub fn close_stalled_clients(&mut self, frontend: &dyn Frontend) {
        let url = &self.url;
        match close_stalled(&mut self.connection) {
            Ok(0) => {}
            Ok(count) => frontend.warn(&format!(
                "closed {} that {url} no longer served after the pause",
                counted(count, "connection")
            )),
            Err(error) => frontend.warn(&format!(
                "cannot check for clients that the pause has left waiting: {}",
                at(url, &error)
            )),
        }
    }

    pub fn save_settings(&mut self) -> io::Result<()> {
        self.call("CONFIG REWRITE")
    }

    /// Makes sure that a restart does not restore the fence.
    pub fn erase_saved_fence(&mut self) -> io::Result<()> {
        match self.save_settings() {
            Err(error) if error.to_string().contains(NO_CONFIG_FILE) => Ok(()),
            result => result,
        }
    }

    /// Replaces a connection that may still get a reply that has timed out.
    pub fn reconnect(&mut self, source: &Source) -> io::Result<()> {
        let again = SourceNode::open(source, &self.url, self.is_primary)?;
        if again.report.field("run_id") != self.report.field("run_id") {
            return Err(at(&self.url, &io::Error::other("it has restarted, or was replaced")));
        }
        self.connection = again.connection;
        Ok(())
    }

    pub fn reopen(&mut self) -> io::Result<()> {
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

impl ListedReplica {
    pub fn url(&self) -> &RedisUrl {
        match self {
            ListedReplica::ClusterNode(ListedNode { url, .. })
            | ListedReplica::Standalone(url, _) => url,
        }
    }

    /// Fails unless `node` is this replica.
    pub fn confirm(&self, node: &mut SourceNode) -> io::Result<()> {
        let confirmed = match self {
            ListedReplica::ClusterNode(listed) => listed.confirm(&mut node.connection),
            // The address may also lead back to the primary.
            ListedReplica::Standalone(_, primary)
                if node.report.field("role") != Some("master")
                    && has_same_stream(&node.report, primary) =>
            {
                Ok(())
            }
            ListedReplica::Standalone(..) => Err(io::Error::other(
                "the server at this address is not a synchronized replica of the source; wait for \
                 the replica, or set its replica-announce-ip and replica-announce-port to an \
                 address that this machine reaches",
            )),
        };
        confirmed.map_err(|error| at(self.url(), &error))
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
    for replica in &replicas(source, shards)? {
        let opened = SourceNode::open(source, replica.url(), false);
        let confirmed = opened.and_then(|mut node| {
            replica.confirm(&mut node)?;
            node.check_distinct(&nodes).map(|()| node)
        });
        match confirmed {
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

pub fn replicas(source: &Source, shards: &mut [ShardClient]) -> io::Result<Vec<ListedReplica>> {
    let is_primary = |node: &&ListedNode| shards.iter().any(|shard| shard.primary.url == node.url);
    let others = source.nodes.iter().filter(|node| !is_primary(node));
    let mut replicas = Vec::from_iter(others.cloned().map(ListedReplica::ClusterNode));
    if let [ShardClient { primary, connection, .. }] = shards
        && primary.slots.is_none()
    {
        let report = InfoReport::read(connection, "replication")?;
        let listed = report.fields().filter(|(name, _)| name.starts_with("slave"));
        replicas.extend(listed.filter_map(|(_, line)| {
            let part = |name| line.split(',').find_map(|part| part.strip_prefix(name));
            // An importer announces no port.
            let port = part("port=")?.parse().ok().filter(|port| *port != 0)?;
            let url = primary.url.at(part("ip=")?, port);
            Some(ListedReplica::Standalone(url, InfoReport(report.0.clone())))
        }));
    }
    Ok(replicas)
}
