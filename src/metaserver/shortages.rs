//! Shortages: which copies are missing, why, and what happens next.

use std::collections::BTreeMap;

use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, Next, Shortage};
use tandem_protocol::records::SetRow;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, ServerId};
use tandem_protocol::view::SetState;

use super::MetaServer;
use super::liveness::ServerHealth;

impl MetaServer {
    pub(super) fn shortages(&self, now: Time) -> Vec<Shortage> {
        let mut found: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for row in self.ledger.sets() {
            if !matches!(row.state, SetState::Available | SetState::Unavailable) {
                continue;
            }
            for &server in row.target.iter().filter(|&&it| self.lacks(row, it)) {
                found.entry((server, self.next(now, row, server))).or_default().push(row.set);
            }
        }
        let shortage = |((server, next), sets)| Shortage { server, sets, next };
        found.into_iter().map(shortage).collect()
    }

    /// Whether the copy of a set that `server` should hold is missing or down.
    fn lacks(&self, row: &SetRow, server: ServerId) -> bool {
        let mut members = row.configuration.iter().flat_map(|it| it.members());
        !members.any(|it| it.server == server && self.is_up(it))
    }

    fn next(&self, now: Time, row: &SetRow, server: ServerId) -> Next {
        if !self.has_member_up(row) {
            Next::Waited
        } else if self.available(server).is_some() {
            Next::Copied
        } else if self.is_replaced(now, server) {
            Next::NoRoom
        } else {
            let (all, away) = (self.settings.replace_after, self.away_for(now, server));
            Next::Replaced { within: Span(all.0.saturating_sub(away.0)) }
        }
    }

    /// An administrator wants so many copies of each key set. Asked again it tells how many key
    /// sets are left to change.
    pub(super) fn set_copies(&mut self, copies: u16) -> ClusterAnswer {
        let listed = self.settings.servers.iter();
        let servers = listed.filter(|(id, _)| self.may_be_used(*id)).count();
        let (servers, floor) =
            (u16::try_from(servers).unwrap_or(u16::MAX), self.settings.min_write_copies);
        if self.settings.everywhere {
            return ClusterAnswer::Refused(ClusterRefusal::Everywhere);
        }
        if copies > servers {
            return ClusterAnswer::Refused(ClusterRefusal::TooFewServers { servers });
        }
        if copies < floor.max(1) {
            return ClusterAnswer::Refused(ClusterRefusal::BelowFloor { floor: floor.max(1) });
        }
        if self.ledger.cluster().copies != copies {
            self.ledger.cluster_mut().copies = copies;
        }
        let is_as_wished = |row: &&SetRow| {
            let members = row.configuration.as_ref().map(|it| it.copies());
            row.target.len() == usize::from(copies) && members == Some(usize::from(copies))
        };
        let left = self.ledger.sets().filter(|row| !is_as_wished(row)).count();
        ClusterAnswer::Moving { left: u16::try_from(left).unwrap_or(u16::MAX) }
    }

    /// An administrator wants `server` to hold nothing, or takes that back. Asked again it tells
    /// how many key sets are left.
    pub(super) fn drain(&mut self, server: ServerId, drained: bool) -> ClusterAnswer {
        if !self.is_listed(server) {
            return ClusterAnswer::Refused(ClusterRefusal::UnknownServer(server));
        }
        if drained && !self.others_suffice(server) {
            return ClusterAnswer::Refused(ClusterRefusal::Needed(server));
        }
        self.ledger.drain(server, drained);
        let left = u16::try_from(self.load(server)).unwrap_or(u16::MAX);
        ClusterAnswer::Moving { left }
    }

    /// Whether all copies have a server without this one.
    pub(super) fn others_suffice(&self, server: ServerId) -> bool {
        let others = self.settings.servers.iter().filter(|(id, _)| *id != server);
        let needed = match self.settings.everywhere {
            true => self.settings.min_write_copies.max(1),
            false => self.ledger.cluster().copies,
        };
        others.filter(|(id, _)| self.may_be_used(*id)).count() >= usize::from(needed)
    }

    /// An administrator wants `server` to be the primary of `set`. Asked again it tells whether
    /// that is left to do.
    pub(super) fn choose_primary(&mut self, set: KeySet, server: ServerId) -> ClusterAnswer {
        let target = self.ledger.set(set).map(|row| row.target.as_slice()).unwrap_or_default();
        let Some(place) = target.iter().position(|&it| it == server) else {
            return ClusterAnswer::Refused(ClusterRefusal::NoCopy { set, server });
        };
        if place > 0
            && let Some(row) = self.ledger.set_mut(set)
        {
            row.target.swap(0, place);
        }
        self.led_by_choice.insert(set);
        let leads = self.ledger.configuration(set).is_some_and(|it| it.primary.server == server);
        ClusterAnswer::Moving { left: u16::from(!leads) }
    }

    /// An administrator wants others to take the places of `server` now.
    pub(super) fn replace(&mut self, now: Time, server: ServerId) -> ClusterAnswer {
        let is_placed = self.ledger.sets().any(|row| row.target.contains(&server));
        if self.available(server).is_some() || !is_placed {
            return ClusterAnswer::Refused(ClusterRefusal::NotAway(server));
        }
        self.server_health.entry_or(server, || ServerHealth::since(now)).replaced = true;
        ClusterAnswer::Replaced
    }
}
