//! One worker of a server: its replicas, its links, and what they share.
//!
//! ```text
//!   metaserver <--- control link ---> Worker <--- lanes, beacons ---> the same worker elsewhere
//!                                       |
//!                       a Replica for every key set of this worker
//! ```
//!
//! Worker 0 registers the process. The others start with the identity that the process was given. A
//! key set belongs to one worker, so that workers share nothing between threads. The messages that
//! follow from a batch of inputs are sent at the next `Tick`, which `deadline` asks for at once.

mod age;
mod beacons;
mod clock;
mod explore;
mod halt;
mod idle;
mod leave;
mod losses;
mod orders;
mod pace;
mod peers;
mod report_state;
mod sizes;
#[cfg(any(test, feature = "stages"))]
pub mod stage;
#[cfg(test)]
mod tests;
mod watch_budget;

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::Machine;
use tandem_protocol::lateness::Lateness;
use tandem_protocol::limits::Limits;
use tandem_protocol::message::{
    Disk, KeyRules, Refusal, Registration, Reply, Request, SizeLimits, StoredSet, ToMeta,
};
use tandem_protocol::placement;
use tandem_protocol::space::{Level, Space};
use tandem_protocol::time::Time;
use tandem_protocol::timing::Timing;
use tandem_protocol::ttl_clock::TtlClock;
use tandem_protocol::types::Ticket;
use tandem_protocol::types::{
    ClusterId, Incarnation, KeySet, LinkId, Member, Revision, ServerId, WorkerId,
};
use tandem_protocol::view::{SetState, View};

use self::age::Aging;
use self::halt::Halt;
use self::idle::Idling;
use self::leave::Leave;
use self::pace::Pace;
use self::sizes::MeasuredSizes;
use super::effect::{WorkerEffect, WorkerInput};
use super::recovered_replica::{Holdings, RecoveredReplica};
use super::replica::{Context, Held, Numbers, PendingWork, Replica};

/// How a worker begins.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum Start {
    /// Worker 0: registers this process.
    Register(Registration),
    /// Any other worker: worker 0 has registered the process.
    Attached { member: Member, cluster: ClusterId, view: View },
}

/// What a worker starts with.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct WorkerSettings {
    pub worker: WorkerId,
    /// Workers of this server.
    pub workers: u16,
    pub timing: Timing,
    pub limits: Limits,
    pub start: Start,
    /// What a durable engine recovered of this worker's key sets; empty if it recovered nothing.
    pub recovered_replica: Vec<RecoveredReplica>,
    /// The disk that keeps the server's memory; none if memory ends with the process.
    pub disk: Option<Disk>,
    /// What all workers of this server found on its disk, for the registration.
    pub stored: Vec<StoredSet>,
    /// The incarnation whose memory was recovered, and when its disk was last written to, in
    /// seconds since 1970; none if that is not known.
    pub written: Option<(Incarnation, i64)>,
}

/// One worker.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Worker {
    worker: WorkerId,
    workers: u16,
    timing: Timing,
    limits: Limits,
    /// The longest keys and values that are accepted from clients.
    accepts: SizeLimits,
    key_rules: KeyRules,
    /// Sent whenever the control link comes up, until it is answered.
    registration: Option<Registration>,
    /// Sent with the registration.
    stored: Vec<StoredSet>,
    me: Option<Member>,
    /// The process id that it registered; 0 if another worker registered it.
    process: u32,
    view: View,
    /// It has changed since it was last handed out for clients.
    view_is_due: bool,
    /// What the engine recovered, until the process has its identity.
    recovered_replica: Vec<RecoveredReplica>,
    written: Option<(Incarnation, i64)>,
    /// When the copies of the last process's key sets were last written to, in seconds since 1970.
    copies_written: BTreeMap<KeySet, i64>,
    /// By key set, those of this worker only.
    replicas: Vec<Replica>,
    /// Links to followers, dialled by this worker.
    dialled: BTreeMap<Member, LinkId>,
    /// The newest link that each peer dialled. Messages on older ones are ignored.
    accepted: BTreeMap<Member, LinkId>,
    /// All replication links, dialled or accepted, by the peer at their other end.
    links: BTreeMap<LinkId, Member>,
    /// Peers that take entries of several keys.
    versed: BTreeSet<Member>,
    /// Followers that a link was asked for.
    wanted: Vec<Member>,
    meta_up: bool,
    meta_heard: Time,
    /// The clock by which keys expire, once it is known.
    clock: Option<TtlClock>,
    /// When the periodic reading of that clock was last sent.
    clock_sent_at: Time,
    /// The bytes that all replicas hold.
    held: Held,
    pace: Pace,
    /// How full this server is; none if that is not measured.
    space: Option<Space>,
    sizes: MeasuredSizes,
    /// The age of this server's disk; none without a disk.
    aging: Option<Aging>,
    /// How late the servers of followers have answered.
    late: BTreeMap<ServerId, Lateness>,
    /// How long this worker itself got no processor.
    stalls: Lateness,
    handled_at: Time,
    numbers: Numbers,
    pending_work: PendingWork,
    beacon_number: u64,
    heartbeat_sequence: u64,
    heartbeat_at: Time,
    housekeeping_at: Time,
    leave: Option<Leave>,
    halt: Option<Halt>,
    /// None if this worker is never idle.
    idling: Option<Idling>,
}

