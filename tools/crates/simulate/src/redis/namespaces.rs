//! `Feature::Namespaces`: an operator creates a namespace, clients of both sidecars use it, and the
//! operator replaces its password, deletes it, and creates another with the same name.
//!
//! | Invariant | Rule | Requires |
//! |---|---|---|
//! | `redis-namespaces` | 83, 84 | Only a namespace's own passwords reach its keys. |
//! | `redis-event-order` | 85 | Messages, notifications and invalidations keep the commit order. |

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::{join, join_all};
use redis_protocol::resp2::types::BytesFrame as Frame;
use tandem_protocol::settings::NamespaceChange;
use tandem_sim::rng::Rng;
use tandem_sim::stats::counts::Count;
use tokio::time::timeout;

use super::clients::Round;
use super::connection::Connection;
use super::ledger::Broken;
use super::operator::{change, create, delete, hash};

/// The share of the rounds with a namespace.
const ROUND_PPM: u64 = 500_000;

/// The keys that a client caches before writers change them one by one, and the limit on its
/// reads in that time.
const PRICES: usize = 16;
const READS_MAX: usize = 64;

/// A client gives up on an event after this time, because its key set may be unavailable.
const PATIENCE: Duration = Duration::from_secs(2);

/// An error counts only if no key set has lost data.
pub async fn run(round: &Round, mut rng: Rng) -> Result<(), Broken> {
    if !round.has_namespaces || !rng.chance(ROUND_PPM) {
        return Ok(());
    }
    let near = rng.below(2) as usize;
    let mut tenant = Tenant { round, rng, near, far: 1 - near, broken: None };
    tenant.live().await;
    tenant.broken.map_or(Ok(()), Err)
}

/// Its methods return `None` if a command fails, a connection is closed, or a check fails.
struct Tenant<'a> {
    round: &'a Round,
    rng: Rng,
    /// The sidecar of the readers, and that of the writers.
    near: usize,
    far: usize,
    broken: Option<Broken>,
}

