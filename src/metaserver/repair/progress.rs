//! The deadline of a copy (rule 80).
//!
//! A primary never gives up a learner by itself, and a large copy takes many minutes. So the
//! deadline is not on the duration of a copy, but on the time in which it makes no progress. A
//! stalled copy continues until placement finds a second choice.
//!
//! Invariant: the timer outlasts epochs, restarts of the learner and other copies, and the progress
//! that can reset it is bounded. So a copy that never finishes always stalls.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};

use tandem_protocol::message::ReplicaActivity;
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, Member, ServerId};

use super::links::{ServerPair, StalledLinks};
use super::{Repair, recovery};
use crate::context::ClusterStateRef;
use crate::placement::Placement;

/// Data beyond this multiple of the key set's size, plus the allowance, is not progress: the copy
/// keeps starting over, or the key set changes faster than it is copied.
const SIZE_FACTOR_MAX: u64 = 3;
const SIZE_ALLOWANCE: u64 = 64 << 20;

/// A process that is removed this often, each time within the stall timeout after its copy, cannot
/// keep the replica.
const RELAPSES_MAX: u32 = 5;

/// Two intervals of a learner's reports.
const REPORT_VALIDITY: Span = Span::from_millis(2_000);

/// The copies of one key set.
#[derive(Clone, Debug, Default)]
pub(super) struct CopyTimers {
    latest: Option<CopyProgress>,
    /// The idle time of each copy that gave way to another one before it had stalled.
    interrupted: BTreeMap<ServerPair, Span>,
}

/// The timers affect nothing before a stall, so the model checker need not tell them apart.
impl Hash for CopyTimers {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.latest.filter(|copy| copy.is_stalled).map(|copy| copy.learner).hash(hasher);
    }
}

#[derive(Clone, Copy, Debug)]
struct CopyProgress {
    primary: ServerId,
    learner: Member,
    /// The time since the last progress in which both servers were available.
    idle_time: Span,
    last_check: Time,
    received_bytes: u64,
    /// The fewest entries by which the learner has been behind since its last chunk.
    lowest_lag: Option<u64>,
    is_stalled: bool,
    /// The learner was full when the copy stalled.
    ran_out_of_space: bool,
    /// When the learner became a member.
    finished: Option<Time>,
    relapses: u32,
}

impl CopyProgress {
    fn new(now: Time, primary: ServerId, learner: Member) -> CopyProgress {
        CopyProgress {
            primary,
            learner,
            idle_time: Span::ZERO,
            last_check: now,
            received_bytes: 0,
            lowest_lag: None,
            is_stalled: false,
            ran_out_of_space: false,
            finished: None,
            relapses: 0,
        }
    }

    fn pair(&self) -> ServerPair {
        ServerPair::new(self.primary, self.learner.server)
    }

    /// Whether the learner is closer to the end of the primary's log than ever before.
    fn is_catching_up(&mut self, state: ClusterStateRef, set: KeySet) -> bool {
        let prepared = |member| Some(state.report(member, set)?.prepared.0);
        let primary = state.ledger.configuration(set).and_then(|it| prepared(it.primary));
        let Some((primary, learner)) = primary.zip(prepared(self.learner)) else { return false };
        let lag = primary.saturating_sub(learner);
        let lowest = self.lowest_lag.unwrap_or(lag);
        self.lowest_lag = Some(lowest.min(lag));
        lag < lowest
    }
}

/// Inputs.
impl Repair {
    /// A command to copy `set` to `learner` is about to be sent.
    pub(super) fn start_timer(&mut self, state: ClusterStateRef, set: KeySet, learner: Member) {
        let Some(configuration) = state.ledger.configuration(set) else { return };
        let mut new = CopyProgress::new(state.now, configuration.primary.server, learner);
        let CopyTimers { latest, interrupted } = &mut self.set_mut(set).timers;
        new.idle_time = interrupted.remove(&new.pair()).unwrap_or(Span::ZERO);
        let running = latest.filter(|old| old.finished.is_none() && !old.is_stalled);
        if let Some(old) = running.filter(|old| old.pair() != new.pair()) {
            interrupted.insert(old.pair(), old.idle_time);
        }
        *latest = Some(match *latest {
            Some(old) if old.finished.is_some() && old.learner == learner => {
                CopyProgress { relapses: (old.relapses + 1).min(RELAPSES_MAX), ..new }
            }
            Some(old) if old.finished.is_some() || old.pair() != new.pair() => new,
            // The operator may have restarted the server, or freed space, to remove the cause.
            Some(old) if old.is_stalled && (old.learner != learner || old.ran_out_of_space) => new,
            // A pair is unordered, so the two servers may have swapped their roles.
            Some(old) => {
                CopyProgress { primary: new.primary, learner, last_check: state.now, ..old }
            }
            None => new,
        });
    }

