//! The links of a client. All its sessions share them: to each incarnation of a worker, there are
//! as many as the options say.
//!
//! A session always uses the link of the same number, so that a link that breaks disturbs only its
//! own sessions. Questions for the view and to the metaserver use the first link.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use tandem_protocol::types::{KeySet, LinkId, Member, Revision, WorkerId};

use super::transport::{Endpoint, Transport};

/// Names a session within its client; never reused.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub(crate) struct SessionSlot(pub(crate) u32);

impl SessionSlot {
    /// Which of so many links to each worker the session uses.
    pub(crate) fn link_number(self, connections: u32) -> u32 {
        self.0 % connections
    }
}

/// A session that needs a link to a worker.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Asker {
    pub(crate) slot: SessionSlot,
    pub(crate) peer: Member,
    pub(crate) worker: WorkerId,
}

/// Tells the links to one worker apart.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct LinkNumber(u32);

impl LinkNumber {
    const FIRST: LinkNumber = LinkNumber(0);
}

/// A link that was dialled and is not down yet.
#[derive(Debug)]
struct PooledLink {
    address: SocketAddr,
    number: LinkNumber,
    state: State,
    /// Sessions that use it, or wait for it.
    askers: Vec<Asker>,
}

#[derive(Debug)]
enum State {
    /// Any incarnation may answer: a link to a server that was started again is useful, too.
    Dialling,
    Up {
        peer: Option<Member>,
        bases: Vec<(KeySet, Revision)>,
    },
}

/// The state of a requested link.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Wish {
    Dialling(LinkId),
    Up(LinkId),
}

/// All links of a client.
#[derive(Debug)]
pub(crate) struct Pool {
    /// The number of links to each worker.
    connections: u32,
    links: BTreeMap<LinkId, PooledLink>,
    link_last: u64,
}

impl Pool {
    /// An empty pool, for at most `connections` links to each worker. `connections` is not 0.
    pub(crate) fn new(connections: u16) -> Pool {
        assert!(connections > 0, "a client's options are checked when it starts");
        Pool { connections: connections.into(), links: BTreeMap::new(), link_last: 0 }
    }

    /// The session's link to the worker at `endpoint`, dialled if there is none. The pool records
    /// that the session uses the link, or waits for it.
    pub(crate) fn want(
        &mut self,
        transport: &mut impl Transport,
        endpoint: &Endpoint,
        asker: Asker,
    ) -> Wish {
        let number = LinkNumber(asker.slot.link_number(self.connections));
        let wish = self.find(transport, endpoint, Some(asker.peer), number);
        let (Wish::Dialling(link) | Wish::Up(link)) = wish;
        self.share(link, asker);
        wish
    }

    /// Whether a link has reached a later process of this server. A dial would only find it again.
    pub(crate) fn is_superseded(&self, peer: Member) -> bool {
        let is_later = |it: Member| it.server == peer.server && it.incarnation > peer.incarnation;
        self.links.values().any(|it| match it.state {
            State::Up { peer: reached, .. } => reached.is_some_and(is_later),
            State::Dialling => false,
        })
    }

    pub(crate) fn is_dialling(&self) -> bool {
        self.links.values().any(|it| matches!(it.state, State::Dialling))
    }

    /// A link to whichever incarnation is at `endpoint`, dialled if there is none.
    pub(crate) fn want_any(&mut self, transport: &mut impl Transport, endpoint: &Endpoint) -> Wish {
        self.find(transport, endpoint, None, LinkNumber::FIRST)
    }

    /// A link to `peer` or a later incarnation, dialled if there is none.
    pub(crate) fn want_since(
        &mut self,
        transport: &mut impl Transport,
        endpoint: &Endpoint,
        peer: Member,
    ) -> Wish {
        let peer = Some(peer).filter(|it| !self.is_superseded(*it));
        self.find(transport, endpoint, peer, LinkNumber::FIRST)
    }

    fn find(
        &mut self,
        transport: &mut impl Transport,
        endpoint: &Endpoint,
        peer: Option<Member>,
        number: LinkNumber,
    ) -> Wish {
        let fits = |link: &PooledLink| {
            let reaches = match &link.state {
                State::Dialling => true,
                State::Up { peer: reached, .. } => peer.is_none() || *reached == peer,
            };
            reaches && link.address == endpoint.address && link.number == number
        };
        // The newest link is the most likely to work.
        if let Some((&id, link)) = self.links.iter().rev().find(|(_, link)| fits(link)) {
            return match link.state {
                State::Dialling => Wish::Dialling(id),
                State::Up { .. } => Wish::Up(id),
            };
        }
        self.link_last += 1;
        let id = LinkId(self.link_last);
        let (address, askers) = (endpoint.address, Vec::new());
        let link = PooledLink { address, number, state: State::Dialling, askers };
        self.links.insert(id, link);
        transport.dial(id, endpoint, peer);
        Wish::Dialling(id)
    }

