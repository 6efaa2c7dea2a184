//! The connection pool. All sessions of a client share `connections` links to each worker.
//!
//! A session is pinned to one link number, so a broken link affects only its own sessions. View
//! queries and cluster requests use the first link.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use tandem_protocol::types::{KeySet, LinkId, Member, Revision, WorkerId};

use super::transport::{Endpoint, Transport};

/// Identifies a session within its client. The slot of a closed session is reused.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub(crate) struct SessionSlot(pub(crate) u32);

impl SessionSlot {
    /// Which of the `connections` links to each worker the session uses.
    pub(crate) fn link_number(self, connections: u32) -> u32 {
        self.0 % connections
    }
}

/// A session that uses a link to a worker, or waits for one.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct LinkedSession {
    pub(crate) slot: SessionSlot,
    pub(crate) peer: Member,
    pub(crate) worker: WorkerId,
}

/// Distinguishes the links to one worker.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct WorkerLinkIndex(u32);

impl WorkerLinkIndex {
    const FIRST: WorkerLinkIndex = WorkerLinkIndex(0);
}

/// A link that is connecting or established.
#[derive(Debug)]
struct PooledLink {
    address: SocketAddr,
    number: WorkerLinkIndex,
    state: PooledLinkState,
    users: Vec<LinkedSession>,
}

#[derive(Debug)]
enum PooledLinkState {
    /// A dial accepts any incarnation, because a link to a restarted server is useful too.
    Dialling,
    Up {
        peer: Option<Member>,
        bases: Vec<(KeySet, Revision)>,
    },
}

/// The state of a requested link.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum LinkStatus {
    Dialling(LinkId),
    Up(LinkId),
}

/// All links of a client.
#[derive(Debug)]
pub(crate) struct LinkPool {
    /// The number of links to each worker.
    connections: u32,
    links: BTreeMap<LinkId, PooledLink>,
    link_last: u64,
}

impl LinkPool {
    /// An empty pool with at most `connections` links to each worker. `connections` must not be 0.
    pub(crate) fn new(connections: u16) -> LinkPool {
        assert!(connections > 0, "a client's options are checked when it starts");
        LinkPool { connections: connections.into(), links: BTreeMap::new(), link_last: 0 }
    }

    /// Returns the session's link to the worker at `endpoint`, dialling if necessary, and registers
    /// the session as a user of that link.
    pub(crate) fn connect(
        &mut self,
        transport: &mut impl Transport,
        endpoint: &Endpoint,
        user: LinkedSession,
    ) -> LinkStatus {
        let number = WorkerLinkIndex(user.slot.link_number(self.connections));
        let status = self.find(transport, endpoint, Some(user.peer), number);
        let (LinkStatus::Dialling(link) | LinkStatus::Up(link)) = status;
        self.add_user(link, user);
        status
    }

    /// Whether a link has reached a later incarnation of `peer`, so that dialling `peer` is futile.
    pub(crate) fn is_superseded(&self, peer: Member) -> bool {
        let is_later = |it: Member| it.server == peer.server && it.incarnation > peer.incarnation;
        self.links.values().any(|it| match it.state {
            PooledLinkState::Up { peer: reached, .. } => reached.is_some_and(is_later),
            PooledLinkState::Dialling => false,
        })
    }

    pub(crate) fn is_dialling(&self) -> bool {
        self.links.values().any(|it| matches!(it.state, PooledLinkState::Dialling))
    }

    /// Returns a link to any incarnation at `endpoint`, dialling if necessary.
    pub(crate) fn connect_any(
        &mut self,
        transport: &mut impl Transport,
        endpoint: &Endpoint,
    ) -> LinkStatus {
        self.find(transport, endpoint, None, WorkerLinkIndex::FIRST)
    }

    /// Returns a link to `peer` or a later incarnation, dialling if necessary.
    pub(crate) fn connect_since(
        &mut self,
        transport: &mut impl Transport,
        endpoint: &Endpoint,
        peer: Member,
    ) -> LinkStatus {
        let peer = Some(peer).filter(|it| !self.is_superseded(*it));
        self.find(transport, endpoint, peer, WorkerLinkIndex::FIRST)
    }

    fn find(
        &mut self,
        transport: &mut impl Transport,
        endpoint: &Endpoint,
        peer: Option<Member>,
        number: WorkerLinkIndex,
    ) -> LinkStatus {
        let fits = |link: &PooledLink| {
            let reaches = match &link.state {
                PooledLinkState::Dialling => true,
                PooledLinkState::Up { peer: reached, .. } => peer.is_none() || *reached == peer,
            };
            reaches && link.address == endpoint.address && link.number == number
        };
        // The newest link is the most likely to work.
        if let Some((&id, link)) = self.links.iter().rev().find(|(_, link)| fits(link)) {
            return match link.state {
                PooledLinkState::Dialling => LinkStatus::Dialling(id),
                PooledLinkState::Up { .. } => LinkStatus::Up(id),
            };
        }
        self.link_last += 1;
        let id = LinkId(self.link_last);
        let (address, users) = (endpoint.address, Vec::new());
        let link = PooledLink { address, number, state: PooledLinkState::Dialling, users };
        self.links.insert(id, link);
        transport.dial(id, endpoint, peer);
        LinkStatus::Dialling(id)
    }

