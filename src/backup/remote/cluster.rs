//! Finds the shards of a Redis Cluster, and checks that each key is in exactly one of them.
//!
//! A node reports only its own slot migrations, and its view of other nodes can be outdated. Every
//! primary is therefore asked, and all of them must agree.

use std::collections::BTreeMap;
use std::io;

use super::connection::{RedisConnection, unexpected_reply};
use super::slots::{HashSlots, SLOT_COUNT};
use super::url::RedisUrl;

const CHECK_ADVICE: &str = "repeat the import when `redis-cli --cluster check` finds no problem";

/// A primary that has slots.
#[derive(Eq, PartialEq)]
pub struct RedisShard {
    pub url: RedisUrl,
    pub slots: HashSlots,
    id: String,
    /// Rises when the node takes over a slot, so it reveals a slot that has left and returned.
    epoch: u64,
}

/// A node as another node has listed it. Another server may respond at its address.
#[derive(Clone)]
pub struct ListedNode {
    pub url: RedisUrl,
    id: String,
}

/// A line of `CLUSTER NODES`.
struct RedisNode {
    shard: RedisShard,
    is_myself: bool,
    is_primary: bool,
    is_failed: bool,
    is_migrating: bool,
}

/// The shards of the cluster that `seed` belongs to, in the order of their IDs.
pub fn shards(
    seed: &RedisUrl,
    open: &dyn Fn(&RedisUrl) -> io::Result<RedisConnection>,
) -> io::Result<Vec<RedisShard>> {
    let nodes = read_nodes(&mut open(seed)?, seed)?;
    check_coverage(&nodes)?;
    let mut shards = Vec::new();
    // A primary without slots may already have received keys of its first slot.
    let has_keys = |node: &&RedisNode| !(node.is_failed && node.shard.slots.is_empty());
    for node in nodes.iter().filter(|it| it.is_primary).filter(has_keys) {
        let url = &node.shard.url;
        let shard = confirm(node, &nodes, open).map_err(|error| at_node(url, &error))?;
        shards.extend(Some(shard).filter(|it| !it.slots.is_empty()));
    }
    shards.sort_by(|one, other| one.id.cmp(&other.id));
    Ok(shards)
}

/// All nodes that have not failed, in the view of the node at `url`.
pub fn live_nodes(server: &mut RedisConnection, url: &RedisUrl) -> io::Result<Vec<ListedNode>> {
    let nodes = read_nodes(server, url)?.into_iter().filter(|node| !node.is_failed);
    Ok(nodes.map(|node| ListedNode { url: node.shard.url, id: node.shard.id }).collect())
}

impl ListedNode {
    /// Fails unless `server` is this node.
    pub fn confirm(&self, server: &mut RedisConnection) -> io::Result<()> {
        let view = read_nodes(server, &self.url).unwrap_or_default();
        if view.iter().any(|node| node.is_myself && node.shard.id == self.id) {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "the server at this address is not the cluster's node {}; set cluster-announce-ip and \
             cluster-announce-port of that node to an address that this machine reaches",
            self.id
        )))
    }
}

pub fn at_node(url: &RedisUrl, error: &io::Error) -> io::Error {
    io::Error::other(format!("cluster node {}:{}: {error}", url.host, url.port))
}

/// Returns the primary's own description of itself, if its view agrees with `nodes`.
fn confirm(
    primary: &RedisNode,
    nodes: &[RedisNode],
    open: &dyn Fn(&RedisUrl) -> io::Result<RedisConnection>,
) -> io::Result<RedisShard> {
    let failure = |cause: &str| io::Error::other(format!("{cause}; {CHECK_ADVICE}"));
    if primary.is_failed {
        return Err(failure("it has failed"));
    }
    let url = &primary.shard.url;
    let view = read_nodes(&mut open(url)?, url)?;
    if owners(&view) != owners(nodes) {
        return Err(failure("it disagrees with another node about the slots"));
    }
    match view.into_iter().find(|it| it.is_myself && it.shard.id == primary.shard.id) {
        Some(myself) if myself.is_migrating => Err(failure("it is migrating slots")),
        Some(myself) => Ok(myself.shard),
        None => Err(failure("another node responds at this address")),
    }
}

/// The slots of each primary that has any, by its ID.
fn owners(nodes: &[RedisNode]) -> BTreeMap<&str, &HashSlots> {
    let owners = nodes.iter().filter(|it| it.is_primary && !it.shard.slots.is_empty());
    owners.map(|it| (&it.shard.id[..], &it.shard.slots)).collect()
}

fn check_coverage(nodes: &[RedisNode]) -> io::Result<()> {
    let mut counts = vec![0_usize; SLOT_COUNT.into()];
    for slot in owners(nodes).into_values().flat_map(HashSlots::iter) {
        counts[usize::from(slot)] += 1;
    }
    match counts.iter().filter(|&&it| it == 1).count() {
        covered if covered == counts.len() => Ok(()),
        covered => Err(io::Error::other(format!(
            "only {covered} of the cluster's {SLOT_COUNT} slots have a primary; {CHECK_ADVICE}"
        ))),
    }
}

/// The view of the node at `url`.
fn read_nodes(server: &mut RedisConnection, url: &RedisUrl) -> io::Result<Vec<RedisNode>> {
    let report = server.request(&[b"CLUSTER", b"NODES"])?.map_err(|refusal| {
        io::Error::other(format!(
            "the server is a node of a Redis Cluster, and refused to list the other nodes \
             ({refusal}); allow CLUSTER NODES for this user, or import the RDB file of each primary"
        ))
    })?;
    let nodes: Option<_> = report.concat().lines().map(|line| parse_node(line, url)).collect();
    nodes.ok_or_else(unexpected_reply)
}

/// `ID IP:PORT@BUS[,HOSTNAME] FLAGS PRIMARY PING PONG EPOCH LINK SLOTS...`
fn parse_node(line: &str, asked: &RedisUrl) -> Option<RedisNode> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [id, address, flags, _, _, _, epoch, _, slots @ ..] = &fields[..] else { return None };
    let has_flag = |flag: &str| flags.split(',').any(|it| it == flag);
    let is_myself = has_flag("myself");
    // The address that has worked may be a tunnel, and a single node does not know its own.
    let url = if is_myself { asked.clone() } else { node_url(address, asked)? };
    // `[7->-ID]` is a slot that leaves this node, and `[7-<-ID]` a slot that arrives.
    let (migrating, owned): (Vec<&str>, _) = slots.iter().partition(|it| it.starts_with('['));
    let slots = HashSlots::parse(owned.into_iter())?;
    Some(RedisNode {
        shard: RedisShard { url, slots, id: (*id).to_owned(), epoch: epoch.parse().ok()? },
        is_myself,
        is_primary: has_flag("master"),
        is_failed: ["fail", "noaddr", "handshake"].into_iter().any(has_flag),
        is_migrating: !migrating.is_empty(),
    })
}

/// Another node is reached with the same credentials. A certificate usually names its hostname.
fn node_url(address: &str, asked: &RedisUrl) -> Option<RedisUrl> {
    let mut parts = address.split(',');
    let (ip, port) = parts.next()?.split('@').next()?.rsplit_once(':')?;
    let hostname = parts.next().filter(|it| asked.uses_tls && !it.is_empty());
    let host = Some(hostname.unwrap_or(ip)).filter(|host| !host.is_empty());
    Some(asked.at(host.unwrap_or(&asked.host), port.parse().ok()?))
}
