//! Second choices for the copies and handovers that have missed their deadline (rule 80).
//!
//! | stuck | second choice |
//! |---|---|
//! | a move | the target returns to the member that still holds the key set |
//! | any other copy | another receiver, or another member as the source |
//! | a handover | the current primary, or another successor |
//!
//! Invariant: the choice whose servers stalled longest ago comes first. So every choice is tried
//! before any is repeated, and one that starts to work again is found.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::SetRow;
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, Member, ServerId};

use super::shares::ServerAllocations;
use super::targets::without;
use super::{Placement, PlacementPass};
use crate::repair::ServerPair;
use crate::state::Ledger;

/// After a failed handover, balancing leaves a key set alone for this many stall timeouts.
const HANDOVER_BACKOFF_TIMEOUTS: u64 = 10;

/// The recent failures that optional moves must not repeat.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct RecentStalls {
    /// As of the start of the pass.
    links: BTreeSet<ServerPair>,
    /// The end of the backoff of each key set whose handover has failed.
    handovers: BTreeMap<KeySet, Time>,
}

impl RecentStalls {
    pub(super) fn update(&mut self, pass: &PlacementPass) {
        self.links = pass.repair.links().avoided(pass.state());
        self.handovers.retain(|_, until| pass.cx.now < *until);
    }

    pub(super) fn has_links(&self) -> bool {
        !self.links.is_empty()
    }

    /// Whether no copy has stalled between `server` and a server in the target of `set`. Only then
    /// may an optional move make `server` a replica or the primary.
    pub(super) fn allows(&self, ledger: &Ledger, set: KeySet, server: ServerId) -> bool {
        ledger.target(set).iter().all(|&it| !self.separates(it, server))
    }

    pub(super) fn separates(&self, one: ServerId, other: ServerId) -> bool {
        self.links.contains(&ServerPair::new(one, other))
    }
}

impl Placement {
    pub(super) fn take_second_choices(&mut self, pass: &mut PlacementPass) {
        self.cancel_stuck_moves(pass);
        self.reroute_blocked_copies(pass);
        self.replace_stalled_successors(pass);
    }

    pub(crate) fn has_failed_handover(&self, now: Time, set: KeySet) -> bool {
        self.stalls.handovers.get(&set).is_some_and(|&until| now < until)
    }

    /// A server in the target of `set` that cannot get its replica.
    pub(super) fn blocked_receiver(&self, pass: &PlacementPass, set: KeySet) -> Option<Member> {
        let state = pass.state();
        let is_blocked = |&learner: &Member| pass.repair.is_blocked(state, self, set, learner);
        state.missing_replicas(set).find(is_blocked).filter(|_| !planted(Mutant::StalledCopyKept))
    }

    /// Cancels the moves whose receiver is full, stays down or makes no progress.
    fn cancel_stuck_moves(&self, pass: &mut PlacementPass) {
        let state = pass.state();
        let is_stuck = |set, server: ServerId| {
            self.usage.level(server) >= SpaceLevel::Hard
                || state.downtime(server) >= state.options.replace_after
                || state.is_stop_overdue(set, server)
        };
        let cancellation = |row: &SetRow| {
            let configuration = row.configuration.as_ref()?;
            let source = configuration.members().find(|&it| {
                !row.target.contains(&it.server)
                    && self.is_active(state, it.server)
                    && state.is_available(it)
            })?;
            let is_member = |server| configuration.members().any(|it| it.server == server);
            let stuck =
                row.target.iter().copied().find(|&it| !is_member(it) && is_stuck(row.set, it));
            let receiver = stuck.or_else(|| Some(self.blocked_receiver(pass, row.set)?.server))?;
            Some((row.set, receiver, source.server))
        };
        let cancellations: Vec<_> = pass.rows().filter_map(cancellation).collect();
        for (set, receiver, source) in cancellations {
            pass.move_replica(set, receiver, source);
        }
    }

    fn reroute_blocked_copies(&self, pass: &mut PlacementPass) {
        let blocked = |row: &SetRow| Some((row.set, self.blocked_receiver(pass, row.set)?));
        let blocked: Vec<_> = pass.rows().filter_map(blocked).collect();
        let mut shares = if blocked.is_empty() { return } else { self.shares(pass.state()) };
        for (set, learner) in blocked {
            let receiver = self.other_receiver(pass, set, learner.server, &shares);
            let source = self.other_source(pass, set, learner);
            match (receiver, source) {
                (Some((last_stall, to)), _) if source.is_none_or(|it| last_stall <= it.0) => {
                    shares.move_replica(set, learner.server, to, true);
                    pass.move_replica(set, learner.server, to);
                }
                (_, Some((_, primary))) => prefer_primary(pass.cx.ledger, set, primary),
                (_, None) => {}
            }
        }
    }

