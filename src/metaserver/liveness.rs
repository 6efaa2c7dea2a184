//! Liveness: which servers are heard, and what their heartbeats say of each replica.
//!
//! Silence is a reason to suspect a server, never a proof. A server is as silent as its most silent
//! worker, because each worker serves its own key sets. Time in which the metaserver itself did not
//! run does not count as silence.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use tandem_protocol::lateness::Lateness;
use tandem_protocol::message::{Activity, OldCopy, SetReport, ToServer};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::space::{Level, Space};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::IDLE_PAUSE;
use tandem_protocol::types::{KeySet, LinkId, Member, Op, ServerId, WorkerId};

use super::MetaServer;
use super::moves::Moved;
use super::rest::Rest;
use crate::effect::{MetaEffect, MetaNote};

/// Heartbeats that are less late than this count as on time.
const LATE_MIN: Span = Span::from_millis(10);

/// How many times its longest delay a server gets in addition: a server that is late by tens of
/// milliseconds now and then will be late by hundreds one day.
const LATE_TIMES: u64 = 8;

/// How long a server that fell silent counts as one of those that vanished together.
const VANISHED_WINDOW: Span = Span::from_millis(60_000);

/// What the metaserver has heard of a server's latest incarnation.
#[derive(Clone, Debug, Hash)]
pub(super) struct ServerHealth {
    /// When it registered, or when the metaserver started.
    since: Time,
    /// The last heartbeat of each worker. That of an idle one counts from the end of its pause.
    heard: BTreeMap<WorkerId, Time>,
    /// The link of each worker's last heartbeat, and its number there.
    beats: BTreeMap<WorkerId, (LinkId, u64)>,
    /// Workers whose last heartbeat announced a pause.
    paused: BTreeSet<WorkerId>,
    /// How late its heartbeats were sent.
    pub(super) late: Lateness,
    /// The control link of each worker.
    pub(super) links: BTreeMap<WorkerId, LinkId>,
    /// The last report on each replica, by key set.
    reports: Vec<Option<HeardReport>>,
    suspected_since: Option<Time>,
    /// No process listens at its address, and it was not heard since.
    refused: bool,
    /// How full it is, as it last reported.
    pub(super) space: Option<Space>,
    /// When it last reported that it is nearly full.
    pub(super) full_at: Option<Time>,
    /// An administrator wants others to take its places while it is away.
    pub(super) replaced: bool,
    /// What it was told of sets that belong elsewhere, and what it gave away.
    pub(super) moved: Moved,
    /// Workers that reported that they serve nothing any more.
    pub(super) left: BTreeSet<WorkerId>,
    /// What it holds of lost key sets.
    pub(super) old_copies: BTreeMap<KeySet, OldCopy>,
}

/// A replica's last report.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct HeardReport {
    at: Time,
    link: LinkId,
    sequence: u64,
    pub(super) report: SetReport,
}

impl ServerHealth {
    pub(super) fn since(now: Time) -> ServerHealth {
        ServerHealth {
            since: now,
            heard: BTreeMap::new(),
            beats: BTreeMap::new(),
            paused: BTreeSet::new(),
            late: Lateness::default(),
            links: BTreeMap::new(),
            reports: Vec::new(),
            suspected_since: None,
            refused: false,
            space: None,
            full_at: None,
            replaced: false,
            moved: Moved::default(),
            left: BTreeSet::new(),
            old_copies: BTreeMap::new(),
        }
    }

    /// Whether every worker was heard since the metaserver started, and the server is not
    /// suspected.
    fn is_heard(&self, workers: usize) -> bool {
        self.suspected_since.is_none() && self.heard.len() >= workers
    }

    /// After this time the server is silent, unless it is heard.
    fn silent_after(&self, workers: usize, suspect: Span, connect: Span) -> Time {
        let of_worker = |worker| {
            let worker = WorkerId(u16::try_from(worker).unwrap_or(u16::MAX));
            match self.heard.get(&worker) {
                // In a graceful stop the workers end one by one.
                _ if self.left.contains(&worker) => Time(u64::MAX - 1),
                Some(&at) => at + suspect,
                None if planted(Mutant::SuspectsAtOnce) => Time(0),
                None => self.since + suspect + connect,
            }
        };
        (0..workers).map(of_worker).min().unwrap_or(Time(u64::MAX))
    }

