//! The coordinator: owns the components, routes each input to them, and runs the reconciliation
//! pass.
//!
//! | file | subject |
//! |---|---|
//! | `mod` | the state machine interface, and the order of the components in a pass |
//! | `inputs` | routes driver events and server messages |
//! | `lifecycle` | registration and death, which concern most components |
//! | `requests` | routes the requests of clients and administrators |
//! | `queries` | read-only access for the driver and the simulator |
//!
//! Components never call each other's mutating methods. They return an outcome, and the coordinator
//! passes it on.
//!
//! Invariant: every input ends with one announcement and one flush of the outbox, so all rows that
//! an input changes are persisted in one transaction.

/// Borrows a `Context` from a `MetaServer`. Unlike a method, it leaves the other fields borrowable.
macro_rules! context {
    ($meta:ident, $now:expr) => {
        crate::context::MetaContext {
            now: $now,
            options: &$meta.options,
            ledger: &mut $meta.ledger,
            outbox: &mut $meta.outbox,
            registry: &$meta.registry,
            detector: &$meta.detector,
        }
    };
}

mod inputs;
mod lifecycle;
mod queries;
mod requests;

use tandem_protocol::Machine;
use tandem_protocol::limits::UNBATCHED_SETS_MAX;
use tandem_protocol::records::MetaRecord;
use tandem_protocol::time::Time;

use crate::announce::announce;
use crate::catch_up::OutdatedStateCatchUp;
use crate::clock::TtlClockRelay;
use crate::context::ClusterStateRef;
use crate::detector::FailureDetector;
use crate::effect::{MetaEffect, MetaEvent, MetaInput, SettingsChangeSource};
use crate::placement::Placement;
use crate::raise::RevisionRaise;
use crate::rebuild::RebuiltState;
use crate::registry::Registry;
use crate::repair::Repair;
use crate::scheduler::{InputSchedulingClass, Scheduler};
use crate::settings::{SettingsSync, TopologySettings};
use crate::spawner::SpawnScheduler;
use crate::state::{Ledger, Outbox};
use crate::stop::ClusterStop;
use crate::wall_clocks::WallClocks;
use crate::{MetaOptions, repair};

/// The metaserver's state machine.
///
/// Before the first `Tick`, the driver must deliver `ProcessStarted` for every spawned process that
/// still runs, and `ProcessExited` for every one that has certainly exited; `registered` identifies
/// these processes. If the driver cannot determine this yet, it delays both inputs. It answers each
/// `Spawn` with `ProcessStarted`, or with `ProcessExited` for process 0 if the spawn failed.
#[derive(Clone, Debug, Hash)]
pub struct MetaServer {
    options: MetaOptions,
    ledger: Ledger,
    outbox: Outbox,
    scheduler: Scheduler,
    registry: Registry,
    detector: FailureDetector,
    placement: Placement,
    repair: Repair,
    spawner: SpawnScheduler,
    settings: SettingsSync,
    clock: TtlClockRelay,
    wall_clocks: WallClocks,
    raise: RevisionRaise,
    /// Set while the ledger is known to be outdated.
    catch_up: Option<Box<OutdatedStateCatchUp>>,
    /// Set while the whole cluster is stopping.
    stop: Option<ClusterStop>,
}

