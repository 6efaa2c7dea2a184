//! The metaserver: the authority on configurations.
//!
//! ```text
//!   inputs --> handlers --> ledger (rows, dirty ones noted)   --> Persist --+
//!                 |         news, asks, answers --> outbox (held) <---------+ Persisted
//!   tick ---------+-- act: compare rows with liveness, ask or install, for the agenda's key sets
//! ```
//!
//! It rests on two ideas. First, nothing is announced before it is durable: all that a handler
//! sends waits in the `outbox` for the rows that it depends on (rule 4). Second, there are no
//! scripts: `act` compares each key set's durable configuration and target with the reports of the
//! servers, and takes the next step. It repeats every question until the state shows that the step
//! is done. So a restart in any step resumes by itself, and a lost message costs only time.
//!
//! If an input may have made a step possible, the deadline asks for a `Tick` at once, and that runs
//! `act`.
//!
//! Safety rests on the compare-and-set of epochs and on proofs of death alone; suspicion, which
//! rests on clocks, decides only when to ask.
//!
//! | about | files |
//! |---|---|
//! | the durable state | `durable`, `ledger`, `outbox`, `ages`, `full` |
//! | cluster settings and revocations | `settings` |
//! | who is there | `membership`, `registration`, `disks`, `recovered`, `liveness`, `spawning` |
//! | where key sets belong | `creation`, `targets`, `shares`, `sizes`, `moves`, `zones` |
//! | what follows the load | `elastic`, `balance`, `scaling`, `plans` |
//! | steps of a recovery | `recovery`, `promotion`, `removal`, `copying`, `changes`, `handover` |
//! | how they are taken | `agenda`, `watch`, `asks`, `install`, `rest` |
//! | what administrators see and ask | `status`, `shortages`, `losses`, `requests`, `stop` |
//! | a state that is old or lost | `outdated`, `catch_up`, `rebuild` |
//! | planned work or failure | `causes` |
//! | early writes that are lost | `lost_writes` |
//! | the TTL clock; revisions before a restore | `clock`; `raise` |

mod agenda;
mod ages;
mod asks;
mod balance;
mod by_server;
mod catch_up;
mod causes;
mod changes;
mod clock;
mod copying;
mod creation;
mod disks;
pub mod effect;
mod elastic;
mod full;
mod handover;
mod install;
mod ledger;
mod liveness;
mod losses;
mod lost_writes;
mod membership;
mod moves;
mod outbox;
mod outdated;
mod plans;
mod promotion;
mod raise;
pub mod rebuild;
mod recovered;
mod recovery;
mod registration;
mod removal;
mod requests;
mod rest;
mod scaling;
mod settings;
mod shares;
mod shortages;
mod sizes;
mod spawning;
#[cfg(any(test, feature = "stages"))]
pub mod stage;
mod status;
mod stop;
mod targets;
mod watch;
mod zones;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::Machine;
use tandem_protocol::limits::SETS_FEW;
use tandem_protocol::message::{ToMeta, ToServer};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::MetaRecord;
use tandem_protocol::settings::Elastic;
use tandem_protocol::space::Thresholds;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{
    ClusterId, Epoch, Incarnation, KeySet, LinkId, Member, Op, RecoveryId, ServerId,
};
use tandem_protocol::view::View;

use crate::effect::{MetaEffect, MetaInput, MetaNote};
use agenda::Agenda;
use asks::Asks;
use by_server::ByServer;
use catch_up::CatchUp;
use clock::RelayedClock;
use disks::Enrollment;
use elastic::ElasticState;
use install::News;
use ledger::Ledger;
use liveness::ServerHealth;
use outbox::Outbox;
use registration::ControlLink;
use rest::Rest;
use settings::SettingsState;
use sizes::ReportedSize;
use spawning::Spawning;
use stop::Stop;
use watch::Watch;

/// The pause between two passes is so long for each key set beyond `SETS_FEW`: several times what a
/// sweep takes.
const SET_PAUSE_MICROS: u64 = 5;

