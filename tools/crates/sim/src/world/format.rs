//! The format version of a world, and its finalization (rule 35).
//!
//! In a world with cluster settings, the metaserver finalizes the format and distributes it. In any
//! other world, each server learns it after a delay of its own.

use tandem_protocol::message::ClusterRequest;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;
use tandem_replication::effect::WorkerInput;

use super::node::Input;
use super::{Event, World};
use crate::Node;
use crate::stats::counts::Count;

/// The longest time for which a server does not know that the format was finalized.
const DELAY_MAX: Span = Span::from_millis(400);

impl World {
    /// Like one request of `admin finalize-format`, which the metaserver may refuse.
    pub(crate) fn finalize_format(&mut self, format: FormatVersion) {
        if self.cluster_settings.is_some() {
            self.ask_metaserver(ClusterRequest::RaiseFormat(format));
        } else if self.format < format {
            self.note_format(format);
            let servers: Vec<ServerId> = self.servers.keys().copied().collect();
            servers.into_iter().for_each(|server| self.send_format_later(server));
        }
    }

    /// The format that is final. A rebuild without any stored settings can lower it.
    pub(crate) fn final_format(&self) -> FormatVersion {
        let metaserver = self.meta.running.as_ref().filter(|_| self.cluster_settings.is_some());
        metaserver.map_or(self.format, |it| it.machine.format())
    }

    /// Tells a new process the format that its server has stored.
    pub(crate) fn restore_format(&mut self, server: ServerId) {
        if self.cluster_settings.is_some() {
            self.cached_format(server).into_iter().for_each(|it| self.give_format(server, it));
        } else if self.format == self.settings.format || self.rng.chance(800_000) {
            self.give_format(server, self.format);
        } else {
            self.send_format_later(server);
        }
    }

    pub(crate) fn give_format(&mut self, server: ServerId, format: FormatVersion) {
        let node = Node::Server(server);
        if let Some(process) = self.alive_at(node).filter(|_| format > FormatVersion::V1) {
            self.note_format(format);
            self.deliver_input(node, process, Input::Worker(WorkerInput::Format(format)));
        }
    }

    fn send_format_later(&mut self, server: ServerId) {
        let Some(process) = self.alive_at(Node::Server(server)) else { return };
        let at = self.now() + self.rng.span(Span::ZERO, DELAY_MAX);
        let input = Box::new(WorkerInput::Format(self.format));
        self.events.schedule(at, Event::Input { server, process, input });
    }

    fn note_format(&mut self, format: FormatVersion) {
        if format > self.format {
            self.counts.add(Count::Finalizations, (self.format == FormatVersion::V1).into());
            self.counts.add(Count::RaisesToFormat3, (format == FormatVersion::V3).into());
        }
        self.format = self.format.max(format);
    }
}