impl MetaServer {
    /// Starts a metaserver at `now` from `records`: everything that was ever persisted, in order,
    /// or nothing for a new cluster.
    ///
    /// # Panics
    /// If the options have no servers, no key sets or no replicas.
    #[must_use]
    pub fn new(options: MetaOptions, records: Vec<MetaRecord>, now: Time) -> MetaServer {
        assert!(!options.servers.is_empty(), "a cluster has at least one server");
        assert!(options.key_sets > 0 && options.copies > 0, "a cluster has key sets and replicas");
        let ledger = Ledger::load(&options, records);
        let mut meta = MetaServer {
            outbox: Outbox::default(),
            scheduler: Scheduler::new(now),
            registry: Registry::new(now, &ledger),
            detector: FailureDetector::new(now, options.timing, &ledger),
            placement: Placement::new(&options),
            repair: Repair::new(&options, &ledger),
            spawner: SpawnScheduler::default(),
            settings: SettingsSync::default(),
            clock: TtlClockRelay::new(&ledger),
            wall_clocks: WallClocks::new(options.wall_ahead_ms),
            raise: RevisionRaise::default(),
            catch_up: None,
            stop: None,
            ledger,
            options,
        };
        let MetaOptions { servers, zones, elastic, .. } = meta.options.clone();
        meta.spawner.supervise(servers.iter().filter(|it| it.1).map(|it| it.0));
        let stored = meta.settings.topology(&meta.ledger, &servers);
        meta.apply_topology(stored.unwrap_or(TopologySettings { servers, zones, elastic }));
        meta
    }

