//! Faults that stay while the cluster must recover: see `invariants::liveness`.

use tandem_protocol::majority::MetaserverId;
use tandem_protocol::message::PeerMessage;
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, LinkId, ServerId};

use super::Fault;
use crate::Node;
use crate::network::{Channel, Payload, Side};
use crate::world::{Event, World};

/// A stalling disk completes nothing for `STALL` in each `STALL_PERIOD`.
pub const STALL: Span = Span::from_millis(4_000);
pub const STALL_PERIOD: Span = Span::from_millis(10_000);

const LARGE_CHANGE_LOG_BYTES: usize = 1 << 20;

/// When the operations of a hung disk complete: after the end of any run.
const NEVER: Time = Time(u64::MAX / 4);

/// A fault without an end of its own.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LastingFault {
    /// No packet gets from the first server to the second.
    Cut(ServerId, ServerId),
    /// No packet passes between the server and any metaserver.
    CutFromMetaservers(ServerId),
    DeadServer(ServerId),
    /// One of the metaservers that commit by majority.
    DeadMetaserver(MetaserverId),
    FullDisk(ServerId),
    /// The store completes nothing, even after a restart.
    HungDisk(ServerId),
    /// The store stalls periodically.
    StallingDisk(ServerId),
    /// The ranges of a key set reach the server at least this far apart. Its changed keys are not
    /// slowed, because no resync ends on a link that is slower than the writes.
    SlowResync(ServerId, KeySet, Span),
}

impl World {
    #[must_use]
    pub fn lasting_faults(&self) -> &[LastingFault] {
        self.fault_state.as_ref().map_or(&[], |fault_state| &fault_state.lasting)
    }

    /// Gives all servers change logs that last for minutes, as those of a deployment do. Otherwise
    /// a stall or a restart would force a full copy, which a full or stalling disk cannot finish.
    pub(crate) fn enlarge_change_logs(&mut self) {
        self.has_large_change_logs = true;
        for server in self.server_ids() {
            self.apply_change_log_limit(server);
        }
    }

    pub(crate) fn apply_change_log_limit(&mut self, server: ServerId) {
        let node = self.servers.get_mut(&server).filter(|_| self.has_large_change_logs);
        let Some(node) = node else { return };
        if let Some(running) = &mut node.running {
            running.engine.raise_change_log_limit(LARGE_CHANGE_LOG_BYTES);
        }
        if let Some(disk) = &mut node.server_disk {
            disk.raise_change_log_limit(LARGE_CHANGE_LOG_BYTES);
        }
    }

    #[must_use]
    pub fn has_lasting(&self, fault: LastingFault) -> bool {
        self.lasting_faults().contains(&fault)
    }

    pub(super) fn impose(&mut self, fault: LastingFault) {
        let is_new = !self.has_lasting(fault);
        if let Some(fault_state) = self.fault_state.as_mut().filter(|_| is_new) {
            fault_state.lasting.push(fault);
        }
        match fault {
            LastingFault::Cut(from, to) => self.cut(Node::Server(from), Node::Server(to)),
            LastingFault::CutFromMetaservers(server) => {
                for metaserver in self.metaserver_nodes() {
                    self.cut_both(Node::Server(server), metaserver);
                }
            }
            LastingFault::DeadServer(server) => self.kill(Node::Server(server)),
            LastingFault::DeadMetaserver(id) => self.kill(Node::Metaserver(id)),
            LastingFault::FullDisk(server) => self.inject(Fault::Space(server, SpaceLevel::Hard)),
            LastingFault::HungDisk(server) => self.apply_hung_disk(server),
            LastingFault::StallingDisk(server) => {
                self.stall(server, STALL);
                self.schedule_fault(STALL_PERIOD, Fault::Lasting(fault));
            }
            LastingFault::SlowResync(..) => {}
        }
    }

    /// Ends the lasting faults, except for the cuts and levels that `end_faults` resets anyway.
    pub(super) fn end_lasting_faults(&mut self) {
        let Some(fault_state) = &mut self.fault_state else { return };
        for fault in std::mem::take(&mut fault_state.lasting) {
            if let LastingFault::HungDisk(server) | LastingFault::StallingDisk(server) = fault {
                self.release_disk(server);
            }
        }
    }

    /// Whether no process can start at `node`.
    pub(crate) fn is_dead_for_good(&self, node: Node) -> bool {
        match node {
            Node::Server(server) => self.has_lasting(LastingFault::DeadServer(server)),
            Node::Metaserver(id) => self.has_lasting(LastingFault::DeadMetaserver(id)),
            Node::Meta | Node::Deposed | Node::Client(_) => false,
        }
    }

    /// Withholds the further completions of a server's process, if its disk is hung.
    pub(crate) fn apply_hung_disk(&mut self, server: ServerId) {
        if self.has_lasting(LastingFault::HungDisk(server))
            && let Some(running) = self.running_mut(server)
        {
            running.completed_last = NEVER;
        }
    }

    /// Delivers the withheld completions in their order, behind those that were not withheld.
    fn release_disk(&mut self, server: ServerId) {
        let completions = self.events.iter().filter(
            |(_, event)| matches!(event, Event::Completed { server: at, .. } if *at == server),
        );
        let completions = Vec::from_iter(completions.map(|(id, event)| (id, event.clone())));
        let now = self.now();
        for (id, event) in completions {
            self.events.cancel(id);
            self.events.schedule(now, event);
        }
        if let Some(running) = self.running_mut(server) {
            running.completed_last = now;
        }
    }

    /// When a message that could arrive at `earliest` does so at the end `to` of a link.
    pub(crate) fn pace(
        &mut self,
        link: LinkId,
        to: Side,
        payload: &Payload,
        earliest: Time,
    ) -> Time {
        let &Payload::Peer(PeerMessage::CopyChunk { set, .. }) = payload else { return earliest };
        let channel = Channel::Bulk(set);
        let receiver = self.network.links.get(&link).map(|it| it.end(to).node);
        let gap = self.lasting_faults().iter().find_map(|fault| match *fault {
            LastingFault::SlowResync(server, slow_set, gap) => {
                (slow_set == set && receiver == Some(Node::Server(server))).then_some(gap)
            }
            _ => None,
        });
        let Some((gap, link)) = gap.zip(self.network.links.get_mut(&link)) else { return earliest };
        let last = link.lanes_mut(to).get(&channel).and_then(|lane| lane.messages.back());
        last.map_or(earliest, |&(at, _)| at.max(earliest)) + gap
    }
}
