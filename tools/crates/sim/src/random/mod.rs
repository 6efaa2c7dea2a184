//! Randomized runs: a seed determines the world, its clients and its faults.
//!
//! ```text
//! start -> fault phase -> some faults stay: does the cluster recover around them?
//!       -> heal all faults -> fully replicated again? -> history linearizable?
//! ```
//!
//! The same seed and options give the same run, input by input. All or some faults of a run can be
//! replayed as a script, which is how a failing run is shrunk.

pub mod application;
mod backpressure;
mod budget;
mod clients;
mod damage;
mod disasters;
mod disk_images;
mod divergence;
mod driver;
mod elections;
mod evictions;
pub mod features;
mod host_loss;
mod idle;
mod liveness;
pub(crate) mod maintenance;
mod majority;
mod moves;
mod old_state;
mod options;
mod power;
mod raises;
mod replication;
mod schedule;
mod settings;
mod space;
mod standbys;
mod wake_ups;

use std::fmt;

use tandem_protocol::time::{Span, Time};

use super::Node;
use super::faults::{Fault, FaultState};
use super::invariants::{Invariant, Violation, calm, healed, linearizable};
use super::network::NetworkSettings;
use super::rng::Rng;
use super::storage::intent_space::IntentSpace;
use super::trace::Trace;
use super::world::World;
use crate::random::features::{Feature, Features};
use crate::stats::counts::{Count, Counts};
use crate::stats::coverage::Coverage;
use application::ApplicationFactory;
use disasters::Disasters;
use disk_images::Images;
use driver::RandomDriver;
use idle::IdlePeriods;
use majority::MajorityFaults;
pub use options::SimulationOptions;
use options::{Swarm, draw_settings};
use power::PowerCuts;
use raises::Raises;
use settings::SettingsEditor;
use space::SpaceFaults;

/// How long a healed world is observed for spurious configuration changes.
const STABILITY_PERIOD: Span = Span::from_millis(600);

/// A healed world has settled once nothing has changed for `SETTLING`, plus the time for which a
/// new metaserver does not rebalance. With measured space it takes at least `SETTLING_SPACE`: a
/// server's reported usage includes a new replica only after 5 s, and the metaserver may move more
/// at its next sweep, a second later. Both clocks may be 11 % slow. The driver waits up to
/// `SETTLING_MAX` times.
const SETTLING: Span = Span::from_millis(300);
const SETTLING_SPACE: Span = Span::from_millis(7_000);
const SETTLING_MAX: u32 = 40;

/// Rebalancing may start only with the metaserver's next sweep, a second later on a slow clock.
const SETTLING_SWEEP: Span = Span::from_millis(1_300);

/// The result of a run.
#[derive(Clone, Debug)]
pub struct SimulationReport {
    pub seed: u64,
    pub features: Features,
    pub violation: Option<Violation>,
    /// The hash of the trace, if requested. Equal seeds give equal hashes.
    pub hash: u64,
    /// The number of inputs to state machines.
    pub steps: u64,
    pub power_cuts: u64,
    /// Promotions, and removals of members that were dead or did not answer.
    pub failovers: u64,
    /// Key sets whose histories were made to diverge.
    pub diverged: u64,
    /// Clones that were admitted and replaced their servers.
    pub clones: u64,
    /// Client operations that completed with a reply.
    pub operations: u64,
    /// Virtual time.
    pub lasted: Span,
    /// Configurations that the metaserver installed.
    pub epochs: u64,
    pub counts: Counts,
    pub coverage: Coverage,
    /// All faults, and all ends of faults, by true time.
    pub injected: Vec<(Time, Fault)>,
    /// The last lines of the trace, if its text was asked for.
    pub text: String,
}

impl fmt::Display for SimulationReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SimulationReport { seed, hash, steps, failovers, operations, .. } = self;
        write!(
            f,
            "seed {seed}: {failovers} failovers, {operations} operations, {} faults, {} epochs, \
             {steps} steps in {} ms, trace {hash:016x}",
            self.coverage.faults(),
            self.epochs,
            self.lasted.as_millis(),
        )?;
        if self.power_cuts > 0 {
            write!(f, ", {} power cuts", self.power_cuts)?;
        }
        write!(f, ", features: {}", self.features)?;
        if let Some(violation) = &self.violation {
            write!(f, "\n  VIOLATION {violation}")?;
        }
        Ok(())
    }
}

/// Runs the world of a seed, without `Feature::Redis`.
#[must_use]
pub fn simulate(seed: u64, options: SimulationOptions) -> SimulationReport {
    simulate_with(seed, options, None, None, &mut |_| ())
}

