//! Chooses the key set of a new namespace (rule 84).

use std::collections::BTreeMap;

use tandem_protocol::settings::Namespaces;
use tandem_protocol::space::DataSize;
use tandem_protocol::types::KeySet;

use super::Placement;
use crate::state::Ledger;

/// Smaller differences of load and of size do not decide.
const LOAD_STEP: u64 = 500;
const SIZE_STEP: u64 = 64 << 20;

impl Placement {
    /// The number of namespaces comes first, because a new one has no load or data yet. Among
    /// equal key sets, the one whose primary has the fewest namespaces wins.
    pub(crate) fn place_namespace(&self, ledger: &Ledger, namespaces: &Namespaces) -> KeySet {
        let primary = |set| ledger.configuration(set).map(|it| it.primary.server);
        let (mut by_set, mut by_primary) = (BTreeMap::new(), BTreeMap::new());
        for set in namespaces.live.keys().filter_map(|prefix| prefix.key_set()) {
            *by_set.entry(set).or_insert(0_usize) += 1;
            *by_primary.entry(primary(set)).or_insert(0_usize) += 1;
        }
        let cost = |&set: &KeySet| {
            let size = self.usage.size_of(ledger, set).map_or(0, DataSize::footprint);
            let usage = (self.loads.of(set) / LOAD_STEP, size / SIZE_STEP);
            (primary(set).is_none(), by_set.get(&set), usage, by_primary.get(&primary(set)))
        };
        ledger.sets().map(|row| row.set).min_by_key(cost).unwrap_or(KeySet(0))
    }
}