    fn share(&mut self, link: LinkId, asker: Asker) {
        if let Some(link) = self.links.get_mut(&link)
            && !link.askers.contains(&asker)
        {
            link.askers.push(asker);
        }
    }

    pub(crate) fn is_up(&self, link: LinkId) -> bool {
        self.links.get(&link).is_some_and(|it| matches!(it.state, State::Up { .. }))
    }

    /// Whether a link that is up leads to the metaserver.
    pub(crate) fn is_metaserver(&self, link: LinkId, metaserver: &Endpoint) -> bool {
        self.links.get(&link).is_some_and(|it| it.address == metaserver.address)
    }

    /// The link that `want_any` finds without a dial.
    pub(crate) fn any_link(&self, endpoint: &Endpoint) -> Option<LinkId> {
        let fits =
            |it: &PooledLink| it.address == endpoint.address && it.number == LinkNumber::FIRST;
        self.links.iter().rev().find(|(_, it)| fits(it)).map(|(&id, _)| id)
    }

    /// The bases that came with a link that is up.
    pub(crate) fn bases(&self, link: LinkId) -> Vec<(KeySet, Revision)> {
        match self.links.get(&link).map(|it| &it.state) {
            Some(State::Up { bases, .. }) => bases.clone(),
            Some(State::Dialling) | None => Vec::new(),
        }
    }

    /// Handles a dial that has reached `peer`. Returns the sessions that waited for this
    /// incarnation, and those that want another one.
    pub(crate) fn up(
        &mut self,
        link: LinkId,
        peer: Option<Member>,
        bases: Vec<(KeySet, Revision)>,
    ) -> (Vec<Asker>, Vec<Asker>) {
        let Some(link) = self.links.get_mut(&link) else { return Default::default() };
        link.state = State::Up { peer, bases };
        let others = link.askers.extract_if(.., |asker| Some(asker.peer) != peer).collect();
        (link.askers.clone(), others)
    }

    /// Removes a link. Returns whether it ever was up, and the sessions that used it or waited for
    /// it.
    pub(crate) fn down(&mut self, link: LinkId) -> (bool, Vec<Asker>) {
        match self.links.remove(&link) {
            Some(link) => (matches!(link.state, State::Up { .. }), link.askers),
            None => (false, Vec::new()),
        }
    }

    /// Removes a session that has ended.
    pub(crate) fn forget(&mut self, slot: SessionSlot) {
        for link in self.links.values_mut() {
            link.askers.retain(|asker| asker.slot != slot);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    //! Goal: a dial that reaches a server that was started again is not lost.
    //! Method: a transport that only counts dials.

    use tandem_protocol::types::{Incarnation, ServerId};

    use super::*;
    use crate::{MetaRequest, Request};

    /// Counts dials, and questions about the cluster.
    #[derive(Default)]
    pub struct Dials(pub u32, pub u32);

    impl Transport for Dials {
        fn dial(&mut self, _: LinkId, _: &Endpoint, _: Option<Member>) {
            self.0 += 1;
        }

        fn send(&mut self, _: LinkId, _: u64, _: &Request) {}

        fn ask(&mut self, _: LinkId, _: u64, _: &MetaRequest) {
            self.1 += 1;
        }

        async fn shutdown(&mut self) {}
    }

    #[test]
    fn a_link_serves_whichever_incarnation_answered() {
        let (mut pool, mut dials) = (Pool::new(1), Dials::default());
        let endpoint = Endpoint::server("demo", ServerId(1), ([127, 0, 0, 1], 4702).into());
        let asker = |incarnation| {
            let peer = Member { server: ServerId(1), incarnation: Incarnation(incarnation) };
            Asker { slot: SessionSlot(0), peer, worker: WorkerId(0) }
        };
        let (old, new) = (asker(1), asker(2));
        let Wish::Dialling(link) = pool.want(&mut dials, &endpoint, old) else {
            panic!("nobody dialled before");
        };
        assert_eq!(pool.up(link, Some(new.peer), Vec::new()), (vec![], vec![old]));
        assert_eq!(pool.want(&mut dials, &endpoint, new), Wish::Up(link));
        assert_eq!(dials.0, 1);
        assert!(pool.is_superseded(old.peer) && !pool.is_superseded(new.peer));
        assert!(matches!(pool.want(&mut dials, &endpoint, old), Wish::Dialling(_)));
        assert_eq!(pool.down(link), (true, vec![new]));
    }
}
