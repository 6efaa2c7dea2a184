//! `Feature::Redis`: production sidecars and their Redis clients, in the world's virtual time.
//!
//! ```text
//!   clients.rs --RESP bytes--> sidecar.rs --operations--> a session of the world
//!        '--replies--> ledger.rs <--transactions--'
//! ```
//!
//! All tasks run on one thread, on a runtime whose clock follows the world. After each input they
//! run until none can continue, so a seed still determines the run. The world's invariants check
//! every operation of a sidecar, and the ledger checks what its Redis clients see.

mod caching;
mod clients;
mod connection;
mod executors;
mod import;
mod ledger;
mod listings;
mod long_scripts;
mod namespaces;
mod operator;
mod reports;
mod restores;
mod session;
mod sidecar;
mod tasks;
mod users;

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use tandem_os::clock::VirtualClockGuard;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, LossEpoch};
use tandem_sim::World;
use tandem_sim::random::application::Application;
use tandem_sim::random::features::{Feature, Features};
use tandem_sim::rng::Rng;
use tandem_sim::stats::counts::Count;
use tokio::runtime::{Builder, Runtime};

use clients::Round;
use executors::Executors;
use import::SharedSource;
use ledger::Ledger;
use operator::Operator;
use reports::Reports;
use sidecar::{Listener, Sidecar};
use tasks::Tasks;

const SIDECARS: usize = 2;

/// Timers fire up to this late.
const TICK: Span = Span::from_millis(10);

/// The clients run a round on new keys for this many failovers.
const FAILOVERS_PER_ROUND: u64 = 6;

/// The probability that a sidecar crashes at a tick, in parts per million.
const CRASH_PPM: u64 = 1_000;

/// The choices for the number of conditions and steps above which a sidecar stages a transaction.
const STAGED_ABOVE: [Option<usize>; 5] = [Some(1), Some(1), Some(2), Some(4), None];

pub fn application(seed: u64, features: Features) -> Box<dyn Application> {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.expect("a runtime without I/O needs no resources");
    let clock = runtime.block_on(async { VirtualClockGuard::begin() });
    tandem_redis::seed_thread(seed);
    let (mut rng, has_staging) = (Rng::new(!seed), features.has(Feature::Staging));
    let staged_above = has_staging.then(|| *rng.pick(&STAGED_ABOVE)?).flatten();
    // `full-refuses` examines only the moves that commit in one entry.
    let keeps_moves_whole = features.has(Feature::Draining) && seed.is_multiple_of(2);
    tandem_client::engine::force_staging(staged_above.filter(|_| !keeps_moves_whole));
    let hosts = Hosts {
        rng,
        has_staging,
        has_users: features.has(Feature::Users),
        has_draining: features.has(Feature::Draining),
        has_namespaces: features.has(Feature::Namespaces),
        operator: Rc::default(),
        reports: Rc::default(),
        sidecars: Vec::new(),
        executors: Executors::default(),
        listeners: Rc::default(),
        clients: Tasks::new(),
        ledger: Rc::default(),
        stalls: Rc::default(),
        source: Rc::default(),
        round: None,
        rounds: 0,
        granted: 0,
    };
    Box::new(RedisApplication { hosts, ran_at: Time(0), runtime, _clock: clock })
}

struct RedisApplication {
    hosts: Hosts,
    ran_at: Time,
    runtime: Runtime,
    _clock: VirtualClockGuard,
}

/// The sidecars and their clients.
struct Hosts {
    rng: Rng,
    has_staging: bool,
    has_users: bool,
    has_draining: bool,
    has_namespaces: bool,
    operator: Rc<RefCell<Operator>>,
    reports: Rc<RefCell<Reports>>,
    sidecars: Vec<Sidecar>,
    executors: Executors,
    listeners: Rc<RefCell<Vec<Listener>>>,
    clients: Tasks,
    ledger: Rc<RefCell<Ledger>>,
    stalls: Rc<Cell<u32>>,
    source: SharedSource,
    /// While a round runs, the loss epoch in which each key set was at its start.
    round: Option<Vec<(KeySet, LossEpoch)>>,
    rounds: u64,
    /// The failovers for which no round has started yet.
    granted: u64,
}

impl Application for RedisApplication {
    fn on_event(&mut self, world: &mut World) {
        let hosts = &mut self.hosts;
        let has_input = hosts.deliver_outcomes(world) || !world.executors.inbox.is_empty();
        let elapsed = world.now().since(self.ran_at);
        let is_active = hosts.round.is_some() || hosts.granted >= FAILOVERS_PER_ROUND;
        if has_input || is_active && elapsed >= TICK {
            self.ran_at = world.now();
            self.runtime.block_on(async {
                tokio::time::advance(elapsed.into()).await;
                hosts.reports.borrow_mut().follow_metaserver(world);
                if hosts.has_namespaces {
                    hosts.operator.borrow_mut().run(world);
                }
                hosts.restart_sidecars(world, elapsed >= TICK);
                hosts.start_round(world);
                hosts.run(world).await;
                hosts.executors.run(world, &mut hosts.rng);
            });
            hosts.report(world);
        }
    }

    fn grant(&mut self, failovers: u64) {
        self.hosts.granted += failovers;
    }

    fn pause(&mut self) {
        self.hosts.granted = 0;
    }

    fn timeouts(&self) -> Vec<Span> {
        self.hosts.sidecars.iter().map(|sidecar| sidecar.timeout).collect()
    }

    fn finish(&mut self, world: &mut World) -> Result<(), String> {
        if self.hosts.round.is_some() {
            return Err(format!("the Redis clients of round {} never finish", self.hosts.rounds));
        }
        self.hosts.sidecars.drain(..).for_each(|sidecar| sidecar.crash(world));
        world.purge_obstacle().map_or(Ok(()), Err)
    }
}

