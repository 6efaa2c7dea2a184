//! Simulated resync capacities, and the check that a pause bounds the chunks (rule 60).

use std::collections::BTreeMap;

use tandem_protocol::message::{PeerMessage, ResyncFlowState};
use tandem_protocol::types::{CopyRunId, ServerId};
use tandem_replication::effect::{ResyncCapacity, StoreEffect, WorkerEffect, WorkerInput};

use crate::Node;
use crate::stats::counts::Count;
use crate::world::World;
use crate::world::node::Input;

/// The size of each chunk of each resync that a store has received since its capacity ran out.
pub type ChunksWhilePaused = BTreeMap<CopyRunId, Vec<usize>>;

/// The most chunks of changes that may be in flight, however small they are.
const SMALL_CHUNKS_MAX: usize = 16;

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
        let (run, records, deleted) = match *effect {
            WorkerEffect::SendPeer { message: PeerMessage::ResyncFlow { flow, .. }, .. } => {
                return self
                    .counts
                    .add(Count::ResyncPauses, (flow != ResyncFlowState::Running).into());
            }
            WorkerEffect::Store(StoreEffect::StoreChunk { run, ref records, .. }) => {
                (run, records, None)
            }
            WorkerEffect::Store(StoreEffect::StoreChanges {
                run,
                ref records,
                ref deleted,
                ..
            }) => (run, records, Some(deleted)),
            _ => return,
        };
        let limit = self.settings.limits.chunks_in_flight_max as usize;
        let bytes_limit = (limit - 1) * self.settings.limits.chunk_bytes_max as usize;
        let paused = self.running_mut(server).and_then(|it| it.chunks_while_paused.as_mut());
        let Some(chunks) = paused.map(|it| it.entry(run).or_default()) else { return };
        let is_small = deleted.is_some()
            && chunks.len() < SMALL_CHUNKS_MAX
            && chunks.iter().sum::<usize>() < bytes_limit;
        let rows = records.iter().map(|row| row.key.len() + row.value.len());
        chunks.push(rows.chain(deleted.into_iter().flatten().map(|key| key.len())).sum());
        let chunks = chunks.len();
        if chunks > limit && !is_small {
            let message = format!("{server} has stored {chunks} chunks of {run} without capacity");
            self.violate("resync-paused", message);
        }
    }
}
