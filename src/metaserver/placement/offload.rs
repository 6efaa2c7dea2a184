//! Offloading: a nearly full server gives up key sets, a few at a time, until it has space again
//! (rule 16).
//!
//! A key set moves only to a server that will not become nearly full, even with all replicas that
//! are in transit to it. Otherwise the key set would have to move again. A released replica counts
//! as freed before the server reports the space, so that the server gives up no more than
//! necessary.
//!
//! The primary is the source of the copy, so one that cannot reach the receiver hands over first.
//! Every other replica should reach the receiver too. If the full server blocks writes, one that
//! can lead them all is enough (rule 80).

use std::cmp::Reverse;

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::SetRow;
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::types::{KeySet, ServerId};

use super::second_choice::prefer_primary;
use super::shares::ServerAllocation;
use super::targets::without;
use super::usage::saturating_sum;
use super::{MOVES_MAX, Placement, PlacementPass};

impl Placement {
    pub(super) fn offload_full_servers(&self, pass: &mut PlacementPass) {
        let is_full = |&id: &ServerId| self.usage.level(id) >= SpaceLevel::High;
        let full: Vec<_> = pass.cx.ledger.server_ids().filter(is_full).collect();
        for server in full {
            for _ in 0..MOVES_MAX {
                let Some((set, to)) = self.next_offload(pass, server) else { break };
                let primary = pass.cx.ledger.configuration(set).map(|it| it.primary.server);
                let others = without(pass.cx.ledger.target(set), server);
                let leader = self.possible_primary(&others, to);
                if primary.is_some_and(|primary| self.stalls.separates(primary, to))
                    && let Some(successor) = leader.or(others.first().copied())
                {
                    prefer_primary(pass.cx.ledger, set, successor);
                    break;
                }
                pass.move_replica(set, server, to);
                if let Some(leader) = leader
                    && !self.stalls.allows(pass.cx.ledger, set, to)
                {
                    prefer_primary(pass.cx.ledger, set, leader);
                }
            }
        }
    }

    /// The first of `replicas` that reaches the others and `receiver`.
    fn possible_primary(&self, replicas: &[ServerId], receiver: ServerId) -> Option<ServerId> {
        replicas.iter().copied().find(|&primary| {
            replicas.iter().chain([&receiver]).all(|&it| !self.stalls.separates(primary, it))
        })
    }

    /// The next key set that `from` should give up, and its receiver.
    fn next_offload(&self, pass: &PlacementPass, from: ServerId) -> Option<(KeySet, ServerId)> {
        let state = pass.state();
        let ledger = &*pass.cx.ledger;
        let member = state.available(from)?;
        let space = self.usage.space(from)?;
        let is_held =
            |row: &&SetRow| row.configuration.as_ref().is_some_and(|it| it.contains(member));
        let held: Vec<_> = ledger.sets().filter(is_held).map(|row| row.set).collect();
        let shares = self.shares(state);
        let estimate = space.used / (held.len().max(1) as u64);
        let footprint = |set| shares.footprints().known(set).unwrap_or(estimate);
        let (mut staying, mut leaving): (Vec<_>, Vec<_>) =
            held.into_iter().partition(|&set| ledger.target(set).contains(&from));
        leaving.extend(self.usage.unfreed_releases(state.now, from));
        // A server is also full at a lower usage, if its next checkpoint needs the rest.
        let thresholds = state.options.thresholds;
        let is_early = space.level > thresholds.level(space.used, space.capacity, space.level);
        let hard_bytes = space.capacity / 100 * u64::from(thresholds.hard);
        let used =
            if is_early && space.level == SpaceLevel::Hard { hard_bytes } else { space.used };
        let remaining = used.saturating_sub(saturating_sum(leaving.iter().copied().map(footprint)));
        let level = thresholds.level(remaining, space.capacity, SpaceLevel::High);
        if leaving.len() >= MOVES_MAX || level < SpaceLevel::High {
            return None;
        }
        let is_primary = |set| ledger.configuration(set).is_some_and(|it| it.primary == member);
        // Sizes within a factor of two count as equal, so that a secondary moves before a primary.
        staying.sort_by_key(|&set| (Reverse(footprint(set).checked_ilog2()), is_primary(set), set));
        let mut receivers: Vec<&ServerAllocation> = shares.all().iter().collect();
        receivers.sort_by_cached_key(|it| (ledger.replica_count(it.server), it.server));
        // A footprint omits the space that compactions need. So a key set that takes much of a disk
        // would move back and forth between servers of the same size.
        let would_refill = |to: ServerId, set| {
            let size = shares.footprints().known(set).unwrap_or(0);
            self.usage.was_recently_full(state.now, to)
                && self.usage.space(to).is_some_and(|space| size > space.capacity / 3)
        };
        let choose = |below: SpaceLevel, tolerates_cuts: bool| {
            staying.iter().find_map(|&set| {
                let others = without(ledger.target(set), from);
                let primary = ledger.configuration(set)?.primary.server;
                let keeps_primary = others.is_empty() || self.has_failed_handover(state.now, set);
                let is_reachable = |to: ServerId| {
                    let reaches = |&server: &ServerId| !self.stalls.separates(server, to);
                    (reaches(&primary) || !keeps_primary)
                        && (others.iter().all(reaches)
                            || tolerates_cuts && self.possible_primary(&others, to).is_some())
                };
                let fitting = receivers.iter().filter(|it| shares.fits(it, set, below));
                let mut new = fitting.map(|it| it.server).filter(|&to| {
                    state.is_outsider(set, to) && !would_refill(to, set) && is_reachable(to)
                });
                let first = new.clone().next();
                let to = new.find(|&to| !self.zones.conflicts(to, &others)).or(first);
                to.filter(|_| pass.repair.is_healthy(state, set)).map(|to| (set, to))
            })
        };
        let blocks_writes =
            space.level >= SpaceLevel::Hard && !planted(Mutant::FullServerNeedsAllLinks);
        choose(SpaceLevel::Soft, false)
            .or_else(|| choose(SpaceLevel::High, false))
            .or_else(|| choose(SpaceLevel::High, true).filter(|_| blocks_writes))
    }
}
