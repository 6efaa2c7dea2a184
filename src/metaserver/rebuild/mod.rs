//! Rebuilds the metaserver's state from the servers' reports, if that is safe.
//!
//! ```text
//!   ReportState --> StateReport from each worker of a running server --+
//!   RegisterWithSets: the disk of a restarted server ------------------+--> evaluate --> rows/gaps
//! ```
//!
//! # Why the reports are sufficient
//!
//! Let C be the newest configuration of a key set that any server knows. Suppose that every member
//! of C has reported, with its data and a complete replica, and so has the learner that C's primary
//! proposed, if there is one. The lost metaserver may have installed later configurations, but then
//! none of these servers has received them. The first of them has one of these causes:
//!
//! - C's primary requested it. The primary waits for the outcome, and satisfies both possible
//!   outcomes until then.
//! - It promotes a member that does not know of it.
//! - It removes a member that does not know of it.
//! - It names the restarted process of a member. That process has then stored its incarnation.
//!
//! So its members are among the servers that have reported. None of them has acted in it or
//! requested the next one, and by induction the same holds for all later configurations. Therefore
//! C holds every acknowledged write. It continues under an epoch that was never used: a
//! configuration that no server received is never named again, and requests for older epochs are
//! refused.
//!
//! # Which numbers were never used
//!
//! Clients may know epochs that no server remembers. So all counters continue from the Unix time in
//! milliseconds, which grows faster than any of them.
//!
//! # Why a disk is sufficient
//!
//! A server acts in a configuration only after it has stored that configuration (rule 10), and
//! under an incarnation only after it has stored that incarnation. So a process that recovered a
//! member's data knows every configuration in which that member ever acted. A restarted primary
//! does not know which learner it had proposed. But that learner, too, acts only in configurations
//! that it has stored, and it is asked as well.
//!
//! A disk with a replica and a later incarnation than C names belongs to a restarted process whose
//! configuration no server remembers. A disk with an earlier incarnation is either current, because
//! the later incarnation never wrote to it, or an old snapshot. The lost metaserver knew the
//! generations of the disks, which distinguish the two. Without the generations, such a disk counts
//! only together with another member: that member has every acknowledged write, and the longer log
//! becomes the primary.
//!
//! # Why all servers are asked twice
//!
//! A server that is not a member may be the only one that received a later configuration, and may
//! pass it to a member after that member has reported. So all servers in `cluster.toml` must
//! report, and the running ones must give the same report again.
//!
//! # What an administrator may give up (`without`)
//!
//! If a member's data is gone, the other members hold every acknowledged write, unless that member
//! continued alone. No server knows whether it did. So its key sets are LOST, and `admin recover`
//! continues from the other replicas under a new loss epoch.
//!
//! A key set that is LOST in its newest report stays LOST: its members are proven dead, and if it
//! had been reopened, its new members would know.
//!
//! # What cannot be rebuilt
//!
//! - The ex-member of a key set below `min_write_copies` (rule 12). It might have saved the key set
//!   if the last member fails before a copy completes.
//! - Which servers are shutting down. They repeat their request.
//! - Open recoveries. They start again.
//! - The record of lost acknowledged writes.

mod gaps;
mod newcomers;
mod rows;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use gaps::{RebuildBlocker, format_key_sets};
pub use newcomers::RestartedServer;
use tandem_protocol::message::{KeySetSeal, ReplicaStateReport, WorkerStateReport};
use tandem_protocol::placement;
use tandem_protocol::records::MetaRecord;
use tandem_protocol::settings::VersionedSettings;
use tandem_protocol::types::{
    ClusterId, Configuration, Epoch, Incarnation, KeySet, LossEpoch, Member, ServerId, WorkerId,
};
use tandem_protocol::view::{ServerEntry, SetEntry, SetState};

/// How far new counters are above all reported ones, if the Unix time is lower than those.
pub const JUMP: u64 = 1_000_000;

/// The inputs from `cluster.toml` and the administrator.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct RebuildSettings {
    pub servers: Vec<ServerId>,
    /// The number of key sets, used if no running server reports it.
    pub key_sets: u16,
    pub copies: u16,
    pub min_write_copies: u16,
    /// The servers that may be missing. Data that only they hold is given up.
    pub without: Vec<ServerId>,
    /// The Unix time in milliseconds.
    pub unix_ms: u64,
}

