//! The sharded Redis peer: a cluster of three primaries with one replica each, and its client.
//!
//! A session has a connection to each primary, and routes a key by its hash slot. The slots never
//! move, so a redirection (`MOVED`, `ASK`) fails the run like any other error.

use std::ops::Range;
use std::path::Path;
use std::task::{Context, Poll};

use anyhow::Result;
use crc::{CRC_16_XMODEM, Crc};
use tandem_local::ports;
use tandem_local::throughput::{OpTicket, Pipeline, Request};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::node::{Launcher, Node};
use super::pipeline::RedisPipeline;
use crate::systems::children::Children;

const SHARDS: usize = 3;
const SLOTS: usize = 16_384;

/// A key of each shard.
const PROBE_KEYS: [&str; SHARDS] = ["b", "c", "a"];

static CRC: Crc<u16> = Crc::<u16>::new(&CRC_16_XMODEM);

/// The hash slot of a key without a hash tag. The load's keys have none.
fn slot(key: &[u8]) -> usize {
    usize::from(CRC.checksum(key)) % SLOTS
}

fn shard_of(slot: usize) -> usize {
    slot * SHARDS / SLOTS
}

fn slots_of(shard: usize) -> Range<usize> {
    (shard * SLOTS).div_ceil(SHARDS)..((shard + 1) * SLOTS).div_ceil(SHARDS)
}

/// A running in-memory cluster, with mutual TLS.
pub struct RedisCluster {
    primaries: Vec<Node>,
    /// The PIDs of the primaries and the replicas.
    pub processes: Vec<u32>,
}

impl RedisCluster {
    /// Starts the nodes in `directory`, and waits until every shard replicates its writes.
    ///
    /// # Errors
    /// The server is not installed, or the cluster does not form.
    pub fn start(children: &Children, directory: &Path) -> Result<RedisCluster> {
        let launcher = Launcher::new(children, directory, false)?.with_tls()?;
        let mut nodes: Vec<Node> = Vec::new();
        let bus_ports = ports::free(2 * SHARDS)?;
        for (number, bus_port) in bus_ports.iter().enumerate() {
            let arguments = ["--cluster-enabled", "yes", "--cluster-port", &bus_port.to_string()];
            let node = launcher.start(&format!("node-{number}"), &arguments)?;
            // Distinct epochs and a full mesh of MEETs spare the rounds of gossip.
            node.call(&[&format!("CLUSTER SET-CONFIG-EPOCH {}", number + 1)])?;
            if number < SHARDS {
                let Range { start, end } = slots_of(number);
                node.call(&[&format!("CLUSTER ADDSLOTSRANGE {start} {}", end - 1)])?;
            }
            for (other, bus_port) in nodes.iter().zip(&bus_ports) {
                node.call(&[&format!("CLUSTER MEET 127.0.0.1 {} {bus_port}", other.port)])?;
            }
            nodes.push(node);
        }
        let processes = nodes.iter().map(|it| it.pid).collect();
        let replicas = nodes.split_off(SHARDS);
        for (primary, replica) in nodes.iter().zip(&replicas) {
            // This fails until the replica has met its primary.
            let id = primary.call(&["CLUSTER MYID"])?;
            replica.until(&[&format!("CLUSTER REPLICATE {id}")], "OK")?;
        }
        // A primary replies CLUSTERDOWN until it knows the owners of all slots.
        for (primary, key) in nodes.iter().zip(PROBE_KEYS) {
            primary.until_replicated(key)?;
        }
        Ok(RedisCluster { primaries: nodes, processes })
    }

    /// Sessions whose reads expect values of `value_bytes`.
    ///
    /// # Errors
    /// A primary refuses a connection.
    pub async fn connect(
        &self,
        count: usize,
        value_bytes: usize,
    ) -> Result<Vec<ClusterPipeline<TlsStream<TcpStream>>>> {
        let mut pipelines = Vec::with_capacity(count);
        for _ in 0..count {
            let mut shards = Vec::with_capacity(SHARDS);
            for primary in &self.primaries {
                shards.push(RedisPipeline::new(primary.dial_tls().await?, value_bytes, true));
            }
            pipelines.push(ClusterPipeline { shards, completed: Vec::new() });
        }
        Ok(pipelines)
    }
}

