//! The primary: orders writes, replicates them, and serves reads under leases.
//!
//! ```text
//!   Reconciling --- all secondaries joined, inherited entries committed, no promise to an
//!        |          earlier primary left ---> Open <---> (paused while a lease is missing)
//!        |                                     |
//!        +-------------------------------------+--- on command, or when cut off ---> Resigned
//! ```
//!
//! `Primary` orders the calls of its components, and is the only type that appends to the log.
//!
//! | module | job |
//! |---|---|
//! | `epoch`, `commit` | opening and resigning; counting acknowledgements and replying to clients |
//! | `reconfigure`, `learners` | membership changes; starting and aborting resyncs |
//! | `admission`, `validate` | whether a request starts, waits or is refused |
//! | `read`, `scan`, `write` | the execution of each kind of request |
//! | `run_tasks`, `evaluate` | from a task to its log entry or reply |
//! | `damage` | the reads of rows that no member has intact |
//! | `reserved_keys` | the migration of the keys of format 1 that have the reserved prefix |
//! | `scripts` | the tasks whose steps come from an executor |
//! | `system_writes` | the entries of two-phase commit, expiry and garbage collection |
//! | `waits` | the wait-for graph, for the simulator |
//!
//! Each component owns its state, and is lent the other components that it needs.
//!
//! | module | state |
//! |---|---|
//! | `progress`, `replicate`, `resync` | what each follower, and the own log, has been sent |
//! | `liveness` | the timers that detect failed followers and a hung disk |
//! | `requests`, `watch`, `key_polls` | the unanswered requests and long polls |
//! | `task`, `reservations` | the work that waits for keys; the order of contending transactions |
//! | `primary_ack` | primary-only writes, and the ops that they may have used |
//! | `tables`: `transactions`, `leases`, `pages` | the newest state of the system rows |
//! | `expiry`, `calls` | the position in the TTL index; the requests to other key sets |
//! | `eviction`, `space` | the next keys to evict; since when a server lacks space |

mod admission;
mod calls;
mod commit;
mod damage;
mod epoch;
mod evaluate;
mod eviction;
mod expiry;
mod key_polls;
mod learners;
mod leases;
mod liveness;
mod pages;
mod primary_ack;
mod progress;
mod purge;
mod read;
mod reconfigure;
mod replicate;
mod requests;
mod reservations;
mod reserved_keys;
mod resync;
mod run_tasks;
mod scan;
mod scripts;
mod space;
mod system_writes;
mod tables;
mod task;
mod transactions;
mod validate;
mod waits;
mod watch;
mod write;

pub use commit::FollowerAck;
pub use reconfigure::RemovalCause;
pub use waits::{Wait, WaitParty};

use tandem_protocol::message::ReplicaActivity;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{Expiry, KeySet, LinkId, Member, Op};

use self::calls::OutgoingCalls;
use self::eviction::Eviction;
use self::expiry::ExpiryProgress;
use self::leases::{OrphanSearch, Revocations};
use self::liveness::FailureDetectionTimers;
use self::primary_ack::OpAllocator;
use self::progress::{FollowerProgress, Followers};
use self::purge::NamespacePurge;
use self::reconfigure::MembershipChange;
use self::replicate::{LocalLogProgress, broadcast_commit_point, send_new_entries};
use self::requests::UnansweredRequests;
use self::reserved_keys::ReservedKeyScan;
use self::space::EvictionGrace;
use self::tables::Tables;
use super::ReplicaContext;
use super::explore::ModelAssumptions;
use super::state::ReplicaState;
use crate::stats::TransactionStats;

/// The phase of a primary within its epoch.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
enum PrimaryPhase {
    Reconciling,
    Open,
    Resigned,
}

/// The state of a primary. It carries over to the next epoch if the replica stays primary.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Primary {
    phase: PrimaryPhase,
    /// The last inherited entry, which must commit before this primary opens.
    reconcile_to: Op,
    /// A learner has started at this op without knowing its epoch, and needs a later entry.
    unidentified_op: Option<Op>,
    ops: OpAllocator,
    followers: Followers,
    local_log: LocalLogProgress,
    liveness: FailureDetectionTimers,
    membership: MembershipChange,
    requests: UnansweredRequests,
    tables: Tables,
    revocations: Revocations,
    orphans: OrphanSearch,
    expiry: ExpiryProgress,
    eviction: Eviction,
    eviction_grace: EvictionGrace,
    purge: NamespacePurge,
    calls: OutgoingCalls,
    /// Writes wait while this is set.
    reserved_keys: Option<ReservedKeyScan>,
}