impl RebuildSettings {
    /// A counter value that was never used. `known` is the highest that any server reported.
    fn unused(&self, known: u64) -> u64 {
        if known < self.unix_ms { self.unix_ms } else { known.saturating_add(JUMP) }
    }
}

/// The servers' reports in one round.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct RebuildRound {
    settings: RebuildSettings,
    round: u64,
    running: BTreeMap<ServerId, RunningServer>,
    newcomers: BTreeMap<ServerId, RestartedServer>,
    /// The highest loss epoch for which a running replica of each key set is sealed.
    seals: BTreeMap<KeySet, LossEpoch>,
    /// The newest cluster settings that servers have stored, merged with all other versions.
    stored_settings: BTreeMap<ClusterId, VersionedSettings>,
}

/// A running server, with its workers' reports in this round.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct RunningServer {
    member: Member,
    reports: BTreeMap<WorkerId, WorkerStateReport>,
}

/// A rebuilt state from which a metaserver can safely start.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RebuiltState {
    pub cluster: ClusterId,
    /// All rows, to be written in one transaction.
    pub records: Vec<MetaRecord>,
    pub servers: Vec<Member>,
    pub sets: u16,
    pub copies: u16,
    /// The key sets with fewer members than `min_write_copies`. Their ex-members are unknown.
    pub below_floor: Vec<KeySet>,
    /// The key sets that were already lost, and those that are given up.
    pub lost: Vec<KeySet>,
    /// The key sets that need the data of a server in `RebuildSettings::without`.
    pub given_up: Vec<KeySet>,
}

impl RunningServer {
    /// The server's number of workers, once worker 0 has reported.
    fn workers(&self) -> Option<usize> {
        let servers = &self.reports.get(&WorkerId(0))?.servers;
        let own = servers.iter().find(|it| it.member() == self.member)?;
        Some(own.workers.len())
    }

    fn is_complete(&self) -> bool {
        self.workers().is_some_and(|count| self.reports.len() >= count)
    }

    fn replica(&self, set: KeySet) -> Option<&ReplicaStateReport> {
        let count = u16::try_from(self.workers()?).ok()?;
        let report = self.reports.get(&placement::worker(set, count))?;
        report.replicas.iter().find(|it| it.set == set)
    }

    /// The newest epoch of `set` that this server knows.
    fn epoch(&self, set: KeySet) -> Option<Epoch> {
        let known = self.reports.values().filter_map(|it| it.sets.get(usize::from(set.0)));
        known.filter_map(|it| Some(it.configuration.as_ref()?.epoch)).max()
    }
}

impl RebuildRound {
    #[must_use]
    pub fn new(settings: RebuildSettings) -> RebuildRound {
        let (running, newcomers) = (BTreeMap::new(), BTreeMap::new());
        let (seals, stored_settings) = (BTreeMap::new(), BTreeMap::new());
        RebuildRound { settings, round: 1, running, newcomers, seals, stored_settings }
    }

    /// The round number that reports must carry.
    #[must_use]
    pub fn round(&self) -> u64 {
        self.round
    }

    /// The next round. The reports of running servers are cleared, and those on disks are kept.
    #[must_use]
    pub fn again(&self) -> RebuildRound {
        let mut next = RebuildRound { round: self.round + 1, ..self.clone() };
        next.running.values_mut().for_each(|it| it.reports.clear());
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
        newest.absorb(&older);
    }

    /// A running replica is sealed (rule 31).
    pub fn on_sealed(&mut self, seal: KeySetSeal) {
        let highest = self.seals.entry(seal.set).or_default();
        *highest = seal.loss_epoch.max(*highest);
    }

