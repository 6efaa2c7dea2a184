//! Balance: servers hold and lead about as many key sets as others, and have about as much load
//! (rule 26).
//!
//! A few key sets move at a time, while nothing else is wrong. A move for load makes the loads more
//! even, and no move for numbers makes them less even. So under a steady load moves come to an end.

use std::collections::BTreeMap;

use tandem_protocol::message::Choice;
use tandem_protocol::records::SetRow;
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, ServerId};

use super::MetaServer;
use super::shares::{Share, Shares};

/// A server with less load than this is not worth relieving.
const LOAD_MIN: u64 = 1_000;

/// A server is hot with this share of the mean load, in percent.
const HOT_PERCENT: u64 = 130;

/// A move for load takes at least this share off the hot server, in percent.
const RELIEF_PERCENT: u64 = 5;

/// The load of each server.
struct Loads(BTreeMap<ServerId, u64>);

impl Loads {
    fn of(&self, server: ServerId) -> u64 {
        self.0.get(&server).copied().unwrap_or(0)
    }

    /// The server with the most load, if that is much more than the mean of so many.
    fn hot(&self, servers: usize) -> Option<ServerId> {
        let (&server, &load) = self.0.iter().max_by_key(|it| it.1)?;
        let mean = self.0.values().sum::<u64>() / servers.max(1) as u64;
        (load >= LOAD_MIN && load * 100 >= mean * HOT_PERCENT).then_some(server)
    }

    /// Whether a key set with `load` may get another primary for the sake of numbers.
    fn allow(&self, load: u64, from: ServerId, to: ServerId) -> bool {
        load == 0 || self.of(to) + load <= self.of(from).max(LOAD_MIN - 1)
    }
}

impl MetaServer {
    /// Begins the next moves.
    pub(super) fn balance(&mut self, now: Time) {
        let elastic = self.settings.elastic;
        let is_wanted = elastic.is_automatic || self.elastic.rebalances;
        if !is_wanted || !self.may_begin_moves(now) || !self.is_placed_well() {
            return;
        }
        let under_way: Vec<_> = self.unsettled(now).collect();
        let sets = self.ledger.sets().map(|row| row.set);
        let free: Vec<_> = sets.filter(|it| under_way.binary_search(it).is_err()).collect();
        let mut shares = self.shares(now);
        let is_hot = Loads(self.loads()).hot(shares.all().len()).is_some();
        let is_due = self.elastic.uneven.is_due(now, is_hot, elastic.hold);
        if is_due
            && elastic.is_dry
            && let Some(choice) = self.relief(&free, &shares)
        {
            self.record(now, choice, true);
        }
        let by_load =
            (self.elastic.rebalances && !self.elastic.only_shares) || (is_due && !elastic.is_dry);
        let most = self.moves_max() - under_way.len();
        let moved = self.even_out(now, free, &mut shares, most, by_load);
        self.elastic.rebalances &= moved > 0 || !under_way.is_empty();
    }

    /// Whether all servers of all targets are up.
    pub(super) fn is_placed_well(&self) -> bool {
        let is_up = |row: &SetRow| row.target.iter().all(|&it| self.available(it).is_some());
        self.rows_due().all(is_up)
    }

    /// Changes the targets of at most `most` of the `free` key sets. Returns how many.
    pub(super) fn even_out(
        &mut self,
        now: Time,
        mut free: Vec<KeySet>,
        shares: &mut Shares,
        most: usize,
        by_load: bool,
    ) -> usize {
        let cluster = self.ledger.cluster();
        let usual = match shares.spread().0 {
            0 | 1 => 1,
            _ => shares.spread_at_birth(cluster.sets, cluster.copies.into(), &self.settings.zones),
        };
        for count in 0..most {
            let (places, roles) = shares.spread();
            let moved = (places > usual.max(1))
                .then(|| self.even_places(&free, shares))
                .flatten()
                .or_else(|| (roles > 1).then(|| self.even_roles(&free, shares)).flatten())
                .or_else(|| by_load.then(|| self.even_load(now, &free, shares)).flatten());
            let Some(set) = moved else { return count };
            free.retain(|&it| it != set);
        }
        most
    }

    /// Gives one key set of the hot server another primary.
    fn even_load(&mut self, now: Time, free: &[KeySet], shares: &mut Shares) -> Option<KeySet> {
        let choice @ Choice::Relieve { set, from, to, .. } = self.relief(free, shares)? else {
            return None;
        };
        self.record(now, choice, false);
        shares.lead(from, to);
        let row = self.ledger.set_mut(set)?;
        match row.target.iter().position(|&it| it == to) {
            Some(place) => row.target.swap(0, place),
            None => {
                shares.give(set, from, to, true);
                self.place(set, from, to);
            }
        }
        Some(set)
    }

