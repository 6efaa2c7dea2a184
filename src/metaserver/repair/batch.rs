//! The queries and commands of one pass, grouped so that one message covers many key sets.

use std::collections::BTreeMap;

use tandem_protocol::message::ToServer;
use tandem_protocol::types::{Epoch, KeySet, LinkId, Member, RecoveryId};
use tandem_protocol::view::ViewUpdate;

use crate::context::ClusterStateRef;
use crate::retry::QueryAttemptId;
use crate::state::{Ledger, Outbox};

/// The maximum number of key sets in one message, which keeps every frame small.
const SETS_MAX: usize = 512;

/// A message that applies to a list of key sets, each in a given epoch.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub(super) enum BatchHeader {
    Probe { link: LinkId, suspect: Member },
    ConfirmRemoval { link: LinkId, member: Member },
    ConfirmLeave { link: LinkId, member: Member },
    CancelCopy { link: LinkId, learner: Member },
    Copy { link: LinkId, recovery: RecoveryId, learner: Member },
    HandOver { link: LinkId, to: Member },
    Resign { link: LinkId },
    NotInTarget { link: LinkId },
}

#[derive(Debug)]
pub(super) struct MessageBatch {
    nonce: u64,
    /// The configurations to send to their primaries again.
    configurations: BTreeMap<LinkId, Vec<KeySet>>,
    messages: BTreeMap<BatchHeader, Vec<(KeySet, Epoch)>>,
}

impl MessageBatch {
    pub(super) fn new(nonce: u64) -> MessageBatch {
        MessageBatch { nonce, configurations: BTreeMap::new(), messages: BTreeMap::new() }
    }

    /// The ID of this batch's queries on `link`.
    pub(super) fn query_id(&self, link: LinkId) -> QueryAttemptId {
        QueryAttemptId { link, nonce: self.nonce }
    }

    pub(super) fn add(&mut self, header: BatchHeader, set: KeySet, epoch: Epoch) {
        self.messages.entry(header).or_default().push((set, epoch));
    }

    /// Adds a message to the current primary of `set`, if it is connected.
    pub(super) fn add_for_primary(
        &mut self,
        state: ClusterStateRef,
        set: KeySet,
        header: impl FnOnce(LinkId) -> BatchHeader,
    ) {
        let Some(configuration) = state.ledger.configuration(set) else { return };
        if let Some(link) = state.link_to(configuration.primary, set) {
            self.add(header(link), set, configuration.epoch);
        }
    }

    pub(super) fn add_configuration(&mut self, link: LinkId, set: KeySet) {
        self.configurations.entry(link).or_default().push(set);
    }

    /// Queues the configurations, and then the other messages in the order of `Header`'s variants.
    pub(super) fn send(self, ledger: &Ledger, outbox: &mut Outbox) {
        for (link, sets) in self.configurations {
            let sets = sets.into_iter().map(|set| ledger.set_entry(set)).collect();
            let update =
                ViewUpdate { version: ledger.cluster().version, sets, ..ViewUpdate::default() };
            outbox.send(link, ToServer::Update(update));
        }
        for (header, sets) in self.messages {
            // A cancellation carries no epochs, and is small enough without being split.
            let is_cancellation = matches!(header, BatchHeader::CancelCopy { .. });
            for sets in sets.chunks(if is_cancellation { usize::MAX } else { SETS_MAX }) {
                let (link, message) = header.with(self.nonce, sets.to_vec());
                outbox.send(link, message);
            }
        }
    }
}

impl BatchHeader {
    fn with(self, nonce: u64, sets: Vec<(KeySet, Epoch)>) -> (LinkId, ToServer) {
        match self {
            BatchHeader::Probe { link, suspect } => {
                (link, ToServer::Probe { nonce, suspect, sets })
            }
            BatchHeader::ConfirmRemoval { link, member } => {
                (link, ToServer::ConfirmRemoval { nonce, member, sets })
            }
            BatchHeader::ConfirmLeave { link, member } => {
                (link, ToServer::ConfirmLeave { nonce, member, sets })
            }
            BatchHeader::CancelCopy { link, learner } => {
                let sets = sets.into_iter().map(|(set, _)| set).collect();
                (link, ToServer::CancelCopy { learner, sets })
            }
            BatchHeader::Copy { link, recovery, learner } => {
                (link, ToServer::Copy { recovery, learner, sets })
            }
            BatchHeader::HandOver { link, to } => (link, ToServer::HandOver { to, sets }),
            BatchHeader::Resign { link } => (link, ToServer::Resign { sets }),
            BatchHeader::NotInTarget { link } => (link, ToServer::NotInTarget { sets }),
        }
    }
}