/// A session of a closed loop, with a connection to each shard.
///
/// A batch completes when all of its shards have replied. If each shard's part completed alone, the
/// operations that replace it would be split again, and batches would shrink with every round trip.
/// That would handicap the peer, which blocks a connection during each `WAIT`.
pub struct ClusterPipeline<S> {
    shards: Vec<RedisPipeline<S>>,
    /// The completed part of the batch in flight.
    completed: Vec<OpTicket>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Pipeline for ClusterPipeline<S> {
    fn submit(&mut self, request: Request, ticket: OpTicket) {
        let (Request::Get { key } | Request::Put { key, .. }) = &request;
        let shard = shard_of(slot(key));
        self.shards[shard].submit(request, ticket);
    }

    fn poll(&mut self, context: &mut Context<'_>, done: &mut Vec<OpTicket>) -> Poll<Result<()>> {
        // A shard reads until its stream is pending, so it wakes this task even if it was ready.
        for shard in self.shards.iter_mut().filter(|it| !it.is_idle()) {
            let _ = shard.poll(context, &mut self.completed)?;
        }
        if self.completed.is_empty() || !self.shards.iter().all(RedisPipeline::is_idle) {
            return Poll::Pending;
        }
        done.append(&mut self.completed);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: keys go to the shard that owns their slot, a write completes only after its shard's
    //! `WAIT`, and an error reply is never counted as an operation.
    //! Method: slots from `CLUSTER KEYSLOT` of Valkey 9.1, and in-memory streams as the shards.

    use std::task::Waker;

    use bytes::Bytes;
    use futures_util::FutureExt;
    use tandem_local::throughput::OpKind;
    use tandem_protocol::time::Time;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;

    const TICKET: OpTicket = OpTicket { begun: Time(0), kind: OpKind::Write, then_write: None };

    /// A session that has submitted a put of each key, and the servers' ends of its connections.
    fn putting(keys: &[&'static str]) -> (ClusterPipeline<DuplexStream>, Vec<DuplexStream>) {
        let (shards, servers) = (0..SHARDS)
            .map(|_| tokio::io::duplex(1 << 10))
            .map(|(client, server)| (RedisPipeline::new(client, 1, true), server))
            .unzip();
        let mut pipeline = ClusterPipeline { shards, completed: Vec::new() };
        for &key in keys {
            pipeline.submit(Request::Put { key: key.into(), value: Bytes::from("v") }, TICKET);
        }
        (pipeline, servers)
    }

    /// The number of operations that complete now.
    fn completions(pipeline: &mut ClusterPipeline<DuplexStream>) -> Result<usize> {
        let mut done = Vec::new();
        match pipeline.poll(&mut Context::from_waker(Waker::noop()), &mut done) {
            Poll::Ready(Err(error)) => Err(error),
            Poll::Ready(Ok(())) | Poll::Pending => Ok(done.len()),
        }
    }

    fn received(server: &mut DuplexStream) -> String {
        let mut bytes = [0; 1 << 10];
        let count = server.read(&mut bytes).now_or_never().map_or(0, |it| it.expect("open"));
        String::from_utf8_lossy(&bytes[..count]).replace("\r\n", " ")
    }

    fn reply(server: &mut DuplexStream, text: &str) {
        server.write_all(text.as_bytes()).now_or_never().expect("room").expect("open");
    }

    #[test]
    fn slots_match_the_servers() {
        let keys = ["123456789", "foo", "key:000000000001", "a", "b", "c"];
        assert_eq!(
            keys.map(|it| slot(it.as_bytes())),
            [12_739, 12_182, 8_924, 15_495, 3_300, 7_365]
        );
        assert_eq!(PROBE_KEYS.map(|it| shard_of(slot(it.as_bytes()))), [0, 1, 2]);
    }

    #[test]
    fn each_slot_is_routed_to_its_owner() {
        assert_eq!([0, 1, 2].map(slots_of), [0..5_462, 5_462..10_923, 10_923..16_384]);
        assert!((0..SLOTS).all(|slot| slots_of(shard_of(slot)).contains(&slot)));
    }

    #[test]
    fn a_batch_waits_for_the_replica_of_each_shard_that_it_wrote() {
        let (mut pipeline, mut servers) = putting(&["a", "b"]);
        assert_eq!(completions(&mut pipeline).expect("sent"), 0);
        let batch = |key| format!("*3 $3 SET $1 {key} $1 v *3 $4 WAIT $1 1 $4 5000 ");
        let sent: Vec<String> = servers.iter_mut().map(received).collect();
        assert_eq!(sent, [batch("b"), String::new(), batch("a")]);
        reply(&mut servers[0], "+OK\r\n:1\r\n");
        reply(&mut servers[2], "+OK\r\n");
        assert_eq!(completions(&mut pipeline).expect("one WAIT is left"), 0);
        reply(&mut servers[2], ":1\r\n");
        assert_eq!(completions(&mut pipeline).expect("replicated"), 2);
    }

    #[test]
    fn a_redirection_or_a_missing_replica_fails_the_run() {
        for (replies, cause) in
            [("-MOVED 3300 127.0.0.1:1\r\n:1\r\n", "MOVED"), ("+OK\r\n:0\r\n", "did not confirm")]
        {
            let (mut pipeline, mut servers) = putting(&["b"]);
            reply(&mut servers[0], replies);
            let error = completions(&mut pipeline).expect_err("not an operation");
            assert!(error.to_string().contains(cause), "{error}");
        }
    }
}