/// What a metaserver is started with.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct MetaSettings {
    pub timing: Timing,
    /// The servers of `cluster.toml`, and whether the metaserver starts them itself. Stored cluster
    /// settings override the list, the zones and `elastic`.
    pub servers: Vec<(ServerId, bool)>,
    /// The zone of each server that has one.
    pub zones: BTreeMap<ServerId, u16>,
    /// Every server has a copy of every key set, however many servers there are.
    pub everywhere: bool,
    pub elastic: Elastic,
    /// Key sets and copies: used at the cluster's creation, afterwards the durable row counts.
    pub key_sets: u16,
    pub copies: u16,
    /// Members below which a set refuses writes.
    pub min_write_copies: u16,
    /// Key sets that are copied to one learner at a time.
    pub copies_max: usize,
    /// Servers keep their data over a restart: a dead one may come back with its memory.
    pub durable: bool,
    /// When a server counts as full, to predict how full a move makes it.
    pub thresholds: Thresholds,
    /// The places of a server that stays away for this long are given to the others.
    pub replace_after: Span,
    /// Identity of the cluster if the durable state is empty; drawn by the caller.
    pub new_cluster: ClusterId,
    /// How far the calendar is ahead of the machine's clock, in milliseconds since 1970.
    pub wall_ahead_ms: u64,
}

/// The metaserver's machine.
///
/// Its driver has these duties. Before the first `Tick` it hands in `ProcessStarted` for every
/// spawned process that still runs, and `ProcessExited` for every one that has surely ended;
/// `registered` names these processes. If it cannot tell, it hands in neither until it can. It
/// answers each `Spawn` with `ProcessStarted`, or with `ProcessExited` of process 0 if no process
/// could be started.
#[derive(Clone, Debug, Hash)]
pub struct MetaServer {
    /// Its servers are all that belong to the cluster: see `membership`.
    settings: MetaSettings,
    /// The servers that the cluster settings list.
    in_file: Vec<(ServerId, bool)>,
    settings_state: SettingsState,
    ledger: Ledger,
    outbox: Outbox,
    /// The earliest time for a transaction that holds only the ages of disks.
    ages_due_at: Time,
    /// What this handler changed in the view, for all servers.
    news: News,
    links: BTreeMap<LinkId, ControlLink>,
    /// Registrations that wait for an answer.
    enrolling: BTreeMap<LinkId, Enrollment>,
    /// How far the logs of recovered servers reach, until the key set is served again.
    recovered_logs: BTreeMap<KeySet, BTreeMap<ServerId, (Epoch, Op)>>,
    /// A server knows something newer than this metaserver's state: the metaserver decides nothing.
    outdated: bool,
    /// Its questions to the servers while it is outdated.
    catching_up: Option<Box<CatchUp>>,
    server_health: ByServer<ServerHealth>,
    /// By key set.
    watches: Vec<Watch>,
    spawning: BTreeMap<ServerId, Spawning>,
    /// When this process first saw each open recovery.
    recoveries_since: BTreeMap<RecoveryId, Time>,
    /// The durable state was empty at the start.
    fresh: bool,
    started: Time,
    /// The last incarnation that was issued before this process started.
    incarnation_at_start: Incarnation,
    /// None until a server reports the TTL clock.
    clock: Option<RelayedClock>,
    /// When this process created the key sets.
    created: Option<Time>,
    registered_first: Option<Time>,
    /// The whole cluster is being stopped.
    stop: Option<Stop>,
    /// What is durable, while the disk is full.
    full: Option<Box<Ledger>>,
    /// Members that were found dead soon after the start, and whose memory may come back.
    found_dead: BTreeSet<Member>,
    handled_at: Time,
    acted_at: Option<Time>,
    /// An input may have made a step possible. `act` runs once for all inputs of a turn.
    due: bool,
    agenda: Agenda,
    elastic: ElasticState,
    sizes: BTreeMap<KeySet, ReportedSize>,
    lost_writes: lost_writes::Lost,
    /// The view has changed since it was last handed out for clients.
    view_is_due: bool,
    /// Nothing changes.
    rest: Option<Rest>,
    /// Key sets whose primary an administrator has chosen: no other is chosen to even out the load.
    led_by_choice: BTreeSet<KeySet>,
    /// Names the questions of one pass of `act`; with the link it is unique.
    nonce: u64,
}

