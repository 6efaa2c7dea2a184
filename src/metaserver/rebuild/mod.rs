//! Rebuilds a metaserver's state from what the servers know, if that is safe.
//!
//! ```text
//!   ReportState -> StateReport of every worker of a registered server --+
//!   EnrollWith: the disk of a server that has restarted ----------+--> judge -> rows, or gaps
//! ```
//!
//! *Why it is enough.* Let C be the newest configuration of a key set that any server knows.
//! Suppose that every member of C has answered, with its memory and its copy, and so has the
//! learner that C's primary proposed, if there is one. The lost metaserver may have installed later
//! configurations, but then none of these servers has heard of them. The first of them has one of
//! these causes:
//!
//! - C's primary asked for it. The primary waits for the outcome, and obeys both outcomes until
//!   then.
//! - It promotes a member that does not know of it.
//! - It removes a member that does not know of it.
//! - It names the recovered server of a member. The recovered server has then stored that it is
//!   one.
//!
//! So its members are among the servers that have answered. None of them has acted in it, or asked
//! for the next one, and so on for all later ones. So C holds everything that was acknowledged. It
//! goes on under an epoch that was never used: a configuration that no server heard of is never
//! named again, and requests of older epochs are refused.
//!
//! *Which numbers were never used.* Clients may know epochs that no server remembers. So numbers go
//! on from the milliseconds of the calendar: there are fewer changes than milliseconds.
//!
//! *Why a disk is enough.* A server acts in a configuration only once its disk has that
//! configuration (rule 10), and under an incarnation only once its disk has that incarnation. So a
//! process that found the memory of a member knows every configuration that this member ever acted
//! in. A restarted primary does not know which learner it had proposed. But that learner, too, acts
//! only in configurations that its own disk has, and is asked.
//!
//! A disk with a copy and with a later incarnation than C names belongs to a recovered server whose
//! configuration no server remembers. A disk with an earlier incarnation is one of two things.
//! Either the later incarnation never wrote to it, so that it has the same memory, or it is an old
//! copy. The lost metaserver knew the ages of disks, which tell the two apart. Without them such a
//! disk counts only beside another member: that member has every acknowledged write, and the longer
//! log leads.
//!
//! *Why all servers are asked, and twice.* A server that is not a member may be the only one that
//! heard of a later configuration, and may tell a member of it after that member has answered. So
//! all servers of `cluster.toml` must answer, and those that run must give the same answer again.
//!
//! *What an administrator may accept* (`without`). If a member's memory is gone, the others hold
//! everything that was acknowledged, unless that member went on alone. No server can tell whether
//! it did. So its key sets are LOST, and `admin recover` goes on from the others' copies under a
//! new loss epoch.
//!
//! *What is lost for good.*
//!
//! - The ex-member of a set below the write floor (rule 12). It might have saved the set if the
//!   last member is lost before a copy is made.
//! - Which servers want to stop. They ask again.
//! - Open recoveries. They start again.
//! - Which acknowledged writes are gone.
//!
//! A set that is LOST in its newest report stays LOST: its members are proven dead, and if it had
//! been reopened, its new members would know.

mod gaps;
mod newcomers;
mod rows;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use gaps::{Gap, sets_in_words};
pub use newcomers::Newcomer;
use tandem_protocol::message::{ReplicaStateReport, Seal, StateReport};
use tandem_protocol::placement;
use tandem_protocol::records::MetaRecord;
use tandem_protocol::settings::VersionedSettings;
use tandem_protocol::types::{
    ClusterId, Configuration, Epoch, Incarnation, KeySet, LossEpoch, Member, ServerId, WorkerId,
};
use tandem_protocol::view::{ServerEntry, SetEntry, SetState};

/// How far new numbers are above all reported ones, if the calendar is behind those.
pub const JUMP: u64 = 1_000_000;

/// What `cluster.toml` and the administrator say.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct RebuildSettings {
    pub servers: Vec<ServerId>,
    /// Key sets of the cluster, if no running server reports their number.
    pub key_sets: u16,
    pub copies: u16,
    pub min_write_copies: u16,
    /// Servers that may be missing: what only their memory holds is given up.
    pub without: Vec<ServerId>,
    /// The calendar, in milliseconds since 1970.
    pub calendar_ms: u64,
}

impl RebuildSettings {
    /// A number that was never used, where `known` is the highest that a server reported.
    fn unused(&self, known: u64) -> u64 {
        if known < self.calendar_ms { self.calendar_ms } else { known.saturating_add(JUMP) }
    }
}

