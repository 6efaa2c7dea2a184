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
//! can lead them all is enough, and a cut-off replica may have to move first. As the last
//! resort, a receiver whose copies have stalled is retried before its backoff ends (rule 80).

use std::cmp::Reverse;

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::SetRow;
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::types::{KeySet, ServerId};

use super::second_choice::prefer_primary;
use super::shares::{ServerAllocation, ServerAllocations};
use super::targets::without;
use super::usage::saturating_sum;
use super::{MOVES_MAX, Placement, PlacementPass};
use crate::context::ClusterStateRef;
use crate::repair::ServerPair;

/// The replacement of one server in a target.
#[derive(Clone, Copy)]
struct Move {
    set: KeySet,
    from: ServerId,
    to: ServerId,
}

enum Offload {
    /// A replica is not known to be cut off from the receiver, and may have to become the primary.
    Linked(Move),
    /// The receiver is avoided only because of an earlier stall.
    Retry(Move),
}

/// The state of a full server after the moves in progress.
struct Overload {
    /// The key sets that it keeps, in the order in which it should give them up.
    staying: Vec<KeySet>,
    /// The replicas that are in transit, or whose space is not yet free.
    leaving_count: usize,
    blocks_writes: bool,
}

/// The links that a key set must have after a move.
#[derive(Clone, Copy)]
enum Links {
    /// From the receiver to every other replica, so that any of them can take over.
    All,
    /// From one replica to all others.
    OfPrimary,
}