    /// Records a worker's report. A report from another round is ignored.
    ///
    /// # Errors
    /// The report is invalid, which is a protocol violation.
    pub fn on_state_report(
        &mut self,
        member: Member,
        worker: WorkerId,
        state_report: WorkerStateReport,
    ) -> Result<(), &'static str> {
        if state_report.round != self.round {
            return Ok(());
        }
        check(member, worker, &state_report)?;
        let fresh = || RunningServer { member, reports: BTreeMap::new() };
        let running = self.running.entry(member.server).or_insert_with(fresh);
        if running.member.incarnation > member.incarnation {
            return Err("a newer incarnation of this server has already responded");
        }
        if running.member != member {
            *running = fresh();
        }
        running.reports.insert(worker, state_report);
        Ok(())
    }

    /// Discards the report of a worker whose link has closed.
    pub fn on_disconnected(&mut self, member: Member, worker: WorkerId) {
        if !member.is_registered() {
            self.newcomers.remove(&member.server);
            return;
        }
        let Some(running) = self.running.get_mut(&member.server) else { return };
        if running.member == member {
            running.reports.remove(&worker);
            // Either the process has exited, or its workers will report again.
            if running.reports.is_empty() {
                self.running.remove(&member.server);
            }
        }
    }

    /// Records the registration of a restarted process.
    ///
    /// # Errors
    /// The report is invalid, which is a protocol violation.
    pub fn on_restarted_server(&mut self, newcomer: RestartedServer) -> Result<(), &'static str> {
        newcomer.check()?;
        self.newcomers.insert(newcomer.registration.server, newcomer);
        Ok(())
    }

    /// The servers that have to report: those in `cluster.toml`, and the members of the newest
    /// configurations. A server in `without` counts only if it has reported.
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
        all.retain(|&it| !self.settings.without.contains(&it) || self.has_reported(it));
        all
    }

    /// The expected servers that have not reported yet.
    #[must_use]
    pub fn silent(&self) -> Vec<ServerId> {
        let mut silent = self.expected();
        silent.retain(|&it| !self.has_reported(it));
        silent
    }

    /// Whether a server's report is complete. A running server's own report takes precedence over a
    /// registration from a copy of its disk.
    fn has_reported(&self, server: ServerId) -> bool {
        match self.running.get(&server) {
            Some(running) => running.is_complete(),
            None => self.newcomers.contains_key(&server),
        }
    }

    /// The restarted processes of servers that have no running incarnation.
    fn restarted(&self) -> impl Iterator<Item = &RestartedServer> {
        let alone = |it: &&RestartedServer| !self.running.contains_key(&it.registration.server);
        self.newcomers.values().filter(alone)
    }

    /// Whether the same servers reported the same epochs in an earlier round.
    #[must_use]
    pub fn repeats(&self, earlier: &RebuildRound) -> bool {
        let same = |(current, earlier): (&RunningServer, &RunningServer)| {
            let known =
                |it: &RunningServer| self.key_sets().map(|set| it.epoch(set)).collect::<Vec<_>>();
            current.member == earlier.member && known(current) == known(earlier)
        };
        self.newcomers == earlier.newcomers
            && self.running.len() == earlier.running.len()
            && self.running.values().zip(earlier.running.values()).all(same)
    }

    fn reports(&self) -> impl Iterator<Item = &WorkerStateReport> {
        self.running.values().flat_map(|it| it.reports.values())
    }

    /// All key sets. Their number comes from the running servers, or else from `cluster.toml`.
    fn key_sets(&self) -> impl Iterator<Item = KeySet> + use<> {
        let most = self.reports().map(|it| it.sets.len()).max();
        let known = most.map(|most| u16::try_from(most).unwrap_or(u16::MAX));
        let stored = || self.restarted().any(|it| it.key_sets_min() > 0);
        (0..known.unwrap_or_else(|| if stored() { self.settings.key_sets } else { 0 })).map(KeySet)
    }

    /// The newest report on each key set: the highest epoch, and within it the newest view.
    fn newest(&self) -> Vec<Option<SetEntry>> {
        let newest = |set: KeySet| {
            let said = self.reports().filter_map(|it| Some((it.sets.get(usize::from(set.0))?, it)));
            let epoch = |it: &SetEntry| it.configuration.as_ref().map(|known| known.epoch);
            let reported = said.max_by_key(|(entry, report)| (epoch(entry), report.version));
            let reported = reported.map(|(entry, _)| entry);
            let stored = self.restarted().filter_map(|it| it.stored(set)?.configuration.as_ref());
            // A sealed replica stores a loss epoch that other members may lack (rule 31).
            match stored.max_by_key(|it| (it.epoch, std::cmp::Reverse(it.loss_epoch))) {
                Some(stored) if reported.and_then(epoch) < Some(stored.epoch) => {
                    let (configuration, state) = (Some(stored.clone()), SetState::Available);
                    Some(SetEntry { set, configuration, state })
                }
                Some(_) | None => reported.cloned(),
            }
        };
        self.key_sets().map(newest).collect()
    }

    /// Whether any server knows a later incarnation of the server of `member`.
    fn is_superseded(&self, member: Member) -> bool {
        let later =
            |it: &ServerEntry| it.id == member.server && it.incarnation > member.incarnation;
        self.reports().any(|it| it.servers.iter().any(later))
    }

    /// Whether any server knows that this incarnation was declared dead or superseded.
    fn is_known_dead(&self, member: Member) -> bool {
        self.reports().any(|it| it.dead.contains(&member)) || self.is_superseded(member)
    }

    /// The rebuilt state, if it is safe.
    ///
    /// # Errors
    /// Every reason why it is not safe, without duplicates.
    pub fn evaluate(&self) -> Result<RebuiltState, Vec<RebuildBlocker>> {
        let disagreements = self.disagreements();
        if !disagreements.is_empty() {
            return Err(disagreements);
        }
        let mut gaps = gaps::RebuildBlockers::default();
        for server in self.silent() {
            gaps.add(RebuildBlocker::Silent { server, sets: Vec::new() });
        }
        for (set, entry) in self.key_sets().zip(self.newest()) {
            match entry.map(|it| (it.state, it.configuration)) {
                None | Some((_, None)) => {
                    gaps.at(RebuildBlocker::Unknown { sets: Vec::new() }, set)
                }
                Some((SetState::Lost, Some(_))) => {}
                Some((_, Some(configuration))) => self.check_set(set, &configuration, &mut gaps),
            }
        }
        gaps.into_result().map(|()| self.rows())
    }

    /// Adds everything that is missing for `set` to `gaps`.
    fn check_set(
        &self,
        set: KeySet,
        configuration: &Configuration,
        gaps: &mut gaps::RebuildBlockers,
    ) {
        for (member, gap) in self.missing(set, configuration) {
            if !self.settings.without.contains(&member.server) {
                gaps.at(gap, set);
            }
        }
    }

    /// The required members of `set` whose data is not accounted for, each with the reason.
    fn missing(&self, set: KeySet, configuration: &Configuration) -> Vec<(Member, RebuildBlocker)> {
        let needed: Vec<Member> =
            configuration.members().chain(self.proposed(set, configuration)).collect();
        let gap_for = |&member: &Member| Some((member, self.gap_for(set, member)?));
        let mut missing: Vec<(Member, RebuildBlocker)> =
            needed.iter().filter_map(gap_for).collect();
        missing.retain(|(member, gap)| {
            !self.has_equivalent_replica(set, *member, gap, |found| found > *member)
        });
        if missing.len() < needed.len() {
            missing
                .retain(|(member, gap)| !self.has_equivalent_replica(set, *member, gap, |_| true));
        }
        missing
    }

    /// Whether the replica on the disk of `member` counts, although another incarnation wrote it.
    /// `may_substitute` decides whether that incarnation can stand in for `member`.
    fn has_equivalent_replica(
        &self,
        set: KeySet,
        member: Member,
        gap: &RebuildBlocker,
        may_substitute: impl Fn(Member) -> bool,
    ) -> bool {
        let RebuildBlocker::OtherData { found, .. } = *gap else { return false };
        let stored = self.newcomers.get(&member.server).and_then(|it| it.stored(set));
        let whole = stored.is_some_and(|it| it.end.is_some());
        whole && may_substitute(found) && !self.is_superseded(found.max(member))
    }

    /// The learner that the primary has proposed in exactly this configuration.
    fn proposed(&self, set: KeySet, configuration: &Configuration) -> Option<Member> {
        let running = self.running.get(&configuration.primary.server)?;
        let current = running.member == configuration.primary
            && running.epoch(set) == Some(configuration.epoch);
        running.replica(set).filter(|_| current)?.proposed
    }

    /// Why the data of `member` for `set` is not accounted for, if it is not.
    fn gap_for(&self, set: KeySet, member: Member) -> Option<RebuildBlocker> {
        let (server, sets) = (member.server, Vec::new());
        let Some(running) = self.running.get(&server) else {
            return match self.newcomers.get(&server) {
                Some(newcomer) => newcomer.gap_for(set, member, self.is_superseded(member)),
                None => Some(RebuildBlocker::Silent { server, sets }),
            };
        };
        if !running.is_complete() {
            return Some(RebuildBlocker::Silent { server, sets });
        }
        if running.member != member {
            return Some(RebuildBlocker::Replaced { member, by: running.member, sets });
        }
        if self.is_known_dead(member) {
            return Some(RebuildBlocker::DeclaredDead { member, sets });
        }
        let whole = running.replica(set).is_some_and(|it| it.is_complete);
        (!whole).then_some(RebuildBlocker::NoCopy { member, sets })
    }

    /// The contradictions among the servers' reports and `cluster.toml`.
    fn disagreements(&self) -> Vec<RebuildBlocker> {
        let mut clusters: BTreeMap<ClusterId, Vec<ServerId>> = BTreeMap::new();
        let mut counts: BTreeMap<usize, Vec<ServerId>> = BTreeMap::new();
        let reported = self.running.iter().flat_map(|(&server, it)| {
            it.reports.values().map(move |report| (server, report.cluster, report.sets.len()))
        });
        for (server, cluster, count) in reported {
            clusters.entry(cluster).or_default().push(server);
            counts.entry(count).or_default().push(server);
        }
        for RestartedServer { registration, .. } in self.restarted() {
            let cluster = registration.cluster.unwrap_or_default();
            clusters.entry(cluster).or_default().push(registration.server);
        }
        clusters.remove(&ClusterId::default());
        for servers in clusters.values_mut().chain(counts.values_mut()) {
            servers.dedup();
        }
        let mut found = Vec::new();
        if clusters.len() > 1 {
            found.push(RebuildBlocker::Clusters { clusters: clusters.into_iter().collect() });
        }
        // The disk of a server that has ever registered knows every key set.
        let key_sets_min = self.restarted().map(RestartedServer::key_sets_min).max().unwrap_or(0);
        let said = self.key_sets().count();
        if counts.len() > 1 {
            found.push(RebuildBlocker::KeySets { counts: counts.into_iter().collect() });
        } else if key_sets_min > said
            || counts.is_empty() && key_sets_min > 0 && key_sets_min < said
        {
            found.push(RebuildBlocker::KeySetsConfigured { said, found: key_sets_min });
        }
        let configurations: Vec<Configuration> =
            self.newest().into_iter().flatten().filter_map(|it| it.configuration).collect();
        let fewest = configurations.iter().map(|it| it.copies()).min();
        match fewest {
            None => {
                let with_state = self.restarted().map(|it| &it.registration).filter(|it| {
                    it.cluster.is_some() || it.inherits.is_some() || it.highest_epoch > Epoch(0)
                });
                let anew = with_state.map(|it| it.server).collect();
                found
                    .push(RebuildBlocker::Nothing { silent: self.silent(), restarted_empty: anew });
            }
            Some(fewest) if fewest > usize::from(self.settings.copies) => {
                found.push(RebuildBlocker::Copies { said: self.settings.copies, fewest });
            }
            Some(_) => {}
        }
        found
    }

    /// The highest incarnation that any server reported.
    fn incarnation_last(&self) -> Incarnation {
        let reports = self.reports();
        let reported = reports.flat_map(|it| {
            let servers = it.servers.iter().map(|it| it.incarnation);
            let dead = it.dead.iter().map(|it| it.incarnation);
            let sets = it.sets.iter().filter_map(|it| it.configuration.as_ref());
            let members = sets.flat_map(|it| it.members().map(|it| it.incarnation));
            servers.chain(dead).chain(members)
        });
        let own = self.running.values().map(|it| it.member.incarnation);
        let stored = self.newcomers.values().flat_map(RestartedServer::incarnations);
        reported.chain(own).chain(stored).max().unwrap_or_default()
    }
}

/// Checks the properties that every valid state report has.
fn check(member: Member, worker: WorkerId, it: &WorkerStateReport) -> Result<(), &'static str> {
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
    if configurations
        .any(|it| has_duplicate_server(it) || it.members().any(|it| high(it.incarnation.0)))
    {
        return Err("state report has an invalid configuration");
    }
    Ok(())
}

/// Whether a server appears more than once in the configuration.
fn has_duplicate_server(configuration: &Configuration) -> bool {
    let mut servers: Vec<_> = configuration.members().map(|it| it.server).collect();
    servers.sort_unstable();
    servers.windows(2).any(|pair| pair[0] == pair[1])
}
