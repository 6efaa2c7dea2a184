//! Checks that a client of healthy key sets makes progress during another key set's outage.
//!
//! A bystander pipelines writes to the two lowest key sets. At the same moment, its neighbours at
//! the same sidecar pipeline writes that also use a higher key set. Until the bystander has its
//! replies, witnesses send lone writes to the bystander's key sets, which share no commit. If all
//! of those succeed quickly, the key sets were healthy, and the bystander must not fail.
//!
//! Each thread of a sidecar has its own connections, and a witness. They share the network and the
//! servers, so with `--check-stalls`, one witness must not time out while another one succeeds.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use anyhow::{Result, anyhow};
use tandem_local::key_in;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

use super::connection::{CommandOutcome, RedisConnection, RedisRequest, ok, request};
use super::sidecars;
use super::workload::{CommandCounts, ReadKey, Workload, WorkloadClient};
use crate::Arguments;
use crate::apps::{AppContext, PREFIX};
use crate::nodes::{Node, SIDECARS};
use crate::threads::lock;

/// The threads of a sidecar. Each has a neighbour and a witness.
const THREADS: usize = 2;

/// A key set is healthy if it commits every write of the witness within this time.
const HEALTHY_LATENCY_MAX: Span = Span(sidecars::TIMEOUT.0 / 5);

/// The witness writes at most this often.
const WITNESS_PAUSE: Span = Span::from_millis(10);

pub struct Isolation {
    context: AppContext,
    checks_stalls: bool,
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
    pub fn new(context: &AppContext, arguments: &Arguments) -> Result<Isolation> {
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
        Ok(Isolation {
            context: context.clone(),
            checks_stalls: arguments.check_stalls,
            key_sets,
            couples_clients: arguments.couple_clients,
            surroundings,
            failures: Mutex::default(),
        })
    }

    /// Whether the sidecar's links drop some packets, so that one connection can be unlucky.
    fn is_lossy(&self, sidecar: u8) -> bool {
        let node = Node::Sidecar(sidecar);
        let edges = [self.context.edges_from(node), self.context.edges_to(node)].concat();
        let mut impairments = edges.into_iter().map(|edge| self.context.network.impairment(edge));
        impairments.any(|it| it.loss_ppm > 0 || it.corrupt_ppm > 0 || it.bytes_per_s.is_some())
    }

    /// A `SET` of the key `name` in each of `sets`.
    fn writes(&self, name: &str, sets: &[u16]) -> Vec<RedisRequest> {
        let key = |set| key_in(KeySet(set % self.key_sets), self.key_sets, name);
        sets.iter().map(|&set| request(&format!("SET {} 1", key(set)))).collect()
    }
}

/// What one witness has seen in a round.
#[derive(Clone, Copy, Debug, Default)]
struct WitnessReport {
    has_failed: bool,
    latency_max: Span,
    /// When the slowest write and the last write were answered.
    slowest_at: Time,
    last_at: Time,
}

impl WitnessReport {
    fn is_healthy(&self) -> bool {
        !self.has_failed && self.latency_max <= HEALTHY_LATENCY_MAX
    }
}

/// Whether one thread of a sidecar has timed out while another one found the key sets healthy. A
/// fault that begins after the last write of one witness can still hit that of another.
fn has_stalled_thread(reports: &[WitnessReport]) -> bool {
    let mut timeouts = reports.iter().filter(|report| report.latency_max >= sidecars::TIMEOUT);
    timeouts.any(|slow| {
        let mut healthy = reports.iter().filter(|report| report.is_healthy());
        healthy.any(|report| report.last_at + HEALTHY_LATENCY_MAX >= slow.slowest_at)
    })
}

/// When the witnesses of a round stop. Each waits for a slow write that began before the end.
struct RoundEnd {
    has_replies: AtomicBool,
    /// The witnesses that have not completed their writes since the bystander got its replies.
    unfinished: AtomicUsize,
}

/// Repeats `writes` one at a time, from `since` until the round ends or a write fails.
fn witness(
    connection: &mut RedisConnection,
    writes: &[RedisRequest],
    mut since: Time,
    end: &RoundEnd,
) -> Result<WitnessReport> {
    let mut report = WitnessReport::default();
    let mut write_until = |is_over: &dyn Fn() -> bool| {
        while !report.has_failed {
            for write in writes {
                let reply = connection.pipeline(std::slice::from_ref(write))?.remove(0);
                let latency = clock::now().since(since);
                since += latency;
                report.last_at = since;
                if latency >= report.latency_max {
                    (report.latency_max, report.slowest_at) = (latency, since);
                }
                report.has_failed |= CommandOutcome::of(&reply, ok)?.applied().is_none();
            }
            if is_over() {
                break;
            }
            std::thread::sleep(WITNESS_PAUSE.into());
        }
        anyhow::Ok(())
    };
    let witnessed = write_until(&|| end.has_replies.load(Relaxed));
    let others = end.unfinished.fetch_sub(1, Relaxed) - 1;
    witnessed?;
    if others > 0 {
        write_until(&|| end.unfinished.load(Relaxed) == 0)?;
    }
    Ok(report)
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
        let (started, was_lossy) = (clock::now(), self.is_lossy(sidecar));
        let end = RoundEnd { has_replies: false.into(), unfinished: THREADS.into() };
        let (replies, reports) = std::thread::scope(|scope| {
            let (witnessed, end) = (&witnessed, &end);
            let threads = Vec::from_iter(witnesses.iter_mut().map(|connection| {
                scope.spawn(move || witness(connection, witnessed, started, end))
            }));
            let replies = client.own.pipeline(&own);
            end.has_replies.store(true, Relaxed);
            let reports = threads
                .into_iter()
                .map(|it| it.join().map_err(|_| anyhow!("a witness panicked"))?);
            (replies, reports.collect::<Result<Vec<_>>>())
        });
        let reports = reports?;
        if self.checks_stalls
            && has_stalled_thread(&reports)
            && !was_lossy
            && !self.is_lossy(sidecar)
        {
            lock(&self.failures).push(format!(
                "one thread of sidecar {sidecar} stalled on healthy key sets: {reports:?} at {}",
                clock::wall_clock()
            ));
        }
        let (mut counts, replies) = (CommandCounts::default(), replies?);
        for reply in &replies {
            counts.write(CommandOutcome::of(reply, ok)?);
        }
        if reports.iter().all(WitnessReport::is_healthy) && !counts.is_success() {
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

#[cfg(test)]
mod tests {
    //! Goal: a timeout on one thread is a stall only if another thread was healthy.
    //! Method: the reports of two witnesses by hand.

    use super::*;

    #[test]
    fn a_timeout_next_to_a_healthy_thread_is_a_stall() {
        let end = Time(0) + Span::from_millis(500);
        let report = |has_failed, ms| {
            let latency_max = Span::from_millis(ms);
            WitnessReport { has_failed, latency_max, slowest_at: end, last_at: end }
        };
        let early = WitnessReport { last_at: Time(0), ..report(false, 20) };
        assert!(!has_stalled_thread(&[early, report(true, 500)]), "an outage after the round");
        assert!(has_stalled_thread(&[report(false, 20), report(true, 500)]));
        assert!(!has_stalled_thread(&[report(false, 400), report(true, 500)]), "an outage");
        assert!(!has_stalled_thread(&[report(false, 20), report(true, 5)]), "a refusal");
    }
}