/// The servers' reports in one round of questions.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Rebuild {
    settings: RebuildSettings,
    round: u64,
    witnesses: BTreeMap<ServerId, Witness>,
    newcomers: BTreeMap<ServerId, Newcomer>,
    /// The highest loss epoch for which a running replica of each key set is sealed.
    seals: BTreeMap<KeySet, LossEpoch>,
    /// The newest cluster settings that servers have stored, with all their revocations.
    stored_settings: BTreeMap<ClusterId, VersionedSettings>,
}

/// A registered server that has answered, with the reports of its workers in this round.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct Witness {
    member: Member,
    words: BTreeMap<WorkerId, StateReport>,
}

/// A rebuilt state that is safe to start with.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Rebuilt {
    pub cluster: ClusterId,
    /// The journal, for one transaction.
    pub records: Vec<MetaRecord>,
    pub servers: Vec<Member>,
    pub sets: u16,
    pub copies: u16,
    /// Sets with fewer members than writes need. The member that was last removed is not known.
    pub below_floor: Vec<KeySet>,
    /// Sets that were lost before, and sets that are given up.
    pub lost: Vec<KeySet>,
    /// Sets that need the memory of a server which may be missing.
    pub given_up: Vec<KeySet>,
}

impl Witness {
    /// How many workers the server has, once worker 0 has answered.
    fn workers(&self) -> Option<usize> {
        let servers = &self.words.get(&WorkerId(0))?.servers;
        let own = servers.iter().find(|it| it.member() == self.member)?;
        Some(own.workers.len())
    }

    fn is_complete(&self) -> bool {
        self.workers().is_some_and(|count| self.words.len() >= count)
    }

    fn replica(&self, set: KeySet) -> Option<&ReplicaStateReport> {
        let count = u16::try_from(self.workers()?).ok()?;
        let word = self.words.get(&placement::worker(set, count))?;
        word.replicas.iter().find(|it| it.set == set)
    }

    /// The newest epoch of `set` that this server knows.
    fn epoch(&self, set: KeySet) -> Option<Epoch> {
        let known = self.words.values().filter_map(|it| it.sets.get(usize::from(set.0)));
        known.filter_map(|it| Some(it.configuration.as_ref()?.epoch)).max()
    }
}

impl Rebuild {
    #[must_use]
    pub fn new(settings: RebuildSettings) -> Rebuild {
        let (witnesses, newcomers) = (BTreeMap::new(), BTreeMap::new());
        let (seals, stored_settings) = (BTreeMap::new(), BTreeMap::new());
        Rebuild { settings, round: 1, witnesses, newcomers, seals, stored_settings }
    }

    /// The number that answers of this round carry.
    #[must_use]
    pub fn round(&self) -> u64 {
        self.round
    }

    /// The next round of questions, without answers of running servers. Reports on disks stay.
    #[must_use]
    pub fn again(&self) -> Rebuild {
        let mut next = Rebuild { round: self.round + 1, ..self.clone() };
        next.witnesses.values_mut().for_each(|it| it.words.clear());
        next
    }

    /// A server has stored these cluster settings (rule 34).
    pub fn on_settings(&mut self, held: VersionedSettings) {
        if held.validate().is_err() {
            return;
        }
        let newest = self.stored_settings.entry(held.cluster).or_default();
        let older =
            if held.version > newest.version { std::mem::replace(newest, held) } else { held };
        newest.revocations.merge(&older.revocations);
    }

    /// A running replica is sealed (rule 31).
    pub fn on_sealed(&mut self, seal: Seal) {
        let highest = self.seals.entry(seal.set).or_default();
        *highest = seal.loss_epoch.max(*highest);
    }

