//! Derives milestones from messages. A milestone is a step of the protocol at which a fault is most
//! likely to expose a bug.

use tandem_protocol::message::{PeerMessage, ReconfigurationKind, Reply, ToMeta, ToServer};

use super::coverage::Milestone;
use crate::Node;
use crate::network::Payload;
use crate::world::World;

impl World {
    /// Records the milestone of a message that is being sent, if it has one.
    pub(crate) fn record_milestone(&mut self, from: Node, to: Node, payload: &Payload) {
        if self.fault_state.is_none() {
            return;
        }
        let marked = match payload {
            Payload::ToMeta(message) => of_message_to_meta(from, message),
            Payload::ToServer(message) => of_message_to_server(to, message),
            Payload::Peer(message) => of_replication(from, to, message),
            Payload::Reply { answer: Reply::Written { .. }, .. } => {
                Some(Milestone::at("acknowledged", &[from]))
            }
            Payload::Request { .. } | Payload::Reply { .. } => None,
        };
        self.milestones.extend(marked);
    }
}

fn of_message_to_meta(from: Node, message: &ToMeta) -> Option<Milestone> {
    let at = |name, other| Some(Milestone::at(name, &[from, other]));
    match message {
        ToMeta::Register(_)
        | ToMeta::RegisterWithDisk { .. }
        | ToMeta::RegisterWithSets { .. }
        | ToMeta::RegisterAfterLoss { .. } => at("registering", Node::Meta),
        ToMeta::ProbeAnswer { .. } => at("probe answered", Node::Meta),
        ToMeta::RemovalConfirmed { member, .. } => {
            at("removal confirmed", Node::Server(member.server))
        }
        ToMeta::Change { kind, .. } => match kind {
            ReconfigurationKind::Add { learner, .. } => {
                at("proposed", Node::Server(learner.server))
            }
            ReconfigurationKind::HandOver { to } => at("handover drained", Node::Server(to.server)),
            ReconfigurationKind::Reaffirm => at("withdrawn", Node::Meta),
        },
        ToMeta::Left => at("left", Node::Meta),
        ToMeta::RequestRemoval { .. } => at("departing", Node::Meta),
        _ => None,
    }
}

fn of_message_to_server(to: Node, message: &ToServer) -> Option<Milestone> {
    let at = |name, other| Some(Milestone::at(name, &[to, other]));
    match message {
        ToServer::ConfirmRemoval { member, .. } => at("removal asked", Node::Server(member.server)),
        ToServer::ConfirmLeave { member, .. } => at("leave asked", Node::Server(member.server)),
        ToServer::Released => at("released", Node::Meta),
        ToServer::NotInTarget { .. } => at("unplaced", Node::Meta),
        ToServer::HandOver { to, .. } => at("handover ordered", Node::Server(to.server)),
        ToServer::Resign { .. } => at("resign ordered", Node::Meta),
        ToServer::Changed { .. } => at("change answered", Node::Meta),
        _ => None,
    }
}

fn of_replication(from: Node, to: Node, message: &PeerMessage) -> Option<Milestone> {
    let at = |name| Some(Milestone::at(name, &[from, to]));
    match message {
        PeerMessage::NewEpoch { .. } => at("greeted"),
        PeerMessage::Fenced { .. } => at("fenced"),
        PeerMessage::CopyChunk { through: None, .. } => at("last chunk sent"),
        PeerMessage::CopyChanges { through: None, .. } => at("last change sent"),
        PeerMessage::RunLost { .. } => at("run lost"),
        PeerMessage::ReadIndex { .. } => at("point told"),
        _ => None,
    }
}
