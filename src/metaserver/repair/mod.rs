//! Repair: moves each key set's configuration toward its target, one epoch at a time.
//!
//! A recovery from a failure, and a planned move, has four steps:
//!
//! | step | file | result |
//! |---|---|---|
//! | 1. invalidate | `invalidate/` | a secondary is promoted, or the failed secondary is removed |
//! | 2. copy-primary | `copy_primary` | key sets that lost their primary have all replicas again |
//! | 3. copy-secondary | `copy_secondary` | so do all other key sets |
//! | 4. resume | `resume` | the preferred primary has its role again |
//!
//! | file | subject |
//! |---|---|
//! | `recovery`, `causes` | the durable record of each recovery; failure or planned work |
//! | `learners` | the copy commands that steps 2 and 3 share |
//! | `progress`, `links` | the deadline of a copy; the servers between which copies have stalled |
//! | `cut_off` | members that only the metaserver does not reach |
//! | `abandoned` | deleting the data of copies that were cancelled |
//! | `changes` | configuration changes that primaries request |
//! | `surplus` | removing the old replica after a move |
//! | `former_members` | stale replicas as the last source of a damaged range |
//! | `rejoin` | members that fail and return during another copy |
//! | `restart` | servers that restart with their data |
//! | `crashes` | the backoff of step 4 for servers that keep crashing |
//! | `losses`, `lost_writes` | key sets without a replica; acknowledged writes that are lost |
//! | `set_state`, `batch` | the state of one key set; the messages of one pass |
//!
//! The steps are not a script. Each pass compares the ledger with the servers' reports and does
//! whatever is missing, and every message is retried until its effect is visible. So the state of
//! [`Repair`] is only a cache of queries and timers, a restart during any step resumes
//! automatically, and a lost message costs only time.
//!
//! Invariant: every change of a configuration goes through `Repair::install`, which advances the
//! epoch and discards all queries and commands of the previous epoch.

mod abandoned;
mod batch;
mod causes;
mod changes;
mod copy_primary;
mod copy_secondary;
mod crashes;
mod cut_off;
mod former_members;
mod invalidate;
mod learners;
mod links;
mod losses;
mod lost_writes;
mod progress;
mod recovery;
mod rejoin;
mod restart;
mod resume;
mod set_state;
mod surplus;

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{ReplicaActivity, ReplicaHeartbeat, StaleReplica};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Configuration, KeySet, LossEpoch, Member, RecoveryId, ServerId};
use tandem_protocol::view::{Resignation, SetState};

use crate::MetaOptions;
use crate::context::{ClusterStateRef, MetaContext};
use crate::effect::MetaEvent;
use crate::placement::Placement;
use crate::scheduler::ReconcileQueue;
use crate::state::Ledger;
use batch::MessageBatch;
use crashes::CrashHistory;
use links::StalledLinks;
use lost_writes::LostWriteLog;
use set_state::{EpochRepairState, KeySetRepairState};
use surplus::SurplusReplicaNotices;

pub(crate) use abandoned::CancelledCopies;
pub(crate) use causes::{causes_report, expire_outcomes, failures, record_failure, record_stop};
pub(crate) use changes::ConfigChangeRequest;
pub use crashes::CRASH_BACKOFF;
pub(crate) use links::ServerPair;
pub(crate) use losses::accept_loss;
pub(crate) use rejoin::INCREMENTAL_DOWNTIME_MAX;
#[cfg(test)]
pub(crate) use resume::HANDOVERS_MAX;

#[derive(Clone, Debug, Hash)]
pub(crate) struct Repair {
    /// Indexed by key set.
    sets: Vec<KeySetRepairState>,
    /// Identifies the queries of the latest pass.
    nonce: u64,
    /// When this process first saw each open recovery.
    recovery_started: BTreeMap<RecoveryId, Time>,
    /// Members that were found dead during the grace period, and whose data may return.
    dead_at_startup: BTreeSet<Member>,
    /// The stale replicas of lost key sets that servers have reported.
    stale_replicas: BTreeMap<(ServerId, KeySet), StaleReplica>,
    /// The stale replicas of lost key sets that servers are restoring from snapshots.
    restores: BTreeSet<(ServerId, KeySet)>,
    surplus_notices: SurplusReplicaNotices,
    lost_writes: LostWriteLog,
    crashes: CrashHistory,
    links: StalledLinks,
    /// The servers whose version reports the progress of copies.
    progress_reporters: BTreeSet<ServerId>,
}

