//! The primary: orders writes, replicates them, and serves reads under leases.
//!
//! ```text
//!   Reconciling --- all secondaries joined, inherited entries committed, no promise to an
//!        |          earlier primary left ---> Open <---> (paused while a lease is missing)
//!        |                                     |
//!        +-------------------------------------+--- on command, or when cut off ---> Resigned
//! ```
//!
//! | module | job |
//! |---|---|
//! | `epoch` | starting an epoch, opening, resigning |
//! | `progress` | the replication progress and the lease of each follower |
//! | `replicate`, `commit` | sending entries; counting acknowledgements and replying to clients |
//! | `liveness` | detecting failed followers and a hung disk |
//! | `reconfigure` | adding a learner, handing over, confirming removals |
//! | `resync` | copying the key set to a learner |
//! | `requests` | the bookkeeping of client requests, from the queue to the reply |
//! | `admission` | whether a request starts, waits or is refused |
//! | `validate` | the checks of a request that depend on the format |
//! | `read`, `scan`, `write`, `watch` | the execution of each kind of request |
//! | `key_polls` | the long polls of blocked clients |
//! | `task`, `evaluate` | waiting for keys and reading them; the semantics of commands |
//! | `primary_ack`, `turns` | primary-only writes; the order of contending transactions |
//! | `tables`, `transactions`, `leases` | transactions and leases: their state and recovery |
//! | `pages` | the uncommitted pages of collections, and the deletion of detached pages |
//! | `expiry`, `calls` | expiring keys and leases on time; requests to other key sets |

mod admission;
mod calls;
mod commit;
mod count;
mod epoch;
mod evaluate;
mod expiry;
mod key_polls;
mod leases;
mod liveness;
mod pages;
mod primary_ack;
mod progress;
mod read;
mod reconfigure;
mod replicate;
mod requests;
mod resync;
mod scan;
mod tables;
mod task;
mod transactions;
mod turns;
mod validate;
mod watch;
mod write;

pub use commit::FollowerAck;
pub use reconfigure::RemovalCause;

use tandem_protocol::message::ReplicaActivity;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{Expiry, KeySet, LinkId, Member, Op};

use self::calls::OutgoingCalls;
use self::expiry::ExpiryProgress;
use self::leases::{LeaseTable, OrphanSearch, Revocations};
use self::liveness::FailureDetectionTimers;
use self::pages::PageTables;
use self::progress::{FollowerProgress, Followers};
use self::reconfigure::MembershipChange;
use self::replicate::LocalLogProgress;
use self::requests::UnansweredRequests;
use self::transactions::TransactionTable;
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
    /// An earlier primary may have acknowledged the next ops and lost them, so this primary skips
    /// them before its first write (rule 20).
    must_skip_ops: bool,
    followers: Followers,
    local_log: LocalLogProgress,
    liveness: FailureDetectionTimers,
    membership: MembershipChange,
    requests: UnansweredRequests,
    /// `transactions`, `leases`, `pages` and `has_format_row` are built.
    has_tables: bool,
    has_format_row: bool,
    transactions: TransactionTable,
    leases: LeaseTable,
    pages: PageTables,
    revocations: Revocations,
    orphans: OrphanSearch,
    expiry: ExpiryProgress,
    calls: OutgoingCalls,
}

impl Primary {
    pub fn new(set: KeySet, now: Time) -> Primary {
        Primary {
            phase: PrimaryPhase::Reconciling,
            reconcile_to: Op(0),
            must_skip_ops: true,
            followers: Followers::default(),
            local_log: LocalLogProgress::new(now),
            liveness: FailureDetectionTimers::new(now),
            membership: MembershipChange::new(now),
            requests: UnansweredRequests::default(),
            has_tables: false,
            has_format_row: false,
            transactions: TransactionTable::default(),
            leases: LeaseTable::new(set),
            pages: PageTables::default(),
            revocations: Revocations::default(),
            orphans: OrphanSearch::default(),
            expiry: ExpiryProgress::default(),
            calls: OutgoingCalls::default(),
        }
    }

    /// Sends the entries and watch events of a batch of inputs.
    pub fn flush(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        self.replicate(state, ctx);
        self.reply_to_due_watches(state, ctx);
    }

    /// Runs the periodic tasks. `has_watch_expired` means that the watch history was just dropped.
    pub fn on_housekeeping(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        has_watch_expired: bool,
    ) {
        self.maintain_watches(state, ctx, has_watch_expired);
        self.expire_queued(ctx);
        if self.is_open() {
            state.expire_outcomes(ctx);
        }
        self.try_open(state, ctx);
        self.maintain_membership_change(state, ctx);
        self.maintain_resyncs(state, ctx);
        self.check_liveness(state, ctx);
        self.broadcast_commit_point(state, ctx);
        self.expire_lease_polls(state, ctx);
        self.expire_key_polls(ctx);
        self.requests.turns.expire(ctx.now);
        self.schedule_expiry(state, ctx);
        if self.is_open() && self.has_format_row {
            self.calls.expire(ctx);
            self.query_intents(state, ctx);
            self.collect_records(state, ctx);
            self.search_orphans(state, ctx);
            self.continue_revocations(state, ctx);
            self.delete_garbage(state, ctx);
        }
        self.admit_queued(state, ctx);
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
            && self.next_expiry(state).is_none_or(|deadline| deadline > until)
            && self.transactions.is_empty()
            && !self.leases.has_revoked()
            && !self.pages.has_garbage()
            && self.revocations.is_idle()
            && self.orphans.is_idle()
    }

    pub fn add_stats(&self, now: Time, stats: &mut TransactionStats) {
        self.transactions.add_stats(now, stats);
        stats.leases += self.leases.len() as u64;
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