impl Tenant<'_> {
    async fn live(&mut self) -> Option<()> {
        let [first, second, third] =
            [1, 2, 3].map(|it| format!("tandem_{}_{it}", self.round.number));
        let name = format!("shop{}", self.round.number);
        let (prefix, mut namespace) = create(self.round, &mut self.rng, &name, &first).await?;
        let (key, list) = (format!("secret{}", self.round.number), "a b c d e f g h i");
        let mut writer = self.log_in(self.far, &first).await?;
        let others = format!("SELECT 1\nRPUSH list {list}\nSELECT 0");
        writer.send(&format!("SET {key} 1\n{others}")).await;
        let has_failed = matches!(writer.receive("SET").await?, Frame::Error(_));
        writer.receive(&others).await?;
        let reply = self.round.connect_to(self.far).succeed(&format!("EXISTS {key}")).await;
        let is_hidden = reply.is_none_or(|it| it == Frame::Integer(0));
        self.require(is_hidden, "redis-namespaces", format!("the shared keyspace has {key}"))?;
        if prefix.key_set().is_some() {
            match self.rng.below(5) {
                0 | 1 => self.subscribe(&first, &mut writer, has_failed.then_some(&key)).await,
                2 => self.track_blocked(&first, &mut writer).await,
                _ => self.track_busy(&first).await,
            };
            self.broken.is_none().then_some(())?;
        }

        (namespace.revision, namespace.passwords) = (2, vec![hash(second.as_bytes())]);
        let update = NamespaceChange::Update { prefix, namespace };
        change(self.round, update, |all| all.live.get(&prefix).is_some_and(|it| it.revision == 2))
            .await;
        // This write may commit after the purge.
        writer.send(&format!("SET {key} 2")).await;
        delete(self.round, prefix).await?;
        // No sidecar knows this password, so each asks the servers.
        let reply = self.round.connect_to(self.near).ask(&format!("AUTH {second}")).await?;
        let message = format!("the password of a deleted namespace gets {reply:?}");
        self.require(matches!(reply, Frame::Error(_)), "redis-namespaces", message)?;

        let (prefix, _) = create(self.round, &mut self.rng, &name, &third).await?;
        let mut reader = self.log_in(self.far, &third).await?;
        for command in [format!("EXISTS {key}"), "SELECT 1\nDBSIZE".to_owned()] {
            let reply = reader.succeed(&command).await?;
            let message = format!("a new namespace replies {reply:?} to {command:?}");
            self.require(reply == Frame::Integer(0), "redis-namespaces", message)?;
        }
        self.count(Count::RedisNamespacesReplaced);
        delete(self.round, prefix).await
    }

    async fn log_in(&self, sidecar: usize, password: &str) -> Option<Connection> {
        let mut connection = self.round.connect_to(sidecar);
        connection.succeed(&format!("AUTH {password}")).await?;
        Some(connection)
    }

    fn require(&mut self, holds: bool, invariant: &'static str, message: String) -> Option<()> {
        self.broken = (!holds).then_some((invariant, message));
        holds.then_some(())
    }

    fn count(&self, count: Count) {
        self.round.ledger.borrow_mut().counts.add(count, 1);
    }

    /// Each event carries the next number. The subscriber adds key events while messages flow.
    /// An earlier write of `late_key` has an unknown outcome, and may still cause one.
    async fn subscribe(
        &mut self,
        password: &str,
        writer: &mut Connection,
        mut late_key: Option<&str>,
    ) -> Option<()> {
        let mut subscriber = self.log_in(self.near, password).await?;
        let subscriptions = "SUBSCRIBE room0\nPSUBSCRIBE hall*\nSSUBSCRIBE room1";
        subscriber.send(subscriptions).await;
        for command in subscriptions.lines() {
            let Frame::Array(_) = subscriber.receive(command).await? else { return None };
        }
        let mut sent = 0;
        for has_key_events in [false, true] {
            if has_key_events {
                subscriber.succeed("SUBSCRIBE __keyevent@0__:set").await?;
            }
            let first = sent;
            for _ in 0..self.rng.between(1, 3) {
                let mut lines = vec!["MULTI".to_owned()];
                // The notifications of a commit precede its messages.
                if has_key_events && self.rng.chance(500_000) {
                    lines.push(format!("SET {sent} x"));
                    sent += 1;
                }
                for _ in 0..self.rng.between(1, 4) {
                    let command =
                        self.rng.pick(&["PUBLISH room0", "PUBLISH hall", "SPUBLISH room1"]);
                    lines.push(format!("{} {sent}", command?));
                    sent += 1;
                }
                writer.succeed(&format!("{}\nEXEC", lines.join("\n"))).await?;
            }
            for number in first..sent {
                let mut event = next_event(&mut subscriber).await?;
                if late_key.take_if(|key| carries(&event, key)).is_some() {
                    event = next_event(&mut subscriber).await?;
                }
                let is_next = carries(&event, &number.to_string());
                self.require(is_next, "redis-event-order", format!("event {number} is {event:?}"))?;
                self.count(Count::RedisOrderedEvents);
            }
        }
        Some(())
    }

    /// A worker caches a price, and then gets a job that was added after the price had changed.
    async fn track_blocked(&mut self, password: &str, writer: &mut Connection) -> Option<()> {
        let mut worker = self.start_tracking(password).await?;
        for number in 0..self.rng.between(1, 3) {
            let price = format!("price{number}");
            worker.send(&format!("STRLEN {price}\nPING")).await;
            let read = worker.receive_through("+PONG\r\n").await?;
            let (_, after_read) = read.split_once(":0\r\n")?;
            worker.send("BLPOP jobs 0").await;
            writer.succeed(&format!("MULTI\nSET {price} 2\nRPUSH jobs taken\nEXEC")).await?;
            let received = timeout(PATIENCE, worker.receive_through("taken\r\n")).await.ok()??;
            self.require_invalidation(&price, &format!("{after_read}{received}"))?;
        }
        Some(())
    }

    /// A worker caches prices, and keeps reading a journal of their changes.
    ///
    /// A waiting poll is answered at the commit, before any read can see the write. A reply can
    /// overtake an invalidation only while the next poll is on its way, so both sidecars write.
    async fn track_busy(&mut self, password: &str) -> Option<()> {
        let mut worker = self.start_tracking(password).await?;
        let prices = Vec::from_iter((0..PRICES).map(|number| format!("price{number}")));
        worker.send(&format!("EXISTS {}\nPING", prices.join(" "))).await;
        let read = worker.receive_through("+PONG\r\n").await?;
        let mut received = read.split_once(":0\r\n")?.1.to_owned();
        let is_writing = Cell::new(true);
        let change_all = async |(sidecar, own): (usize, &[String])| {
            let mut writer = self.log_in(sidecar, password).await?;
            for price in own {
                let change = format!("MULTI\nSET {price} 2\nAPPEND journal <{price}>\nEXEC");
                writer.succeed(&change).await?;
            }
            Some(())
        };
        let write = async {
            join_all(prices.chunks(PRICES / 2).enumerate().map(change_all)).await;
            is_writing.set(false);
        };
        let read = async {
            for _ in (0..READS_MAX).take_while(|_| is_writing.get()) {
                worker.send("GET journal\nPING").await;
                received += &worker.receive_through("+PONG\r\n").await?;
            }
            Some(())
        };
        join(write, read).await;
        for price in &prices {
            if let Some((before, _)) = received.split_once(&format!("<{price}>")) {
                self.require_invalidation(price, before)?;
            }
        }
        Some(())
    }

    async fn start_tracking(&self, password: &str) -> Option<Connection> {
        let mut worker = self.log_in(self.near, password).await?;
        worker.send("HELLO 3\nCLIENT TRACKING ON\nPING").await;
        worker.receive_through("+PONG\r\n").await?.contains("+OK").then_some(worker)
    }

    /// `received` is all that a client got between its read of `key` and a sign of its change.
    fn require_invalidation(&mut self, key: &str, received: &str) -> Option<()> {
        // A sidecar invalidates all keys during a failover.
        let is_invalid =
            received.contains(&format!("\n{key}\r")) || received.contains("invalidate\r\n_");
        let message = format!("no invalidation of {key} in {received:?}");
        self.require(is_invalid, "redis-event-order", message)?;
        self.count(Count::RedisOrderedEvents);
        Some(())
    }
}

async fn next_event(subscriber: &mut Connection) -> Option<Vec<Frame>> {
    match timeout(PATIENCE, subscriber.receive("event")).await.ok()?? {
        Frame::Array(event) => Some(event),
        _ => None,
    }
}

fn carries(event: &[Frame], text: &str) -> bool {
    matches!(event.last(), Some(Frame::BulkString(last)) if last == text.as_bytes())
}
