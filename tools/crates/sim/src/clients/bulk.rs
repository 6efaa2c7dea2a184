//! Enlarges the workload's staged transactions, which otherwise have few keys in each key set.
//!
//! With many parts, watches start and primaries fail between two of them (rule 24), and the
//! transactions of several key sets compete for a server's space (rule 79).

use tandem_protocol::message::{Action, Batch, Only, Step, Ttl, Update};
use tandem_protocol::types::KeySet;

use super::workload::key_in;
use crate::world::World;

/// The share of the staged transactions that are enlarged.
const BULK_PPM: u64 = 500_000;

const KEYS_MAX: u64 = 10;
const VALUE_BYTES_MAX: u64 = 300;

impl World {
    /// May add puts of several keys in one key set.
    pub(super) fn with_bulk_writes(&mut self, mut batch: Batch) -> Batch {
        let (key_sets, number) = (self.settings.key_sets, self.next_operation());
        let Some(rng) = self.fault_state.as_mut().and_then(|it| it.bulk_writes.as_mut()) else {
            return batch;
        };
        if rng.chance(BULK_PPM) {
            let set = KeySet(rng.below(key_sets.into()) as u16);
            let value = format!("{number:0width$}", width = rng.below(VALUE_BYTES_MAX) as usize);
            batch.steps.extend((0..rng.between(2, KEYS_MAX)).map(|index| {
                let key = key_in(set, key_sets, &format!("{}/bulk{index}", set.0));
                let put = Update { only: Only::Always, action: Action::Put(Ttl::Endless) };
                Step::update(key, put, value.clone().into())
            }));
        }
        batch
    }
}