    /// How long this server may be silent, where `suspect` is enough for one that is never late.
    fn patience(&self, now: Time, suspect: Span) -> Span {
        self.late.patience(now, suspect, LATE_TIMES)
    }

    /// Takes in a worker's heartbeat. If none was lost since the last one, the time between the two
    /// shows how late the process was.
    fn on_beat(&mut self, now: Time, worker: WorkerId, beat: (LinkId, u64), interval: Span) {
        self.refused = false;
        self.paused.remove(&worker);
        let before = self.heard.insert(worker, now);
        let next = self.beats.insert(worker, beat).map(|(link, sequence)| (link, sequence + 1));
        if let Some(before) = before.filter(|_| next == Some(beat)) {
            let late = Span(now.since(before).0.saturating_sub(interval.0));
            if late >= LATE_MIN {
                self.late.note(now, late);
            }
        }
    }

    /// Whether a heartbeat was sent before the pause of its worker, and so does not end it.
    fn is_overtaken(&self, worker: WorkerId, (link, sequence): (LinkId, u64)) -> bool {
        self.paused.contains(&worker)
            && self.beats.get(&worker).is_some_and(|it| it.0 == link && it.1 >= sequence)
    }

    /// The last report on each replica.
    pub(super) fn reports(&self) -> impl Iterator<Item = &HeardReport> {
        self.reports.iter().flatten()
    }

    /// The last prepared op that its replica of `set` reported.
    pub(super) fn prepared(&self, set: KeySet) -> Option<Op> {
        Some(self.reports.get(usize::from(set.0))?.as_ref()?.report.prepared)
    }

    fn report_mut(&mut self, set: KeySet) -> &mut Option<HeardReport> {
        let place = usize::from(set.0);
        if self.reports.len() <= place {
            self.reports.resize(place + 1, None);
        }
        &mut self.reports[place]
    }

    fn forgive(&mut self, gap: Span, now: Time) {
        self.since = (self.since + gap).min(now);
        for at in self.heard.values_mut() {
            *at = (*at + gap).min(now).max(*at);
        }
        for heard in self.reports.iter_mut().flatten() {
            heard.at = (heard.at + gap).min(now).max(heard.at);
        }
    }
}

impl MetaServer {
    /// Takes the time in which this process did not run off the silence of all servers.
    pub(super) fn forgive_stall(&mut self, now: Time) {
        let before = std::mem::replace(&mut self.handled_at, now);
        let longest = self.settings.timing.suspect.scaled(1, 2);
        if now.since(before) <= longest {
            return;
        }
        let gap = now.since(self.paused_until().map_or(before, |until| until.max(before)));
        if gap > longest {
            for health in self.server_health.values_mut() {
                health.forgive(gap, now);
            }
        }
    }

    /// While a worker pauses: the time before which no worker's silence begins.
    #[must_use]
    pub fn paused_until(&self) -> Option<Time> {
        let heard = self.server_health.iter().filter(|&(&server, health)| {
            health.suspected_since.is_none() && self.ledger.live_member(server).is_some()
        });
        heard.clone().find(|(_, it)| !it.paused.is_empty())?;
        heard.flat_map(|(_, it)| it.heard.values().copied()).min()
    }

    /// A worker offers to be idle (rule 27). The echo allows it, if the whole cluster is in order.
    pub(super) fn on_idle(&mut self, now: Time, link: LinkId, sequence: u64, pause: Span) -> bool {
        let Some(known) = self.links.get(&link) else { return false };
        let Some(health) = self.server_health.change(&known.member.server) else { return false };
        let (worker, timing) = (known.worker, self.settings.timing);
        let Some(&before) = health.heard.get(&worker) else { return false };
        if health.is_overtaken(worker, (link, sequence)) {
            return false;
        }
        health.on_beat(now, worker, (link, sequence), timing.heartbeat);
        let mut until = now;
        if self.rest.is_some() && pause <= IDLE_PAUSE {
            until += pause;
            health.heard.insert(worker, until);
            health.paused.insert(worker);
            let message = ToServer::HeartbeatEcho { sequence };
            self.outbox.push_urgent(MetaEffect::SendDatagram { link, message });
        }
        let is_current =
            |it: &&mut HeardReport| it.link == link && before.since(it.at) <= timing.suspect;
        health.reports.iter_mut().flatten().filter(is_current).for_each(|it| it.at = until);
        if let Some(rest) = self.rest.filter(|_| before > now) {
            // The worker has cut its pause short.
            self.rest = Some(Rest { silence_at: self.silence_at(now), ..rest });
        }
        false
    }