impl Worker {
    /// A worker that starts at `now`.
    #[must_use]
    pub fn new(settings: WorkerSettings, now: Time) -> Worker {
        let mut worker = Worker {
            worker: settings.worker,
            workers: settings.workers.max(1),
            timing: settings.timing,
            limits: settings.limits,
            accepts: settings.limits.sizes(),
            key_rules: KeyRules::default(),
            registration: None,
            stored: settings.stored,
            me: None,
            process: 0,
            view: View::default(),
            view_is_due: false,
            recovered_replica: settings.recovered_replica,
            written: settings.written,
            copies_written: BTreeMap::new(),
            replicas: Vec::new(),
            dialled: BTreeMap::new(),
            accepted: BTreeMap::new(),
            links: BTreeMap::new(),
            versed: BTreeSet::new(),
            wanted: Vec::new(),
            meta_up: false,
            meta_heard: Time(0),
            clock: None,
            clock_sent_at: Time(0),
            held: Held::default(),
            pace: Pace::default(),
            space: None,
            sizes: MeasuredSizes::new(),
            aging: settings.disk.map(Aging::of),
            late: BTreeMap::new(),
            stalls: Lateness::default(),
            handled_at: now,
            numbers: Numbers::default(),
            pending_work: PendingWork::default(),
            beacon_number: 0,
            heartbeat_sequence: 0,
            heartbeat_at: Time(0),
            housekeeping_at: Time(0),
            leave: None,
            halt: None,
            idling: None,
        };
        match settings.start {
            Start::Register(registration) => {
                worker.process = registration.process;
                worker.registration = Some(registration);
            }
            Start::Attached { member, view, .. } => worker.begin(now, member, view),
        }
        worker
    }

    /// The process has its identity: creates the replicas.
    fn begin(&mut self, now: Time, member: Member, view: View) {
        self.me = Some(member);
        self.registration = None;
        self.stored = Vec::new();
        let (mine, workers) = (self.worker, self.workers);
        self.replicas = (0..view.sets.len() as u16)
            .map(KeySet)
            .filter(|&set| placement::worker(set, workers) == mine)
            .map(Replica::new)
            .collect();
        for recovered_replica in std::mem::take(&mut self.recovered_replica) {
            self.note_written(member.server, &recovered_replica);
            let index = self.index(recovered_replica.set);
            if let Some(replica) = self.replicas.get_mut(index)
                && replica.set() == recovered_replica.set
            {
                *replica = Replica::recovered(recovered_replica, now);
            }
        }
        let held = self.replicas.iter().map(Replica::held);
        self.held = held.fold(Held::default(), |all, it| all.changed(Held::default(), it));
        self.view = View { sets: view.sets.clone(), ..View::unborn(view.cluster, 0) };
        for entry in &mut self.view.sets {
            entry.configuration = None;
        }
        self.view.merge(&view.as_update());
    }

    #[must_use]
    pub fn member(&self) -> Option<Member> {
        self.me
    }

