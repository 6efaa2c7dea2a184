//! Targets: which servers should hold each key set, the preferred primary first. Only targets are
//! decided here; copying, handovers and removals follow where a target differs from its
//! configuration.
//!
//! | a server | its places go to |
//! |---|---|
//! | is away for `replace_after`, or replaced by an administrator | the others, evenly |
//! | is not in `cluster.toml` any more, or is drained | the others, evenly, at once |
//! | is nearly full | see `moves` |
//! | has more than its share | see `balance` |
//! | is a spare | the others, evenly: see `scaling` |
//! | is in the zone of another copy | see `zones` |
//!
//! A key set whose members are all down keeps its places: it can only come back with one of them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::records::SetRow;
use tandem_protocol::space::Level;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, ServerId};
use tandem_protocol::view::SetState;

use super::MetaServer;
use super::shares::{Share, Shares};
use crate::effect::MetaNote;

impl MetaServer {
    pub(super) fn choose_targets(&mut self, now: Time) {
        if now < self.settled_at() || self.most_vanished(now) {
            return;
        }
        self.elastic.forget_loads(now);
        self.scale(now);
        self.choose_needed_targets(now);
        self.note_changes();
        self.part_zones(now);
        self.note_changes();
        self.balance(now);
    }

    /// The changes of targets that do not wait for others.
    pub(super) fn choose_needed_targets(&mut self, now: Time) {
        if self.settings.everywhere {
            self.follow_servers(now);
        }
        self.grow_targets(now);
        self.shrink_targets(now);
        self.choose_moves(now);
        self.replace_gone(now);
    }

    /// Has as many copies as there are servers that may hold some and are not gone.
    fn follow_servers(&mut self, now: Time) {
        let listed = self.settings.servers.iter().map(|&(id, _)| id);
        let known = listed.filter(|&id| self.ledger.server(id).is_some());
        let count = known.filter(|&id| !self.is_replaced(now, id)).count();
        let fewest = self.settings.min_write_copies.max(1);
        let copies = u16::try_from(count).unwrap_or(u16::MAX).max(fewest);
        if self.ledger.cluster().copies != copies {
            self.ledger.cluster_mut().copies = copies;
            self.sweep(now);
        }
    }

    /// Gives key sets that are placed on too few servers to the least loaded one with room.
    fn grow_targets(&mut self, now: Time) {
        let copies = usize::from(self.ledger.cluster().copies);
        let short = self.rows_due().filter(|row| row.target.len() < copies);
        let mut short: Vec<_> = short.map(|row| (row.set, row.target.clone())).collect();
        let mut shares = if short.is_empty() { return } else { self.shares(now) };
        short.sort_by_key(|(set, _)| Reverse(shares.footprints().of(*set)));
        for (set, mut target) in short {
            while target.len() < copies {
                let members =
                    || self.ledger.configuration(set).into_iter().flat_map(|it| it.members());
                let holds = |it: &Share| members().any(|member| member.server == it.server);
                let fresh = shares.all().iter().filter(|it| !target.contains(&it.server));
                let fresh = fresh.filter(|it| holds(it) || shares.may_repair(it, set));
                let fresh = fresh.min_by_key(|it| (self.shares_zone(it.server, &target), it.held));
                let Some(&share) = fresh else { break };
                shares.add(set, share.server, !holds(&share));
                target.push(share.server);
                if let Some(row) = self.ledger.set_mut(set) {
                    row.target.push(share.server);
                }
            }
        }
    }

    /// Takes places away where there are more than copies: from a server whose zone has another
    /// copy, or else from the one that has most. All copies must be there.
    fn shrink_targets(&mut self, now: Time) {
        let copies = usize::from(self.ledger.cluster().copies);
        let long = self.rows_due().filter(|row| row.target.len() > copies).map(|row| row.set);
        let long: Vec<_> = long.filter(|&set| self.is_settled(now, set)).collect();
        let mut places = if long.is_empty() { return } else { self.places() };
        for set in long {
            while let Some(row) = self.ledger.set(set).filter(|row| row.target.len() > copies) {
                let weight = |&place: &usize| {
                    let server = row.target[place];
                    (self.shares_zone(server, &row.target), places.get(&server).copied())
                };
                let Some(place) = (1..row.target.len()).max_by_key(weight) else { break };
                if let Some(row) = self.ledger.set_mut(set) {
                    places.entry(row.target.remove(place)).and_modify(|held| *held -= 1);
                }
            }
        }
    }

    /// How many places each server has.
    fn places(&self) -> BTreeMap<ServerId, usize> {
        let mut places: BTreeMap<_, _> =
            self.ledger.servers().map(|row| (row.entry.id, 0)).collect();
        for &server in self.ledger.sets().flat_map(|row| &row.target) {
            *places.entry(server).or_default() += 1;
        }
        places
    }