    /// The move that relieves the hot server most. A swap of roles comes before a copy.
    fn relief(&self, free: &[KeySet], shares: &Shares) -> Option<Choice> {
        let loads = Loads(self.loads());
        let from = loads.hot(shares.all().len())?;
        let rows = free.iter().filter(|it| !self.led_by_choice.contains(it));
        let rows = rows.filter_map(|&set| self.ledger.set(set));
        let mut moves = Vec::new();
        for row in rows.filter(|row| row.target.first() == Some(&from)) {
            let load = self.elastic.load_of(row.set);
            for share in shares.all() {
                let (to, others) = (share.server, &row.target[1..]);
                let most = (loads.of(from) - load).max(loads.of(to) + load);
                let is_copy = !others.contains(&to);
                let fits = !is_copy
                    || (shares.takes_more(share, row.set) && !self.shares_zone(to, others));
                if fits && most * 100 <= loads.of(from) * (100 - RELIEF_PERCENT) {
                    moves.push((is_copy, most, loads.of(to), row.set, to, load));
                }
            }
        }
        let (_, _, _, set, to, load) = moves.into_iter().min()?;
        Some(Choice::Relieve { set, load, from, to })
    }

    /// Moves one place from the server that has most to the one that has least and has room for it.
    fn even_places(&mut self, free: &[KeySet], shares: &mut Shares) -> Option<KeySet> {
        let (set, from, to) = self.evening_move(free, shares)?;
        let is_led =
            self.ledger.set(set).is_some_and(|row| row.target.first() == Some(&from.server));
        shares.give(set, from.server, to.server, true);
        if is_led {
            shares.lead(from.server, to.server);
        }
        self.place(set, from.server, to.server);
        Some(set)
    }

    /// A key set, the server that gives its place away, and the receiver.
    fn evening_move(&self, free: &[KeySet], shares: &Shares) -> Option<(KeySet, Share, Share)> {
        let mut receivers = shares.all().to_vec();
        receivers.sort_by_key(|it| (it.held, it.led, it.server));
        let mut givers = shares.all().to_vec();
        givers.sort_by_key(|it| (usize::MAX - it.held, usize::MAX - it.led, it.server));
        for to in receivers {
            // The one that has most may be the only one of its zone.
            let givers = || givers.iter().take_while(|it| it.held >= to.held + 2);
            let among = |sets: &[KeySet]| {
                givers().find_map(|&from| Some((self.place_to_give(sets, from, to)?, from, to)))
            };
            // The next server is tried only if this one lacks room.
            if shares.takes_any(&to) || givers().next().is_none() {
                return among(free);
            }
            let fitting = free.iter().copied().filter(|&set| shares.takes_more(&to, set));
            if let Some(found) = among(&fitting.collect::<Vec<_>>()) {
                return Some(found);
            }
        }
        None
    }

    /// A key set whose place `from` can give to `to`.
    fn place_to_give(&self, free: &[KeySet], from: Share, to: Share) -> Option<KeySet> {
        let leads = from.led > to.led;
        let may_go = |&&set: &&KeySet| {
            let target = self.ledger.set(set).map(|row| &row.target);
            target.is_some_and(|it| it.contains(&from.server) && !it.contains(&to.server))
                && !self.shares_zone(to.server, &self.others_in(set, from.server))
        };
        let is_led = |set: KeySet| {
            self.ledger.set(set).is_some_and(|row| row.target.first() == Some(&from.server))
        };
        let loads = Loads(self.loads());
        let is_harmless = |&&set: &&KeySet| {
            !is_led(set) || loads.allow(self.elastic.load_of(set), from.server, to.server)
        };
        let mut sets = free.iter().filter(may_go).filter(is_harmless).copied().peekable();
        let first = *sets.peek()?;
        Some(sets.find(|&set| is_led(set) == leads).unwrap_or(first))
    }

    /// Gives the first place of one key set to another server of its target, which leads fewer.
    fn even_roles(&mut self, free: &[KeySet], shares: &mut Shares) -> Option<KeySet> {
        let led = |server: ServerId| shares.of(server).map_or(0, |share| share.led);
        let free = free.iter().filter(|&set| !self.led_by_choice.contains(set));
        let loads = Loads(self.loads());
        let better = free.into_iter().find_map(|&set| {
            let target = &self.ledger.set(set)?.target;
            let first = *target.first()?;
            let place = (1..target.len()).min_by_key(|&place| led(target[place]))?;
            let is_better = led(first) >= led(target[place]) + 2
                && loads.allow(self.elastic.load_of(set), first, target[place]);
            is_better.then_some((set, first, place))
        });
        let (set, first, place) = better?;
        let row = self.ledger.set_mut(set)?;
        row.target.swap(0, place);
        shares.lead(first, row.target[0]);
        Some(set)
    }
}