impl Hosts {
    /// Starts the sidecars that do not run. At a tick, one may crash first.
    fn restart_sidecars(&mut self, world: &mut World, is_tick: bool) {
        let Some(view) = world.meta.running.as_ref().map(|it| &it.view) else { return };
        if view.sets.is_empty() {
            return;
        }
        let mut session = None;
        if is_tick && self.sidecars.len() == SIDECARS && self.rng.chance(CRASH_PPM) {
            let victim = self.sidecars.remove(self.rng.below(SIDECARS as u64) as usize);
            session = Some(victim.session);
            victim.crash(world);
            self.ledger.borrow_mut().excuse_lost_pops();
            world.counts.add(Count::SidecarCrashes, 1);
        }
        while self.sidecars.len() < SIDECARS {
            let session = session.take().unwrap_or_else(|| world.add_client(None, None));
            self.sidecars.push(Sidecar::start(
                world,
                session,
                self.source.clone(),
                (self.has_users, self.has_namespaces),
                &mut self.rng,
            ));
            *self.listeners.borrow_mut() = self.sidecars.iter().map(Sidecar::listener).collect();
            self.operator.borrow_mut().clients =
                self.sidecars.iter().map(Sidecar::client).collect();
        }
    }

    fn start_round(&mut self, world: &World) {
        if self.round.is_some() || self.granted < FAILOVERS_PER_ROUND || self.sidecars.is_empty() {
            return;
        }
        self.granted -= FAILOVERS_PER_ROUND;
        self.rounds += 1;
        let key_sets = world.settings.key_sets;
        let sets = (0..key_sets).map(KeySet);
        self.round = Some(sets.map(|set| (set, world.truth.loss_epoch(set))).collect());
        *self.ledger.borrow_mut() = Ledger::new(key_sets);
        let listeners = self.listeners.clone();
        let round = Round {
            number: self.rounds,
            key_sets,
            has_staging: self.has_staging,
            has_users: self.has_users,
            has_draining: self.has_draining,
            has_namespaces: self.has_namespaces,
            operator: self.operator.clone(),
            reports: self.reports.clone(),
            listeners,
            ledger: self.ledger.clone(),
            stalls: self.stalls.clone(),
            source: self.source.clone(),
        };
        self.clients.spawn(round.run(Rng::new(self.rng.next_u64())));
    }

    /// Returns whether a sidecar got the outcome of an operation.
    fn deliver_outcomes(&mut self, world: &mut World) -> bool {
        if self.stalls.get() > 0 {
            return false;
        }
        let mut has_delivered = false;
        for sidecar in &mut self.sidecars {
            has_delivered |= sidecar.take_outcomes(world, &self.ledger);
        }
        has_delivered
    }

    /// Runs all tasks until none can continue.
    async fn run(&mut self, world: &mut World) {
        loop {
            self.clients.poll();
            for sidecar in &mut self.sidecars {
                sidecar.run(world, &self.ledger, &self.reports);
            }
            self.reports.borrow_mut().answer();
            self.deliver_outcomes(world);
            // This wakes the tasks that have yielded, and those whose timers are due.
            tokio::task::yield_now().await;
            if !self.clients.is_woken() && !self.sidecars.iter().any(Sidecar::is_woken) {
                return;
            }
        }
    }

    /// Passes the ledger's counts and violations to the world, and ends a finished round.
    fn report(&mut self, world: &mut World) {
        let mut ledger = self.ledger.borrow_mut();
        world.counts.merge(&std::mem::take(&mut ledger.counts));
        let mut broken = ledger.violation.take();
        if let Some(result) = ledger.final_check.take() {
            let started_in = self.round.take().expect("only a running round ends");
            if !started_in.iter().any(|&(set, epoch)| world.truth.has_lost_since(set, epoch)) {
                world.counts.add(Count::RedisRoundsChecked, 1);
                broken = broken.or(result.err());
            }
        }
        if let Some((invariant, message)) = broken.filter(|_| world.is_checked) {
            world.violate(invariant, message);
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: runs with sidecars are deterministic, pass, and reach each kind of situation.
    //! Method: a few seeds with few other features, each run twice.

    use tandem_sim::SimulationOptions;
    use tandem_sim::random::features::Feature::{Draining, Namespaces, Space, Staging, Users};
    use tandem_sim::stats::counts::Counts;

    use super::*;
    use crate::simulate;

    #[test]
    fn a_seed_determines_a_run_with_sidecars() {
        let options = SimulationOptions {
            with: Feature::Redis.into(),
            without: Features::ALL,
            failovers: 100,
            ..SimulationOptions::default()
        };
        let options_of = |seed| {
            let more: &[Feature] = match seed {
                1..=4 => &[],
                5..=8 => &[Staging],
                _ => &[Staging, Users, Space, Draining, Namespaces],
            };
            SimulationOptions { with: options.with | more.iter().copied().collect(), ..options }
        };
        let run = |seed| {
            let report = simulate(seed, options_of(seed));
            assert!(report.violation.is_none(), "{report}");
            report
        };
        let mut counts = Counts::default();
        for seed in 1..=10 {
            let report = run(seed);
            assert_eq!(report.hash, run(seed).hash, "seed {seed}");
            counts.merge(&report.counts);
        }
        // The rarest situations occur in few worlds, and any change moves them to others.
        let mut further_seeds = 11..=60;
        for count in Count::ALL.into_iter().skip_while(|count| *count != Count::RedisReplies) {
            while counts.of(count) == 0 {
                let seed = further_seeds.next().unwrap_or_else(|| panic!("no {}", count.name()));
                counts.merge(&run(seed).counts);
            }
        }
    }
}
