//! The outbox: holds effects until the state that they reveal is durable (rule 4).
//!
//! A handler queues all of its effects here. When the handler ends, the ledger's dirty rows are
//! issued as one `Persist`, and the queued effects wait, in order, for the latest `Persist`. If
//! nothing is being persisted, they are released immediately. Urgent effects, such as heartbeat
//! echoes, reveal no durable state and never wait.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tandem_protocol::message::ToServer;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{KeySet, LinkId, Member};
use tandem_protocol::view::{Resignation, ServerEntry};

use super::Ledger;
use crate::effect::{MetaEffect, MetaEvent};

/// With this many held effects, the disk is considered stalled: the metaserver starts no new work
/// and rejects client requests.
const HELD_MAX: usize = 16_384;

/// The changes that the current handler has made to the cluster view. They are broadcast as one
/// update when the handler ends.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct ViewDelta {
    pub(crate) servers: Vec<ServerEntry>,
    pub(crate) sets: BTreeSet<KeySet>,
    pub(crate) dead: Vec<Member>,
    pub(crate) resigned: Vec<Resignation>,
    /// New links, which receive the full view instead of the delta.
    pub(crate) new_links: BTreeMap<LinkId, InitialViewMessage>,
}

/// The message that carries the full view to a new link.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) enum InitialViewMessage {
    Registered(Member),
    Update,
}

#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Outbox {
    /// The number of the latest `Persist`.
    issued: u64,
    /// Every `Persist` up to this number is durable.
    durable: u64,
    /// Effects of earlier handlers, each with the number of the `Persist` that it waits for.
    held: VecDeque<(u64, MetaEffect)>,
    /// Effects of the current handler.
    queued: Vec<MetaEffect>,
    /// Effects of the current handler that bypass the queue.
    urgent: Vec<MetaEffect>,
    view_delta: ViewDelta,
    /// The view has changed since it was last published to clients.
    is_client_view_stale: bool,
}

impl Outbox {
    pub(crate) fn push(&mut self, effect: MetaEffect) {
        self.queued.push(effect);
    }

    /// Queues `effects` ahead of the current handler's other effects.
    pub(crate) fn push_ahead(&mut self, effects: Vec<MetaEffect>) {
        self.queued.splice(0..0, effects);
    }

    /// Emits an effect that reveals no durable state, without waiting for the disk.
    pub(crate) fn push_urgent(&mut self, effect: MetaEffect) {
        self.urgent.push(effect);
    }

    pub(crate) fn send(&mut self, link: LinkId, message: ToServer) {
        self.push(MetaEffect::Send { link, message });
    }

    pub(crate) fn log(&mut self, note: MetaEvent) {
        self.push(MetaEffect::Log { note });
    }

    /// Logs a protocol violation and closes the link on which it occurred.
    pub(crate) fn protocol_violation(&mut self, link: LinkId, reason: &'static str) {
        self.log(MetaEvent::ProtocolViolation { link, reason });
        self.push(MetaEffect::CloseLink { link, reason });
    }

    pub(crate) fn view_delta(&mut self) -> &mut ViewDelta {
        &mut self.view_delta
    }

    pub(crate) fn is_client_view_stale(&self) -> bool {
        self.is_client_view_stale
    }

    pub(crate) fn invalidate_client_view(&mut self) {
        self.is_client_view_stale = true;
    }

    /// Returns the effect that publishes the ledger's view to clients.
    pub(crate) fn refresh_client_view(&mut self, ledger: &Ledger) -> MetaEffect {
        self.is_client_view_stale = false;
        MetaEffect::ViewChanged { view: ledger.view() }
    }

    /// Whether so many effects are held that the disk must be stalled.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.held.len() >= HELD_MAX
    }

    /// Whether no effect is queued or held.
    pub(crate) fn is_empty(&self) -> bool {
        self.queued.is_empty() && self.held.is_empty()
    }

    /// Whether every issued `Persist` has completed.
    pub(crate) fn is_durable(&self) -> bool {
        self.durable == self.issued
    }

    pub(crate) fn on_persisted(&mut self, number: u64) {
        assert!(number <= self.issued, "a batch is durable that was never issued");
        self.durable = self.durable.max(number);
    }

    /// Ends a handler: persists the dirty rows, and releases the effects whose rows are durable.
    pub(crate) fn flush(&mut self, ledger: &mut Ledger, effects: &mut Vec<MetaEffect>) {
        effects.append(&mut self.urgent);
        let records = ledger.take_dirty();
        if !records.is_empty() {
            self.issued += 1;
            effects.push(MetaEffect::Persist { number: self.issued, records });
        }
        self.held.extend(self.queued.drain(..).map(|effect| (self.issued, effect)));
        let skips_wait = planted(Mutant::AnnouncedBeforeDurable);
        let is_released = |held: &mut (u64, MetaEffect)| held.0 <= self.durable || skips_wait;
        while let Some((_, effect)) = self.held.pop_front_if(is_released) {
            effects.push(effect);
        }
    }
}