/// Runs the world of a seed. A `script` replaces the random faults. `observe` is called after every
/// event.
pub fn simulate_with(
    seed: u64,
    options: SimulationOptions,
    script: Option<Vec<(Time, Fault)>>,
    redis: Option<ApplicationFactory>,
    observe: &mut dyn FnMut(&mut World),
) -> SimulationReport {
    let mut rng = Rng::new(seed);
    let mut features = Features::draw(&mut rng).without(options.without) | options.with;
    if redis.is_none() {
        features = features.without(Feature::Redis.into());
    }
    features = features.with_one_store(seed, options.with);
    let has = |feature| features.has(feature);
    let mut settings = draw_settings(&mut rng, features);
    settings.durable |= options.power_cuts > 0 || has(Feature::Damage);
    if has(Feature::Images) {
        settings.crash_backoff = Span::from_millis(20);
    }
    let mut world = World::new(settings, rng.next_u64(), Trace::new(options.hash, options.text));
    let has_bulk_writes = has(Feature::Staging);
    let bulk_writes = has_bulk_writes.then(|| Rng::new(seed.rotate_left(41) ^ 0x6275_6c6b));
    world.fault_state = Some(FaultState { bulk_writes, ..FaultState::default() });
    let has_namespaces = has(Feature::Redis) && has(Feature::Namespaces);
    if has(Feature::Settings) || has(Feature::Moves) || has(Feature::Replication) || has_namespaces
    {
        world.use_cluster_settings();
    }
    world.use_registration_faults(seed);
    if has_bulk_writes && has(Feature::Space) {
        world.set_intent_space(IntentSpace::draw(seed));
    }
    world.steps_max = options.steps_max;
    let swarm = Swarm::draw(&mut rng);
    let backpressure = has(Feature::Backpressure).then(|| backpressure::schedule(seed, &mut world));
    let majority = has(Feature::Majority).then(|| MajorityFaults::new(seed, &mut world));
    let damage = has(Feature::Damage).then(|| damage::DamageFaults::new(seed, &mut world));
    let mut driver = RandomDriver {
        world,
        swarm,
        rng,
        options,
        features,
        power: PowerCuts::new(seed, options.power_cuts),
        space_faults: has(Feature::Space).then(|| SpaceFaults::new(seed)),
        backpressure,
        damage,
        evictions: has(Feature::Caches).then(|| evictions::schedule(seed)),
        images: has(Feature::Images).then(|| Images::new(seed)),
        moves: has(Feature::Moves).then(|| moves::schedule(seed)),
        standbys: has(Feature::Standbys).then(|| standbys::schedule(seed)),
        majority,
        disasters: Disasters::new(seed, features),
        idle: has(Feature::Idle).then(|| IdlePeriods::new(seed)),
        raises: has(Feature::Raises).then(|| Raises::new(seed)),
        editor: has(Feature::Settings).then(|| SettingsEditor::new(seed)),
        replication: has(Feature::Replication).then(|| replication::schedule(seed)),
        application: redis.filter(|_| has(Feature::Redis)).map(|create| create(seed, features)),
        script: script.map(Vec::into_iter),
        last_injected_at: Time(0),
        observe,
        failovers: 0,
        diverged: 0,
        granted_for: 0,
        clients: Vec::new(),
        starts: Vec::new(),
        rolling: Vec::new(),
        lost_server: None,
    };
    driver.begin();
    let state = has(Feature::Images).then(|| driver.world.meta.disk.clone());
    driver.run_fault_phase();
    if has(Feature::Liveness) {
        driver.check_liveness(seed);
    }
    driver.heal();
    driver.check_comparison();
    driver.check_elections(seed);
    driver.check_sizes();
    driver.lose_host();
    if has(Feature::Images) {
        driver.restore_old_state(seed, state);
        driver.diverge_histories(seed);
    }
    driver.report(seed)
}

/// Like `healed::obstacle`, and also requires that every server runs.
fn restart_obstacle(world: &World) -> Option<String> {
    missing_server(world).or_else(|| healed::obstacle(world))
}

/// After the number of replicas is lowered, a key set can keep all of them until the next sweep.
fn is_shrinking(world: &World) -> bool {
    let replicas = world.meta.disk.cluster().map_or(usize::MAX, |row| row.replicas.into());
    world.meta.disk.sets().any(|row| {
        row.target.len() > replicas
            || row.configuration.as_ref().is_some_and(|it| it.copies() > replicas)
    })
}

/// A freeze can outlast the fault phase, and its server then takes its replicas back.
fn frozen_server(world: &World) -> Option<String> {
    let server = world.servers.values().find(|server| server.host.frozen_until.is_some())?;
    Some(format!("{} is frozen", server.id))
}

