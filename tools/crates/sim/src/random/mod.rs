//! The random driver: a whole world, its faults and its clients from one seed.
//!
//! ```text
//!   start -> trouble (memory lost as soon as redundancy is whole; faults by time; faults aimed
//!                     at moments of the protocol)
//!         -> healing (everything mended and started) -> whole again? -> history in order?
//! ```
//!
//! The same seed and options give the same run, input by input. The faults of a run can be replayed
//! as a script, all of them or some, which makes a failing run smaller.

mod budget;
mod disasters;
mod disks;
mod driver;
mod forks;
mod idle;
mod moves;
mod old_state;
mod options;
mod people;
mod power;
mod raises;
mod settings;
mod space;
mod standbys;

use std::fmt;

use tandem_protocol::time::{Span, Time};

use super::Node;
use super::counts::Counts;
use super::coverage::Coverage;
use super::faults::{Fault, Siege};
use super::features::{Feature, Features};
use super::invariants::{Invariant, Violation, calm, healed, linearizable};
use super::network::NetworkSettings;
use super::rng::Rng;
use super::trace::Trace;
use super::world::World;
use disasters::Disasters;
use disks::Images;
use driver::Driver;
use idle::IdlePeriods;
use moves::Moving;
pub use options::Options;
use options::{Swarm, draw_settings};
use power::Power;
use raises::Raises;
use settings::Editor;
use space::Filling;
use standbys::Standbys;

/// How long a healed world is watched for changes without a reason.
const CALM: Span = Span::from_millis(600);

/// A healed world has settled once nothing has changed for this long, after the time in which a
/// metaserver that has just started balances nothing. With measured space that takes at least
/// `SETTLING_SPACE`: the space that a server reports includes a copy only 5 s after the copy has
/// come, and the metaserver may move more at its next sweep, a second later, both by a clock that
/// may be 11 % slow. The driver waits up to `SETTLING_MAX` times.
const SETTLING: Span = Span::from_millis(300);
const SETTLING_SPACE: Span = Span::from_millis(7_000);
const SETTLING_MAX: u32 = 40;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    pub seed: u64,
    pub features: Features,
    pub violation: Option<Violation>,
    /// Identifies the run, if that was asked for: equal seeds give equal hashes.
    pub hash: u64,
    /// Inputs that machines were handed.
    pub steps: u64,
    pub power_cuts: u64,
    /// Promotions, and removals of members that were dead or did not answer.
    pub failovers: u64,
    /// Key sets whose histories were made to diverge.
    pub parted: u64,
    /// Clones that were admitted and took the places of their servers.
    pub clones: u64,
    /// Operations of clients whose end is known.
    pub operations: u64,
    /// Virtual time.
    pub lasted: Span,
    /// Configurations that the metaserver installed.
    pub epochs: u64,
    pub counts: Counts,
    pub coverage: Coverage,
    /// All faults, and all ends of faults, by true time.
    pub strikes: Vec<(Time, Fault)>,
    /// The last lines of the trace, if its text was asked for.
    pub text: String,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { seed, hash, steps, failovers, operations, .. } = self;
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

/// Runs the world of a seed.
#[must_use]
pub fn simulate(seed: u64, options: Options) -> Report {
    simulate_with(seed, options, None, &mut |_| ())
}

/// Runs the world of a seed with the faults of `script` instead of drawn ones, if there is one;
/// `observe` is shown the world after every event.
pub fn simulate_with(
    seed: u64,
    options: Options,
    script: Option<Vec<(Time, Fault)>>,
    observe: &mut dyn FnMut(&mut World),
) -> Report {
    let mut rng = Rng::new(seed);
    let features = Features::draw(&mut rng).without(options.without) | options.with;
    let has = |feature| features.has(feature);
    let mut settings = draw_settings(&mut rng, features);
    settings.durable |= options.power_cuts > 0;
    let mut world = World::new(settings, rng.next_u64(), Trace::new(options.hash, options.text));
    world.siege = Some(Siege::default());
    if has(Feature::Settings) || has(Feature::Moves) {
        world.use_cluster_settings();
    }
    world.steps_max = options.steps_max;
    let swarm = Swarm::draw(&mut rng);
    let mut driver = Driver {
        world,
        swarm,
        rng,
        options,
        features,
        power: Power::new(seed, options.power_cuts),
        filling: has(Feature::Space).then(|| Filling::new(seed)),
        images: has(Feature::Images).then(|| Images::new(seed)),
        moving: has(Feature::Moves).then(|| Moving::new(seed)),
        standbys: has(Feature::Standbys).then(|| Standbys::new(seed)),
        disasters: Disasters::new(seed, features),
        idle: has(Feature::Idle).then(|| IdlePeriods::new(seed)),
        raises: has(Feature::Raises).then(|| Raises::new(seed)),
        editor: has(Feature::Settings).then(|| Editor::new(seed)),
        script: script.map(Vec::into_iter),
        struck_last: Time(0),
        observe,
        failovers: 0,
        parted: 0,
        paid: 0,
        clients: Vec::new(),
        starts: Vec::new(),
        rolling: Vec::new(),
    };
    driver.begin();
    let state = has(Feature::Images).then(|| driver.world.meta.disk.clone());
    driver.trouble();
    driver.heal();
    driver.check_sizes();
    if has(Feature::Images) {
        driver.put_state_back(seed, state);
        driver.part_histories(seed);
    }
    driver.report(seed)
}