    fn state(&self, now: Time) -> ClusterStateRef<'_> {
        let MetaServer { options, ledger, registry, detector, .. } = self;
        ClusterStateRef { now, options, ledger, registry, detector }
    }

    /// The reconciliation pass: compares the ledger with the servers' reports, and takes every step
    /// that is due.
    fn run_pass(&mut self, now: Time) {
        if self.catch_up.is_some() {
            return self.advance_catch_up(now);
        }
        if self.stop.is_some() {
            return self.advance_stop(now);
        }
        if self.outbox.is_backlogged() || self.ledger.is_disk_full() {
            return;
        }
        self.settings.apply_file_edit(&mut context!(self, now));
        if crate::format::is_outdated(&self.ledger) && self.settings.may_raise_format() {
            self.settings.raise_format(&mut context!(self, now), SettingsChangeSource::Finalize);
        }
        self.apply_changed_settings();
        self.reconcile_servers(now);
        if !self.ledger.cluster().initialized {
            return;
        }
        if self.scheduler.stays_idle(now) {
            return self
                .scheduler
                .reschedule_timeout(self.detector.next_timeout(now, &self.ledger));
        }
        self.reconcile_key_sets(now);
        if self.has_work(now) {
            self.scheduler.wake();
        } else {
            self.scheduler.sleep(self.detector.next_timeout(now, &self.ledger));
        }
    }

    fn reconcile_servers(&mut self, now: Time) {
        repair::expire_outcomes(&mut context!(self, now));
        self.detect_failures(now);
        self.admit_pending(now);
        if self.placement.create_key_sets(&mut context!(self, now)) {
            self.detector.on_key_sets_created(now, self.ledger.cluster().sets);
        }
        self.spawner.spawn_missing(&mut context!(self, now));
    }

    fn reconcile_key_sets(&mut self, now: Time) {
        let agenda = self.scheduler.agenda_mut();
        agenda.prepare(context!(self, now).state());
        self.placement.run_pass(context!(self, now), agenda, &self.repair);
        agenda.add_changed(&self.ledger);
        let mut cx = context!(self, now);
        self.repair.run_pass(&mut cx, agenda, &self.placement);
        agenda.retain(|set| self.repair.has_work(cx.state(), set));
    }

    fn has_work(&self, now: Time) -> bool {
        self.state(now).in_grace_period()
            || !self.outbox.is_empty()
            || self.registry.has_pending()
            || self.ledger.open_recoveries().next().is_some()
            || self.spawner.is_busy(self.state(now))
            || !self.scheduler.agenda().is_empty()
    }

    /// Call this after every input to `settings`.
    fn apply_changed_settings(&mut self) {
        if self.settings.take_topology_changed()
            && let Some(topology) = self.settings.topology(&self.ledger, self.registry.configured())
        {
            self.apply_topology(topology);
        }
    }

    fn apply_topology(&mut self, TopologySettings { servers, zones, elastic }: TopologySettings) {
        self.placement.configure(&self.ledger, zones, elastic);
        let listed: Vec<_> = self.registry.listed().collect();
        self.registry.configure(&mut self.ledger, servers);
        // A server that is listed again later is a new server, which should receive replicas.
        for server in listed.into_iter().filter(|&it| !self.registry.is_listed(it)) {
            self.ledger.set_drained(server, false);
        }
        self.on_server_list_changed();
        self.scheduler.wake_for_sweep();
    }

    fn on_server_list_changed(&mut self) {
        self.spawner.supervise(self.registry.spawned());
        self.placement.update_spares(&self.ledger, &self.registry);
    }

    fn advance_stop(&mut self, now: Time) {
        let Some(stop) = &mut self.stop else { return };
        for exited in stop.advance(&mut context!(self, now), &self.spawner) {
            if exited.is_graceful {
                repair::record_stop(&mut self.ledger, exited.member);
            }
            self.declare_dead(now, exited.member, false);
        }
    }

    /// Starts to catch up, because `evidence` shows that the ledger is outdated.
    fn start_catch_up(&mut self, now: Time, evidence: MetaEvent) {
        if self.catch_up.is_none() {
            self.outbox.log(evidence);
            self.registry.refuse_pending_without_configurations(&mut self.outbox);
            self.catch_up = Some(Box::new(OutdatedStateCatchUp::start(&mut context!(self, now))));
        }
    }

    fn advance_catch_up(&mut self, now: Time) {
        if self.stop.is_none()
            && !self.ledger.is_disk_full()
            && let Some(catch_up) = &mut self.catch_up
            && let Some(rebuilt) = catch_up.advance(&mut context!(self, now))
        {
            self.restart_from(now, rebuilt);
        }
    }

    /// Restarts in place from a rebuilt state. The servers keep their links and processes.
    fn restart_from(&mut self, now: Time, rebuilt: RebuiltState) {
        let mut records = self.ledger.rows_to_carry_over();
        records.extend(rebuilt.records);
        let servers = self.registry.configured().to_vec();
        let options = MetaOptions { servers, ..self.options.clone() };
        let old = std::mem::replace(self, MetaServer::new(options, records, now));
        self.ledger.overwrite(&old.ledger);
        (self.outbox, self.spawner, self.settings) = (old.outbox, old.spawner, old.settings);
        for (&server, location) in old.placement.locations() {
            self.placement.on_location(&self.ledger, server, location);
        }
        self.repair.take_over(old.repair);
        self.clock.take_over(old.clock);
        self.wall_clocks = old.wall_clocks;
        let links = self.registry.take_over(old.registry);
        self.outbox.log(MetaEvent::CaughtUp { servers: rebuilt.servers });
        let view = self.outbox.refresh_client_view(&self.ledger);
        self.outbox.push(view);
        for (link, peer) in links {
            self.on_link_up(link, peer);
        }
    }
}

impl Machine for MetaServer {
    type Input = MetaInput;
    type Effect = MetaEffect;

    fn handle(&mut self, now: Time, input: MetaInput, effects: &mut Vec<MetaEffect>) {
        self.detector.compensate_for_stall(now, &self.ledger);
        let class = InputSchedulingClass::of(&input);
        let needs_pass = self.route(now, input);
        self.scheduler.on_input(class, needs_pass);
        if class.is_tick && self.scheduler.start_pass(now) {
            self.run_pass(now);
        }
        self.scheduler.agenda_mut().add_changed(&self.ledger);
        // Publishing a large view is expensive, so it happens once per tick.
        let to_clients =
            class.is_tick || u64::from(self.ledger.cluster().sets) <= UNBATCHED_SETS_MAX;
        announce(&mut context!(self, now), &self.clock, &self.repair, to_clients);
        self.ledger.release_generations_if_due(now);
        self.outbox.flush(&mut self.ledger, effects);
    }

    fn deadline(&self) -> Option<Time> {
        Some(self.scheduler.deadline(&self.options.timing, &self.ledger, &self.outbox))
    }
}