/// Finds a server that is down, or that was asked to stop and still runs.
fn missing_server(world: &World) -> Option<String> {
    let leaving = &world.fault_state.as_ref()?.leaving;
    world.servers.values().find_map(|server| match &server.running {
        None => Some(format!("{} does not run", server.id)),
        Some(running) if leaving.contains(&running.number) => {
            Some(format!("{} was asked to stop and runs still", server.id))
        }
        Some(_) => None,
    })
}

impl RandomDriver<'_> {
    /// Starts all nodes, waits for full replication, and adds the clients.
    fn begin(&mut self) {
        if self.world.settings.spawn {
            self.world.start(Node::Meta);
        } else {
            self.world.start_all();
        }
        self.wait(Span::from_millis(30_000), healed::obstacle);
        self.world.end_start_faults();
        self.add_clients();
    }

    /// Ends all faults, including the random loss and delay of messages.
    fn stop_faults(&mut self) {
        self.script = None;
        self.world.end_faults();
        let quiet = NetworkSettings::quiet();
        let settings = &mut self.world.network.settings;
        (settings.drop_ppm, settings.tail_ppm) = (quiet.drop_ppm, quiet.tail_ppm);
        settings.late_ppm = quiet.late_ppm;
    }

    /// Ends all faults, waits until the cluster has healed, and runs the final checks.
    fn heal(&mut self) {
        if self.world.violation.is_some() {
            return;
        }
        self.stop_faults();
        self.revert_write_floor();
        self.revert_moves();
        self.settle();
        self.check_stability();
        self.await_settings();
        self.await_application();
        self.await_quiescence();
        self.check_wake_ups();
        self.check_final_state();
    }

    /// Waits until the cluster has healed and rebalanced. If rebalancing never ends,
    /// `check_stability` reports it.
    fn settle(&mut self) {
        let timing = self.world.settings.timing;
        let timing = if self.majority.is_some() { timing.after_takeover() } else { timing };
        let started = timing.grace + timing.reconnect + SETTLING;
        let least = if self.space_faults.is_some() { SETTLING_SPACE } else { SETTLING_SWEEP };
        let settling = least.max(started);
        self.wait(self.options.heal_max, frozen_server);
        for _ in 0..SETTLING_MAX {
            self.wait(self.options.heal_max, restart_obstacle);
            let before = calm::epochs(&self.world.truth);
            self.wait_for(settling);
            let is_same = calm::epochs(&self.world.truth) == before;
            if self.world.violation.is_some()
                || (is_same
                    && restart_obstacle(&self.world).is_none()
                    && !is_shrinking(&self.world))
            {
                return;
            }
        }
    }

    /// Checks that no configuration changes without a fault.
    fn check_stability(&mut self) {
        let before = calm::epochs(&self.world.truth);
        self.wait_for(STABILITY_PERIOD);
        let after = calm::epochs(&self.world.truth);
        let fault_state = self.world.fault_state.as_ref();
        let faults = fault_state
            .map_or(0, |fault_state| fault_state.coverage.faults() + fault_state.other_faults());
        let configurations = calm::configurations(&self.world.truth);
        let checked =
            calm::unchanged(&before, &after).and_then(|()| calm::bounded(&configurations, faults));
        if let Err(message) = checked {
            self.world.violate("calm", message);
        }
        // A worker that has just woken needs a round trip to renew its leases (rule 27).
        let waking = self.idle.as_ref().map_or(Span::ZERO, |_| self.world.settings.timing.lease);
        self.wait(waking, healed::obstacle);
    }

    /// Uses every key once more, and then checks the watches, the replicas and the whole history.
    fn check_final_state(&mut self) {
        self.access_every_key();
        self.await_watches();
        self.world.digest_replicas();
        let world = &self.world;
        if world.violation.is_none()
            && let Err(message) = world.invariants.linearizable.finish(&world.truth)
        {
            self.world.violate(linearizable::Linearizable::NAME, message);
        }
    }

    fn report(self, seed: u64) -> SimulationReport {
        let mut world = self.world;
        world.count_lost_writes();
        world.counts.add(Count::CutsMoved, world.row_invariants.cuts_consistent.cuts_moved);
        let fault_state = world.fault_state.unwrap_or_default();
        let epochs = world.truth.history.len() as u64;
        SimulationReport {
            seed,
            features: self.features,
            counts: world.counts,
            hash: world.trace.hash(),
            steps: world.trace.steps(),
            power_cuts: fault_state.power_cuts(),
            failovers: self.failovers,
            diverged: self.diverged,
            clones: world.clones_admitted,
            operations: world.invariants.linearizable.count() as u64,
            lasted: Span(world.events.now().0),
            epochs,
            coverage: fault_state.coverage,
            injected: fault_state.injected,
            text: world.trace.text(),
            violation: world.violation,
        }
    }
}