impl MetaServer {
    /// A metaserver that starts, at `now`, from `records`: everything that was ever persisted,
    /// in order, or nothing for a new cluster.
    ///
    /// # Panics
    /// If the settings name no servers, no key sets or no copies.
    #[must_use]
    pub fn new(settings: MetaSettings, records: Vec<MetaRecord>, now: Time) -> MetaServer {
        assert!(!settings.servers.is_empty(), "a cluster has at least one server");
        assert!(settings.key_sets > 0 && settings.copies > 0, "a cluster has sets and copies");
        let fresh = records.is_empty();
        let ledger = Ledger::load(&settings, records);
        let watches = (0..ledger.cluster().sets).map(|_| Watch::default()).collect();
        let mut server_health = ByServer::default();
        for row in ledger.servers() {
            server_health.insert(row.entry.id, ServerHealth::since(now));
        }
        let dead = ledger.servers().filter(|row| settings.durable && row.dead);
        let found_dead = dead.map(|row| row.entry.member()).collect();
        let registered_first = ledger.servers().next().map(|_| now);
        let spawning = settings
            .servers
            .iter()
            .filter(|(_, spawn)| *spawn)
            .map(|&(server, _)| (server, Spawning::default()))
            .collect();
        let mut meta = MetaServer {
            in_file: settings.servers.clone(),
            settings_state: SettingsState::default(),
            incarnation_at_start: ledger.cluster().incarnation_last,
            clock: None,
            settings,
            ledger,
            outbox: Outbox::default(),
            ages_due_at: Time(0),
            news: News::default(),
            links: BTreeMap::new(),
            enrolling: BTreeMap::new(),
            recovered_logs: BTreeMap::new(),
            outdated: false,
            catching_up: None,
            server_health,
            watches,
            spawning,
            recoveries_since: BTreeMap::new(),
            fresh,
            started: now,
            created: None,
            registered_first,
            stop: None,
            full: None,
            found_dead,
            handled_at: now,
            acted_at: None,
            due: false,
            agenda: Agenda::default(),
            elastic: ElasticState::default(),
            sizes: BTreeMap::new(),
            lost_writes: Default::default(),
            view_is_due: false,
            rest: None,
            led_by_choice: BTreeSet::new(),
            nonce: 0,
        };
        if meta.cluster_settings().is_some() {
            meta.use_settings();
        } else {
            meta.list_servers();
        }
        meta
    }

    /// Everything that is decided, durable or not.
    #[must_use]
    pub fn view(&self) -> View {
        self.ledger.view()
    }

