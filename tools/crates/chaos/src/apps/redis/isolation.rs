//! Checks that a client of healthy key sets makes progress during another key set's outage.
//!
//! A bystander pipelines writes to the two lowest key sets. At the same moment, its neighbours at
//! the same sidecar pipeline writes that also use a higher key set. Until the bystander has its
//! replies, witnesses send lone writes to the bystander's key sets, which share no commit. If all
//! of those succeed quickly, the key sets were healthy, and the bystander must not fail.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use anyhow::{Result, anyhow};
use tandem_local::key_in;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

use super::connection::{CommandOutcome, RedisConnection, RedisRequest, ok, request};
use super::sidecars;
use super::workload::{CommandCounts, ReadKey, Workload, WorkloadClient};
use crate::apps::{AppContext, PREFIX};
use crate::nodes::SIDECARS;
use crate::threads::lock;

/// Each thread of a sidecar has its own connections to the servers, which can stall separately. So
/// there is a neighbour and a witness for each.
const THREADS: usize = 2;

/// A key set is healthy if it commits every write of the witness within this time.
const HEALTHY_LATENCY_MAX: Span = Span(sidecars::TIMEOUT.0 / 5);

/// The witness writes at most this often.
const WITNESS_PAUSE: Span = Span::from_millis(10);

pub struct Isolation {
    key_sets: u16,
    /// The planted bug: the bystander's pipeline includes a key of its neighbours' key set.
    couples_clients: bool,
    /// By sidecar.
    surroundings: BTreeMap<u8, Mutex<Surroundings>>,
    failures: Mutex<Vec<String>>,
}

/// The other connections of a bystander's sidecar.
struct Surroundings {
    neighbours: Vec<RedisConnection>,
    witnesses: Vec<RedisConnection>,
    /// Names the bystander's keys. Even a round that succeeded leaves its keys locked if a fault
    /// delays the resolution of its intents, and no witness would notice that.
    round: u64,
}

impl Isolation {
    /// # Errors
    /// A sidecar does not listen.
    pub fn new(context: &AppContext, couples_clients: bool) -> Result<Isolation> {
        let mut surroundings = BTreeMap::new();
        for sidecar in 1..=SIDECARS {
            // Threads get connections in turn, so each is accepted before the next one is opened.
            let connect = || {
                let mut connection = sidecars::connect(context, sidecar)?;
                connection.pipeline(&[request("PING")]).map(|_| connection)
            };
            let neighbours = (0..THREADS).map(|_| connect()).collect::<Result<_>>()?;
            let witnesses = (0..THREADS).map(|_| connect()).collect::<Result<_>>()?;
            let own = Surroundings { neighbours, witnesses, round: 0 };
            surroundings.insert(sidecar, Mutex::new(own));
        }
        let key_sets = context.cluster.config.key_sets();
        Ok(Isolation { key_sets, couples_clients, surroundings, failures: Mutex::default() })
    }

    /// A `SET` of the key `name` in each of `sets`.
    fn writes(&self, name: &str, sets: &[u16]) -> Vec<RedisRequest> {
        let key = |set| key_in(KeySet(set % self.key_sets), self.key_sets, name);
        sets.iter().map(|&set| request(&format!("SET {} 1", key(set)))).collect()
    }
}

/// Repeats `writes` one at a time, from `since` until `is_over`. Returns whether all were healthy.
fn witness(
    connection: &mut RedisConnection,
    writes: &[RedisRequest],
    mut since: Time,
    is_over: &AtomicBool,
) -> Result<bool> {
    loop {
        for write in writes {
            let reply = connection.pipeline(std::slice::from_ref(write))?.remove(0);
            let latency = clock::now().since(since);
            if CommandOutcome::of(&reply, ok)?.applied().is_none() || latency > HEALTHY_LATENCY_MAX
            {
                return Ok(false);
            }
            since += latency;
        }
        if is_over.load(Relaxed) {
            return Ok(true);
        }
        std::thread::sleep(WITNESS_PAUSE.into());
    }
}

impl Workload for Isolation {
    fn name(&self) -> &'static str {
        "isolation"
    }

    fn round(&self, client: &mut WorkloadClient) -> Result<CommandCounts> {
        let sidecar = client.sidecar;
        let Surroundings { neighbours, witnesses, round } =
            &mut *lock(&self.surroundings[&sidecar]);
        *round += 1;
        let name = |role: &str| format!("{PREFIX}{role}-{sidecar}");
        let foreign = client.rng.between(2, u64::from(self.key_sets.max(3)) - 1) as u16;
        let own_sets = if self.couples_clients { [0, 1, foreign] } else { [0, 1, 0] };
        let own = self.writes(&name(&format!("bystander-{round}")), &own_sets);
        let witnessed = self.writes(&name("witness"), &[0, 1]);

        for (index, neighbour) in neighbours.iter_mut().enumerate() {
            neighbour.send(&self.writes(&name(&format!("neighbour-{index}")), &[0, 1, foreign]))?;
        }
        let (started, is_over) = (clock::now(), AtomicBool::new(false));
        let (replies, is_healthy) = std::thread::scope(|scope| {
            let (witnessed, is_over) = (&witnessed, &is_over);
            let threads = Vec::from_iter(witnesses.iter_mut().map(|connection| {
                scope.spawn(move || witness(connection, witnessed, started, is_over))
            }));
            let replies = client.own.pipeline(&own);
            is_over.store(true, Relaxed);
            let is_healthy = threads.into_iter().try_fold(true, |is_healthy, thread| {
                anyhow::Ok(thread.join().map_err(|_| anyhow!("a witness panicked"))?? && is_healthy)
            });
            (replies, is_healthy)
        });
        let (mut counts, replies) = (CommandCounts::default(), replies?);
        for reply in &replies {
            counts.write(CommandOutcome::of(reply, ok)?);
        }
        if is_healthy? && !counts.is_success() {
            lock(&self.failures).push(format!(
                "a client of healthy key sets failed at sidecar {sidecar}, while its neighbours \
                 used key set {foreign}: {replies:?} at {}",
                clock::wall_clock()
            ));
        }
        for neighbour in neighbours {
            for reply in neighbour.receive(own_sets.len())? {
                CommandOutcome::of(&reply, ok)?;
            }
        }
        Ok(counts)
    }

    fn check(&self, _: ReadKey<'_>) -> Result<Vec<String>> {
        Ok(lock(&self.failures).clone())
    }
}