impl Placement {
    pub(super) fn offload_full_servers(&self, pass: &mut PlacementPass) {
        let is_full = |&id: &ServerId| self.usage.level(id) >= SpaceLevel::High;
        let full: Vec<_> = pass.cx.ledger.server_ids().filter(is_full).collect();
        for server in full {
            for _ in 0..MOVES_MAX {
                let Move { set, from, to } = match self.next_offload(pass, server) {
                    Some(Offload::Linked(step)) => step,
                    Some(Offload::Retry(Move { set, from, to })) => {
                        pass.move_replica(set, from, to);
                        break;
                    }
                    None => break,
                };
                let primary = pass.cx.ledger.configuration(set).map(|it| it.primary.server);
                let others = without(pass.cx.ledger.target(set), from);
                let leader = self.possible_primary(&others, to);
                if primary.is_some_and(|primary| self.stalls.separates(primary, to))
                    && let Some(successor) = leader.or(others.first().copied())
                {
                    prefer_primary(pass.cx.ledger, set, successor);
                    break;
                }
                pass.move_replica(set, from, to);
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

    /// Returns `None` unless `from` needs another move and may start one.
    fn overload(
        &self,
        state: ClusterStateRef,
        shares: &ServerAllocations,
        from: ServerId,
    ) -> Option<Overload> {
        let ledger = state.ledger;
        let member = state.available(from)?;
        let space = self.usage.space(from)?;
        let is_held =
            |row: &&SetRow| row.configuration.as_ref().is_some_and(|it| it.contains(member));
        let held: Vec<_> = ledger.sets().filter(is_held).map(|row| row.set).collect();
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
        let blocks_writes = thresholds.level(remaining, space.capacity, space.level)
            >= SpaceLevel::Hard
            && !planted(Mutant::FullServerNeedsAllLinks);
        Some(Overload { staying, leaving_count: leaving.len(), blocks_writes })
    }

    /// The next move that relieves `from`.
    fn next_offload(&self, pass: &PlacementPass, from: ServerId) -> Option<Offload> {
        let state = pass.state();
        let ledger = state.ledger;
        let shares = self.shares(state);
        let Overload { mut staying, leaving_count, blocks_writes } =
            self.overload(state, &shares, from)?;
        let mut receivers: Vec<&ServerAllocation> = shares.all().iter().collect();
        receivers.sort_by_cached_key(|it| (ledger.replica_count(it.server), it.server));
        // A footprint omits the space that compactions need. So a key set that takes much of a disk
        // would move back and forth between servers of the same size.
        let would_refill = |to: ServerId, set| {
            let size = shares.footprints().known(set).unwrap_or(0);
            self.usage.was_recently_full(state.now, to)
                && self.usage.space(to).is_some_and(|space| size > space.capacity / 3)
        };
        let candidates = |set: KeySet, below: SpaceLevel| {
            let fitting = receivers.iter().filter(|it| shares.fits(it, set, below));
            let is_new = |&to: &ServerId| state.is_outsider(set, to) && !would_refill(to, set);
            Vec::from_iter(fitting.map(|it| it.server).filter(is_new))
        };
        let is_busy = |set| !pass.repair.is_healthy(state, set) || has_surplus(state, set);
        let busy = staying.extract_if(.., |set| is_busy(*set)).count();
        let choose = |below: SpaceLevel, links: Links| {
            staying.iter().find_map(|&set| {
                let mut moves = candidates(set, below).into_iter().map(|to| Move { set, from, to });
                let others = without(ledger.target(set), from);
                let is_possible = |step: &Move| self.has_links(state, *step, links);
                let mut apart = moves.clone().filter(|it| !self.zones.conflicts(it.to, &others));
                apart.find(is_possible).or_else(|| moves.find(is_possible))
            })
        };
        let linked =
            choose(SpaceLevel::Soft, Links::All).or_else(|| choose(SpaceLevel::High, Links::All));
        if linked.is_some() || !blocks_writes {
            return linked.map(Offload::Linked);
        }
        let partly_linked = choose(SpaceLevel::High, Links::OfPrimary).or_else(|| {
            // These moves leave the key set on `from`, so `leaving_count` does not count them.
            staying.iter().filter(|_| busy + leaving_count < MOVES_MAX).find_map(|&set| {
                self.move_cut_off_replica(state, set, from, &candidates(set, SpaceLevel::High))
            })
        });
        partly_linked.map(Offload::Linked).or_else(|| {
            let idle = staying.iter().filter(|_| busy + leaving_count == 0);
            let moves = idle.flat_map(|&set| {
                candidates(set, SpaceLevel::High).into_iter().map(move |to| Move { set, from, to })
            });
            oldest_stall(pass, moves).map(Offload::Retry)
        })
    }

    /// Whether the receiver of `step` can get its copy, and then follow a primary.
    fn has_links(&self, state: ClusterStateRef, step: Move, links: Links) -> bool {
        let Move { set, from, to } = step;
        let Some(configuration) = state.ledger.configuration(set) else { return false };
        let (primary, target) = (configuration.primary.server, state.ledger.target(set));
        let others = without(target, from);
        let reaches = |&server: &ServerId| !self.stalls.separates(server, to);
        // A pending handover must not hold up the key sets that need none.
        let may_hand_over = !others.is_empty()
            && target.first() == Some(&primary)
            && !self.has_failed_handover(state.now, set);
        (reaches(&primary) || may_hand_over)
            && match links {
                Links::All => others.iter().all(reaches),
                Links::OfPrimary => self.possible_primary(&others, to).is_some(),
            }
    }

    /// Replaces a replica that is cut off from a receiver, so that a later move can relieve `full`.
    /// The receiver reaches enough servers for a target and that replica does not, so none returns.
    fn move_cut_off_replica(
        &self,
        state: ClusterStateRef,
        set: KeySet,
        full: ServerId,
        candidates: &[ServerId],
    ) -> Option<Move> {
        let others = without(state.ledger.target(set), full);
        let reached = |to: ServerId, servers: &[ServerId]| {
            servers.iter().filter(|&&it| !self.stalls.separates(it, to)).count()
        };
        let reaches_enough =
            |server| reached(server, candidates) + reached(server, &others) > others.len();
        let moves = candidates.iter().filter(|&&to| reaches_enough(to)).filter_map(|&to| {
            let is_cut_off = |&it: &ServerId| self.stalls.separates(it, to) && !reaches_enough(it);
            Some(Move { set, from: others.iter().copied().find(is_cut_off)?, to })
        });
        let possible = moves.filter(|&step| self.has_links(state, step, Links::OfPrimary));
        possible.min_by_key(|step| {
            let shares_zone = self.zones.conflicts(step.to, &without(&others, step.from));
            (Reverse(reached(step.to, &others)), shares_zone)
        })
    }
}

/// Whether a replica of an earlier move has yet to leave. A new primary would have to reach it.
fn has_surplus(state: ClusterStateRef, set: KeySet) -> bool {
    let mut members = state.ledger.configuration(set).into_iter().flat_map(|it| it.members());
    members.any(|it| state.is_available(it) && !state.ledger.target(set).contains(&it.server))
}

/// The move whose receiver stalled longest ago, of those whose links may all work again.
fn oldest_stall(pass: &PlacementPass, moves: impl Iterator<Item = Move>) -> Option<Move> {
    let (state, links) = (pass.state(), pass.repair.links());
    let pairs = |Move { set, to, .. }| {
        state.ledger.target(set).iter().map(move |&member| ServerPair::new(member, to))
    };
    let is_broken = |pair| links.is_cut(state, pair) || links.has_just_stalled(state, pair);
    let possible = moves.filter(|&step| {
        pass.repair.is_settled(state, step.set)
            && !pairs(step).any(is_broken)
            && !planted(Mutant::FullServerAwaitsBackoff)
    });
    possible.min_by_key(|&step| pairs(step).filter_map(|pair| links.last_stall(pair)).max())
}