    /// The cluster that this metaserver is the authority of.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.ledger.cluster().cluster
    }

    /// Before this time no server is suspected: servers need time to find a restarted metaserver,
    /// and to make the key sets of a new cluster.
    fn settled_at(&self) -> Time {
        if planted(Mutant::SuspectsAtOnce) {
            return self.started;
        }
        let found = self.started + self.settings.timing.grace + self.settings.timing.reconnect;
        let sets = self.ledger.cluster().sets.into();
        let made = self.created.map(|at| at + creation::SET_TAKES.scaled(sets, 1));
        made.map_or(found, |made| made.max(found))
    }

    /// Takes in one input. Returns whether it may have made a step possible.
    fn take_in(&mut self, now: Time, input: MetaInput) -> bool {
        if self.stop.is_some() {
            return self.take_in_stopping(now, input);
        }
        match input {
            MetaInput::Tick => true,
            MetaInput::ServerUp { link, member, worker } => {
                self.on_server_up(now, link, member, worker)
            }
            MetaInput::ServerDown { link } => self.on_server_down(link),
            MetaInput::FromServer { link, message } => self.on_message(now, link, message),
            MetaInput::Request { ticket, request, admin } => {
                self.on_request(now, ticket, request, admin)
            }
            MetaInput::Persisted { number } => {
                self.outbox.on_persisted(number);
                false
            }
            MetaInput::DiskFull { durable } => {
                self.on_disk_full(durable);
                false
            }
            MetaInput::DiskRoomy => {
                self.on_disk_roomy();
                true
            }
            MetaInput::SettingsFile(file) => {
                self.on_settings_file(file);
                true
            }
            MetaInput::Refused { member } => self.on_refused(now, member),
            MetaInput::ProcessExited { server, process } => {
                self.on_exited(now, server, process);
                true
            }
            MetaInput::ProcessStarted { server, process } => {
                self.on_started(now, server, process);
                false
            }
        }
    }

    fn on_message(&mut self, now: Time, link: LinkId, message: ToMeta) -> bool {
        let message = match message {
            ToMeta::Register(registration) => return self.on_register(now, link, registration),
            ToMeta::Enroll { registration, disk, logs } => {
                return self.on_enroll(now, link, Enrollment::new(registration, disk, logs));
            }
            ToMeta::EnrollWith { registration, disk, sets } => {
                return self.on_enroll(now, link, Enrollment::with(registration, disk, sets));
            }
            ToMeta::StateReport(state_report) => return self.on_state_report(link, *state_report),
            ToMeta::Clock { now: time, origin } => {
                self.on_clock(now, link, time, origin);
                return !self.enrolling.is_empty();
            }
            ToMeta::Settings(held) => {
                self.on_settings_report(link, held.map(|it| *it));
                return true;
            }
            message => message,
        };
        let Some(member) = self.speaker(link) else {
            self.close_unregistered(link);
            self.hear_unissued(link);
            return false;
        };
        if self.outdated && !matches!(message, ToMeta::Heartbeat { .. }) {
            return false;
        }
        match message {
            ToMeta::Register(_)
            | ToMeta::Enroll { .. }
            | ToMeta::EnrollWith { .. }
            | ToMeta::Clock { .. }
            | ToMeta::Settings(_)
            | ToMeta::StateReport(_) => false,
            ToMeta::Sealed { seal, committed } => self.on_sealed(now, member, seal, committed),
            ToMeta::Aged { age } => self.on_aged(link, member, age),
            ToMeta::OldCopies { copies } => self.on_old_copies(member, copies),
            ToMeta::Kept { set, loss_epoch } => self.on_kept(member, set, loss_epoch),
            ToMeta::Heartbeat { sequence, sets } => self.on_heartbeat(now, link, sequence, &sets),
            ToMeta::Idle { sequence, pause } => self.on_idle(now, link, sequence, pause),
            ToMeta::ProbeAnswer { nonce, reports } => {
                self.on_probe_answer(now, link, nonce, &reports)
            }
            ToMeta::RemovalConfirmed { nonce, member, sets } => {
                self.on_removal_confirmed(now, link, nonce, member, &sets)
            }
            ToMeta::Complaint { member: follower, sets } => {
                self.on_complaint(now, member, follower, &sets)
            }
            ToMeta::Change { id, set, epoch, kind } => {
                self.on_change(now, link, id, set, epoch, kind)
            }
            ToMeta::Resigned { set, epoch, member } => self.on_resigned(set, epoch, member),
            ToMeta::Leaving => self.on_leaving(link, member),
            ToMeta::Left => self.on_left(now, link),
            ToMeta::Load(loads) => self.on_load(now, member, &loads),
            ToMeta::LostWrite { set, write } => self.on_lost_write(set, write),
            ToMeta::Space(space) => self.on_space(now, member, space),
            ToMeta::SetSizes(sizes) => self.on_set_sizes(member, &sizes),
            ToMeta::RequestRemoval { sets } => self.on_depart(member, &sets),
            // They belong to a stop by an earlier process of the metaserver.
            ToMeta::Quiet | ToMeta::Halted => false,
            // The driver handles these.
            ToMeta::Credentials(_) | ToMeta::Stored(_) | ToMeta::Takes { .. } => false,
        }
    }

    /// Compares what is durable with what is heard, and takes every step that is due.
    fn act(&mut self, now: Time) {
        self.acted_at = Some(now);
        if self.outdated {
            return self.catch_up(now);
        }
        if self.stop.is_some() {
            return self.tend_stop(now);
        }
        if self.outbox.is_full() || self.full.is_some() {
            return;
        }
        self.tend_settings(now);
        self.forget_outcomes();
        self.judge_liveness(now);
        self.admit_waiting(now);
        self.create_key_sets(now);
        self.spawn_servers(now);
        if !self.ledger.cluster().born || self.goes_on_resting(now) {
            return;
        }
        self.nonce += 1;
        self.open_agenda(now);
        self.choose_targets(now);
        self.note_changes();
        self.write_intents(now);
        let mut asks = Asks::default();
        for set in self.agenda.sets() {
            self.tend_taking_back(now, set);
            self.check_primary(now, set, &mut asks);
            self.check_secondaries(now, set, &mut asks);
        }
        if !self.most_vanished(now) {
            self.order_copies(now, &mut asks);
        }
        self.order_handovers(now, &mut asks);
        self.tell_unplaced(now, &mut asks);
        self.send_asks(asks);
        self.advance_recoveries(now);
        self.close_agenda(now);
        self.rest_if_done(now);
    }

    /// Sends `message` on `link` once everything before it is durable.
    fn send(&mut self, link: LinkId, message: ToServer) {
        self.outbox.push(MetaEffect::Send { link, message });
    }

    fn note(&mut self, note: MetaNote) {
        self.outbox.push(MetaEffect::Note { note });
    }

    /// Closes a link whose server broke the protocol.
    fn misbehaved(&mut self, link: LinkId, reason: &'static str) {
        self.note(MetaNote::Misbehaved { link, reason });
        self.outbox.push(MetaEffect::CloseLink { link, reason });
    }

    /// The link to the worker of `member` that `set` belongs to, if it is up.
    fn link_to(&self, member: Member, set: KeySet) -> Option<LinkId> {
        let row = self.ledger.server(member.server)?;
        if row.dead || row.entry.member() != member {
            return None;
        }
        let (worker, _) = row.entry.address(set)?;
        self.server_health.get(&member.server)?.links.get(&worker).copied()
    }
}

