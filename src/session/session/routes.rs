//! A session's routing table: the view, and the state of the dials to workers.
//!
//! The route of each key set is cached. Every change of the view or of a dial passes through this
//! module, and invalidates the cache.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::net::SocketAddr;
use std::rc::Rc;

use tandem_protocol::placement::Partitioner;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Configuration, KeySet, LinkId, Member, WorkerId};
use tandem_protocol::view::{SetEntry, SetState, View, ViewUpdate};

/// The state of the session's connection to one worker.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub(super) enum DialState {
    /// `failures` consecutive dials have failed before this one.
    Dialling {
        failures: u32,
    },
    Up {
        link: LinkId,
    },
    /// The next dial starts no earlier than `until`.
    Failed {
        until: Time,
        failures: u32,
    },
}

/// The worker that serves a key set on one server, according to the view.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct WorkerAddress {
    pub(super) peer: Member,
    pub(super) worker: WorkerId,
    pub(super) address: SocketAddr,
}

/// A replica, and an established link to its worker.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Route {
    pub(super) peer: Member,
    pub(super) link: LinkId,
}

/// The view and the dials of a session.
#[derive(Clone, Debug, Default)]
pub(super) struct RoutingTable {
    /// Shared by all sessions of a client that have the same view.
    view: Rc<View>,
    dials: BTreeMap<(Member, WorkerId), DialState>,
    /// The routes that were looked up since the view or a dial last changed.
    cache: RouteCache,
}

/// Caches the route to each key set's primary. Routes are interned, so a key set takes two bytes,
/// and the tables of many sessions fit in the CPU cache.
#[derive(Clone, Debug, Default)]
struct RouteCache {
    /// Indexed by key set: the index of its route plus one, or 0 if it is not cached.
    by_set: Vec<u16>,
    routes: Vec<Route>,
}

impl RouteCache {
    #[inline]
    fn get(&self, set: KeySet) -> Option<Route> {
        let position = usize::from(*self.by_set.get(usize::from(set.0))?).checked_sub(1)?;
        Some(self.routes[position])
    }

    fn insert(&mut self, set: KeySet, route: Route) {
        let index = usize::from(set.0);
        if self.by_set.len() <= index {
            self.by_set.resize(index + 1, 0);
        }
        let known = self.routes.iter().position(|it| *it == route);
        let position = known.unwrap_or_else(|| {
            self.routes.push(route);
            self.routes.len() - 1
        });
        // There are at most as many routes as key sets.
        self.by_set[index] = u16::try_from(position + 1).unwrap_or_default();
    }

    fn clear(&mut self) {
        self.by_set.clear();
        self.routes.clear();
    }
}

impl RoutingTable {
    pub(super) fn view(&self) -> &View {
        &self.view
    }

    /// The mapping of keys to key sets. Its count is 0 before the first view, and constant
    /// afterwards.
    #[inline]
    pub(super) fn spread(&self) -> Partitioner {
        self.view.spread()
    }

    /// Returns the route to a key set's primary, if the link is up.
    #[inline]
    pub(super) fn route(&mut self, set: KeySet) -> Option<Route> {
        self.cache.get(set).or_else(|| self.look_up(set))
    }

    fn look_up(&mut self, set: KeySet) -> Option<Route> {
        let WorkerAddress { peer, worker, .. } = self.target(set)?;
        let Some(DialState::Up { link }) = self.dial(peer, worker) else { return None };
        self.cache.insert(set, Route { peer, link });
        Some(Route { peer, link })
    }

    /// Returns the primary's worker for a key set, or `None` if the primary or its address is
    /// unknown.
    pub(super) fn target(&self, set: KeySet) -> Option<WorkerAddress> {
        self.target_at(self.view.configuration(set)?.primary, set)
    }

    /// Chooses a replica's worker for a follower read. `offset` spreads sessions over the replicas.
    pub(super) fn follower_read_target(&self, set: KeySet, offset: u64) -> Option<WorkerAddress> {
        let members: Vec<Member> = self.view.configuration(set)?.members().collect();
        let offset = offset.wrapping_add(u64::from(set.0)) % members.len().max(1) as u64;
        self.target_at(*members.get(offset as usize)?, set)
    }

    fn target_at(&self, peer: Member, set: KeySet) -> Option<WorkerAddress> {
        let server = self.view.server(peer.server)?;
        if server.incarnation != peer.incarnation || self.view.is_dead(peer) {
            return None;
        }
        let (worker, address) = server.address(set)?;
        Some(WorkerAddress { peer, worker, address })
    }

    pub(super) fn dial(&self, peer: Member, worker: WorkerId) -> Option<DialState> {
        self.dials.get(&(peer, worker)).copied()
    }

    pub(super) fn set_dial(&mut self, peer: Member, worker: WorkerId, dial: DialState) {
        self.cache.clear();
        self.dials.insert((peer, worker), dial);
    }

    /// The worker to which `link` leads.
    pub(super) fn dialled_by(&self, link: LinkId) -> Option<(Member, WorkerId)> {
        let up = self.dials.iter().find(|(_, dial)| **dial == DialState::Up { link });
        up.map(|(&worker, _)| worker)
    }

    /// Whether `view` equals the current view.
    pub(super) fn knows(&self, view: &Rc<View>) -> bool {
        self.view == *view
    }

    /// Merges a view, and returns whether it was newer.
    pub(super) fn learn(&mut self, view: Rc<View>) -> bool {
        self.cache.clear();
        let changed = if self.view.sets.is_empty() {
            self.view = view;
            !self.view.sets.is_empty()
        } else {
            let version = self.view.version;
            if view.covers(&self.view) {
                self.view = view;
            } else {
                Rc::make_mut(&mut self.view).merge(&view.as_update());
            }
            self.view.version > version
        };
        if changed {
            let view = &self.view;
            self.dials.retain(|(peer, _), dial| match dial {
                DialState::Up { .. } | DialState::Dialling { .. } => true,
                DialState::Failed { .. } => !view.is_dead(*peer),
            });
        }
        changed
    }

    /// Merges a configuration from a refusal, and returns whether it was newer.
    pub(super) fn learn_configuration(
        &mut self,
        set: KeySet,
        configuration: &Configuration,
    ) -> bool {
        let known = self.view.configuration(set).map(|it| it.epoch);
        if Some(configuration.epoch) <= known {
            return false;
        }
        self.cache.clear();
        let configuration = Some(configuration.clone());
        let entry = SetEntry { set, configuration, state: SetState::Available };
        // Keep the version, because the rest of the view has not been updated.
        let version = self.view.version;
        let update = ViewUpdate { version, sets: vec![entry], ..ViewUpdate::default() };
        Rc::make_mut(&mut self.view).merge(&update);
        true
    }
}

/// Equality ignores the cache.
impl PartialEq for RoutingTable {
    fn eq(&self, other: &RoutingTable) -> bool {
        self.view == other.view && self.dials == other.dials
    }
}

impl Eq for RoutingTable {}

impl Hash for RoutingTable {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.view.hash(state);
        self.dials.hash(state);
    }
}
