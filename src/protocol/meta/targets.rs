//! Targets: which servers should hold each key set, the preferred primary first. Only targets are
//! decided here; copying, handovers and removals follow where a target differs from its
//! configuration.
//!
//! | a server | its places go to |
//! |---|---|
//! | is away for `replace_after`, or replaced by an administrator | the others, evenly |
//! | is not in `cluster.toml` any more, or is drained | the others, evenly, at once |
//! | is nearly full | see `moves` |
//! | has more than its share | those that have less, a few at a time |
//! | is in the zone of another copy | see `zones` |
//!
//! A key set whose members are all down keeps its places: it can only come back with one of them.

use std::collections::{BTreeMap, BTreeSet};

use super::MetaServer;
use super::durable::SetRow;
use super::shares::{Share, Shares};
use crate::protocol::effect::MetaNote;
use crate::protocol::space::Level;
use crate::protocol::time::{Span, Time};
use crate::protocol::types::{KeySet, ServerId};
use crate::protocol::view::SetState;

impl MetaServer {
    pub(super) fn choose_targets(&mut self, now: Time) {
        if now < self.settled_at() || self.most_vanished(now) {
            return;
        }
        if self.settings.everywhere {
            self.follow_servers(now);
        }
        self.grow_targets();
        self.shrink_targets(now);
        self.choose_moves(now);
        self.replace_gone(now);
        self.note_changes();
        self.part_zones(now);
        self.note_changes();
        self.even_out(now);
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
            self.agenda.add_all();
            self.open_agenda(now);
        }
    }

    /// Gives key sets that are placed on too few servers to the least loaded one.
    fn grow_targets(&mut self) {
        let copies = usize::from(self.ledger.cluster().copies);
        let short: Vec<_> = self
            .rows_due()
            .filter(|row| row.target.len() < copies)
            .map(|row| (row.set, row.target.clone()))
            .collect();
        for (set, target) in short {
            let fresh = self
                .ledger
                .servers()
                .map(|row| row.entry.id)
                .filter(|&id| self.roomy(id).is_some() && !target.contains(&id))
                .min_by_key(|&id| (self.shares_zone(id, &target), self.load(id), id));
            let Some(server) = fresh else { continue };
            if let Some(row) = self.ledger.set_mut(set) {
                row.target.push(server);
            }
        }
    }

    /// Takes a place away where there are more than copies: from a server whose zone has another
    /// copy, or else from the one that has most. All copies must be there.
    fn shrink_targets(&mut self, now: Time) {
        let copies = usize::from(self.ledger.cluster().copies);
        let long = self.rows_due().filter(|row| row.target.len() > copies).map(|row| row.set);
        let long: Vec<_> = long.filter(|&set| self.is_settled(now, set)).collect();
        for set in long {
            let Some(row) = self.ledger.set(set) else { continue };
            let weight = |&place: &usize| {
                let server = row.target[place];
                (self.shares_zone(server, &row.target), self.load(server))
            };
            let Some(place) = (1..row.target.len()).max_by_key(weight) else { continue };
            if let Some(row) = self.ledger.set_mut(set) {
                row.target.remove(place);
            }
        }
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
        let sets: Vec<_> = self
            .rows_due()
            .filter(has_gone)
            .filter(|row| self.has_member_up(row))
            .map(|row| row.set)
            .collect();
        if sets.is_empty() {
            return;
        }
        let mut shares = self.shares(now);
        let mut replaced: BTreeMap<ServerId, u16> = BTreeMap::new();
        for set in sets {
            for server in self.replace_in(set, &gone, &mut shares) {
                *replaced.entry(server).or_default() += 1;
            }
        }
        for (server, sets) in replaced {
            self.note(MetaNote::Replaced { server, sets });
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
            let apart = shares.receiver(Level::High, is_apart, holds);
            let to = apart.or_else(|| shares.receiver(Level::High, is_new, holds));
            let Some(to) = to else { continue };
            shares.give(from, to, !members.contains(&to));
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

    /// Whether it is worth looking for further moves: few are under way, and this pass is a sweep or
    /// has a key set that has just settled.
    pub(super) fn may_begin_moves(&self, now: Time) -> bool {
        let under_way = self.unsettled(now).take(self.moves_max()).count();
        under_way < self.moves_max() && self.rows_due().nth(under_way).is_some()
    }

    /// Moves places to servers that have less than their share, a few at a time, while nothing else
    /// is wrong.
    fn even_out(&mut self, now: Time) {
        let is_placed_well =
            |row: &SetRow| row.target.iter().all(|&server| self.available(server).is_some());
        if !self.may_begin_moves(now) || !self.rows_due().all(is_placed_well) {
            return;
        }
        let mut shares = self.shares(now);
        let (places, roles) = shares.spread();
        if places.max(roles) <= 1 {
            return;
        }
        let under_way: Vec<_> = self.unsettled(now).collect();
        let sets = self.ledger.sets().map(|row| row.set);
        let mut settled: Vec<_> = sets.filter(|it| under_way.binary_search(it).is_err()).collect();
        let cluster = self.ledger.cluster();
        let (copies, zones) = (usize::from(cluster.copies), &self.settings.zones);
        let usual = shares.spread_at_birth(cluster.sets, copies, zones).max(1);
        for _ in under_way.len()..self.moves_max() {
            let uneven = shares.spread().0 > usual;
            let moved = uneven.then(|| self.even_places(&settled, &mut shares)).flatten();
            match moved.or_else(|| self.even_roles(&settled, &mut shares)) {
                Some(set) => settled.retain(|&it| it != set),
                None => break,
            }
        }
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

    /// Moves one place from the server that has most to the one that has least.
    fn even_places(&mut self, settled: &[KeySet], shares: &mut Shares) -> Option<KeySet> {
        let to = *shares.of(shares.receiver(Level::Soft, |it| !it.was_full, |_| false)?)?;
        let mut givers: Vec<Share> = shares.all().to_vec();
        givers.retain(|it| it.held >= to.held + 2);
        givers.sort_by_key(|it| (usize::MAX - it.held, usize::MAX - it.led, it.server));
        // The one that has most may be the only one of its zone.
        let (from, set) = givers
            .into_iter()
            .find_map(|from| self.place_to_give(settled, from, to).map(|set| (from, set)))?;
        let is_led =
            self.ledger.set(set).is_some_and(|row| row.target.first() == Some(&from.server));
        shares.give(from.server, to.server, true);
        if is_led {
            shares.lead(from.server, to.server);
        }
        self.place(set, from.server, to.server);
        Some(set)
    }

    /// A key set whose place `from` can give to `to`.
    fn place_to_give(&self, settled: &[KeySet], from: Share, to: Share) -> Option<KeySet> {
        let leads = from.led > to.led;
        let may_go = |&&set: &&KeySet| {
            let target = self.ledger.set(set).map(|row| &row.target);
            target.is_some_and(|it| it.contains(&from.server) && !it.contains(&to.server))
                && !self.shares_zone(to.server, &self.others_in(set, from.server))
        };
        let is_led = |set: KeySet| {
            self.ledger.set(set).is_some_and(|row| row.target.first() == Some(&from.server))
        };
        settled.iter().filter(may_go).min_by_key(|&&set| (is_led(set) != leads, set)).copied()
    }

    /// Gives the first place of one key set to another server of its target, which leads fewer.
    fn even_roles(&mut self, settled: &[KeySet], shares: &mut Shares) -> Option<KeySet> {
        let led = |server: ServerId| shares.of(server).map_or(0, |share| share.led);
        let free = settled.iter().filter(|&set| !self.led_by_choice.contains(set));
        let better = free.into_iter().find_map(|&set| {
            let target = &self.ledger.set(set)?.target;
            let first = *target.first()?;
            let place = (1..target.len()).min_by_key(|&place| led(target[place]))?;
            (led(first) >= led(target[place]) + 2).then_some((set, first, place))
        });
        let (set, first, place) = better?;
        let row = self.ledger.set_mut(set)?;
        row.target.swap(0, place);
        shares.lead(first, row.target[0]);
        Some(set)
    }
}