impl Machine for MetaServer {
    type Input = MetaInput;
    type Effect = MetaEffect;

    fn handle(&mut self, now: Time, input: MetaInput, effects: &mut Vec<MetaEffect>) {
        self.forgive_stall(now);
        let (ticks, is_routine) = (matches!(input, MetaInput::Tick), rest::is_routine(&input));
        let names_its_sets = agenda::names_its_sets(&input);
        let acts = self.take_in(now, input);
        if (acts && !ticks) || !is_routine {
            self.rest = None;
            if !names_its_sets {
                self.agenda.add_all();
            }
        }
        self.due |= acts;
        if ticks && std::mem::take(&mut self.due) {
            self.act(now);
        }
        self.note_changes();
        self.announce(ticks || u64::from(self.ledger.cluster().sets) <= SETS_FEW);
        self.persist_ages(now);
        self.outbox.flush(&mut self.ledger, effects);
    }

    fn deadline(&self) -> Option<Time> {
        if self.due || self.view_is_due {
            // With thousands of key sets the inputs of some time share one pass.
            let many = u64::from(self.ledger.cluster().sets).saturating_sub(SETS_FEW);
            let pause = Span::from_micros(SET_PAUSE_MICROS * many);
            return Some(self.acted_at.filter(|_| many > 0).map_or(Time(0), |at| at + pause));
        }
        let step = self.settings.timing.heartbeat.scaled(1, 2);
        let next = match self.rest {
            Some(rest) => rest.wake_at(),
            None => self.acted_at.map_or(self.started, |at| at + step),
        };
        Some(self.ages_deadline().map_or(next, |at| at.min(next)))
    }
}
