//! Moves: a server that is nearly full gives key sets away, a few at a time, until it is not
//! (rule 16).
//!
//! ```text
//!   the target names another server in its place -> that one becomes learner, then member
//!     -> a handover, if the full server is primary -> it is told that the set belongs elsewhere
//!     -> it asks to be removed -> its primary confirms -> removed -> told again, drops its records
//! ```
//!
//! Only the first step is decided here. The target is durable, and every pass takes the next step
//! where a target differs from the configuration. The old copy is removed after the new one is a
//! member, never before. A set moves only to a server that does not become nearly full, even with
//! everything that is on its way to it: otherwise the set would have to move again. What a server
//! gave away counts until its space is free, so that it gives away no more than needed.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use tandem_protocol::space::{Level, Space};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Epoch, KeySet, LinkId, Member, ServerId};
use tandem_protocol::view::SetState;

use super::MetaServer;
use super::asks::Asks;
use super::shares::Share;
use super::sizes::total;
use crate::effect::MetaNote;

/// Key sets that a server gives away at a time.
pub(super) const MOVES_MAX: usize = 4;

/// After this time the space of a key set that was given away is free, or will not become free.
const RETURN_WAIT: Span = Span::from_millis(10_000);

/// For this long a server that was nearly full gets no key sets that only even out the shares.
const EVEN_WAIT: Span = Span::from_millis(600_000);

/// After this time a server's bytes in use include what was copied to it.
const ARRIVAL_WAIT: Span = Span::from_millis(5_000);

/// What a server was told of key sets that belong elsewhere, and which ones it gave away.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Moved {
    /// By key set: the link that it was told on, in which epoch, and when.
    told: BTreeMap<KeySet, (LinkId, Epoch, Time)>,
    /// When it was removed from key sets, and its bytes in use at that time.
    given: Vec<(Time, KeySet, u64)>,
    /// When it became a member of sets.
    taken: Vec<(Time, KeySet)>,
}

impl MetaServer {
    /// How many key sets move at a time to even out shares: with many, each of them is small.
    pub(super) fn moves_max(&self) -> usize {
        MOVES_MAX.max(usize::from(self.ledger.cluster().sets) / 64)
    }

    /// Has servers that are nearly full give key sets to others with room.
    pub(super) fn choose_moves(&mut self, now: Time) {
        self.take_back(now);
        let ids = self.ledger.servers().map(|row| row.entry.id);
        let full: Vec<_> = ids
            .filter(|&id| self.level(id) >= Level::High && self.available(id).is_some())
            .collect();
        for server in full {
            for _ in 0..MOVES_MAX {
                let Some((set, to)) = self.next_move(now, server) else { break };
                self.place(set, server, to);
            }
        }
    }

    /// The next key set that `from` should give away, and its receiver.
    fn next_move(&self, now: Time, from: ServerId) -> Option<(KeySet, ServerId)> {
        let (member, space) = (self.available(from)?, self.space(from)?);
        let held = self.members_of(member);
        let shares = self.shares(now);
        let guess = space.used / (held.len().max(1) as u64);
        let footprint = |set| shares.footprints().known(set).unwrap_or(guess);
        let (mut pending, mut own): (Vec<_>, Vec<_>) =
            held.into_iter().partition(|&set| !self.is_placed(set, from));
        pending.extend(self.given(now, from, space));
        let left = space.used.saturating_sub(total(pending.iter().copied().map(footprint)));
        let level = self.settings.thresholds.level(left, space.capacity, Level::High);
        if pending.len() >= MOVES_MAX || level < Level::High {
            return None;
        }
        let is_primary =
            |set: &KeySet| self.ledger.configuration(*set).is_some_and(|it| it.primary == member);
        // Sizes within a factor of two count as equal, so that a secondary goes before a primary.
        own.sort_by_key(|set| (Reverse(footprint(*set).checked_ilog2()), is_primary(set), *set));
        let mut receivers: Vec<&Share> = shares.all().iter().collect();
        receivers.sort_by_cached_key(|it| (self.load(it.server), it.server));
        [Level::Soft, Level::High].into_iter().find_map(|below| {
            own.iter().find_map(|&set| {
                let others = self.others_in(set, from);
                let fitting = receivers.iter().filter(|it| shares.fits(it, set, below));
                let mut new = fitting.map(|it| it.server).filter(|&to| self.is_new(set, to));
                let first = new.clone().next();
                let to = new.find(|&to| !self.shares_zone(to, &others)).or(first);
                to.filter(|_| self.may_move(now, set)).map(|to| (set, to))
            })
        })
    }