    /// Takes in the report of `worker` of `member`. A report of another round is ignored.
    ///
    /// # Errors
    /// The report is impossible: the server broke the protocol.
    pub fn on_state_report(
        &mut self,
        member: Member,
        worker: WorkerId,
        state_report: StateReport,
    ) -> Result<(), &'static str> {
        if state_report.round != self.round {
            return Ok(());
        }
        check(member, worker, &state_report)?;
        let fresh = || Witness { member, words: BTreeMap::new() };
        let witness = self.witnesses.entry(member.server).or_insert_with(fresh);
        if witness.member.incarnation > member.incarnation {
            return Err("a newer incarnation of this server has already responded");
        }
        if witness.member != member {
            *witness = fresh();
        }
        witness.words.insert(worker, state_report);
        Ok(())
    }

    /// The link to a worker ended: its report is discarded.
    pub fn on_gone(&mut self, member: Member, worker: WorkerId) {
        if member.incarnation == Incarnation(0) {
            self.newcomers.remove(&member.server);
            return;
        }
        let Some(witness) = self.witnesses.get_mut(&member.server) else { return };
        if witness.member == member {
            witness.words.remove(&worker);
            // The process is gone, or its other workers answer again.
            if witness.words.is_empty() {
                self.witnesses.remove(&member.server);
            }
        }
    }

    /// A process asks to be registered.
    ///
    /// # Errors
    /// Its report is impossible: the server broke the protocol.
    pub fn on_newcomer(&mut self, newcomer: Newcomer) -> Result<(), &'static str> {
        newcomer.check()?;
        self.newcomers.insert(newcomer.registration.server, newcomer);
        Ok(())
    }

    /// All servers that have to answer: those of `cluster.toml`, and those that a newest
    /// configuration names. A server that may be missing counts only if it has answered.
    #[must_use]
    pub fn expected(&self) -> Vec<ServerId> {
        let entries = self.newest().into_iter().flatten();
        let named = entries.filter(|it| it.state != SetState::Lost);
        let members = named.filter_map(|it| it.configuration);
        let mut all: Vec<ServerId> =
            members.flat_map(|it| it.members().map(|it| it.server).collect::<Vec<_>>()).collect();
        all.extend(&self.settings.servers);
        all.sort_unstable();
        all.dedup();
        all.retain(|&it| !self.settings.without.contains(&it) || self.is_there(it));
        all
    }

    /// The servers that have not answered yet.
    #[must_use]
    pub fn silent(&self) -> Vec<ServerId> {
        let mut silent = self.expected();
        silent.retain(|&it| !self.is_there(it));
        silent
    }

    /// Whether a server has reported everything. If it runs, its own report counts, and not that of
    /// a copy of its disk that asks to be registered.
    fn is_there(&self, server: ServerId) -> bool {
        match self.witnesses.get(&server) {
            Some(witness) => witness.is_complete(),
            None => self.newcomers.contains_key(&server),
        }
    }

    /// The restarted processes of servers that have no registered process.
    fn started_anew(&self) -> impl Iterator<Item = &Newcomer> {
        let alone = |it: &&Newcomer| !self.witnesses.contains_key(&it.registration.server);
        self.newcomers.values().filter(alone)
    }

    /// Whether the same servers reported the same on all key sets in an earlier round.
    #[must_use]
    pub fn repeats(&self, earlier: &Rebuild) -> bool {
        let same = |(mine, its): (&Witness, &Witness)| {
            let known = |it: &Witness| self.all_sets().map(|set| it.epoch(set)).collect::<Vec<_>>();
            mine.member == its.member && known(mine) == known(its)
        };
        self.newcomers == earlier.newcomers
            && self.witnesses.len() == earlier.witnesses.len()
            && self.witnesses.values().zip(earlier.witnesses.values()).all(same)
    }

    fn words(&self) -> impl Iterator<Item = &StateReport> {
        self.witnesses.values().flat_map(|it| it.words.values())
    }

    /// All key sets: as many as running servers report, or else as many as `cluster.toml` says.
    fn all_sets(&self) -> impl Iterator<Item = KeySet> + use<> {
        let most = self.words().map(|it| it.sets.len()).max();
        let known = most.map(|most| u16::try_from(most).unwrap_or(u16::MAX));
        let stored = || self.started_anew().any(|it| it.reach() > 0);
        (0..known.unwrap_or_else(|| if stored() { self.settings.key_sets } else { 0 })).map(KeySet)
    }

    /// The newest report on each key set: that of the highest epoch, and among those of the newest
    /// view.
    fn newest(&self) -> Vec<Option<SetEntry>> {
        let newest = |set: KeySet| {
            let said = self.words().filter_map(|it| Some((it.sets.get(usize::from(set.0))?, it)));
            let epoch = |it: &SetEntry| it.configuration.as_ref().map(|known| known.epoch);
            let told = said.max_by_key(|(entry, word)| (epoch(entry), word.version));
            let told = told.map(|(entry, _)| entry);
            let stored =
                self.started_anew().filter_map(|it| it.stored(set)?.configuration.as_ref());
            // A sealed replica stores a loss epoch that other members may lack (rule 31).
            match stored.max_by_key(|it| (it.epoch, std::cmp::Reverse(it.loss_epoch))) {
                Some(stored) if told.and_then(epoch) < Some(stored.epoch) => {
                    let (configuration, state) = (Some(stored.clone()), SetState::Available);
                    Some(SetEntry { set, configuration, state })
                }
                Some(_) | None => told.cloned(),
            }
        };
        self.all_sets().map(newest).collect()
    }

    /// Whether any server knows a later incarnation of the server of `member`.
    fn is_superseded(&self, member: Member) -> bool {
        let later =
            |it: &ServerEntry| it.id == member.server && it.incarnation > member.incarnation;
        self.words().any(|it| it.servers.iter().any(later))
    }

    /// Whether any server knows this incarnation as declared dead or superseded.
    fn is_called_dead(&self, member: Member) -> bool {
        self.words().any(|it| it.dead.contains(&member)) || self.is_superseded(member)
    }

    /// The rows to start with, or all gaps.
    ///
    /// # Errors
    /// Every reason why it is not safe, each of them once.
    pub fn judge(&self) -> Result<Rebuilt, Vec<Gap>> {
        let disagreements = self.disagreements();
        if !disagreements.is_empty() {
            return Err(disagreements);
        }
        let mut gaps = gaps::Gaps::default();
        for server in self.silent() {
            gaps.add(Gap::Silent { server, sets: Vec::new() });
        }
        for (set, entry) in self.all_sets().zip(self.newest()) {
            match entry.map(|it| (it.state, it.configuration)) {
                None | Some((_, None)) => gaps.at(Gap::Unknown { sets: Vec::new() }, set),
                Some((SetState::Lost, Some(_))) => {}
                Some((_, Some(configuration))) => self.judge_set(set, &configuration, &mut gaps),
            }
        }
        gaps.into_result().map(|()| self.rows())
    }

    /// Adds to `gaps` what is missing for `set`.
    fn judge_set(&self, set: KeySet, configuration: &Configuration, gaps: &mut gaps::Gaps) {
        for (member, gap) in self.missing(set, configuration) {
            if !self.settings.without.contains(&member.server) {
                gaps.at(gap, set);
            }
        }
    }

    /// The members that `set` needs and that do not count, each with the reason.
    fn missing(&self, set: KeySet, configuration: &Configuration) -> Vec<(Member, Gap)> {
        let needed: Vec<Member> =
            configuration.members().chain(self.proposed(set, configuration)).collect();
        let lacks = |&member: &Member| Some((member, self.lacks(set, member)?));
        let mut missing: Vec<(Member, Gap)> = needed.iter().filter_map(lacks).collect();
        missing.retain(|(member, gap)| {
            !self.has_memory_of(set, *member, gap, |found| found > *member)
        });
        if missing.len() < needed.len() {
            missing.retain(|(member, gap)| !self.has_memory_of(set, *member, gap, |_| true));
        }
        missing
    }

    /// Whether the copy on the disk of `member` counts for it, although that disk has the memory of
    /// another incarnation. `may` tells whether that incarnation can stand for `member`.
    fn has_memory_of(
        &self,
        set: KeySet,
        member: Member,
        gap: &Gap,
        may: impl Fn(Member) -> bool,
    ) -> bool {
        let Gap::OtherMemory { found, .. } = *gap else { return false };
        let stored = self.newcomers.get(&member.server).and_then(|it| it.stored(set));
        let whole = stored.is_some_and(|it| it.end.is_some());
        whole && may(found) && !self.is_superseded(found.max(member))
    }

    /// The learner that the primary of this very configuration asked to be added.
    fn proposed(&self, set: KeySet, configuration: &Configuration) -> Option<Member> {
        let witness = self.witnesses.get(&configuration.primary.server)?;
        let current = witness.member == configuration.primary
            && witness.epoch(set) == Some(configuration.epoch);
        witness.replica(set).filter(|_| current)?.proposed
    }

    /// Why `member` does not count for `set`, if it does not.
    fn lacks(&self, set: KeySet, member: Member) -> Option<Gap> {
        let (server, sets) = (member.server, Vec::new());
        let Some(witness) = self.witnesses.get(&server) else {
            return match self.newcomers.get(&server) {
                Some(newcomer) => newcomer.lacks(set, member, self.is_superseded(member)),
                None => Some(Gap::Silent { server, sets }),
            };
        };
        if !witness.is_complete() {
            return Some(Gap::Silent { server, sets });
        }
        if witness.member != member {
            return Some(Gap::Replaced { member, by: witness.member, sets });
        }
        if self.is_called_dead(member) {
            return Some(Gap::CalledDead { member, sets });
        }
        let whole = witness.replica(set).is_some_and(|it| it.whole);
        (!whole).then_some(Gap::NoCopy { member, sets })
    }

    /// The facts that all servers have to agree on, where they do not.
    fn disagreements(&self) -> Vec<Gap> {
        let mut clusters: BTreeMap<ClusterId, Vec<ServerId>> = BTreeMap::new();
        let mut counts: BTreeMap<usize, Vec<ServerId>> = BTreeMap::new();
        let told = self.witnesses.iter().flat_map(|(&server, it)| {
            it.words.values().map(move |word| (server, word.cluster, word.sets.len()))
        });
        for (server, cluster, count) in told {
            clusters.entry(cluster).or_default().push(server);
            counts.entry(count).or_default().push(server);
        }
        for Newcomer { registration, .. } in self.started_anew() {
            let cluster = registration.cluster.unwrap_or_default();
            clusters.entry(cluster).or_default().push(registration.server);
        }
        clusters.remove(&ClusterId::default());
        for servers in clusters.values_mut().chain(counts.values_mut()) {
            servers.dedup();
        }
        let mut found = Vec::new();
        if clusters.len() > 1 {
            found.push(Gap::Clusters { clusters: clusters.into_iter().collect() });
        }
        // The disk of a server knows every key set once it was registered.
        let reach = self.started_anew().map(Newcomer::reach).max().unwrap_or(0);
        let said = self.all_sets().count();
        if counts.len() > 1 {
            found.push(Gap::KeySets { counts: counts.into_iter().collect() });
        } else if reach > said || counts.is_empty() && reach > 0 && reach < said {
            found.push(Gap::KeySetsSaid { said, found: reach });
        }
        let configurations: Vec<Configuration> =
            self.newest().into_iter().flatten().filter_map(|it| it.configuration).collect();
        let fewest = configurations.iter().map(|it| it.copies()).min();
        match fewest {
            None => {
                let knowing = self.started_anew().map(|it| &it.registration).filter(|it| {
                    it.cluster.is_some() || it.inherits.is_some() || it.highest_epoch > Epoch(0)
                });
                let anew = knowing.map(|it| it.server).collect();
                found.push(Gap::Nothing { silent: self.silent(), anew });
            }
            Some(fewest) if fewest > usize::from(self.settings.copies) => {
                found.push(Gap::Copies { said: self.settings.copies, fewest });
            }
            Some(_) => {}
        }
        found
    }

    /// The highest incarnation that any server reported.
    fn incarnation_last(&self) -> Incarnation {
        let words = self.words();
        let heard = words.flat_map(|it| {
            let servers = it.servers.iter().map(|it| it.incarnation);
            let dead = it.dead.iter().map(|it| it.incarnation);
            let sets = it.sets.iter().filter_map(|it| it.configuration.as_ref());
            let members = sets.flat_map(|it| it.members().map(|it| it.incarnation));
            servers.chain(dead).chain(members)
        });
        let own = self.witnesses.values().map(|it| it.member.incarnation);
        let stored = self.newcomers.values().flat_map(Newcomer::incarnations);
        heard.chain(own).chain(stored).max().unwrap_or_default()
    }
}

