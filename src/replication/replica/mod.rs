//! One replica of one key set, in whatever role the newest configuration gives it.
//!
//! ```text
//!                 set is created                    named secondary (rule 5)
//!   Outside --------------------> Secondary <------------------------------- Learner
//!      ^  |                        |     ^                                      ^
//!      |  +-- set is created --+   |     | another is named: resigns            | a run starts
//!      |                       v   v     |                                      |
//!      +---- not named ------- Primary --+                                   Outside
//! ```
//! A recovered replica begins Outside with its predecessor's log, and takes the role that the
//! newest configuration gives it (see `recovered`).
//!
//! A replica refuses every configuration that is older than the newest one it has learned. State
//! that is valid in one role is inside that role's variant. The log, the duplicate records and the
//! promises (`Promises`) outlast roles and epochs.
//!
//! Sources: PacificA (MSR-TR-2008-25) sections 2 and 4; rules 1 to 9 in docs/protocol.md.

mod admission;
mod changes;
mod commit;
mod confirm;
mod copy;
mod deletes;
mod early;
mod evaluate;
mod expire;
pub mod explore;
mod follow;
mod idle;
pub mod log;
mod near;
mod pages;
mod places;
mod primary;
pub mod recovered;
mod roles;
mod seal;
mod space;
mod transaction;
mod watch;

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::lateness::Lateness;
use tandem_protocol::limits::Limits;
use tandem_protocol::message::{
    Activity, KeyRules, LeaseAsk, PeerMessage, ProbeReport, SetReport, ToMeta,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::space::Level;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{
    Changes, Configuration, Epoch, Expiry, Incarnation, KeySet, LinkId, LogId, LossEpoch, Member,
    Op, Position, Revision, ServerId,
};
use tandem_protocol::view::View;

use super::effect::{Lane, Note, WorkerEffect};
use super::lease::Promises;
use crate::dedup::Dedup;
use crate::expiries::Expiries;
use follow::{Learner, Secondary};
use log::Log;
use pages::Pages;
use primary::{Phase, Primary};
use recovered::Memory;

/// A follower may be silent for the usual time and this many times its longest delay. An answer may
/// wait for a sync, and the next sync may take as long again.
const LATE_TIMES: u64 = 2;

/// What a replica can read and act through while it handles one input.
pub struct Context<'a> {
    pub now: Time,
    pub me: Member,
    pub timing: &'a Timing,
    pub limits: &'a Limits,
    pub key_rules: &'a KeyRules,
    pub view: &'a View,
    /// Replication links that this worker dialled, by the follower at their other end.
    pub dialled: &'a BTreeMap<Member, LinkId>,
    /// Peers that take entries of several keys.
    pub versed: &'a BTreeSet<Member>,
    /// When the metaserver was last heard, and whether its link is up.
    pub meta_heard: Time,
    pub meta_up: bool,
    /// The bytes that all replicas of this worker hold.
    pub held: Held,
    /// Whether the worker's primaries may have more writes under way (`worker/pace`).
    pub has_room: bool,
    /// The time by which keys expire, and the incarnation whose clock gives it; none until a clock
    /// is known.
    pub clock: Option<(Expiry, Incarnation)>,
    /// The longest value that all servers take.
    pub value_bytes_max: u32,
    /// How full this server is; none if that is not measured.
    pub level: Option<Level>,
    /// How late the servers of followers have answered.
    pub late: &'a mut BTreeMap<ServerId, Lateness>,
    /// How long this worker itself got no processor.
    pub stalls: Lateness,
    pub numbers: &'a mut Numbers,
    pub pending_work: &'a mut PendingWork,
    pub effects: &'a mut Vec<WorkerEffect>,
}

/// Who sent a message, and on which link it came.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Sender {
    pub member: Member,
    pub link: LinkId,
}

/// Bytes that replicas hold in their windows and queues.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct Held {
    /// In windows: small writes here, large ones in `large`.
    pub small: usize,
    pub large: usize,
    /// In windows of primaries, without large writes.
    pub leading: usize,
    /// In requests that wait for admission.
    pub queued: usize,
    /// In watch histories.
    pub watch_history: usize,
}

impl Held {
    /// The sum of a worker after one of its replicas went from `before` to `after`.
    #[must_use]
    pub fn changed(self, before: Held, after: Held) -> Held {
        Held {
            small: self.small + after.small - before.small,
            large: self.large + after.large - before.large,
            leading: self.leading + after.leading - before.leading,
            queued: self.queued + after.queued - before.queued,
            watch_history: self.watch_history + after.watch_history - before.watch_history,
        }
    }
}

