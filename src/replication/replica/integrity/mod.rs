//! Repairs a replica's damaged ranges, and compares its rows with the primary's (rules 76 and 77).
//!
//! ```text
//!   store: Damaged -----> fetch a page from a member --> Repair --> repeat the waiting reads
//!   store: ReadDamaged -> wait            | every member lacks the rest
//!                                         +--> fail the waiting reads, and try again later
//!   scrub: Compare -----> fetch digests --differ--> fetch the page from the primary --> Repair
//! ```
//!
//! | module | job |
//! |---|---|
//! | `fetch` | one page from another member, merged with the writes that committed meanwhile |
//! | `source` | answers the fetches of other members |
//! | `dispatch` | routes inputs here, and failed reads to the replica's role |
//!
//! A replica has one fetch at a time, and repairs take precedence over comparisons.

mod dispatch;
mod fetch;
mod source;

use std::collections::BTreeMap;

use tandem_protocol::damage::{DamagedRange, DamagedRanges, KeyRange, REPAIR_RETRY_INTERVAL};
use tandem_protocol::message::ToMeta;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Epoch, Key, LinkId, LossEpoch, Member, Op, Revision};

use self::fetch::{FetchOutcome, RangeFetch};
use self::source::RangeSource;
use super::ReplicaContext;
use super::state::ReplicaState;
use crate::effect::{DamagedRead, WorkerEvent};

/// The repairs and comparisons of one replica.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Integrity {
    /// The epoch of `fetch`, `lacking` and `source`.
    epoch: Epoch,
    fetch: Option<RangeFetch>,
    /// The ranges that each member has reported as damaged.
    lacking: BTreeMap<Member, DamagedRanges>,
    /// When `lacking` is forgotten. Set once no member has any of the damaged ranges.
    retry_at: Option<Time>,
    /// Whether the metaserver knows that the latest attempt has failed.
    is_reported: bool,
    /// The reads that wait for a repair.
    waiting: Vec<DamagedRead>,
    source: RangeSource,
    comparison: Comparison,
}

/// The state of the latest `WorkerInput::Compare`.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub enum Comparison {
    /// It could not start, or was interrupted, and can be repeated.
    #[default]
    Aborted,
    Running,
    /// The replicas now agree up to the key `through`, or to their end if that is `None`, except
    /// where one of them is damaged. `bytes` were read from this replica.
    Done {
        through: Option<Key>,
        bytes: u64,
    },
}

/// Another member that this replica can fetch from, and the link to it while that is up.
#[derive(Clone, Copy, Debug)]
struct RepairPeer {
    member: Member,
    link: Option<LinkId>,
}

/// The next step towards a repair.
enum RepairStep {
    Fetch {
        member: Member,
        link: LinkId,
        keys: KeyRange,
    },
    /// A member may have a range, but cannot be asked yet.
    Wait,
    /// No member has any of the damaged ranges.
    GiveUp,
}

impl Integrity {
    /// Whether there is nothing to do until the next input.
    #[inline]
    pub fn is_idle(&self, state: &ReplicaState) -> bool {
        state.damage.is_empty()
            && self.fetch.is_none()
            && self.waiting.is_empty()
            && self.source.is_idle()
    }

    /// Whether no member had any of the damaged ranges when they were last asked.
    pub fn has_given_up(&self) -> bool {
        self.retry_at.is_some()
    }

    pub fn comparison(&self) -> &Comparison {
        &self.comparison
    }