/// A server that does not run, or was asked to stop and still runs.
fn absent(world: &World) -> Option<String> {
    let leaving = &world.siege.as_ref()?.leaving;
    world.servers.values().find_map(|server| match &server.running {
        None => Some(format!("{} does not run", server.id)),
        Some(running) if leaving.contains(&running.number) => {
            Some(format!("{} was asked to stop and runs still", server.id))
        }
        Some(_) => None,
    })
}

impl Driver<'_> {
    /// Starts everything, and waits for the first full redundancy.
    fn begin(&mut self) {
        if self.world.settings.spawn {
            self.world.start(Node::Meta);
        } else {
            self.world.start_all();
        }
        self.wait(Span::from_millis(30_000), healed::obstacle);
        self.invite();
    }

    /// Ends all faults, and waits until everything is whole and clients are served.
    fn heal(&mut self) {
        if self.world.violation.is_some() {
            return;
        }
        self.script = None;
        self.world.make_peace();
        let quiet = NetworkSettings::quiet();
        let settings = &mut self.world.network.settings;
        (settings.drop_ppm, settings.tail_ppm) = (quiet.drop_ppm, quiet.tail_ppm);
        self.take_moves_back();
        self.settle();
        self.stay_calm();
        self.await_settings();
        self.ask_everywhere();
        self.await_watches();
        self.world.digest_copies();
        if self.world.violation.is_none() {
            self.judge_history();
        }
    }

    /// Waits until everything is whole, and the metaserver has balanced the key sets. This has to
    /// come to an end: if not, `stay_calm` finds changes.
    fn settle(&mut self) {
        let obstacle = |world: &World| absent(world).or_else(|| healed::obstacle(world));
        let timing = self.world.settings.timing;
        let started = timing.grace + timing.reconnect + SETTLING;
        let settling = if self.filling.is_some() { SETTLING_SPACE.max(started) } else { started };
        for _ in 0..SETTLING_MAX {
            self.wait(self.options.heal_max, obstacle);
            let before = calm::epochs(&self.world.truth);
            self.wait_for(settling);
            let is_same = calm::epochs(&self.world.truth) == before;
            if self.world.violation.is_some() || (is_same && obstacle(&self.world).is_none()) {
                return;
            }
        }
    }

    /// Checks that nothing changes while nothing goes wrong.
    fn stay_calm(&mut self) {
        let before = calm::epochs(&self.world.truth);
        self.wait_for(CALM);
        let after = calm::epochs(&self.world.truth);
        let siege = self.world.siege.as_ref();
        let faults = siege.map_or(0, |siege| siege.coverage.faults() + siege.other_faults());
        let configurations = calm::configurations(&self.world.truth);
        let judged =
            calm::unchanged(&before, &after).and_then(|()| calm::bounded(&configurations, faults));
        if let Err(words) = judged {
            self.blame("calm", words);
        }
        if let Some(words) = healed::obstacle(&self.world) {
            self.blame("healed", words);
        }
    }

    fn judge_history(&mut self) {
        let world = &self.world;
        if let Err(words) = world.invariants.linearizable.finish(&world.truth) {
            self.blame(linearizable::Linearizable::NAME, words);
        }
    }

    fn report(self, seed: u64) -> Report {
        let mut world = self.world;
        world.count_lost_writes();
        let siege = world.siege.unwrap_or_default();
        let epochs = world.truth.history.len() as u64;
        Report {
            seed,
            features: self.features,
            counts: world.counts,
            hash: world.trace.hash(),
            steps: world.trace.steps(),
            power_cuts: siege.power_cuts(),
            failovers: self.failovers,
            parted: self.parted,
            clones: world.clones_admitted,
            operations: world.invariants.linearizable.count() as u64,
            lasted: Span(world.agenda.now().0),
            epochs,
            coverage: siege.coverage,
            strikes: siege.strikes,
            text: world.trace.text(),
            violation: world.violation,
        }
    }
}