    /// `learner` has received these numbers of bytes since its last report. Returns the primaries
    /// whose copies have advanced.
    pub(crate) fn on_copy_progress(
        &mut self,
        state: ClusterStateRef,
        placement: &Placement,
        learner: Member,
        received: &[(KeySet, u64)],
    ) -> Vec<ServerId> {
        let mut advanced = Vec::new();
        self.progress_reporters.insert(learner.server);
        for &(set, bytes) in received.iter().filter(|(_, bytes)| *bytes > 0) {
            let latest = self.sets.get_mut(usize::from(set.0)).map(|it| &mut it.timers.latest);
            let Some(copy) = latest.and_then(Option::as_mut).filter(|it| it.learner == learner)
            else {
                continue;
            };
            copy.received_bytes = copy.received_bytes.saturating_add(bytes);
            let is_excessive = placement.usage().size_of(state.ledger, set).is_some_and(|size| {
                copy.received_bytes.saturating_sub(SIZE_ALLOWANCE) / SIZE_FACTOR_MAX
                    > size.footprint()
            });
            if !is_excessive {
                copy.idle_time = Span::ZERO;
                copy.lowest_lag = None;
                self.links.on_progress(state.now, copy.pair(), learner.server);
                advanced.extend(state.ledger.configuration(set).map(|it| it.primary.server));
            }
        }
        advanced
    }

    /// Advances the timer of the copy of `set`.
    pub(super) fn check_progress(
        &mut self,
        state: ClusterStateRef,
        placement: &Placement,
        set: KeySet,
    ) {
        let ClusterStateRef { now, options, ledger, .. } = state;
        let repair = &mut self.sets[usize::from(set.0)];
        let Some(copy) = &mut repair.timers.latest else { return };
        let learner = copy.learner;
        let elapsed = now.since(std::mem::replace(&mut copy.last_check, now));
        if ledger.is_member(set, learner) {
            if copy.finished.is_none() {
                // The last chance: after another removal, no further copy needs to fail.
                copy.is_stalled = copy.relapses + 1 >= RELAPSES_MAX;
                copy.ran_out_of_space = false;
                if copy.is_stalled {
                    self.links.on_stall(state, copy.pair());
                } else if copy.relapses == 0 {
                    self.links.on_copy_finished(copy.pair());
                }
            }
            if now.since(*copy.finished.get_or_insert(now)) >= options.stall_timeout() {
                repair.timers = CopyTimers::default();
            }
            return;
        }
        if repair.epoch.copy.is_none_or(|command| command.subject != learner) {
            repair.timers.latest.take_if(|_| !ledger.target(set).contains(&learner.server));
            return;
        }
        if !state.is_available(learner) || !state.is_serving(set) {
            return;
        }
        // An incomplete learner may wait for its turn among its copies (rule 60), or run version
        // 0.2.0, which reports no progress.
        let is_incomplete = state
            .report(learner, set)
            .is_some_and(|it| it.activity == ReplicaActivity::Learner { complete: false });
        // A stopping server cannot wait for the copies of other servers (rule 9).
        let may_wait = !self.links.is_cut(state, copy.pair()) && !ledger.is_leaving(copy.primary);
        let is_queued = self.links.has_progressed(now, copy.pair(), REPORT_VALIDITY)
            || may_wait && self.links.has_received(now, learner.server, REPORT_VALIDITY);
        let is_excused =
            is_incomplete && (is_queued || !self.progress_reporters.contains(&learner.server));
        if copy.is_catching_up(state, set) {
            copy.idle_time = Span::ZERO;
        } else if !is_excused {
            // A longer gap between two passes is a stall of the metaserver, not of the copy.
            copy.idle_time = copy.idle_time + elapsed.min(options.timing.suspect);
        }
        copy.is_stalled =
            copy.idle_time >= options.stall_timeout() || copy.relapses >= RELAPSES_MAX;
        copy.ran_out_of_space =
            copy.is_stalled && placement.usage().level(learner.server) >= SpaceLevel::Hard;
        if copy.is_stalled {
            self.links.on_stall(state, copy.pair());
        }
    }

    /// An administrator requests a rebalance, and may have removed the cause of the stalls.
    pub(crate) fn on_rebalance(&mut self, now: Time) {
        self.links.end_backoffs(now);
    }

    /// `member` cannot connect to `peer`.
    pub(crate) fn on_peer_unreachable(
        &mut self,
        state: ClusterStateRef,
        member: Member,
        peer: Member,
    ) {
        if state.ledger.server_ids().any(|id| id == peer.server) {
            self.links.on_unreachable(state.now, member.server, peer);
        }
    }
}