    pub(super) fn on_heartbeat(
        &mut self,
        now: Time,
        link: LinkId,
        sequence: u64,
        sets: &[SetReport],
    ) -> bool {
        let Some(known) = self.links.get(&link) else { return false };
        let (member, worker) = (known.member, known.worker);
        let workers = self.ledger.server(member.server).map_or(0, |row| row.entry.workers.len());
        if usize::from(worker.0) >= workers {
            self.misbehaved(link, "heartbeat from an unregistered worker");
            return false;
        }
        let message = ToServer::HeartbeatEcho { sequence };
        self.outbox.push_urgent(MetaEffect::SendDatagram { link, message });
        let Some(health) = self.server_health.change(&member.server) else { return false };
        if health.is_overtaken(worker, (link, sequence)) {
            return false;
        }
        if health.paused.contains(&worker) {
            // Its silence would begin before the end of the rest.
            self.rest = None;
        }
        health.on_beat(now, worker, (link, sequence), self.settings.timing.heartbeat);
        if let Some(newer) = sets.iter().find(|it| self.never_made(it)) {
            let (set, epoch) = (newer.set, newer.epoch);
            return self.find_outdated(MetaNote::Outdated { member, set, epoch });
        }
        let Some(health) = self.server_health.change(&member.server) else { return false };
        let (mut resigned, mut served, mut taken) = (Vec::new(), Vec::new(), Vec::new());
        let mut is_same = health.suspected_since.is_none();
        for &report in sets {
            if usize::from(report.set.0) >= self.watches.len() {
                continue;
            }
            let older = |it: &HeardReport| it.link == link && it.sequence > sequence;
            let last = health.report_mut(report.set);
            if last.as_ref().is_some_and(older) {
                continue;
            }
            let before = last.replace(HeardReport { at: now, link, sequence, report });
            if before.is_none_or(|it| !it.report.is_as_before(&report)) {
                is_same = false;
                self.agenda.add(report.set);
            }
            taken.push(report);
            if report.activity == Activity::Open {
                served.push(report.set);
            }
            if report.activity == Activity::Resigned {
                resigned.push(report);
            }
        }
        if !is_same {
            self.rest = None;
        }
        served.into_iter().for_each(|set| self.forget_recovered(set));
        taken.into_iter().for_each(|report| self.note_committed(member, report));
        let mut acts = false;
        for report in resigned {
            acts |= self.on_resigned(report.set, report.epoch, member);
        }
        acts
    }

    /// Suspects silent servers, and ends the suspicion of those that are heard again.
    pub(super) fn judge_liveness(&mut self, now: Time) {
        if now < self.settled_at() {
            return;
        }
        let timing = self.settings.timing;
        let mut notes = Vec::new();
        for (&server, health) in self.server_health.iter_mut() {
            let Some(row) = self.ledger.server(server).filter(|row| !row.dead) else { continue };
            let workers = row.entry.workers.len();
            let member = row.entry.member();
            let suspect = health.patience(now, timing.suspect);
            let silent =
                health.refused || now > health.silent_after(workers, suspect, timing.reconnect);
            if silent && health.suspected_since.is_none() {
                health.suspected_since = Some(now);
                notes.push(MetaNote::Suspected { member });
            } else if !silent && health.suspected_since.is_some() {
                health.suspected_since = None;
                health.replaced = false;
                self.agenda.newcomers.insert(server);
                notes.push(MetaNote::Heard { member });
            }
        }
        if !notes.is_empty() {
            self.rest = None;
            self.agenda.add_all();
        }
        for note in notes {
            self.note(note.clone());
            if let MetaNote::Suspected { member } = note {
                self.record_failure(member);
            }
        }
    }