    fn add_user(&mut self, link: LinkId, user: LinkedSession) {
        if let Some(link) = self.links.get_mut(&link)
            && !link.users.contains(&user)
        {
            link.users.push(user);
        }
    }

    pub(crate) fn is_up(&self, link: LinkId) -> bool {
        self.links.get(&link).is_some_and(|it| matches!(it.state, PooledLinkState::Up { .. }))
    }

    /// Whether a link that is up leads to the metaserver.
    pub(crate) fn is_metaserver(&self, link: LinkId, metaserver: &Endpoint) -> bool {
        self.links.get(&link).is_some_and(|it| it.address == metaserver.address)
    }

    /// The link that `connect_any` would return without dialling.
    pub(crate) fn any_link(&self, endpoint: &Endpoint) -> Option<LinkId> {
        let fits =
            |it: &PooledLink| it.address == endpoint.address && it.number == WorkerLinkIndex::FIRST;
        self.links.iter().rev().find(|(_, it)| fits(it)).map(|(&id, _)| id)
    }

    /// The key set revisions from the handshake of an established link.
    pub(crate) fn bases(&self, link: LinkId) -> Vec<(KeySet, Revision)> {
        match self.links.get(&link).map(|it| &it.state) {
            Some(PooledLinkState::Up { bases, .. }) => bases.clone(),
            Some(PooledLinkState::Dialling) | None => Vec::new(),
        }
    }

    /// Marks a link as established with `peer`. Returns the users that wanted this incarnation, and
    /// the users that wanted another incarnation.
    pub(crate) fn up(
        &mut self,
        link: LinkId,
        peer: Option<Member>,
        bases: Vec<(KeySet, Revision)>,
    ) -> (Vec<LinkedSession>, Vec<LinkedSession>) {
        let Some(link) = self.links.get_mut(&link) else { return Default::default() };
        link.state = PooledLinkState::Up { peer, bases };
        let others = link.users.extract_if(.., |user| Some(user.peer) != peer).collect();
        (link.users.clone(), others)
    }

    /// Removes a link. Returns whether it had been established, and its users.
    pub(crate) fn down(&mut self, link: LinkId) -> (bool, Vec<LinkedSession>) {
        match self.links.remove(&link) {
            Some(link) => (matches!(link.state, PooledLinkState::Up { .. }), link.users),
            None => (false, Vec::new()),
        }
    }

    /// Removes a closed session from all links.
    pub(crate) fn forget(&mut self, slot: SessionSlot) {
        for link in self.links.values_mut() {
            link.users.retain(|user| user.slot != slot);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    //! Goal: a dial that reaches a restarted server yields a usable link.
    //! Method: a transport that only counts calls.

    use tandem_protocol::types::{Incarnation, ServerId};

    use super::*;
    use crate::{MetaRequest, Request};

    /// Counts dials and cluster requests.
    #[derive(Default)]
    pub struct CountingTransport {
        pub dials: u32,
        pub requests: u32,
    }

    impl Transport for CountingTransport {
        fn dial(&mut self, _: LinkId, _: &Endpoint, _: Option<Member>) {
            self.dials += 1;
        }

        fn send(&mut self, _: LinkId, _: u64, _: &Request) {}

        fn ask(&mut self, _: LinkId, _: u64, _: &MetaRequest) {
            self.requests += 1;
        }

        async fn shutdown(&mut self) {}
    }

    #[test]
    fn a_link_serves_whichever_incarnation_responded() {
        let (mut pool, mut transport) = (LinkPool::new(1), CountingTransport::default());
        let endpoint = Endpoint::server("demo", ServerId(1), ([127, 0, 0, 1], 4702).into());
        let user = |incarnation| {
            let peer = Member { server: ServerId(1), incarnation: Incarnation(incarnation) };
            LinkedSession { slot: SessionSlot(0), peer, worker: WorkerId(0) }
        };
        let (old, new) = (user(1), user(2));
        let LinkStatus::Dialling(link) = pool.connect(&mut transport, &endpoint, old) else {
            panic!("the pool was empty");
        };
        assert_eq!(pool.up(link, Some(new.peer), Vec::new()), (vec![], vec![old]));
        assert_eq!(pool.connect(&mut transport, &endpoint, new), LinkStatus::Up(link));
        assert_eq!(transport.dials, 1);
        assert!(pool.is_superseded(old.peer) && !pool.is_superseded(new.peer));
        assert!(matches!(pool.connect(&mut transport, &endpoint, old), LinkStatus::Dialling(_)));
        assert_eq!(pool.down(link), (true, vec![new]));
    }
}
