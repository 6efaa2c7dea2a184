//! Whose memory a process has, and whether its predecessor is dead (rules 10 and 11).
//!
//! ```text
//!   Enroll --> does the last process run elsewhere? ------> wait
//!                     |  no
//!              is the disk the newest of this server? ---> recovered: stands for its predecessor
//!                     |  no
//!              do key sets depend on the newest one? ----> wait
//!                     |  no
//!                     +---> registered without memory
//! ```
//!
//! An incarnation number proves nothing by itself: a copy of the disk has it as well. So the
//! metaserver also stores a disk's place, and its age, which grows while the disk is written to. A
//! process that holds the lock of the same directory on the same running machine proves its
//! predecessor dead. A process from any other place waits as long as the predecessor is heard.

use std::collections::BTreeMap;

use tandem_protocol::message::{Delay, Disk, LogEnd, Registration, StoredSet, ToServer};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::{DiskRow, ServerRow};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Configuration, Incarnation, KeySet, LinkId, Member, ServerId};

use super::MetaServer;
use super::install::Greeting;
use crate::effect::MetaNote;

/// A registration that is not answered yet.
#[derive(Clone, Debug, Hash)]
pub(super) struct Enrollment {
    pub(super) registration: Registration,
    pub(super) disk: Disk,
    /// The key sets on its disk; without configurations if the process is of an older version.
    pub(super) sets: Vec<StoredSet>,
    /// The reason to wait that it was last told.
    told: Option<Delay>,
}

impl Enrollment {
    pub(super) fn with(registration: Registration, disk: Disk, sets: Vec<StoredSet>) -> Enrollment {
        Enrollment { registration, disk, sets, told: None }
    }

    /// For a process that reports only how far the logs of its copies reach.
    pub(super) fn new(registration: Registration, disk: Disk, logs: Vec<LogEnd>) -> Enrollment {
        let stored = |end: LogEnd| StoredSet { set: end.set, configuration: None, end: Some(end) };
        Enrollment::with(registration, disk, logs.into_iter().map(stored).collect())
    }

    /// Whether it reports which configurations its disk knows.
    pub(super) fn tells(&self) -> bool {
        self.sets.iter().any(|it| it.configuration.is_some())
    }
}

/// The decision about a registration.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Admission {
    /// It has the memory of the server's latest incarnation.
    Recovered,
    WithoutMemory,
    Waits(Delay),
}

/// Whether a process with the memory of `inherits` has everything that the latest incarnation ever
/// acknowledged. That is also true of the memory that the latest incarnation itself began with: a
/// process stores its incarnation before it acknowledges anything, so the latest one did nothing.
pub(super) fn has_memory_of(latest: &ServerRow, inherits: Option<Incarnation>) -> bool {
    let same = |it| latest.entry.incarnation == it || latest.inherits.contains(&it);
    inherits.is_some_and(same) && !latest.fenced
}

impl MetaServer {
    /// A process that keeps its memory on a disk registers.
    pub(super) fn on_enroll(&mut self, now: Time, link: LinkId, enrollment: Enrollment) -> bool {
        if self.is_caught_up_by(link, &enrollment) {
            self.enrolling.insert(link, enrollment);
            return true;
        }
        if !self.may_register(link, &enrollment.registration) {
            return false;
        }
        if let Some(member) = self.speaker(link) {
            // The same process asks again on the same link.
            self.news.joined.insert(link, Greeting::Registered(member));
            return true;
        }
        self.enrolling.insert(link, enrollment);
        self.admit_waiting(now);
        true
    }

    /// Answers the registrations that need not wait any more. It decides about all of them before
    /// it answers any, so that their order does not matter after a power cut of the whole cluster.
    pub(super) fn admit_waiting(&mut self, now: Time) {
        if self.enrolling.is_empty() || self.outdated {
            return;
        }
        if self.awaits_others(now) || self.awaits_clock(now) {
            return;
        }
        let judged: Vec<_> =
            self.enrolling.iter().map(|(&link, it)| (link, self.judge_enrollment(it))).collect();
        let rank = |admission: &Admission| match admission {
            Admission::Recovered => 0,
            Admission::WithoutMemory => 1,
            Admission::Waits(_) => 2,
        };
        let mut answered: BTreeMap<ServerId, LinkId> = BTreeMap::new();
        for wanted in 0..=2 {
            for &(link, admission) in judged.iter().filter(|(_, it)| rank(it) == wanted) {
                let Some(it) = self.enrolling.get(&link) else { continue };
                let server = it.registration.server;
                if answered.contains_key(&server) {
                    continue;
                }
                if let Admission::Waits(delay) = admission {
                    self.delay(link, delay);
                    continue;
                }
                answered.insert(server, link);
                self.admit(now, link, admission == Admission::Recovered);
            }
        }
    }

    /// Whether this metaserver has just started and has not yet heard a server that may run. That
    /// server may know that this metaserver's state is old, and then nothing may be decided (rule
    /// 17).
    fn awaits_others(&self, now: Time) -> bool {
        let mut others =
            self.ledger.servers().filter(|it| !it.dead && !self.is_enrolling(it.entry.id));
        now < self.settled_at() && others.any(|it| !self.is_heard(it.entry.member()))
    }

    /// Whether a new process of `server` waits for the answer to its registration.
    pub(super) fn is_enrolling(&self, server: ServerId) -> bool {
        self.enrolling.values().any(|it| it.registration.server == server)
    }