    /// No server that is heard can be silent before this time.
    pub(super) fn silence_at(&self, now: Time) -> Time {
        let timing = self.settings.timing;
        let live = self.server_health.iter().filter_map(|(&server, health)| {
            let row = self.ledger.server(server).filter(|row| !row.dead)?;
            let (workers, suspect) =
                (row.entry.workers.len(), health.patience(now, timing.suspect));
            let is_heard = health.suspected_since.is_none();
            is_heard.then(|| health.silent_after(workers, suspect, timing.reconnect))
        });
        // Without inputs a longer sleep would look like a stall of this process.
        let watch = self.paused_until().map(|it| it.max(now) + timing.suspect.scaled(1, 3));
        live.chain(watch).min().unwrap_or(Time(u64::MAX - 1)) + Span(1)
    }

    /// The servers that run as far as this metaserver knows, each with its address, and whether
    /// more than one of its heartbeats is missing.
    #[must_use]
    pub fn running(&self, now: Time) -> Vec<(Member, SocketAddr, bool)> {
        let missed = self.settings.timing.heartbeat.scaled(2, 1);
        let running = self.server_health.iter().filter_map(|(&server, health)| {
            let row = self.ledger.server(server).filter(|row| !row.dead)?;
            if health.heard.is_empty() || health.refused {
                return None;
            }
            let mut serving = health.heard.iter().filter(|(it, _)| !health.left.contains(it));
            let is_silent = serving.any(|(_, &at)| now.since(at) > missed);
            Some((row.entry.member(), *row.entry.workers.first()?, is_silent))
        });
        running.collect()
    }

    /// The host of `member` reports that no process listens at the member's address.
    pub(super) fn on_refused(&mut self, now: Time, member: Member) -> bool {
        let is_silent =
            self.running(now).iter().any(|&(it, _, is_silent)| it == member && is_silent);
        if is_silent && let Some(health) = self.server_health.change(&member.server) {
            health.refused = true;
        }
        is_silent
    }

    /// Whether `member` is suspected. A member that is proven dead is not.
    pub(super) fn is_suspected(&self, member: Member) -> bool {
        self.ledger.live_member(member.server) == Some(member)
            && self.server_health.get(&member.server).is_some_and(|it| it.suspected_since.is_some())
    }

    /// Whether `member` is neither dead nor suspected.
    pub(super) fn is_up(&self, member: Member) -> bool {
        !self.ledger.is_dead(member) && !self.is_suspected(member)
    }

    /// Whether every worker of `member` was heard since this metaserver started, and none is
    /// silent.
    pub(super) fn is_heard(&self, member: Member) -> bool {
        let Some(row) = self.ledger.server(member.server) else { return false };
        row.entry.member() == member
            && !row.dead
            && self
                .server_health
                .get(&member.server)
                .is_some_and(|it| it.is_heard(row.entry.workers.len()))
    }

    /// The latest incarnation of `server`, if it is up and not leaving.
    pub(super) fn available(&self, server: ServerId) -> Option<Member> {
        let member = self.ledger.live_member(server)?;
        let leaving = self.ledger.server(server).is_some_and(|row| row.leaving);
        (!leaving && self.is_up(member)).then_some(member)
    }

    /// A server reports how full it is. Returns whether that may make a step possible.
    pub(super) fn on_space(&mut self, now: Time, member: Member, space: Space) -> bool {
        let Some(health) = self.server_health.change(&member.server) else { return false };
        if space.level >= Level::High {
            health.full_at = Some(now);
        }
        let before = health.space.replace(space);
        before.map(|it| it.level) != Some(space.level)
    }

    /// How full a server is, as it reported since this metaserver started.
    pub(super) fn level(&self, server: ServerId) -> Level {
        let space = self.server_health.get(&server).and_then(|health| health.space);
        space.map_or(Level::Ok, |space| space.level)
    }

    /// How long each server may be silent before it is suspected.
    pub(super) fn all_patience(&self, now: Time) -> Vec<(ServerId, Span)> {
        let suspect = self.settings.timing.suspect;
        self.server_health.iter().map(|(&server, it)| (server, it.patience(now, suspect))).collect()
    }