    /// Gives up moves whose receiver has become full or stays away: the place goes back to a member
    /// that still holds the set.
    fn take_back(&mut self, now: Time) {
        let misses = |row: &tandem_protocol::records::SetRow| {
            let configuration = row.configuration.as_ref()?;
            let names = |it: &ServerId| configuration.members().any(|member| member.server == *it);
            let gone = |it: ServerId| {
                self.level(it) >= Level::Hard
                    || self.away_for(now, it) >= self.settings.replace_after
            };
            let receiver = row.target.iter().copied().find(|it| !names(it) && gone(*it))?;
            let stays = |it: &Member| {
                !row.target.contains(&it.server)
                    && self.may_hold(it.server)
                    && self.available(it.server) == Some(*it)
            };
            let member = configuration.members().find(stays)?;
            Some((row.set, receiver, member.server))
        };
        let found: Vec<_> = self.rows_due().filter_map(misses).collect();
        for (set, receiver, member) in found {
            self.place(set, receiver, member);
        }
    }

    /// Gives the place of `from` in the target of `set` to `to`.
    pub(super) fn place(&mut self, set: KeySet, from: ServerId, to: ServerId) {
        let Some(row) = self.ledger.set_mut(set) else { return };
        for place in row.target.iter_mut().filter(|place| **place == from) {
            *place = to;
        }
        self.note(MetaNote::Moving { set, from, to });
    }

    /// Whether all copies of `set` are there, and nothing else is under way in it.
    pub(super) fn may_move(&self, now: Time, set: KeySet) -> bool {
        let row = self.ledger.set(set);
        row.is_some_and(|row| row.state == SetState::Available)
            && self.is_open(now, set)
            && self.is_redundant(set)
            && !self.is_copying(set)
            && !self.watches[usize::from(set.0)].round.resigned
    }

    /// Whether `server` neither holds `set` nor should.
    fn is_new(&self, set: KeySet, server: ServerId) -> bool {
        let configuration = self.ledger.configuration(set);
        !self.is_placed(set, server)
            && configuration.is_some_and(|it| it.members().all(|it| it.server != server))
    }

    pub(super) fn space(&self, server: ServerId) -> Option<Space> {
        self.server_health.get(&server)?.space
    }

    fn is_placed(&self, set: KeySet, server: ServerId) -> bool {
        self.ledger.set(set).is_some_and(|row| row.target.contains(&server))
    }

    /// Key sets that name `member`.
    fn members_of(&self, member: Member) -> Vec<KeySet> {
        let named = |row: &&tandem_protocol::records::SetRow| {
            row.configuration.as_ref().is_some_and(|it| it.contains(member))
        };
        self.ledger.sets().filter(named).map(|row| row.set).collect()
    }

    /// The key sets that `server` gave away lately whose space is not free yet, as far as it
    /// reported.
    fn given(&self, now: Time, server: ServerId, space: Space) -> impl Iterator<Item = KeySet> {
        let given = self.server_health.get(&server).into_iter().flat_map(|it| &it.moved.given);
        given.filter_map(move |&(at, set, used)| {
            (now.since(at) < RETURN_WAIT && space.used >= used).then_some(set)
        })
    }

    /// Notes that `server` was removed from a key set that it gave away.
    pub(super) fn note_given(&mut self, now: Time, server: ServerId, set: KeySet) {
        let Some(health) = self.server_health.change(&server) else { return };
        let Some(space) = health.space else { return };
        let given = &mut health.moved.given;
        given.retain(|&(at, ..)| now.since(at) < RETURN_WAIT);
        given.push((now, set, space.used));
    }

    /// Whether `server` was nearly full lately.
    pub(super) fn was_full(&self, now: Time, server: ServerId) -> bool {
        let full_at = self.server_health.get(&server).and_then(|health| health.full_at);
        full_at.is_some_and(|at| now.since(at) < EVEN_WAIT)
    }

    /// The key sets that `server` became a member of and may not have measured yet.
    pub(super) fn taken(&self, now: Time, server: ServerId) -> impl Iterator<Item = KeySet> {
        let taken = self.server_health.get(&server).into_iter().flat_map(|it| &it.moved.taken);
        taken.filter_map(move |&(at, set)| (now.since(at) < ARRIVAL_WAIT).then_some(set))
    }

    /// Notes that `server` became a member of a key set.
    pub(super) fn note_taken(&mut self, now: Time, server: ServerId, set: KeySet) {
        let Some(health) = self.server_health.change(&server) else { return };
        if health.space.is_some() {
            let taken = &mut health.moved.taken;
            taken.retain(|&(at, _)| now.since(at) < ARRIVAL_WAIT);
            taken.push((now, set));
        }
    }