    fn admit(&mut self, now: Time, link: LinkId, recovered: bool) {
        let Some(Enrollment { registration, disk, sets, .. }) = self.enrolling.remove(&link) else {
            return;
        };
        let logs: Vec<LogEnd> = sets.into_iter().filter_map(|it| it.end).collect();
        let Disk { place, age } = disk;
        let server = registration.server;
        let found = |set| logs.iter().find(|it| it.set == set).map(|it| (it.epoch, it.op));
        for set in self.key_sets().filter(|_| recovered) {
            let ends = self.recovered_logs.entry(set).or_default();
            ends.insert(server, found(set).unwrap_or_default());
        }
        self.ledger.put_disk(DiskRow { server, place, age });
        let member = self.issue_incarnation(now, link, registration, recovered);
        self.news.joined.insert(link, Greeting::Registered(member));
    }

    fn delay(&mut self, link: LinkId, delay: Delay) {
        let Some(it) = self.enrolling.get_mut(&link) else { return };
        if it.told.replace(delay) == Some(delay) {
            return;
        }
        let server = it.registration.server;
        self.note(MetaNote::Delayed { server, delay });
        self.send(link, ToServer::Delayed(delay));
    }

    fn judge_enrollment(&self, it: &Enrollment) -> Admission {
        let Enrollment { registration: Registration { server, inherits, .. }, disk, .. } = it;
        let Some(latest) = self.ledger.server(*server) else { return Admission::WithoutMemory };
        let member = latest.entry.member();
        let known = self.ledger.disk(*server);
        let is_there = known.is_some_and(|known| known.place == disk.place);
        let proven_dead = latest.dead || is_there || planted(Mutant::NumberProvesDeath);
        if !proven_dead && self.may_run(member) {
            return Admission::Waits(Delay::Alive { member });
        }
        let is_old = known.is_some_and(|known| disk.age < known.age);
        if has_memory_of(latest, *inherits) && (!is_old || planted(Mutant::OldDiskCounts)) {
            return Admission::Recovered;
        }
        // Its own directory is empty: that memory does not come back.
        let is_wiped = is_there && inherits.is_none();
        let may_return = self.settings.durable && !latest.fenced && !is_wiped;
        if may_return && self.is_needed(member) {
            return Admission::Waits(Delay::Needed { member });
        }
        Admission::WithoutMemory
    }

    /// Whether `member` may still serve. Other members may hear it while the metaserver does not.
    /// So the key sets that it leads need another primary first, where another member is up: the
    /// promotion asks those members.
    fn may_run(&self, member: Member) -> bool {
        let leads = |set| {
            self.ledger.configuration(set).is_some_and(|it| {
                it.primary == member && it.secondaries.iter().any(|&other| self.is_up(other))
            })
        };
        !self.is_suspected(member) || self.key_sets().any(leads) || self.may_answer(member)
    }

    /// Whether `member` was the primary of a key set whose next primary has not opened. The next
    /// one waits for the end of its promises to `member`, unless `member` counts as dead.
    fn may_answer(&self, member: Member) -> bool {
        // A next primary that is down does not count: after a power cut all are down, and none
        // could open before the others are registered.
        let waits = |set: &KeySet| {
            let next = self.ledger.configuration(*set).map(|it| it.primary);
            let has_opened = self.watches[usize::from(set.0)].round.opened;
            !has_opened && next.is_some_and(|it| it != member && self.is_up(it))
        };
        // `replaced` holds what this process decided, the recoveries what an earlier one wrote
        // down.
        let failed = self.ledger.open_recoveries().filter(|it| it.failed == member);
        self.watches.iter().any(|watch| watch.replaced.contains(&member))
            || failed.flat_map(|it| &it.primary_of).any(waits)
    }

    /// Whether a configuration names `member`.
    pub(super) fn is_needed(&self, member: Member) -> bool {
        self.key_sets()
            .any(|set| self.ledger.configuration(set).is_some_and(|it| it.contains(member)))
    }

    fn key_sets(&self) -> impl Iterator<Item = KeySet> + use<> {
        (0..self.ledger.cluster().sets).map(KeySet)
    }

    /// The primary of `set` after `recovered` took its predecessor's place. A recovered primary
    /// gets its role back only if no other member may have more: a disk can be a little older than
    /// its age shows. Members that ran all the time have every acknowledged write. Among recovered
    /// members the one with the longest log has them.
    pub(super) fn leader(&self, set: KeySet, new: &Configuration, recovered: Member) -> Member {
        let logs = self.recovered_logs.get(&set);
        let end = |member: Member| logs.and_then(|it| it.get(&member.server).copied());
        let has_opened = self.watches[usize::from(set.0)].round.opened;
        let keeps = new.primary != recovered && (has_opened || end(new.primary).is_none());
        if keeps || end(recovered).is_none() || planted(Mutant::HeirLeads) {
            return new.primary;
        }
        let others = || new.members().filter(|&it| it != recovered && self.is_up(it));
        let never_ended = others().filter(|&it| end(it).is_none());
        let prepared = |member: Member| {
            self.server_health
                .get(&member.server)
                .and_then(|it| it.prepared(set))
                .unwrap_or_default()
        };
        if let Some(longest) = never_ended.max_by_key(|&it| prepared(it)) {
            return longest;
        }
        let ended = others().chain([recovered]).filter(|&it| end(it).is_some());
        let longest = ended.max_by_key(|&it| (end(it), it == new.primary));
        longest.unwrap_or(new.primary)
    }

    /// The primary serves `set`, so every member has all acknowledged writes, and the ends of
    /// recovered logs do not matter any more.
    pub(super) fn forget_recovered(&mut self, set: KeySet) {
        if !self.recovered_logs.is_empty() {
            self.recovered_logs.remove(&set);
        }
    }
}
