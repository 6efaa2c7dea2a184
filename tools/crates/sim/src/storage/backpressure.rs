//! Simulated resync capacities, and the check that a pause bounds the chunks (rule 60).

use std::collections::BTreeMap;

use tandem_protocol::message::{PeerMessage, ResyncFlowState};
use tandem_protocol::types::{CopyRunId, ServerId};
use tandem_replication::effect::{ResyncCapacity, StoreEffect, WorkerEffect, WorkerInput};

use crate::Node;
use crate::stats::counts::Count;
use crate::world::World;
use crate::world::node::Input;

/// The chunks of each resync that a store has received since its capacity ran out.
pub type ChunksWhilePaused = BTreeMap<CopyRunId, u32>;

impl World {
    /// Passes its store's capacity to a running server, if this world limits resyncs.
    pub(crate) fn report_resync_capacity(&mut self, server: ServerId) {
        let node = Node::Server(server);
        let capacity = self.fault_state.as_ref().and_then(|it| it.resync_capacities.get(&server));
        if let Some((&capacity, process)) = capacity.zip(self.alive_at(node)) {
            self.deliver_input(node, process, Input::Worker(WorkerInput::ResyncCapacity(capacity)));
        }
    }

    pub(crate) fn observe_resync_capacity(&mut self, server: ServerId, input: &WorkerInput) {
        if let WorkerInput::ResyncCapacity(capacity) = *input
            && let Some(running) = self.running_mut(server)
        {
            let chunks = running.chunks_while_paused.take().unwrap_or_default();
            let is_paused = !matches!(capacity, ResyncCapacity::Available(_));
            running.chunks_while_paused = is_paused.then_some(chunks);
        }
    }

    pub(crate) fn check_resync_flow(&mut self, server: ServerId, effect: &WorkerEffect) {
        let run = match *effect {
            WorkerEffect::SendPeer { message: PeerMessage::ResyncFlow { flow, .. }, .. } => {
                return self
                    .counts
                    .add(Count::ResyncPauses, (flow != ResyncFlowState::Running).into());
            }
            WorkerEffect::Store(
                StoreEffect::StoreChunk { run, .. } | StoreEffect::StoreChanges { run, .. },
            ) => run,
            _ => return,
        };
        let limit = self.settings.limits.chunks_in_flight_max;
        let paused = self.running_mut(server).and_then(|it| it.chunks_while_paused.as_mut());
        let Some(chunks) = paused.map(|it| it.entry(run).or_default()) else { return };
        *chunks += 1;
        if *chunks > limit {
            let message = format!("{server} has stored {chunks} chunks of {run} without capacity");
            self.violate("resync-paused", message);
        }
    }
}