    /// Whether a secondary of `set` is a surplus copy: all servers that should hold the set do, are
    /// up and are not leaving.
    pub(super) fn is_superfluous(&self, now: Time, set: KeySet, member: Member) -> bool {
        let Some(configuration) = self.ledger.configuration(set) else { return false };
        let stays =
            |it: Member| !self.is_placed(set, it.server) || self.available(it.server) == Some(it);
        configuration.secondaries.contains(&member)
            && !self.is_placed(set, member.server)
            && self.is_redundant(set)
            && self.is_open(now, set)
            && configuration.members().all(stays)
    }

    /// Whether a server may drop what it holds of `set`: all copies are elsewhere, and this one is
    /// not needed and cannot become so.
    fn is_foreign(&self, set: KeySet, server: ServerId) -> bool {
        let Some(row) = self.ledger.set(set) else { return false };
        let ordered = self.watches[usize::from(set.0)].round.copy;
        row.state == SetState::Available
            && self.is_new(set, server)
            && row.ex_member.is_none_or(|(member, _)| member.server != server)
            && ordered.is_none_or(|order| order.to.server != server)
            && self.is_redundant(set)
    }

    /// Tells servers which key sets belong elsewhere: secondaries until they are removed, others
    /// once.
    pub(super) fn tell_unplaced(&mut self, now: Time, asks: &mut Asks) {
        let ids = self.ledger.servers().map(|row| row.entry.id);
        let up: Vec<_> = ids.filter_map(|id| self.available(id)).collect();
        let newcomers = std::mem::take(&mut self.agenda.newcomers);
        let newcomers: Vec<_> = newcomers.into_iter().filter_map(|id| self.available(id)).collect();
        for set in self.agenda.sets() {
            let place = usize::from(set.0);
            if !self.is_redundant(set) {
                self.watches[place].round.all_told = None;
                continue;
            }
            // With many servers and key sets, all pairs of them would take most of a pass.
            let target = self.ledger.set(set).map(|row| &row.target);
            let is_told =
                self.watches[place].round.all_told.as_ref() == target && self.is_in_place(set);
            if is_told && newcomers.is_empty() {
                continue;
            }
            let target = target.cloned();
            let mut all_told = true;
            for &member in if is_told { &newcomers } else { &up } {
                if let Some((link, epoch)) = self.untold(now, set, member) {
                    asks.unplaced.entry(link).or_default().push((set, epoch));
                    let health = self.server_health.change(&member.server);
                    let moved = &mut health.expect("an available server was heard").moved;
                    moved.told.insert(set, (link, epoch, now));
                }
                all_told &= self.is_placed(set, member.server) || self.is_told(set, member);
            }
            self.watches[place].round.all_told = target.filter(|_| all_told);
        }
    }

    /// Whether all members of `set` are in its target.
    fn is_in_place(&self, set: KeySet) -> bool {
        let Some(row) = self.ledger.set(set) else { return true };
        let mut members = row.configuration.iter().flat_map(|it| it.members());
        members.all(|it| row.target.contains(&it.server))
    }

    /// Whether `member` was told in this epoch, on its link, that `set` belongs elsewhere.
    fn is_told(&self, set: KeySet, member: Member) -> bool {
        let epoch = self.ledger.configuration(set).map(|it| it.epoch);
        let told = self.server_health.get(&member.server).and_then(|it| it.moved.told.get(&set));
        told.is_some_and(|&(link, at, _)| {
            Some(at) == epoch && self.link_to(member, set) == Some(link)
        })
    }

    /// The link and the epoch for telling `member` that `set` belongs elsewhere, if that is due.
    fn untold(&self, now: Time, set: KeySet, member: Member) -> Option<(LinkId, Epoch)> {
        if self.is_placed(set, member.server) {
            return None;
        }
        let epoch = self.ledger.configuration(set)?.epoch;
        let link = self.link_to(member, set)?;
        let told = self.server_health.get(&member.server)?.moved.told.get(&set);
        let last = told.filter(|it| (it.0, it.1) == (link, epoch)).map(|it| it.2);
        let due = match last {
            None => self.is_foreign(set, member.server) || self.is_superfluous(now, set, member),
            Some(at) => {
                now.since(at) >= self.settings.timing.retry && self.is_superfluous(now, set, member)
            }
        };
        due.then_some((link, epoch))
    }

    /// A secondary asks to be removed from key sets. Every pass checks whether that is possible.
    pub(super) fn on_depart(&mut self, member: Member, sets: &[(KeySet, Epoch)]) -> bool {
        let mut taken = false;
        for &(set, epoch) in sets {
            let Some(configuration) = self.ledger.configuration(set) else { continue };
            if configuration.epoch == epoch && configuration.secondaries.contains(&member) {
                self.watches[usize::from(set.0)].round.departing.insert(member);
                self.agenda.add(set);
                taken = true;
            }
        }
        taken
    }
}
