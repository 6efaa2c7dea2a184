//! A metaserver with an old state brings itself up to date from the servers (rule 17).
//!
//! Until then it decides nothing. It asks the questions of `rebuild` and follows the same rules,
//! which are explained there. It replaces its rows by those that a rebuild would write as soon as
//! these conditions hold:
//!
//! - All running servers have given the same answers twice.
//! - All others have reported what is on their disks.
//! - Every member of the newest configurations is among them, with its copy.
//!
//! Servers that restart wait until then. If something is missing, the metaserver reports it once
//! and asks again.
//!
//! If the newer state turns up later, it is the older one by then, and is brought up to date
//! likewise.

use tandem_protocol::message::{StateReport, ToServer};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Incarnation, LinkId};

use super::disks::Enrollment;
use super::rebuild::{Gap, Newcomer, Rebuild, RebuildSettings, Rebuilt};
use super::registration::ControlLink;
use super::{MetaServer, MetaSettings};
use crate::effect::{MetaEffect, MetaNote};

/// A round lasts at least this long, so that messages between servers arrive.
const ROUND: Span = Span::from_millis(1_000);

/// The servers' reports so far.
#[derive(Clone, Debug, Hash)]
pub(super) struct CatchUp {
    rebuild: Rebuild,
    /// The last round in which all servers have answered.
    earlier: Option<Rebuild>,
    round_ends: Time,
    /// The gaps that were last reported.
    told: Vec<Gap>,
}

impl MetaServer {
    /// Begins to ask the servers for reports.
    pub(super) fn begin_catching_up(&mut self, now: Time) {
        let mut servers: Vec<_> = self.settings.servers.iter().map(|&(id, _)| id).collect();
        servers.extend(self.ledger.servers().filter(|it| !it.dead).map(|it| it.entry.id));
        servers.sort_unstable();
        servers.dedup();
        let (copies, key_sets) = (self.ledger.cluster().copies, self.ledger.cluster().sets);
        let (min_write_copies, without) = (self.settings.min_write_copies, Vec::new());
        let calendar_ms = self.settings.wall_ahead_ms + now.0 / 1_000_000;
        let rebuild = Rebuild::new(RebuildSettings {
            servers,
            key_sets,
            copies,
            min_write_copies,
            without,
            calendar_ms,
        });
        let (earlier, round_ends, told) = (None, now + ROUND, Vec::new());
        self.catching_up = Some(Box::new(CatchUp { rebuild, earlier, round_ends, told }));
        self.links.keys().copied().collect::<Vec<_>>().into_iter().for_each(|it| self.examine(it));
        for (link, it) in self.enrolling.clone() {
            self.hear_newcomer(link, &it);
        }
    }

    /// Takes in what the disk of a restarted server holds.
    pub(super) fn hear_newcomer(&mut self, link: LinkId, it: &Enrollment) {
        let Some(catching_up) = &mut self.catching_up else { return };
        let memory = Some((it.disk, it.sets.clone()));
        let newcomer = Newcomer { registration: it.registration.clone(), memory };
        if let Err(reason) = catching_up.rebuild.on_newcomer(newcomer) {
            self.misbehaved(link, reason);
        }
    }

    /// Asks the worker at `link` for a report, if this metaserver is catching up.
    pub(super) fn examine(&mut self, link: LinkId) {
        let Some(catching_up) = &self.catching_up else { return };
        let round = catching_up.rebuild.round();
        if self.links.get(&link).is_some_and(|it| it.member.incarnation > Incarnation(0)) {
            self.send(link, ToServer::ReportState { round });
        }
    }

    pub(super) fn on_state_report(&mut self, link: LinkId, state_report: StateReport) -> bool {
        let Some(ControlLink { member, worker }) = self.links.get(&link).cloned() else {
            return false;
        };
        // Otherwise the answer is late: this metaserver has caught up already.
        let Some(catching_up) = &mut self.catching_up else { return false };
        if let Err(reason) = catching_up.rebuild.on_state_report(member, worker, state_report) {
            self.misbehaved(link, reason);
        }
        true
    }

    /// Drops the report of a worker that has no link any more.
    pub(super) fn forget_state_report(&mut self, gone: &ControlLink) {
        let same = |it: &ControlLink| it.member == gone.member && it.worker == gone.worker;
        if !self.links.values().any(same)
            && let Some(catching_up) = &mut self.catching_up
        {
            catching_up.rebuild.on_gone(gone.member, gone.worker);
        }
    }

    /// Adopts a new state if the reports suffice for it, or asks again.
    pub(super) fn catch_up(&mut self, now: Time) {
        if self.stop.is_some() || self.full.is_some() {
            return;
        }
        let cluster = self.cluster();
        let Some(it) = &mut self.catching_up else { return };
        if now < it.round_ends {
            return;
        }
        it.round_ends = now + ROUND;
        let repeated = it.earlier.as_ref().is_some_and(|earlier| it.rebuild.repeats(earlier));
        let judged = match it.rebuild.judge() {
            Ok(rebuilt) if !repeated || rebuilt.cluster != cluster => Err(Vec::new()),
            judged => judged,
        };
        match judged {
            Ok(rebuilt) => self.adopt(now, rebuilt),
            Err(gaps) => self.ask_on(now, gaps),
        }
    }

    fn ask_on(&mut self, now: Time, gaps: Vec<Gap>) {
        // Servers need time to find a metaserver that has just started.
        let settled = now >= self.settled_at();
        let Some(it) = &mut self.catching_up else { return };
        let complete = it.rebuild.silent().is_empty();
        if settled && !gaps.is_empty() && it.told != gaps {
            it.told.clone_from(&gaps);
            self.note(MetaNote::StaysOutdated { gaps });
        }
        // A server that has not answered yet was asked when its link came up.
        let Some(it) = self.catching_up.as_mut().filter(|_| complete) else { return };
        let next = it.rebuild.again();
        it.earlier = Some(std::mem::replace(&mut it.rebuild, next));
        self.links.keys().copied().collect::<Vec<_>>().into_iter().for_each(|it| self.examine(it));
    }

    /// Starts again with these rows, as after a restart. The servers keep their links.
    fn adopt(&mut self, now: Time, rebuilt: Rebuilt) {
        let forgotten: Vec<_> = self.ledger.recoveries().map(|it| it.id).collect();
        let mut records = self.ledger.lasting();
        records.extend(rebuilt.records);
        let settings = MetaSettings { servers: self.in_file.clone(), ..self.settings.clone() };
        let mut renewed = MetaServer::new(settings, records, now);
        renewed.ledger.write_all(forgotten);
        renewed.outbox = std::mem::take(&mut self.outbox);
        renewed.spawning = std::mem::take(&mut self.spawning);
        renewed.settings_state = std::mem::take(&mut self.settings_state);
        renewed.nonce = self.nonce;
        renewed.clock = self.clock;
        renewed.enrolling = std::mem::take(&mut self.enrolling);
        let links = std::mem::take(&mut self.links);
        *self = renewed;
        self.note(MetaNote::CaughtUp { servers: rebuilt.servers });
        self.outbox.push(MetaEffect::ViewChanged { view: self.ledger.view() });
        for (link, ControlLink { member, worker }) in links {
            self.on_server_up(now, link, member, worker);
        }
    }
}