    /// The longest keys and values that are accepted from clients.
    #[must_use]
    pub fn accepts(&self) -> SizeLimits {
        self.accepts
    }

    /// Which writes the metaserver wants answered early.
    #[must_use]
    pub fn key_rules(&self) -> &KeyRules {
        &self.key_rules
    }

    /// How full this server is, if it measures that.
    #[must_use]
    pub fn level(&self) -> Option<Level> {
        self.space.map(|space| space.level)
    }

    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// The replicas of this worker, by key set.
    #[must_use]
    pub fn replicas(&self) -> &[Replica] {
        &self.replicas
    }

    /// What a restart of this worker would recover, if everything that was handed to the engine
    /// were durable. None before the process has its identity: until then no replica has adopted
    /// what the engine recovered.
    #[must_use]
    pub fn holdings(&self) -> Option<Holdings> {
        self.me?;
        Some(Holdings::of_all(self.replicas.iter().map(Replica::recovered_replica)))
    }

    #[must_use]
    pub fn replica(&self, set: KeySet) -> Option<&Replica> {
        self.replicas.get(self.index(set)).filter(|it| it.set() == set)
    }

    /// Where the replica of `set` is, if it is this worker's.
    fn index(&self, set: KeySet) -> usize {
        // A division is slow, and most servers have one worker.
        usize::from(if self.workers > 1 { set.0 / self.workers } else { set.0 })
    }

    /// The committed points of the sets that are open here: bases for clients' first writes.
    #[must_use]
    pub fn bases(&self) -> Vec<(KeySet, Revision)> {
        self.replicas.iter().filter_map(|it| Some((it.set(), it.base()?))).collect()
    }