impl Primary {
    pub fn new(set: KeySet, now: Time) -> Primary {
        Primary {
            phase: PrimaryPhase::Reconciling,
            reconcile_to: Op(0),
            unidentified_op: None,
            ops: OpAllocator::new(true),
            followers: Followers::default(),
            local_log: LocalLogProgress::new(now),
            liveness: FailureDetectionTimers::new(now),
            membership: MembershipChange::new(now),
            requests: UnansweredRequests::default(),
            tables: Tables::new(set),
            revocations: Revocations::default(),
            orphans: OrphanSearch::default(),
            expiry: ExpiryProgress::default(),
            eviction: Eviction::default(),
            eviction_grace: EvictionGrace::default(),
            purge: NamespacePurge::default(),
            calls: OutgoingCalls::default(),
            reserved_keys: None,
        }
    }

    /// Sends the entries and watch events of a batch of inputs.
    pub fn flush(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        if !self.has_resigned() {
            self.followers.values_mut().for_each(|follower| send_new_entries(follower, state, ctx));
            self.local_log.submit_new_entries(state, ctx);
        }
        self.requests.watches.reply_to_due(state, ctx);
    }

    /// Runs the periodic tasks. `has_watch_expired` means that the watch history was just dropped.
    pub fn on_housekeeping(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        has_watch_expired: bool,
    ) {
        if has_watch_expired {
            // Requests can only be left after a pause of this process. Their watches restart.
            self.requests.watches.schedule_progress(state, ctx, |_| true);
        } else {
            if state.watch.as_mut().is_some_and(|watch| watch.holds.expire(ctx.now)) {
                self.advance_commit_point(state, ctx);
            }
            self.requests.watches.maintain(state, ctx, &self.followers);
        }
        self.expire_queued(ctx);
        self.expire_scripts(state, ctx);
        if self.is_open() {
            state.expire_outcomes(ctx);
        }
        self.try_open(state, ctx);
        self.read_reserved_keys(state, ctx);
        self.maintain_membership_change(state, ctx);
        self.maintain_resyncs(state, ctx);
        let is_open = self.is_open();
        // Without its resident rows, a primary stays closed and looks up nothing else.
        let lookup = state.resident.pending_read().or(self.requests.reads.oldest_lookup());
        // The lookup of a damaged key waits for its repair, not for the disk.
        self.liveness.observe_lookup(ctx.now, lookup.filter(|_| state.damage.is_empty()));
        if !self.has_resigned()
            && self.liveness.check(state, ctx, &mut self.followers, &mut self.local_log, is_open)
        {
            self.resign(state, ctx);
        }
        broadcast_commit_point(&mut self.followers, state, ctx);
        for (nonce, queued) in self.requests.lease_polls.extract(|_, it| it.deadline <= ctx.now) {
            self.reply_with_lease(state, ctx, queued.handle, nonce);
        }
        self.requests.key_polls.expire(ctx, &mut self.requests.queue);
        self.requests.reservations.expire(ctx);
        self.tables.transactions.staging.expire(ctx.now);
        self.eviction_grace.observe(ctx, self.shortage(ctx));
        self.schedule_expiry(state, ctx);
        if self.is_open() && self.tables.has_format_row {
            self.maintain_system_rows(state, ctx);
        }
        self.admit_queued(state, ctx);
    }

    pub fn on_wake(&mut self, now: Time) {
        self.liveness.on_wake(now, &mut self.followers);
    }

    pub fn waiting_watches(&self) -> usize {
        self.requests.watches.count()
    }

    pub fn is_open(&self) -> bool {
        self.phase == PrimaryPhase::Open
    }

    pub fn has_resigned(&self) -> bool {
        self.phase == PrimaryPhase::Resigned
    }

