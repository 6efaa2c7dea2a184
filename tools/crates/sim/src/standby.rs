//! A second metaserver: it takes over while the active one stands still, and that one wakes up.
//!
//! Rows lie in a store that both reach. It takes transactions of the active metaserver only (rule
//! 23), so the one that was deposed ends with its first. Until then it goes on with what it knew,
//! and servers that have not noticed anything still listen to it.

use tandem_protocol::time::Span;

use super::Node;
use super::counts::Count;
use super::node::{Host, MetaNode};
use super::world::{Event, World};

/// How long a metaserver that woke up takes to learn that its term is over, if it writes nothing.
const UNAWARE_MAX: Span = Span::from_millis(600);

impl World {
    /// The active metaserver stands still for `span`, and another one takes over meanwhile.
    pub(super) fn take_over(&mut self, span: Span) {
        self.kill(Node::Deposed);
        let Some(mut old) = self.meta.running.take() else { return };
        if let Some(wake) = old.fate.wake.take() {
            self.agenda.take_back(wake.entered);
        }
        old.fate.fuse = None;
        self.counts.add(Count::Takeovers, 1);
        self.end_clones();
        // What has reached the store by now is written, in order.
        while self.meta.disk.pending() > 0 && self.rng.chance(500_000) {
            self.finish_transaction();
        }
        self.meta.disk.crash();
        let idle = self.network.settings.idle;
        for link in self.network.links_of(Node::Meta) {
            let Some(known) = self.network.links.get_mut(&link) else { continue };
            let Some(side) = known.side_of(Node::Meta) else { continue };
            known.end_mut(side).node = Node::Deposed;
            let noticed = self.agenda.now() + self.rng.span(Span::ZERO, idle);
            let told = noticed + self.delay();
            self.agenda.enter(noticed, Event::Down { link, side: side.other() });
            self.agenda.enter(told, Event::Down { link, side });
        }
        let host = Host::new(self.meta.host.clock);
        let deferred = std::mem::take(&mut self.meta.host.deferred);
        self.drop_host(Node::Meta);
        self.deposed = Some(MetaNode {
            host: Host { deferred, ..host },
            disk: self.meta.disk.clone(),
            running: Some(old),
            answers: Default::default(),
        });
        self.freeze(Node::Deposed, span);
        let unaware = self.rng.span(Span::ZERO, UNAWARE_MAX);
        self.agenda.enter(self.now() + span + unaware, Event::TermOver);
        self.switch_settings_file();
        self.start(Node::Meta);
    }

    pub(super) fn metaserver(&self, node: Node) -> Option<&MetaNode> {
        match node {
            Node::Meta => Some(&self.meta),
            Node::Deposed => self.deposed.as_ref(),
            Node::Server(_) | Node::Client(_) => None,
        }
    }

    pub(super) fn metaserver_mut(&mut self, node: Node) -> Option<&mut MetaNode> {
        match node {
            Node::Meta => Some(&mut self.meta),
            Node::Deposed => self.deposed.as_mut(),
            Node::Server(_) | Node::Client(_) => None,
        }
    }
}