impl Repair {
    pub(crate) fn new(options: &MetaOptions, ledger: &Ledger) -> Repair {
        let dead = ledger.servers().filter(|row| options.durable && row.dead);
        Repair {
            sets: ledger.key_sets().map(|_| KeySetRepairState::default()).collect(),
            nonce: 0,
            recovery_started: BTreeMap::new(),
            dead_at_startup: dead.map(|row| row.entry.member()).collect(),
            stale_replicas: BTreeMap::new(),
            restores: BTreeSet::new(),
            surplus_notices: SurplusReplicaNotices::default(),
            lost_writes: LostWriteLog::default(),
            crashes: CrashHistory::default(),
            links: StalledLinks::default(),
            progress_reporters: BTreeSet::new(),
        }
    }

    /// Continues the nonces of the instance that this one replaces, because the links stay open.
    pub(crate) fn take_over(&mut self, previous: Repair) {
        self.nonce = previous.nonce;
    }

    /// Takes every step that is due in the key sets on the agenda.
    pub(crate) fn run_pass(
        &mut self,
        cx: &mut MetaContext,
        agenda: &ReconcileQueue,
        placement: &Placement,
    ) {
        self.nonce += 1;
        let mut batch = MessageBatch::new(self.nonce);
        self.open_recoveries(cx, agenda);
        for set in agenda.sets() {
            self.retry_take_back(cx, set);
            self.invalidate(cx, set, &mut batch);
        }
        if !cx.state().is_mass_failure() {
            let mut queue = self.review_learners(cx, agenda, placement, &mut batch);
            self.copy_primary(cx.state(), &mut queue, &mut batch);
            self.copy_secondary(cx, &mut queue, &mut batch);
        }
        self.resume(cx.state(), agenda, placement, &mut batch);
        self.notify_surplus(cx.state(), agenda, &mut batch);
        batch.send(cx.ledger, cx.outbox);
        self.advance_recoveries(cx);
    }

    /// Handles the replica reports in a heartbeat of `member`. Returns whether one of them is the
    /// resignation of a current primary.
    pub(crate) fn on_reports(
        &mut self,
        cx: &mut MetaContext,
        agenda: &mut ReconcileQueue,
        member: Member,
        reports: &[ReplicaHeartbeat],
    ) -> bool {
        for &report in reports {
            if report.activity == ReplicaActivity::Open {
                // Every member now has all acknowledged writes, whatever it recovered.
                self.set_mut(report.set).recovered_logs.clear();
            }
            self.track_commit_point(cx, member, report);
            self.track_learner(member, report);
        }
        let mut has_resigned = false;
        for &ReplicaHeartbeat { set, epoch, activity, .. } in reports {
            if activity == ReplicaActivity::Resigned {
                has_resigned |= self.on_resigned(cx, agenda, Resignation { set, epoch, member });
            }
        }
        has_resigned
    }

    /// Discards the reports from the previous incarnation of `server`, and the record of commands
    /// sent to it.
    pub(crate) fn on_registered(&mut self, server: ServerId) {
        self.stale_replicas.retain(|&(holder, _), _| holder != server);
        self.restores.retain(|&(holder, _)| holder != server);
        self.surplus_notices.forget(server);
    }

