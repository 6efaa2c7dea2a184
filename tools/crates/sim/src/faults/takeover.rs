//! A takeover: a standby becomes active while the active metaserver is paused, and the deposed one
//! resumes later.
//!
//! Both use one shared store, which accepts only the active metaserver's transactions (rule 23). So
//! the deposed metaserver exits at its first write. Until then it acts on its stale state, and
//! servers that have not noticed the takeover still listen to it.

use tandem_protocol::time::Span;

use crate::Node;
use crate::stats::counts::Count;
use crate::world::node::{Host, MetaNode};
use crate::world::{Event, World};

/// The longest time until a resumed metaserver learns that its term is over, if it writes nothing.
const UNAWARE_MAX: Span = Span::from_millis(600);

impl World {
    /// Pauses the active metaserver for `span`, and starts its successor.
    pub(crate) fn take_over(&mut self, span: Span) {
        self.kill(Node::Deposed);
        let Some(mut old) = self.meta.running.take() else { return };
        if let Some(next_tick) = old.triggers.next_tick.take() {
            self.events.cancel(next_tick.event_id);
        }
        old.triggers.crash_after = None;
        self.counts.add(Count::Takeovers, 1);
        self.end_clones();
        self.crash_meta_disk();
        let idle = self.network.settings.idle;
        for link in self.network.links_of(Node::Meta) {
            let Some(known) = self.network.links.get_mut(&link) else { continue };
            let Some(side) = known.side_of(Node::Meta) else { continue };
            known.end_mut(side).node = Node::Deposed;
            let noticed = self.events.now() + self.rng.span(Span::ZERO, idle);
            let peer_noticed = noticed + self.delay();
            self.events.schedule(noticed, Event::Down { link, side: side.other() });
            self.events.schedule(peer_noticed, Event::Down { link, side });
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
        self.events.schedule(self.now() + span + unaware, Event::TermOver);
        self.switch_settings_file();
        self.start(Node::Meta);
    }
}