/// Numbers that a worker gives out, each once.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Numbers {
    pub token: u64,
    pub run: u64,
    pub change: u64,
    /// The bytes that were ever recorded in the worker's watch histories.
    pub watch_bytes: u64,
}

/// What replicas ask of their worker.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct PendingWork {
    /// Replicas with something to send at the end of this batch of inputs.
    pub dirty: Vec<KeySet>,
    /// Pages of scans that wait for their turn.
    pub pages: Pages,
    /// Secondaries with reads that need a newer committed point.
    pub points: Vec<KeySet>,
    /// Primaries with reads that need a new beacon.
    pub confirmations: BTreeSet<KeySet>,
    /// When to check again whether primaries can open that wait for the end of a promise.
    pub wake: Option<Time>,
    /// The followers of a primary changed, so links may have to be opened or closed.
    pub followers_changed: bool,
}

impl Context<'_> {
    pub(crate) fn ask(&self) -> LeaseAsk {
        LeaseAsk { sent: self.now, lease: self.timing.lease }
    }

    /// Whether a message may ask for this lease. The limit makes sure that every promise ends.
    pub(crate) fn allows(&self, ask: LeaseAsk) -> bool {
        ask.lease <= Span::from_millis(self.limits.lease_ms_max)
    }

    pub(crate) fn effect(&mut self, effect: impl Into<WorkerEffect>) {
        self.effects.push(effect.into());
    }

    pub(crate) fn note(&mut self, note: Note) {
        self.effects.push(WorkerEffect::Note { note });
    }

    /// Sends the time to a peer, before any other message of an epoch.
    pub(crate) fn tell_clock(&mut self, link: LinkId, set: KeySet) {
        if let Some((now, of)) = self.clock {
            let message = PeerMessage::Clock { now, of };
            self.effect(WorkerEffect::SendPeer { link, lane: Lane::Set(set), message });
        }
    }

    /// `member` answered a message that was sent at `sent`.
    pub(crate) fn answered(&mut self, member: Member, sent: Time) {
        let late = self.now.since(sent);
        // Shorter delays are normal: a round trip, or a sync.
        if late >= self.timing.lease.scaled(1, 3) {
            self.late.entry(member.server).or_default().note(self.now, late);
        }
    }

    /// How long `member` may be silent: `usual`, and longer if its server has answered late before,
    /// if this worker itself got no processor, or if values may be large.
    pub(crate) fn patience(&self, member: Member, usual: Span) -> Span {
        let late = self.late.get(&member.server).copied().unwrap_or_default();
        let [late, stalls] = [late, self.stalls].map(|it| it.patience(self.now, usual, LATE_TIMES));
        late.max(stalls) + self.limits.silence()
    }

    pub(crate) fn wake_at(&mut self, time: Time) {
        self.pending_work.wake = Some(self.pending_work.wake.map_or(time, |wake| wake.min(time)));
    }

    /// The peer broke the protocol: its link is closed with the reason.
    pub(crate) fn misbehaved(&mut self, peer: Member, link: LinkId, reason: &'static str) {
        self.note(Note::Misbehaved { peer, reason });
        self.effect(WorkerEffect::CloseLink { link, reason });
    }
}

/// The role of a replica, with the state that is valid in it.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
enum Role {
    /// Not a member, and no copy is under way.
    Outside,
    Primary(Box<Primary>),
    Secondary(Secondary),
    Learner(Learner),
}

/// One replica.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Replica {
    set: KeySet,
    /// The newest configuration learned; older ones are fenced.
    configuration: Option<Configuration>,
    log: Log,
    dedup: Dedup,
    expiries: Expiries,
    deletes: deletes::RecentDeletes,
    promises: Promises,
    /// The replica holds a complete copy once its log reaches this op. This is set for members of a
    /// new set, and at the end of a copy run. None while a run is unfinished.
    whole_from: Option<Op>,
    /// The writes that describe an incomplete old copy, in ascending order. Its records are those
    /// of the set at the first write, or newer: each unfinished copy run has brought records up to
    /// one of the other writes. Empty if there is no such copy, or if `whole_from` describes it.
    base: Vec<LogId>,
    /// The replica started with its predecessor's log, and has not learned the newest configuration
    /// yet.
    inherits: bool,
    /// The loss epoch in which this member keeps its data, while it is sealed (rule 31).
    sealed_for: Option<LossEpoch>,
    memory: Memory,
    /// A copy's tombstones are kept until the committed point reaches the last chunk's op.
    settle_at: Option<Op>,
    role: Role,
    dirty: bool,
    /// The watch history, while the key set is watched.
    watched: Option<Box<watch::Watched>>,
}