    /// Continues all work of a member. Returns false if the waiting reads cannot expect a repair.
    fn advance(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        peers: &[RepairPeer],
    ) -> bool {
        self.follow_epoch(state);
        self.source.start_reads(state, ctx);
        if let Some(fetch) = self.fetch.take() {
            self.continue_fetch(state, ctx, fetch);
        }
        if state.damage.is_empty() {
            self.forget_lacking();
            self.retry_at = None;
            return true;
        }
        if let Some(retry_at) = self.retry_at.as_mut().filter(|at| **at <= ctx.now) {
            *retry_at = ctx.now + REPAIR_RETRY_INTERVAL;
            self.forget_lacking();
        }
        if self.fetch.is_some() {
            return true;
        }
        match self.next_step(state, peers) {
            RepairStep::Fetch { member, link, keys } => {
                self.fetch = Some(RangeFetch::rows(state, ctx, member, link, keys));
            }
            RepairStep::Wait => {}
            RepairStep::GiveUp => {
                if self.retry_at.is_none() {
                    self.retry_at = Some(ctx.now + REPAIR_RETRY_INTERVAL);
                    ctx.note(WorkerEvent::RepairImpossible { set: state.set });
                }
                // The metaserver takes the report as proof that no earlier primary holds a lease.
                if state.promises.bound_until(ctx.me, ctx.now).is_none()
                    && !std::mem::replace(&mut self.is_reported, true)
                    && state.primary() == Some(ctx.me)
                {
                    ctx.send_meta(ToMeta::RepairImpossible(state.set));
                }
                return false;
            }
        }
        true
    }

    /// Another replica fetches nothing, but a learner may be the only source for its primary.
    fn advance_as_non_member(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        self.follow_epoch(state);
        self.stop_fetching(state);
        self.source.start_reads(state, ctx);
    }

    /// Forgets what depends on the members of an earlier epoch.
    fn follow_epoch(&mut self, state: &mut ReplicaState) {
        if std::mem::replace(&mut self.epoch, state.epoch()) != state.epoch() {
            self.stop_fetching(state);
            self.source = RangeSource::default();
        }
    }

    fn stop_fetching(&mut self, state: &mut ReplicaState) {
        self.abort_fetch(state);
        self.forget_lacking();
        self.retry_at = None;
    }

    fn forget_lacking(&mut self) {
        self.lacking.clear();
        self.is_reported = false;
    }

    fn abort_fetch(&mut self, state: &mut ReplicaState) {
        self.fetch = None;
        state.changed_keys = None;
        if self.comparison == Comparison::Running {
            self.comparison = Comparison::Aborted;
        }
    }

    fn next_step(&self, state: &ReplicaState, peers: &[RepairPeer]) -> RepairStep {
        let mut step = RepairStep::GiveUp;
        let committed = state.revision_at(state.log.committed());
        for &RepairPeer { member, link } in peers {
            let mut wanted = state.damage.clone();
            for lacked in self.lacking.get(&member).into_iter().flat_map(DamagedRanges::iter) {
                wanted.remove(
                    &lacked.keys,
                    Revision { loss_epoch: LossEpoch(u32::MAX), op: Op(u64::MAX) },
                );
            }
            let Some(range) = wanted.iter().next() else { continue };
            match link {
                Some(link) if state.is_consistent() && range.newest <= committed => {
                    return RepairStep::Fetch { member, link, keys: range.keys.clone() };
                }
                Some(_) | None => step = RepairStep::Wait,
            }
        }
        step
    }

    fn continue_fetch(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        fetch: RangeFetch,
    ) {
        let set = state.set;
        let source = fetch.source();
        match fetch.try_finish(state, ctx) {
            FetchOutcome::Pending(fetch) => self.fetch = Some(*fetch),
            FetchOutcome::Aborted => self.abort_fetch(state),
            FetchOutcome::Compared { through, bytes } => {
                self.comparison = Comparison::Done { through, bytes };
            }
            FetchOutcome::SourceDamaged(keys) => {
                self.finish_comparison(&keys);
                let range = DamagedRange { keys, newest: Revision::default() };
                self.lacking.entry(source).or_default().insert(range);
            }
            FetchOutcome::Replaced { keys, rows } => {
                ctx.counters.integrity.repaired_ranges += 1;
                ctx.note(WorkerEvent::RangeRepaired { set, source, rows });
                self.finish_comparison(&keys);
                self.repeat_waiting_reads(ctx);
            }
        }
    }

    fn finish_comparison(&mut self, keys: &KeyRange) {
        if self.comparison == Comparison::Running {
            self.comparison = Comparison::Done { through: keys.through.clone(), bytes: 0 };
        }
    }

    fn repeat_waiting_reads(&mut self, ctx: &mut ReplicaContext<'_>) {
        self.waiting.drain(..).for_each(|waiting| ctx.effect(waiting.read));
    }
}