    /// Installs the next epoch of `set` with these members, and returns its configuration.
    ///
    /// # Panics
    /// If the key set was never created, or a server appears twice. Both are bugs.
    fn install(
        &mut self,
        cx: &mut MetaContext,
        set: KeySet,
        primary: Member,
        secondaries: Vec<Member>,
    ) -> Configuration {
        let members = cx.ledger.configuration(set).into_iter().flat_map(|it| it.members());
        let suspected = members.filter(|&it| cx.state().is_suspected(it));
        let suspected = Vec::from_iter(suspected.map(|it| it.server));
        let row = cx.ledger.set_mut(set).expect("only created sets change");
        let old = row.configuration.as_ref().expect("a created set has a configuration");
        let loss_epoch = old.loss_epoch;
        let epoch = old.epoch.next();
        let new = Configuration { loss_epoch, epoch, primary, secondaries };
        let servers: BTreeSet<_> = new.members().map(|it| it.server).collect();
        assert!(servers.len() == new.copies(), "a server is a member of a key set once");
        let repair = self.set_mut(set);
        repair.removals.on_change(cx.now, old, &new, &row.target);
        repair.former_members.on_change(old, &new, &row.target, &suspected);
        row.configuration = Some(new.clone());
        row.state = SetState::Available;
        row.refused.clear();
        // The primary of this epoch may commit inherited entries that the ex-member lacks.
        if !planted(Mutant::ExMemberOutlivesEpoch) || new.copies() > 1 {
            row.ex_member = None;
        }
        self.set_mut(set).start_epoch();
        cx.outbox.view_delta().sets.insert(set);
        new
    }

    /// Installs the next epoch of `set` with the same members, in a loss epoch that all of them
    /// have been sealed for (rule 31).
    pub(crate) fn raise_loss_epoch(
        &mut self,
        cx: &mut MetaContext,
        set: KeySet,
        loss_epoch: LossEpoch,
    ) {
        let Some(current) = cx.ledger.set_mut(set).and_then(|it| it.configuration.as_mut()) else {
            return;
        };
        current.loss_epoch = loss_epoch;
        let primary = current.primary;
        let secondaries = current.secondaries.clone();
        self.install(cx, set, primary, secondaries);
        cx.outbox.log(MetaEvent::Raised { set, loss_epoch });
    }

    fn set(&self, set: KeySet) -> &KeySetRepairState {
        &self.sets[usize::from(set.0)]
    }

    fn set_mut(&mut self, set: KeySet) -> &mut KeySetRepairState {
        &mut self.sets[usize::from(set.0)]
    }

    fn epoch(&self, set: KeySet) -> &EpochRepairState {
        &self.set(set).epoch
    }

    fn epoch_mut(&mut self, set: KeySet) -> &mut EpochRepairState {
        &mut self.set_mut(set).epoch
    }
}

/// Queries for placement and the scheduler.
impl Repair {
    /// Whether `set` serves requests, has all of its replicas, and is not being copied.
    pub(crate) fn is_healthy(&self, state: ClusterStateRef, set: KeySet) -> bool {
        state.ledger.set(set).is_some_and(|row| row.state == SetState::Available)
            && state.is_open(set)
            && state.is_fully_replicated(set)
            && !recovery::awaits_copies(state.ledger, set)
            && !self.epoch(set).has_resigned
    }

    /// Whether `set` is healthy, and its configuration matches its target exactly.
    pub(crate) fn is_settled(&self, state: ClusterStateRef, set: KeySet) -> bool {
        let Some(configuration) = state.ledger.configuration(set) else { return false };
        let target = state.ledger.target(set);
        self.is_healthy(state, set)
            && target.first() == Some(&configuration.primary.server)
            && configuration.members().all(|it| target.contains(&it.server))
    }

    /// Whether the next pass has to examine `set` again.
    pub(crate) fn has_work(&self, state: ClusterStateRef, set: KeySet) -> bool {
        let mut members = state.ledger.configuration(set).into_iter().flat_map(|it| it.members());
        !self.is_settled(state, set)
            || members.any(|it| !state.is_available(it))
            || self.epoch(set).has_work(state.now, &state.options.timing)
            || self.possible_sources(state, set).any(|it| state.available(it).is_some())
    }

    /// Whether a pending removal or promotion could take `member` out of `set` although it is
    /// alive.
    pub(crate) fn is_invalidating(&self, ledger: &Ledger, set: KeySet, member: Member) -> bool {
        let Some(KeySetRepairState { epoch, .. }) = self.sets.get(usize::from(set.0)) else {
            return true;
        };
        let is_primary = ledger.configuration(set).is_some_and(|it| it.primary == member);
        epoch.removals.contains_key(&member)
            || (is_primary && (epoch.has_resigned || epoch.faulty_since.is_some()))
    }
}
