//! Keeps every target at the replication factor, and free of servers that should hold nothing.
//!
//! The replicas of a server are spread evenly over the others when it has been down or shutting
//! down for `replace_after`, when an administrator replaces or drains it, when it is unlisted, and
//! when it becomes a spare. A key set whose members are all down keeps its target, because it can
//! only return with one of them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::SetRow;
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::types::{KeySet, ServerId};

use super::shares::{ServerAllocation, ServerAllocations};
use super::{Placement, PlacementPass};
use crate::context::MetaContext;
use crate::effect::MetaEvent;
use crate::replication;

impl Placement {
    /// Extends short targets with the servers that hold the least and have enough space, or else
    /// with full servers that have the data.
    pub(super) fn grow_targets(&self, pass: &mut PlacementPass) {
        let replicas = usize::from(pass.cx.ledger.cluster().replicas);
        let short = pass.rows().filter(|row| row.target.len() < replicas);
        let mut short: Vec<_> = short.map(|row| row.set).collect();
        let mut shares = if short.is_empty() { return } else { self.shares(pass.state()) };
        short.sort_by_key(|&set| Reverse(shares.footprints().of(set)));
        let unfit = self.unfit_servers(pass);
        let floor = usize::from(replication::write_floor(pass.cx.options, pass.cx.ledger));
        for set in short {
            while pass.cx.ledger.target(set).len() < replicas {
                let ledger = &*pass.cx.ledger;
                let target = ledger.target(set);
                // Below the write floor, not even deletes succeed.
                let may_join = |server| !unfit.contains(&server) || target.len() < floor;
                let members = || ledger.configuration(set).into_iter().flat_map(|it| it.members());
                let is_member =
                    |it: &ServerAllocation| members().any(|member| member.server == it.server);
                let candidates = shares.all().iter().filter(|it| !target.contains(&it.server));
                let may_receive =
                    |it: &ServerAllocation| shares.may_repair(it, set) && may_join(it.server);
                let best =
                    candidates.filter(|it| is_member(it) || may_receive(it)).min_by_key(|it| {
                        (self.zones.conflicts(it.server, target), shares.burden(it, set))
                    });
                let server = if let Some(&share) = best {
                    shares.add_replica(set, share.server, !is_member(&share));
                    Some(share.server)
                } else {
                    self.full_holder(pass, set, may_join)
                };
                let Some((server, row)) = server.zip(pass.cx.ledger.set_mut(set)) else { break };
                row.target.push(server);
            }
        }
    }

    /// A server that is short of space, but has the data of `set` and is not in its target.
    fn full_holder(
        &self,
        pass: &PlacementPass,
        set: KeySet,
        may_join: impl Fn(ServerId) -> bool,
    ) -> Option<ServerId> {
        let state = pass.state();
        let target = state.ledger.target(set);
        let is_member =
            |server| state.available(server).is_some_and(|it| state.ledger.is_member(set, it));
        let holders = state
            .ledger
            .server_ids()
            .filter(|&it| !target.contains(&it) && self.has_data(pass, set, it));
        holders
            .filter(|&it| is_member(it) || may_join(it))
            .min_by_key(|&it| (!is_member(it), self.zones.conflicts(it, target)))
    }

    /// Shortens the long targets of settled key sets. It drops a server whose zone has another
    /// replica, or else the one with the most replicas.
    pub(super) fn shrink_targets(&self, pass: &mut PlacementPass) {
        let replicas = usize::from(pass.cx.ledger.cluster().replicas);
        // A key set would never settle while it waits for a server that it no longer needs.
        let state = pass.state();
        let long = pass.rows().filter(|row| row.target.len() > replicas);
        let unneeded = Vec::from_iter(long.filter_map(|row| {
            let configuration = row.configuration.as_ref()?;
            let is_missing =
                |&server: &ServerId| configuration.members().all(|it| it.server != server);
            let mut members = configuration.members();
            let is_intact = configuration.copies() >= replicas && members.all(|it| state.is_up(it));
            let missing = row.target.iter().rposition(is_missing).filter(|_| is_intact);
            let is_gone = |&server: &ServerId| {
                state.downtime(server) >= state.options.stall_timeout() && state.has_member_up(row)
            };
            Some((row.set, missing.or_else(|| row.target.iter().rposition(is_gone))?))
        }));
        for (set, index) in unneeded {
            if let Some(row) = pass.cx.ledger.set_mut(set) {
                row.target.remove(index);
            }
        }
        // With `everywhere`, a vacating server is the one to drop: see `reassign_in`.
        let state = pass.state();
        let is_reassigned = |row: &SetRow| {
            replication::is_everywhere(state.options, state.ledger)
                && row.target.iter().any(|&server| self.is_vacating(state, server))
        };
        let long = pass.rows().filter(|row| row.target.len() > replicas && !is_reassigned(row));
        let long: Vec<_> = long.map(|row| row.set).filter(|&set| pass.is_settled(set)).collect();
        if long.is_empty() {
            return;
        }
        let ledger = &mut *pass.cx.ledger;
        let mut counts: BTreeMap<ServerId, usize> = BTreeMap::new();
        for &server in ledger.sets().flat_map(|row| &row.target) {
            *counts.entry(server).or_default() += 1;
        }
        for set in long {
            let Some(SetRow { target, .. }) = ledger.set_mut(set) else { continue };
            while target.len() > replicas {
                let weight = |&index: &usize| {
                    (
                        self.zones.conflicts(target[index], target),
                        counts.get(&target[index]).copied(),
                    )
                };
                let Some(index) = (1..target.len()).max_by_key(weight) else { break };
                counts.entry(target.remove(index)).and_modify(|count| *count -= 1);
            }
        }
    }