/// Checks what every correct sender of a state report ensures.
fn check(member: Member, worker: WorkerId, it: &StateReport) -> Result<(), &'static str> {
    let ordered = it.sets.iter().zip(0..).all(|(entry, set)| entry.set.0 == set);
    if !ordered || it.sets.len() > usize::from(u16::MAX) {
        return Err("state report lists key sets out of order");
    }
    let own = it.servers.iter().find(|it| it.member() == member);
    let Some(own) = own.filter(|own| usize::from(worker.0) < own.workers.len()) else {
        return Err("state report omits the reporting server");
    };
    let high = |number: u64| number > u64::MAX / 2;
    let high_epoch = |it: &SetEntry| it.configuration.as_ref().is_some_and(|it| high(it.epoch.0));
    let high_server = it.servers.iter().any(|it| high(it.incarnation.0));
    if high(own.incarnation.0) || high_server || high(it.version.0) {
        return Err("state report has a counter out of range");
    }
    if it.dead.iter().any(|it| high(it.incarnation.0)) || it.sets.iter().any(high_epoch) {
        return Err("state report has a counter out of range");
    }
    let mut configurations = it.sets.iter().filter_map(|it| it.configuration.as_ref());
    if configurations.any(|it| names_twice(it) || it.members().any(|it| high(it.incarnation.0))) {
        return Err("state report has an invalid configuration");
    }
    Ok(())
}

/// Whether it names a server more than once.
fn names_twice(configuration: &Configuration) -> bool {
    let mut servers: Vec<_> = configuration.members().map(|it| it.server).collect();
    servers.sort_unstable();
    servers.windows(2).any(|pair| pair[0] == pair[1])
}