    /// Whether `server` can hold `set` although it is short of space. A member needs none, and a
    /// former member only enough for the writes that it has missed.
    pub(super) fn has_data(&self, pass: &PlacementPass, set: KeySet, server: ServerId) -> bool {
        let state = pass.state();
        state.available(server).filter(|_| self.is_active(state, server)).is_some_and(|it| {
            state.ledger.is_member(set, it)
                || (pass.repair.may_have_data(state, set, it)
                    && !pass.repair.lacks_space(state, self, set, it))
        })
    }

    /// The best server to receive `set` instead of `blocked`, and when copies to it last stalled.
    fn other_receiver(
        &self,
        pass: &PlacementPass,
        set: KeySet,
        blocked: ServerId,
        shares: &ServerAllocations,
    ) -> Option<(Option<Time>, ServerId)> {
        let (state, links) = (pass.state(), pass.repair.links());
        let primary = state.ledger.configuration(set)?.primary.server;
        let others = without(state.ledger.target(set), blocked);

        let candidates = state.ledger.server_ids().filter(|&server| {
            let has_room = shares.of(server).is_some_and(|share| shares.may_repair(share, set));
            state.is_outsider(set, server)
                && (has_room || self.has_data(pass, set, server))
                && !links.has_just_stalled(state, ServerPair::new(primary, server))
        });
        let ranked = candidates.map(|server| {
            let last_stall = links.last_stall(ServerPair::new(primary, server));
            let shares_zone = self.zones.conflicts(server, &others);
            let burden = shares.of(server).map(|share| shares.burden(share, set));
            (last_stall, burden.is_none(), shares_zone, burden, server)
        });
        ranked.min().map(|(last_stall, .., server)| (last_stall, server))
    }

    /// The best secondary to copy `set` to `learner` as its primary, and when copies between the
    /// two last stalled.
    fn other_source(
        &self,
        pass: &PlacementPass,
        set: KeySet,
        learner: Member,
    ) -> Option<(Option<Time>, ServerId)> {
        let (state, links) = (pass.state(), pass.repair.links());
        if pass.repair.lacks_space(state, self, set, learner) {
            return None;
        }
        let pair = |member: &Member| ServerPair::new(member.server, learner.server);
        let secondaries = state.ledger.configuration(set)?.secondaries.iter();
        let candidates = secondaries.filter(|member| {
            state.is_available(**member)
                && state.ledger.target(set).contains(&member.server)
                && !links.has_just_stalled(state, pair(member))
        });
        candidates.map(|member| (links.last_stall(pair(member)), member.server)).min()
    }

    fn replace_stalled_successors(&mut self, pass: &mut PlacementPass) {
        let (now, timeout) = (pass.cx.now, pass.cx.options.stall_timeout());
        let is_stalled = |row: &&SetRow| {
            let handover = pass.repair.handover(now, row.set);
            handover
                .is_some_and(|(to, elapsed)| elapsed >= timeout && row.target.first() == Some(&to))
        };
        let stalled: Vec<_> = pass.rows().filter(is_stalled).map(|row| row.set).collect();
        for set in stalled {
            self.stalls.handovers.insert(set, now + timeout.scaled(HANDOVER_BACKOFF_TIMEOUTS, 1));
            let ledger = &mut *pass.cx.ledger;
            let Some(primary) = ledger.configuration(set).map(|it| it.primary.server) else {
                continue;
            };
            if ledger.target(set).contains(&primary) {
                prefer_primary(ledger, set, primary);
            } else if ledger.target(set).len() > 1
                && let Some(row) = ledger.set_mut(set)
            {
                row.target.rotate_left(1);
            }
        }
    }
}

/// Makes `server` the preferred primary of `set`, if it is in the target.
pub(super) fn prefer_primary(ledger: &mut Ledger, set: KeySet, server: ServerId) {
    if let Some(index @ 1..) = ledger.target(set).iter().position(|&it| it == server)
        && let Some(row) = ledger.set_mut(set)
    {
        row.target.swap(0, index);
    }
}