    /// Whether others should take the places of `server`.
    pub(super) fn is_replaced(&self, now: Time, server: ServerId) -> bool {
        let away = self.away_for(now, server);
        let asked = self.server_health.get(&server).is_some_and(|it| it.replaced);
        away >= self.settings.replace_after
            || (asked && away > Span::ZERO)
            || !self.may_hold(server)
    }

    /// Gives the places of servers that are gone to others.
    fn replace_gone(&mut self, now: Time) {
        let ids = self.ledger.servers().map(|row| row.entry.id);
        let gone: BTreeSet<_> = ids.filter(|&id| self.is_replaced(now, id)).collect();
        if gone.is_empty() {
            return;
        }
        let has_gone = |row: &&SetRow| row.target.iter().any(|server| gone.contains(server));
        let mut sets: Vec<_> = self
            .rows_due()
            .filter(has_gone)
            .filter(|row| self.has_member_up(row))
            .map(|row| row.set)
            .collect();
        if sets.is_empty() {
            return;
        }
        let mut shares = self.shares(now);
        // Largest first: small key sets must not use up the only room for a large one.
        sets.sort_by_key(|&set| Reverse(shares.footprints().of(set)));
        let mut replaced: BTreeMap<ServerId, u16> = BTreeMap::new();
        for set in sets {
            for server in self.replace_in(set, &gone, &mut shares) {
                *replaced.entry(server).or_default() += 1;
            }
        }
        for (server, sets) in replaced {
            self.note(if self.may_hold(server) {
                MetaNote::Replaced { server, sets }
            } else {
                MetaNote::Vacated { server, sets }
            });
        }
    }

    pub(super) fn has_member_up(&self, row: &SetRow) -> bool {
        let mut members = row.configuration.iter().flat_map(|it| it.members());
        row.state != SetState::Lost && members.any(|member| self.is_up(member))
    }

    /// Gives the places of the `gone` servers in `set` to others. Returns the servers that were
    /// replaced.
    fn replace_in(
        &mut self,
        set: KeySet,
        gone: &BTreeSet<ServerId>,
        shares: &mut Shares,
    ) -> Vec<ServerId> {
        let Some(row) = self.ledger.set(set) else { return Vec::new() };
        let members = row.configuration.iter().flat_map(|it| it.members());
        let members: Vec<_> = members.map(|it| it.server).collect();
        let mut target = row.target.clone();
        let mut replaced = Vec::new();
        if self.settings.everywhere {
            // All other servers have copies.
            replaced.extend(target.extract_if(.., |it| gone.contains(it)));
        }
        for place in 0..target.len() {
            let from = target[place];
            if !gone.contains(&from) {
                continue;
            }
            let others: Vec<_> = target.iter().copied().filter(|&it| it != from).collect();
            let is_new = |it: &Share| !target.contains(&it.server);
            let is_apart = |it: &Share| is_new(it) && !self.shares_zone(it.server, &others);
            let holds = |it: &Share| members.contains(&it.server);
            let to = shares
                .receiver(set, Level::High, is_apart, holds)
                .or_else(|| shares.receiver(set, Level::High, is_new, holds))
                .or_else(|| shares.last_resort(set, is_apart))
                .or_else(|| shares.last_resort(set, is_new));
            let Some(to) = to else { continue };
            shares.give(set, from, to, !members.contains(&to));
            target[place] = to;
            replaced.push(from);
        }
        let led = row.target.first().copied().filter(|it| replaced.contains(it));
        if let Some(first) = led {
            // The server that leads the fewest key sets leads this one too, preferably a member.
            let leads = |&it: &usize| {
                let led = shares.of(target[it]).map_or(usize::MAX, |share| share.led);
                (led, !members.contains(&target[it]))
            };
            let leader = (0..target.len()).min_by_key(leads).unwrap_or(0);
            target.swap(0, leader);
            shares.lead(first, target[0]);
        }
        if !replaced.is_empty()
            && let Some(row) = self.ledger.set_mut(set)
        {
            row.target = target;
        }
        replaced
    }

    /// Whether it is worth looking for further moves: few are under way, and this pass is a sweep
    /// or has a key set that has just settled.
    pub(super) fn may_begin_moves(&self, now: Time) -> bool {
        let under_way = self.unsettled(now).take(self.moves_max()).count();
        under_way < self.moves_max() && self.rows_due().nth(under_way).is_some()
    }

    /// Whether nothing is under way in `set`: exactly the servers of its target are members, in
    /// their roles.
    pub(super) fn is_settled(&self, now: Time, set: KeySet) -> bool {
        let Some(row) = self.ledger.set(set) else { return false };
        let Some(configuration) = &row.configuration else { return false };
        self.may_move(now, set)
            && row.target.first() == Some(&configuration.primary.server)
            && configuration.members().all(|it| row.target.contains(&it.server))
    }
}