    /// Reassigns the replicas of the servers that are being vacated.
    pub(super) fn reassign_replicas(&mut self, pass: &mut PlacementPass) {
        let state = pass.state();
        // After a rebuild, a target can name a server that has no row in the ledger (rule 17).
        let mut servers: BTreeSet<_> = pass.rows().flat_map(|row| &row.target).copied().collect();
        servers.retain(|&id| self.is_vacating(state, id) || state.ledger.is_leaving(id));
        if planted(Mutant::ExcludedServerKept) {
            servers.retain(|&id| state.ledger.server(id).is_some());
        }
        if servers.is_empty() {
            return;
        }
        let affected = pass.rows().filter(|row| state.has_member_up(row)).filter_map(|row| {
            let is_vacating =
                |id: &ServerId| servers.contains(id) && self.vacates(state, row.set, *id);
            let vacating: BTreeSet<_> = row.target.iter().copied().filter(is_vacating).collect();
            (!vacating.is_empty()).then_some((row.set, vacating))
        });
        let mut sets: Vec<_> = affected.collect();
        let mut shares = if sets.is_empty() { return } else { self.shares(state) };
        // Largest first, so that small key sets do not use up the only space for a large one.
        sets.sort_by_key(|&(set, _)| Reverse(shares.footprints().of(set)));
        let mut reassigned: BTreeMap<ServerId, u16> = BTreeMap::new();
        for (set, vacating) in sets {
            let before = pass.cx.ledger.target(set).to_vec();
            let substitute = pass.repair.running_substitute(pass.state(), set);
            let replaced = self.reassign_in(&mut pass.cx, set, &vacating, substitute, &mut shares);
            let successors = pass.cx.ledger.target(set).iter().filter(|it| !before.contains(it));
            for (&server, &successor) in replaced.iter().zip(successors) {
                self.on_replaced(pass.state(), set, server, successor);
            }
            for server in replaced {
                *reassigned.entry(server).or_default() += 1;
            }
        }
        for (server, sets) in reassigned {
            let note = match self.is_active(pass.state(), server) {
                true => MetaEvent::Replaced { server, sets },
                false => MetaEvent::Vacated { server, sets },
            };
            pass.cx.outbox.log(note);
        }
    }

    /// Replaces the `vacating` servers in the target of `set`, and returns those that it replaced.
    /// The running `substitute` comes first, even if a later move has to separate the zones.
    fn reassign_in(
        &self,
        cx: &mut MetaContext,
        set: KeySet,
        vacating: &BTreeSet<ServerId>,
        substitute: Option<ServerId>,
        shares: &mut ServerAllocations,
    ) -> Vec<ServerId> {
        let Some(row) = cx.ledger.set(set) else { return Vec::new() };
        let members = row.configuration.iter().flat_map(|it| it.members());
        let members: Vec<_> = members.map(|it| it.server).collect();
        let mut target = row.target.clone();
        let mut replaced = Vec::new();
        if replication::is_everywhere(cx.options, cx.ledger) {
            // All other servers already have replicas. Writes would fail below the floor.
            let floor = replication::write_floor(cx.options, cx.ledger);
            let surplus = target.len().saturating_sub(floor.into());
            replaced.extend(target.extract_if(.., |it| vacating.contains(it)).take(surplus));
        }
        for index in 0..target.len() {
            let from = target[index];
            if !vacating.contains(&from) {
                continue;
            }
            let others = without(&target, from);
            let is_new = |it: &ServerAllocation| !target.contains(&it.server);
            let is_apart =
                |it: &ServerAllocation| is_new(it) && !self.zones.conflicts(it.server, &others);
            let is_member = |it: &ServerAllocation| members.contains(&it.server);
            // Its used space already includes a part of the copy.
            let is_substitute = |it: &ServerAllocation| is_new(it) && Some(it.server) == substitute;
            let to = shares
                .receiver(set, SpaceLevel::High, is_substitute, |_| true)
                .or_else(|| shares.receiver(set, SpaceLevel::High, is_apart, is_member))
                .or_else(|| shares.receiver(set, SpaceLevel::High, is_new, is_member))
                .or_else(|| shares.last_resort(set, is_apart))
                .or_else(|| shares.last_resort(set, is_new));
            let Some(to) = to else { continue };
            shares.move_replica(set, from, to, !members.contains(&to));
            target[index] = to;
            replaced.push(from);
        }
        if let Some(old_primary) = row.target.first().copied().filter(|it| replaced.contains(it)) {
            // Of the servers that reach all others, that with the fewest primaries gets this one,
            // preferably a current member.
            let weight = |&index: &usize| {
                let primaries = shares.of(target[index]).map_or(usize::MAX, |it| it.primaries);
                let is_cut_off = target.iter().any(|&it| self.stalls.separates(it, target[index]));
                (is_cut_off, primaries, !members.contains(&target[index]))
            };
            let index = (0..target.len()).min_by_key(weight).unwrap_or(0);
            target.swap(0, index);
            shares.move_primary(old_primary, target[0]);
        }
        if !replaced.is_empty()
            && let Some(row) = cx.ledger.set_mut(set)
        {
            row.target = target;
        }
        replaced
    }
}

/// The servers of `target` other than `server`.
pub(super) fn without(target: &[ServerId], server: ServerId) -> Vec<ServerId> {
    target.iter().copied().filter(|&it| it != server).collect()
}
