//! A client that caches a key with `CLIENT TRACKING`, while a client of any sidecar writes it.
//!
//! `redis-cache-fresh` requires an invalidation within a second of the write (rule 70).

use std::time::Duration;

use redis_protocol::resp2::types::BytesFrame as Frame;
use tandem_sim::rng::Rng;
use tandem_sim::stats::counts::Count;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::clients::Round;

/// The share of the rounds with this client.
const CACHING_PPM: u64 = 250_000;

/// The share of the writes during which the sidecars get no replies from the cluster.
const STALL_PPM: u64 = 150_000;

const WRITES_MAX: u64 = 3;
const STALE_MAX: Duration = Duration::from_secs(1);
const SUBSCRIBE: &str = "SUBSCRIBE __redis__:invalidate";

pub async fn run(round: &Round, mut rng: Rng) {
    if rng.chance(CACHING_PPM) {
        let key = round.key(&mut rng, "cached");
        cache(round, &key, &mut rng).await;
        round.insist(&mut rng, &format!("DEL {key}")).await;
    }
}

/// Ends early if a command fails or a connection is closed, after which a client has no cache.
async fn cache(round: &Round, key: &str, rng: &mut Rng) -> Option<()> {
    let connect = |rng: &mut Rng| round.connect(rng, mpsc::channel(1).0);
    // Equal random numbers choose the same sidecar.
    let (mut subscriber, mut reader) = (connect(&mut rng.clone()), connect(rng));
    let Frame::Integer(id) = subscriber.ask("CLIENT ID").await? else { return None };
    subscriber.succeed(SUBSCRIBE).await?;
    reader.succeed(&format!("CLIENT TRACKING ON REDIRECT {id}")).await?;
    for value in 0..rng.between(1, WRITES_MAX) {
        while let Ok(earlier) = timeout(Duration::ZERO, subscriber.receive(SUBSCRIBE)).await {
            earlier?;
        }
        reader.succeed(&format!("GET {key}")).await?;
        let (mut writer, write) = (connect(rng), format!("SET {key} {value}"));
        // In a stall, the write can take effect at any time, and the sidecars cannot tell.
        let has_stall = rng.chance(STALL_PPM);
        match has_stall {
            true => writer.send(&write).await,
            false => drop(writer.succeed(&write).await?),
        }
        round.stalls.update(|stalls| stalls + u32::from(has_stall));
        let invalidation = timeout(STALE_MAX, subscriber.receive(SUBSCRIBE)).await;
        round.stalls.update(|stalls| stalls - u32::from(has_stall));
        let Ok(message) = invalidation else {
            let message = format!("no invalidation follows {write:?}; stalled: {has_stall}");
            round.ledger.borrow_mut().report("redis-cache-fresh", message);
            return None;
        };
        message?;
        round.ledger.borrow_mut().counts.add(Count::RedisInvalidations, 1);
        if has_stall {
            writer.receive(&write).await?;
        }
    }
    Some(())
}
