//! Scaling: how many servers hold key sets follows load and space (rule 26).
//!
//! The other servers are **spares**: they run and hold nothing, like drained ones. One server comes
//! or goes at a time. The time until the next step counts from the end of all moves.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use tandem_protocol::message::{Choice, Pressure};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::space::Level;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, ServerId};

use super::MetaServer;
use super::shares::Share;
use super::sizes::total;

/// Places of a server that is gone go to others in the same pass, if any of them has room.
const NO_ROOM: Span = Span::from_millis(1_000);

impl MetaServer {
    /// The fewest servers that hold key sets; none if there is no scaling.
    pub(super) fn servers_min(&self) -> Option<usize> {
        let scaling = self.settings.elastic.scaling?;
        Some(scaling.min.max(self.ledger.cluster().copies).into())
    }

    /// With scaling, every listed server without a place is a spare.
    pub(super) fn find_spares(&mut self) {
        let has_spares = self.settings.elastic.scaling.is_some() && self.ledger.cluster().born;
        let placed: BTreeSet<_> = self.ledger.sets().flat_map(|row| &row.target).collect();
        let listed = self.settings.servers.iter().map(|&(id, _)| id);
        let is_spare = |id: &ServerId| !placed.contains(id) && !self.ledger.is_drained(*id);
        self.elastic.spares = listed.filter(|id| has_spares && is_spare(id)).collect();
    }

    /// Takes the next step, if one is due.
    pub(super) fn scale(&mut self, now: Time) {
        let Some(choice) = self.next_step(now) else { return };
        // Copies may be missing for lack of this server, so a dry run does not hold it back.
        let is_needed = matches!(choice, Choice::Activate(_, Pressure::Count(_)));
        let is_dry = self.settings.elastic.is_dry && !is_needed;
        self.record(now, choice, is_dry);
        match choice {
            Choice::Activate(server, _) if !is_dry => self.elastic.spares.remove(&server),
            Choice::Retire(server, _) if !is_dry => self.elastic.spares.insert(server),
            Choice::Activate(..) | Choice::Retire(..) | Choice::Relieve { .. } => return,
        };
        self.elastic.only_shares = self.settings.elastic.is_dry;
        self.elastic.rebalances = true;
        self.sweep(now);
    }

    fn next_step(&mut self, now: Time) -> Option<Choice> {
        let (scaling, min) = (self.settings.elastic.scaling?, self.servers_min()?);
        let max = usize::from(scaling.max).max(min);
        let listed = self.settings.servers.iter().map(|&(id, _)| id);
        let active: Vec<_> = listed.filter(|&id| !self.is_replaced(now, id)).collect();
        let count = Pressure::Count(u16::try_from(active.len()).unwrap_or(u16::MAX));
        if active.len() < min {
            return Some(Choice::Activate(self.next_spare(&active)?, count));
        }
        let lacks_room = active.len() < max && self.lacks_room(now);
        if self.elastic.no_room.is_due(now, lacks_room, NO_ROOM) {
            return Some(Choice::Activate(self.next_spare(&active)?, Pressure::Space));
        }
        let is_calm = self.unsettled(now).next().is_none();
        if active.len() > max && is_calm {
            return Some(Choice::Retire(self.dispensable(now, &active)?, count));
        }
        let load = self.loads().values().sum::<u64>() / active.len() as u64;
        let is_high = load > scaling.high || self.is_filling(&active, None);
        let hold =
            if planted(Mutant::ScalesAtOnce) { Span::ZERO } else { self.settings.elastic.hold };
        let grows = self.elastic.high.is_due(now, is_calm && is_high, hold);
        let shrinks = self.elastic.low.is_due(now, is_calm && load < scaling.low, hold);
        if grows && active.len() < max {
            let why = if load > scaling.high { Pressure::Load(load) } else { Pressure::Space };
            Some(Choice::Activate(self.next_spare(&active)?, why))
        } else if shrinks && active.len() > min {
            Some(Choice::Retire(self.dispensable(now, &active)?, Pressure::Load(load)))
        } else {
            None
        }
    }

    /// Whether a key set that could be copied still has a place on a server that is gone.
    fn lacks_room(&self, now: Time) -> bool {
        let is_gone = |&id: &ServerId| self.is_replaced(now, id);
        self.rows_due().any(|row| row.target.iter().any(is_gone) && self.has_member_up(row))
    }

    /// A spare that is up and has room, preferably of another zone.
    fn next_spare(&self, active: &[ServerId]) -> Option<ServerId> {
        let is_fit = |&id: &ServerId| {
            self.available(id).is_some() && self.may_be_used(id) && self.level(id) == Level::Ok
        };
        let spares = self.elastic.spares.iter().copied().filter(is_fit);
        spares.min_by_key(|&id| (self.shares_zone(id, active), id))
    }

    /// A server whose key sets fit on the others, and that is not the last one of its zone.
    fn dispensable(&self, now: Time, active: &[ServerId]) -> Option<ServerId> {
        let may_go = |&id: &ServerId| {
            (!self.settings.zones.contains_key(&id) || self.shares_zone(id, active))
                && !self.is_filling(active, Some(id))
                && self.has_receivers(now, id)
        };
        let mut active = active.to_vec();
        active.sort_unstable();
        active.into_iter().rfind(may_go)
    }

    /// Whether each key set of `server` whose size is known fits on another server. Enough room in
    /// total is not sufficient for a large key set, and the spare would be activated again.
    fn has_receivers(&self, now: Time, server: ServerId) -> bool {
        let mut shares = self.shares(now);
        let mut sets: Vec<_> =
            self.placed_on(server).filter(|&set| self.size_of(set).is_some()).collect();
        sets.sort_by_key(|&set| Reverse(shares.footprints().of(set)));
        sets.into_iter().all(|set| {
            let others = self.others_in(set, server);
            let is_new = |it: &Share| it.server != server && !others.contains(&it.server);
            let to = shares.receiver(set, Level::High, is_new, |_| false);
            to.inspect(|&to| shares.give(set, server, to, true)).is_some()
        })
    }

    fn placed_on(&self, server: ServerId) -> impl Iterator<Item = KeySet> {
        self.ledger.sets().filter(move |row| row.target.contains(&server)).map(|row| row.set)
    }

    /// The footprint of the key sets that `server` should hold; none unless all sizes are known.
    fn data_on(&self, server: ServerId) -> Option<u64> {
        let sizes = self.placed_on(server).map(|set| Some(self.size_of(set)?.footprint()));
        sizes.collect::<Option<Vec<_>>>().map(|it| total(it.into_iter()))
    }

    /// Whether the servers' data is beyond `space_soft` of their capacity, `without` that of one.
    fn is_filling(&self, active: &[ServerId], without: Option<ServerId>) -> bool {
        let spaces = || active.iter().filter_map(|&id| Some((id, self.space(id)?)));
        // The other files of a retired server do not move with its key sets.
        let moved = |id| without.filter(|&it| it == id).and_then(|it| self.data_on(it));
        let used = total(spaces().map(|(id, space)| moved(id).unwrap_or(space.used)));
        let left = spaces().filter(|it| Some(it.0) != without);
        let capacity = total(left.map(|it| it.1.capacity));
        // A level ends below its threshold: that margin keeps a retired server from coming back.
        let before = if without.is_some() { Level::Soft } else { Level::Ok };
        capacity > 0 && self.settings.thresholds.level(used, capacity, before) > Level::Ok
    }
}