impl Replica {
    #[must_use]
    pub fn new(set: KeySet) -> Replica {
        Replica {
            set,
            configuration: None,
            log: Log::default(),
            dedup: Dedup::default(),
            expiries: Expiries::default(),
            deletes: deletes::RecentDeletes::default(),
            promises: Promises::default(),
            whole_from: None,
            base: Vec::new(),
            inherits: false,
            sealed_for: None,
            memory: Memory::default(),
            settle_at: None,
            role: Role::Outside,
            dirty: false,
            watched: None,
        }
    }

    #[must_use]
    pub fn set(&self) -> KeySet {
        self.set
    }

    #[must_use]
    pub fn configuration(&self) -> Option<&Configuration> {
        self.configuration.as_ref()
    }

    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }

    #[must_use]
    pub fn dedup(&self) -> &Dedup {
        &self.dedup
    }

    /// The epoch of the newest configuration learned.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.configuration.as_ref().map_or(Epoch(0), |it| it.epoch)
    }

    /// The position of the committed point.
    #[must_use]
    pub fn position(&self) -> Position {
        let (loss_epoch, epoch) = self
            .configuration
            .as_ref()
            .map_or_else(Default::default, |it| (it.loss_epoch, it.epoch));
        Position { loss_epoch, epoch, op: self.log.committed() }
    }

    /// The committed point as a base for a client's first write; only at an open primary.
    #[must_use]
    pub fn base(&self) -> Option<Revision> {
        match &self.role {
            Role::Primary(primary) if primary.phase == Phase::Open => {
                Some(self.position().revision())
            }
            Role::Primary(_) | Role::Outside | Role::Secondary(_) | Role::Learner(_) => None,
        }
    }

    /// Whether this replica is primary of its newest configuration.
    #[must_use]
    pub fn is_primary(&self) -> bool {
        matches!(self.role, Role::Primary(_))
    }

    /// Whether this replica is secondary of its newest configuration.
    #[must_use]
    pub fn is_secondary(&self) -> bool {
        matches!(self.role, Role::Secondary(_))
    }

    /// Whether a copy to this replica is under way.
    #[must_use]
    pub fn is_learner(&self) -> bool {
        matches!(self.role, Role::Learner(_))
    }

    /// Whether this replica would answer a read at `now`: it is an open primary and holds every
    /// lease that it needs.
    #[must_use]
    pub fn serves_reads(&self, now: Time, timing: &Timing) -> bool {
        match &self.role {
            Role::Primary(primary) => {
                let reads = match primary.phase {
                    Phase::Open => true,
                    Phase::Reconciling => planted(Mutant::ReadsUnreconciled),
                    Phase::Resigned => false,
                };
                reads && primary.leased(now, timing.lease)
            }
            Role::Outside | Role::Secondary(_) | Role::Learner(_) => false,
        }
    }

    /// The end of the needed lease that runs out first. None if a needed lease was never given, if
    /// no lease is needed, or if this replica is not primary.
    #[must_use]
    pub fn leased_until(&self, lease: Span) -> Option<Time> {
        match &self.role {
            Role::Primary(primary) => primary.leased_until(lease),
            Role::Outside | Role::Secondary(_) | Role::Learner(_) => None,
        }
    }

    /// Requests waiting to be admitted.
    #[must_use]
    pub fn queued(&self) -> usize {
        match &self.role {
            Role::Primary(primary) => primary.requests.queued(),
            Role::Outside | Role::Secondary(_) | Role::Learner(_) => 0,
        }
    }

    /// The bytes that this replica holds.
    #[must_use]
    pub fn held(&self) -> Held {
        let large = self.log.large_bytes();
        let small = self.log.window_bytes() - large;
        let (leading, queued) = match &self.role {
            Role::Primary(primary) => (small, primary.requests.queued_bytes()),
            Role::Outside | Role::Secondary(_) | Role::Learner(_) => (0, 0),
        };
        let watch_history = self.watched.as_ref().map_or(0, |it| it.bytes());
        Held { small, large, leading, queued, watch_history }
    }

    /// Reads the fields that most inputs need, to bring them into the processor's cache. The value
    /// means nothing.
    #[must_use]
    pub fn points(&self) -> u64 {
        let role = match &self.role {
            Role::Outside | Role::Learner(_) => 0,
            Role::Primary(primary) => {
                let accepted = primary.followers.values().map(|it| it.accepted.0);
                accepted.fold(0, u64::wrapping_add)
            }
            Role::Secondary(secondary) => secondary.following.accepted.0,
        };
        let first = self.log.window().next().map_or(0, |entry| entry.op.0);
        role.wrapping_add(first).wrapping_add(self.log.committed().0)
    }

    /// Followers that this primary needs links to.
    pub fn followers(&self) -> impl Iterator<Item = Member> + '_ {
        let followers = match &self.role {
            Role::Primary(primary) if primary.phase != Phase::Resigned => Some(&primary.followers),
            Role::Primary(_) | Role::Outside | Role::Secondary(_) | Role::Learner(_) => None,
        };
        followers.into_iter().flat_map(|it| it.keys().copied())
    }

    /// What this replica is doing, for the heartbeat; none if it has no role.
    #[must_use]
    pub fn report(&self, now: Time, timing: &Timing) -> Option<SetReport> {
        let activity = match &self.role {
            Role::Outside => return None,
            Role::Primary(primary) => match primary.phase {
                Phase::Reconciling => Activity::Reconciling,
                Phase::Resigned => Activity::Resigned,
                Phase::Open if primary.leased(now, timing.lease) => Activity::Open,
                Phase::Open => Activity::Paused,
            },
            Role::Secondary(_) => Activity::Secondary,
            Role::Learner(learner) => Activity::Learner { complete: learner.complete },
        };
        Some(SetReport {
            set: self.set,
            epoch: self.epoch(),
            activity,
            committed: self.log.committed(),
            prepared: self.log.prepared(),
        })
    }

    /// The answer to the metaserver's question whether this member still hears `suspect`.
    #[must_use]
    pub fn probe(&self, now: Time, suspect: Member) -> ProbeReport {
        let (last_epoch, last_op) = if self.is_whole() {
            (self.log.last_epoch(), self.log.prepared())
        } else {
            Default::default()
        };
        let hears = self.promises.hears(suspect, now);
        ProbeReport { set: self.set, epoch: self.epoch(), hears, last_epoch, last_op }
    }

    /// Handles a message about this set.
    pub fn on_message(&mut self, ctx: &mut Context<'_>, sender: Sender, message: PeerMessage) {
        let Sender { member: peer, link } = sender;
        if message.ask().is_some_and(|ask| !ctx.allows(ask)) {
            return ctx.misbehaved(peer, link, "lease duration exceeds the maximum");
        }
        match message {
            PeerMessage::NewEpoch { configuration, committed, prepared, ask, .. } => {
                self.on_new_epoch(ctx, sender, &configuration, (committed, prepared), ask);
            }
            PeerMessage::Prepare { epoch, entries, commit, ask, .. } => {
                self.on_prepare(ctx, sender, epoch, entries, commit, ask);
            }
            PeerMessage::Ack { epoch, accepted, sent, .. } => {
                self.on_ack(ctx, sender, epoch, accepted, sent);
            }
            PeerMessage::Fenced { configuration, .. } => self.learn(ctx, &configuration),
            PeerMessage::Resigned { epoch, member, .. } => self.on_resignation(ctx, epoch, member),
            PeerMessage::RunStart { run, configuration, committed, dedup, ask, .. } => {
                self.on_run_start(ctx, sender, run, &configuration, (committed, dedup), ask);
            }
            PeerMessage::CopyChunk { run, after, through, read_at, records, .. } => {
                self.on_copy_chunk(ctx, sender, run, (after, through), read_at, records);
            }
            PeerMessage::ChunkStored { run, through, .. } => {
                self.on_chunk_acknowledged(ctx, sender, run, through.as_ref());
            }
            PeerMessage::RunBase { .. } => {}
            PeerMessage::RunHolds { run, writes, .. } => self.on_run_holds(sender, run, &writes),
            PeerMessage::History { epoch, starts, .. } => self.on_history(sender, epoch, &starts),
            PeerMessage::RunExpiries { run, keys, .. } => {
                self.on_run_expiries(ctx, sender, run, keys);
            }
            PeerMessage::CopyChanges {
                run,
                after,
                ends,
                through,
                read_at,
                records,
                deleted,
                ..
            } => {
                let changes = Changes { records, deleted, through: ends };
                self.on_copy_changes(ctx, sender, run, (after, through), read_at, changes);
            }
            PeerMessage::RunLost { run, .. } => self.on_run_lost(ctx, peer, run),
            PeerMessage::Behind { epoch, committed, .. } => {
                self.on_behind(ctx, peer, epoch, committed);
            }
            PeerMessage::Watched { keep, .. } => self.on_watched(ctx, keep),
            // `wire::compat` upgrades this message, unless it is malformed.
            PeerMessage::LegacyBackfill { .. } => {}
            PeerMessage::Backfill { after, through, changes, .. } => {
                self.on_backfill(ctx, after, through, changes);
            }
            PeerMessage::Space { level, .. } => self.on_level(ctx, sender, level),
            PeerMessage::Beacon { .. }
            | PeerMessage::Grant { .. }
            | PeerMessage::Clock { .. }
            | PeerMessage::AskPoint { .. }
            | PeerMessage::Point { .. } => {
                ctx.misbehaved(peer, link, "datagram message received on a stream");
            }
        }
    }

    /// Takes in the resignation of `member`, which serves nothing more in `epoch`. The member or
    /// the metaserver may have sent it.
    pub fn on_resignation(&mut self, ctx: &mut Context<'_>, epoch: Epoch, member: Member) {
        self.promises.resign(member, epoch);
        self.try_open(ctx);
    }

    /// An incarnation was proven dead, or a promise may have ended: a primary that waited for that
    /// can open.
    pub fn on_deaths(&mut self, ctx: &mut Context<'_>) {
        self.try_open(ctx);
    }

    /// The engine confirms that the entries up to `through` are in the log.
    pub fn on_appended(&mut self, ctx: &mut Context<'_>, through: Op) {
        let before = self.log.appended();
        self.log.confirm_appended(through);
        match &mut self.role {
            Role::Primary(primary) => {
                if self.log.appended() > before {
                    primary.stored_at = ctx.now;
                }
                self.advance(ctx);
            }
            Role::Secondary(_) | Role::Learner(_) => self.mark_dirty(ctx),
            Role::Outside => {}
        }
    }

    /// Sends what is due after a batch of inputs.
    pub fn flush(&mut self, ctx: &mut Context<'_>) {
        self.dirty = false;
        match &self.role {
            Role::Primary(_) => {
                self.replicate(ctx);
                self.answer_watches(ctx);
            }
            Role::Secondary(_) | Role::Learner(_) => {
                self.tell_level(ctx);
                self.acknowledge(ctx);
            }
            Role::Outside => {}
        }
    }

    /// Does what depends on time: expires requests and keys, repeats requests to the metaserver,
    /// complains, resigns.
    pub fn on_housekeeping(&mut self, ctx: &mut Context<'_>) {
        let me = ctx.me;
        let view = ctx.view;
        self.promises.release(ctx.now, |member| member != me && view.is_dead(member));
        self.tend_near_reads(ctx);
        self.maintain_watches(ctx);
        if self.is_primary() {
            self.expire_requests(ctx);
            self.try_open(ctx);
            self.repeat_changes(ctx);
            self.tend_runs(ctx);
            self.judge_pause(ctx);
            self.tell_commit_point(ctx);
            self.expire_keys(ctx);
            self.pump(ctx);
        }
    }

    pub(crate) fn mark_dirty(&mut self, ctx: &mut Context<'_>) {
        if !self.dirty {
            self.dirty = true;
            ctx.pending_work.dirty.push(self.set);
        }
    }

    /// Tells the members `to` and the metaserver that this primary serves nothing more in `epoch`.
    pub(crate) fn spread_resignation(
        &self,
        ctx: &mut Context<'_>,
        epoch: Epoch,
        to: impl Iterator<Item = Member>,
    ) {
        let (set, member) = (self.set, ctx.me);
        for peer in to {
            if let Some(&link) = ctx.dialled.get(&peer) {
                ctx.effect(WorkerEffect::SendPeer {
                    link,
                    lane: super::effect::Lane::Set(set),
                    message: PeerMessage::Resigned { set, epoch, member },
                });
            }
        }
        ctx.effect(WorkerEffect::SendMeta { message: ToMeta::Resigned { set, epoch, member } });
        ctx.note(Note::Resigned { set, epoch });
    }
}