/// Queries.
impl Repair {
    pub(crate) fn links(&self) -> &StalledLinks {
        &self.links
    }

    /// The pair of the primary of `set` and `learner`, and the copy that is not known to work.
    fn copy_to(
        &self,
        state: ClusterStateRef,
        set: KeySet,
        learner: Member,
    ) -> Option<(ServerPair, Option<CopyProgress>)> {
        let pair = ServerPair::new(state.ledger.configuration(set)?.primary.server, learner.server);
        let is_current = |copy: &CopyProgress| {
            let applies =
                if copy.finished.is_some() { copy.is_stalled } else { copy.pair() == pair };
            copy.learner == learner && applies
        };
        Some((pair, self.set(set).timers.latest.filter(is_current)))
    }

    /// Whether the copy of `set` to `learner` has missed its deadline. A copy that has not started
    /// shares the result of the other copies between the same servers.
    pub(crate) fn is_stalled(&self, state: ClusterStateRef, set: KeySet, learner: Member) -> bool {
        self.copy_to(state, set, learner).is_some_and(|(pair, copy)| {
            copy.map_or_else(|| self.links.has_just_stalled(state, pair), |copy| copy.is_stalled)
        })
    }

    /// Whether the copy is another attempt between servers that have stalled, and has not shown
    /// yet that they work again. Only a chunk shows that: a learner with a hung disk still receives
    /// log entries.
    pub(crate) fn is_doubtful(&self, state: ClusterStateRef, set: KeySet, learner: Member) -> bool {
        self.copy_to(state, set, learner).is_some_and(|(pair, copy)| {
            self.links.is_avoided(state.now, pair)
                && copy.is_some_and(|it| it.received_bytes == 0)
                && !self.links.has_recovered(state, pair)
        })
    }

    /// Like `is_doubtful`, but also for a copy that waits for its turn.
    pub(super) fn has_stalled(&self, state: ClusterStateRef, set: KeySet, learner: Member) -> bool {
        self.copy_to(state, set, learner).is_some_and(|(pair, copy)| {
            self.links.is_avoided(state.now, pair) && copy.is_none_or(|it| it.received_bytes == 0)
        })
    }

    /// Whether the copy to `learner` has recently stalled on its full disk.
    pub(super) fn ran_out_of_space(
        &self,
        state: ClusterStateRef,
        set: KeySet,
        learner: Member,
    ) -> bool {
        self.copy_to(state, set, learner).is_some_and(|(pair, copy)| {
            self.links.is_avoided(state.now, pair) && copy.is_some_and(|it| it.ran_out_of_space)
        })
    }

    /// Whether no copy of `set` to `learner` should start, for lack of space. A nearly full server
    /// still receives its target replicas. So does a full one that has lost its membership but not
    /// its data, because it needs only the writes that it has missed.
    pub(crate) fn lacks_space(
        &self,
        state: ClusterStateRef,
        placement: &Placement,
        set: KeySet,
        learner: Member,
    ) -> bool {
        let usage = placement.usage();
        let is_full = usage.level(learner.server) >= SpaceLevel::Hard;
        if self.ran_out_of_space(state, set, learner) {
            return is_full || usage.would_reach(state, set, learner.server, 0, SpaceLevel::Hard);
        }
        is_full && !self.may_have_data(state, set, learner)
    }

    /// Whether `learner` has been a member of `set`, and may still have its data. Only the open
    /// recoveries survive a restart of the metaserver.
    pub(crate) fn may_have_data(
        &self,
        state: ClusterStateRef,
        set: KeySet,
        learner: Member,
    ) -> bool {
        let mut failed = recovery::invalidated_in(state.ledger, set).map(|it| it.failed);
        state.options.durable && self.is_former_member(set, learner.server)
            || failed.any(|failed| {
                let has_restarted = failed.server == learner.server && !failed.is_placeholder();
                failed == learner || (has_restarted && state.options.durable)
            })
    }

    /// Whether `learner` cannot get its replica of `set`, which therefore needs a second choice. A
    /// copy that fills its learner keeps its deadline, because a checkpoint may free the space.
    pub(crate) fn is_blocked(
        &self,
        state: ClusterStateRef,
        placement: &Placement,
        set: KeySet,
        learner: Member,
    ) -> bool {
        let is_running = self.epoch(set).copy.is_some_and(|command| command.subject == learner);
        self.is_stalled(state, set, learner)
            || (!is_running && self.lacks_space(state, placement, set, learner))
    }
}