    /// The space of all servers that measure it.
    pub(super) fn spaces(&self) -> Vec<(ServerId, Space)> {
        let known = |(&server, health): (&ServerId, &ServerHealth)| Some((server, health.space?));
        self.server_health.iter().filter_map(known).collect()
    }

    /// Whether `server` belongs to the cluster. One that was taken out of it serves until others
    /// hold its key sets, and gets no new ones.
    pub(super) fn is_listed(&self, server: ServerId) -> bool {
        self.settings.servers.binary_search_by_key(&server, |it| it.0).is_ok()
    }

    /// Whether `server` may hold key sets now.
    pub(super) fn may_hold(&self, server: ServerId) -> bool {
        self.may_be_used(server) && !self.elastic.spares.contains(&server)
    }

    /// Whether `server` is listed, and no administrator drains it. It may be a spare.
    pub(super) fn may_be_used(&self, server: ServerId) -> bool {
        self.is_listed(server) && !self.ledger.is_drained(server)
    }

    /// The live incarnation of `server`, if it is up and has room for copies that are new to it.
    pub(super) fn roomy(&self, server: ServerId) -> Option<Member> {
        let has_room = self.may_hold(server) && self.level(server) < Level::High;
        self.available(server).filter(|_| has_room)
    }

    /// The last report of `member` on its replica of `set`, if it is recent.
    pub(super) fn report(&self, now: Time, member: Member, set: KeySet) -> Option<SetReport> {
        if self.ledger.live_member(member.server) != Some(member) {
            return None;
        }
        let health = self.server_health.get(&member.server).filter(|health| !health.refused)?;
        let heard = health.reports.get(usize::from(set.0))?.as_ref()?;
        let suspect = health.patience(now, self.settings.timing.suspect);
        (now.since(heard.at) <= suspect).then_some(heard.report)
    }

    /// Whether the primary's own heartbeats name it as serving `set` in its epoch.
    pub(super) fn is_serving(&self, now: Time, set: KeySet) -> bool {
        let Some(configuration) = self.ledger.configuration(set) else { return false };
        self.report(now, configuration.primary, set).is_some_and(|report| {
            report.epoch == configuration.epoch
                && match report.activity {
                    Activity::Open | Activity::Paused | Activity::Reconciling => true,
                    Activity::Resigned | Activity::Secondary | Activity::Learner { .. } => false,
                }
        })
    }

    /// Whether the primary's own heartbeats say that it answers.
    pub(super) fn is_open(&self, now: Time, set: KeySet) -> bool {
        self.is_serving(now, set)
            && self.ledger.configuration(set).is_some_and(|it| {
                let report = self.report(now, it.primary, set);
                report.is_some_and(|report| report.activity == Activity::Open)
            })
    }

    /// Whether more than half of the live servers fell silent within a short time. Then it is more
    /// likely that the metaserver is cut off than that they are gone. Servers whose places others
    /// have taken since do not count.
    pub(super) fn most_vanished(&self, now: Time) -> bool {
        let most = |live: &[(ServerId, bool)]| {
            let silent = live.iter().filter(|(_, silent)| *silent).count();
            silent >= 2 && silent * 2 > live.len()
        };
        let live = self.ledger.servers().filter(|row| !row.dead).map(|row| {
            let since = self.server_health.get(&row.entry.id).and_then(|it| it.suspected_since);
            (row.entry.id, since.is_some_and(|at| now.since(at) < VANISHED_WINDOW))
        });
        let mut live: Vec<_> = live.collect();
        if !most(&live) {
            return false;
        }
        live.retain(|(server, _)| self.load(*server) > 0);
        most(&live)
    }

    /// For how long no incarnation of `server` has been up, as far as this metaserver knows.
    pub(super) fn away_for(&self, now: Time, server: ServerId) -> Span {
        match self.server_health.get(&server) {
            None => now.since(self.started),
            Some(health) if self.ledger.live_member(server).is_some() => {
                health.suspected_since.map_or(Span::ZERO, |at| now.since(at))
            }
            Some(health) => {
                let heard = health.heard.values().copied().max().unwrap_or(health.since);
                now.since(heard)
            }
        }
    }
}