    /// Runs `act` on one replica. None if the set is not this worker's.
    fn with<R>(
        &mut self,
        set: KeySet,
        now: Time,
        effects: &mut Vec<WorkerEffect>,
        act: impl FnOnce(&mut Replica, &mut Context<'_>) -> R,
    ) -> Option<R> {
        let me = self.me?;
        let index = self.index(set);
        let replica = self.replicas.get_mut(index).filter(|it| it.set() == set)?;
        let mut ctx = Context {
            now,
            me,
            timing: &self.timing,
            limits: &self.limits,
            key_rules: &self.key_rules,
            view: &self.view,
            dialled: &self.dialled,
            versed: &self.versed,
            meta_heard: self.meta_heard,
            meta_up: self.meta_up,
            held: self.held,
            has_room: self.pace.has_room(self.held.leading),
            clock: self.clock.map(|clock| clock.now(now, me.incarnation)),
            value_bytes_max: self.accepts.value_bytes_max,
            level: self.space.map(|space| space.level),
            late: &mut self.late,
            stalls: self.stalls,
            numbers: &mut self.numbers,
            pending_work: &mut self.pending_work,
            effects,
        };
        let before = replica.held();
        let done = act(replica, &mut ctx);
        self.held = self.held.changed(before, replica.held());
        Some(done)
    }

    /// Runs `act` on every replica.
    fn with_all(
        &mut self,
        now: Time,
        effects: &mut Vec<WorkerEffect>,
        mut act: impl FnMut(&mut Replica, &mut Context<'_>),
    ) {
        let sets: Vec<KeySet> = self.replicas.iter().map(Replica::set).collect();
        for set in sets {
            self.with(set, now, effects, &mut act);
        }
    }

    /// For tests that let time pass at once: the worker ran all the while.
    #[cfg(any(test, feature = "stages"))]
    pub fn ran_until(&mut self, now: Time) {
        self.handled_at = now;
    }

    /// Notes the time in which this worker did not run: answers may have come meanwhile, and
    /// followers on the same machine may have had no processor either.
    fn note_stall(&mut self, now: Time) {
        let gap = now.since(self.handled_at);
        self.handled_at = now;
        // Housekeeping comes twice as often.
        if gap >= self.timing.lease.scaled(1, 3) && !self.is_idle() {
            self.stalls.note(now, gap);
        }
    }

    fn on_tick(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        if self.housekeeping_at <= now && !self.is_idle() {
            self.housekeeping_at = now + self.timing.lease.scaled(1, 6);
            self.pending_work.wake = None;
            self.tend_pace(now);
            self.with_all(now, effects, |replica, ctx| replica.on_housekeeping(ctx));
            self.tend_leave(now, effects);
            self.tend_halt(effects);
            self.send_beacons(now, effects);
            self.tend_clock(now, effects);
            self.hand_out_view(effects);
        } else if self.pending_work.wake.is_some_and(|wake| wake <= now) {
            self.pending_work.wake = None;
            self.with_all(now, effects, |replica, ctx| replica.on_deaths(ctx));
        }
        if self.heartbeat_at <= now {
            self.heartbeat_at = now + self.timing.heartbeat;
            self.send_heartbeat(now, effects);
            self.offer_idleness(now, effects);
        }
        self.share_room(now, effects);
        self.ask_points(now, effects);
        self.ask_confirmations(now, effects);
        if let Some(set) = self.pending_work.pages.next(now) {
            self.with(set, now, effects, |replica, ctx| replica.begin_waiting_page(ctx));
        }
        let mut dirty = std::mem::take(&mut self.pending_work.dirty);
        self.tend_age(now, !dirty.is_empty(), effects);
        for set in dirty.drain(..) {
            self.with(set, now, effects, |replica, ctx| replica.flush(ctx));
        }
        self.enforce_watch_budget();
        if self.pending_work.dirty.is_empty() {
            // Reuses the allocation.
            self.pending_work.dirty = dirty;
        }
    }

    /// Checks a client's request against the limits, and hands it to its replica.
    fn on_request(
        &mut self,
        now: Time,
        ticket: Ticket,
        request: Request,
        effects: &mut Vec<WorkerEffect>,
    ) {
        let refuse = |refusal| WorkerEffect::Reply { ticket, answer: Reply::Refused(refusal) };
        if self.halt.is_some() {
            return effects.push(refuse(Refusal::Busy));
        }
        let set = match self.judge(&request) {
            Ok(set) => set,
            Err(refusal) => return effects.push(refuse(refusal)),
        };
        let done = self.with(set, now, effects, |replica, ctx| {
            replica.on_request(ctx, ticket, request);
        });
        if done.is_none() {
            let configuration = self.view.configuration(set).cloned();
            effects.push(refuse(Refusal::NotPrimary { configuration }));
        }
    }

    /// The key set that a request is for, or the reason to refuse it before a replica sees it.
    fn judge(&self, request: &Request) -> Result<KeySet, Refusal> {
        if self.me.is_none() || self.view.sets.is_empty() {
            return Err(Refusal::Unborn);
        }
        request.validate(self.accepts)?;
        let set = request.command.set_in(self.view.spread());
        match self.view.set(set) {
            None => Err(Refusal::UnknownSet),
            Some(entry) => match entry.state {
                SetState::Unborn => Err(Refusal::Unborn),
                SetState::Lost => Err(Refusal::Lost),
                SetState::Available | SetState::Unavailable => Ok(set),
            },
        }
    }

    fn on_meta_up(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        self.meta_up = true;
        if let Some(registration) = &self.registration {
            let registration = registration.clone();
            let message = match &self.aging {
                Some(aging) => {
                    let (disk, sets) = (aging.disk, self.stored.clone());
                    ToMeta::EnrollWith { registration, disk, sets }
                }
                None => ToMeta::Register(registration),
            };
            effects.push(WorkerEffect::SendMeta { message });
        }
        self.heartbeat_at = now;
        self.report_clock(now, effects);
        self.report_space(effects);
        self.report_sizes(&MeasuredSizes::new(), effects);
        self.report_age(effects);
        self.with_all(now, effects, |replica, ctx| replica.on_meta_up(ctx));
    }

    fn on_space(&mut self, now: Time, space: Space, effects: &mut Vec<WorkerEffect>) {
        let before = self.space.replace(space);
        self.report_space(effects);
        if before.map(|it| it.level) != Some(space.level) {
            self.with_all(now, effects, |replica, ctx| replica.on_own_level(ctx));
        }
    }

    /// Tells the metaserver how full this server is.
    fn report_space(&self, effects: &mut Vec<WorkerEffect>) {
        let registered = self.worker == WorkerId(0) && self.me.is_some() && self.meta_up;
        if let Some(space) = self.space.filter(|_| registered) {
            effects.push(WorkerEffect::SendMeta { message: ToMeta::Space(space) });
        }
    }
}

impl Machine for Worker {
    type Input = WorkerInput;
    type Effect = WorkerEffect;

    fn handle(&mut self, now: Time, input: WorkerInput, effects: &mut Vec<WorkerEffect>) {
        self.note_stall(now);
        if self.halt == Some(Halt::Ended) {
            return;
        }
        self.note_activity(now, &input);
        match input {
            WorkerInput::Tick => self.on_tick(now, effects),
            WorkerInput::MetaUp => self.on_meta_up(now, effects),
            WorkerInput::MetaDown => self.meta_up = false,
            WorkerInput::FromMeta(message) => self.on_order(now, message, effects),
            WorkerInput::PeerUp { peer, link } => self.on_peer_up(now, peer, link, effects),
            WorkerInput::PeerVersed { peer } => drop(self.versed.insert(peer)),
            WorkerInput::PeerAccepted { peer, link } => {
                self.links.insert(link, peer);
                self.accepted.insert(peer, link);
            }
            WorkerInput::PeerDown { link } => self.on_peer_down(now, link, effects),
            WorkerInput::BulkDown { link } => {
                self.with_all(now, effects, |replica, ctx| replica.on_bulk_down(ctx, link));
            }
            WorkerInput::FromPeer { link, message } => {
                self.on_peer_message(now, link, message, effects);
            }
            WorkerInput::Request { ticket, request } => {
                self.on_request(now, ticket, request, effects);
            }
            WorkerInput::ClientGone { link } => {
                for replica in &mut self.replicas {
                    replica.on_client_gone(link);
                }
            }
            WorkerInput::ReadDone { set, token, key, found } => {
                self.with(set, now, effects, |it, ctx| it.on_read_done(ctx, token, key, found));
            }
            WorkerInput::ChangesDone { set, token, found } => {
                self.with(set, now, effects, |it, ctx| it.on_changes_done(ctx, token, found));
            }
            WorkerInput::RangeDone { set, token, records, through } => {
                self.with(set, now, effects, |it, ctx| {
                    it.on_range_done(ctx, token, records, through);
                });
            }
            WorkerInput::Remembered { set, number } => {
                self.with(set, now, effects, |it, ctx| it.on_remembered(ctx, number));
            }
            WorkerInput::Appended { set, through } => {
                self.with(set, now, effects, |it, ctx| it.on_appended(ctx, through));
            }
            WorkerInput::ChunkStored { set, run, through } => {
                self.with(set, now, effects, |it, ctx| it.on_chunk_stored(ctx, run, through));
            }
            WorkerInput::WallClock { ahead_ms } => {
                self.clock.get_or_insert(TtlClock::from_wall_clock(ahead_ms));
            }
            WorkerInput::InheritClock(clock) => self.clock = Some(clock),
            WorkerInput::MayIdle { after } => self.idling = Some(Idling::new(now, after)),
            WorkerInput::Space { space } => self.on_space(now, space, effects),
            WorkerInput::Sizes { sizes } => self.on_sizes(sizes, effects),
            WorkerInput::Stop => self.on_stop(now, effects),
            WorkerInput::Settled => self.on_settled(now, effects),
            WorkerInput::Aged { age, asked } => self.on_aged(age, asked, effects),
        }
        self.want_links(effects);
    }

    fn deadline(&self) -> Option<Time> {
        if self.halt == Some(Halt::Ended) {
            return None;
        }
        let PendingWork { dirty, points, confirmations, .. } = &self.pending_work;
        if !(dirty.is_empty() && points.is_empty() && confirmations.is_empty()) {
            return Some(Time(0));
        }
        let housekeeping = (!self.is_idle()).then_some(self.housekeeping_at);
        let others = [housekeeping, self.pending_work.wake, self.pending_work.pages.deadline()];
        Some(others.into_iter().flatten().fold(self.heartbeat_at, Time::min))
    }
}