    /// Whether this primary is open and holds all required leases, so that no other replica can be
    /// an open primary at `now`.
    fn has_lease(&self, now: Time, timing: &Timing) -> bool {
        self.is_open() && self.followers.are_leased(now, timing.lease)
    }

    pub fn serves_reads(&self, now: Time, timing: &Timing) -> bool {
        let may_read = match self.phase {
            PrimaryPhase::Open => true,
            PrimaryPhase::Reconciling => planted(Mutant::ReadsUnreconciled),
            PrimaryPhase::Resigned => false,
        };
        may_read && self.followers.are_leased(now, timing.lease)
    }

    pub fn activity(&self, now: Time, timing: &Timing) -> ReplicaActivity {
        match self.phase {
            PrimaryPhase::Reconciling => ReplicaActivity::Reconciling,
            PrimaryPhase::Open if self.liveness.is_disk_hung() => ReplicaActivity::Paused,
            PrimaryPhase::Open if self.has_lease(now, timing) => ReplicaActivity::Open,
            PrimaryPhase::Open if self.liveness.is_renewing_after_idle(now, timing) => {
                ReplicaActivity::Open
            }
            PrimaryPhase::Open => ReplicaActivity::Paused,
            PrimaryPhase::Resigned => ReplicaActivity::Resigned,
        }
    }

    /// The secondaries and learners. A primary that has resigned has none.
    pub fn followers(&self) -> impl Iterator<Item = Member> + '_ {
        self.followers.members()
    }

    pub fn proposed(&self) -> Option<Member> {
        self.followers.proposed
    }

    pub fn leased_until(&self, lease: Span) -> Option<Time> {
        self.followers.required().map(|it| it.lease_start().map(|start| start + lease)).min()?
    }

    /// The links to the followers whose leases are at least `age` old.
    pub fn leases_older_than(&self, now: Time, age: Span) -> impl Iterator<Item = LinkId> + '_ {
        self.followers
            .values()
            .filter(|it| it.has_joined)
            .filter(move |it| it.lease_start().is_none_or(|start| now.since(start) >= age))
            .filter_map(|it| it.link)
    }

    pub fn queued(&self) -> usize {
        self.requests.queue.len()
    }

    pub fn queued_bytes(&self) -> usize {
        self.requests.queue.bytes()
    }

    pub fn large_transaction_bytes(&self) -> usize {
        self.tables.transactions.staged_bytes() + self.requests.reservations.bytes()
    }

    pub fn is_drained(&self) -> bool {
        self.requests.is_drained()
    }

    pub fn is_reading(&self) -> bool {
        !self.requests.reads.is_empty()
    }

    /// Whether housekeeping would only renew leases until the TTL clock reaches `until`.
    pub fn is_quiescent(&self, state: &ReplicaState, until: Expiry) -> bool {
        let is_caught_up = |it: &FollowerProgress| {
            !it.is_learner() && it.link.is_some() && it.commit_sent >= state.log.prepared()
        };
        self.is_open()
            && !self.liveness.is_paused()
            && self.membership.is_idle()
            && state.log.window_ops() == 0
            && self.followers.values().all(is_caught_up)
            && self.expiry.next_expiry(state, &self.tables.leases).is_none_or(|at| at > until)
            && self.tables.transactions.is_empty()
            && self.requests.reservations.is_idle()
            && !self.tables.leases.has_revoked()
            && !self.tables.pages.has_garbage()
            && self.revocations.is_idle()
            && self.orphans.is_idle()
    }

    pub fn add_stats(&self, now: Time, stats: &mut TransactionStats) {
        self.tables.transactions.add_stats(now, stats);
        stats.leases += self.tables.leases.len() as u64;
        stats.lock_waiters += self.requests.tasks.waiting() as u64;
    }

    /// See `Replica::prefetch`.
    pub fn prefetch(&self) -> u64 {
        self.followers.values().map(|it| it.accepted.0).fold(0, u64::wrapping_add)
    }

    /// State-space reduction: see `explore`.
    pub fn canonicalize(&mut self, timing: &Timing, explored: ModelAssumptions) {
        self.local_log.canonicalize(timing, explored);
        self.liveness.canonicalize(timing, explored);
        self.membership.canonicalize(timing, explored);
        self.followers.values_mut().for_each(|it| it.canonicalize(timing, explored));
    }
}
