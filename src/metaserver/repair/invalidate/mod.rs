//! Step 1, invalidate: takes a failed member out of the configuration, so that writes can commit
//! without it.
//!
//! `promote` replaces a failed primary, and `remove` drops a failed secondary. Both act on a
//! suspicion only after another member of the key set has confirmed it.

mod promote;
mod remove;

use tandem_protocol::records::Recovery;
use tandem_protocol::types::KeySet;

use super::batch::MessageBatch;
use super::{Repair, recovery};
use crate::context::{ClusterStateRef, MetaContext};

impl Repair {
    pub(super) fn invalidate(
        &mut self,
        cx: &mut MetaContext,
        set: KeySet,
        batch: &mut MessageBatch,
    ) {
        self.check_primary(cx, set, batch);
        self.check_secondaries(cx, set, batch);
    }
}

/// Whether the failed member has left all key sets of `recovery`.
pub(super) fn is_complete(state: ClusterStateRef, recovery: &Recovery) -> bool {
    recovery::sets_of(recovery).all(|set| !state.ledger.is_member(set, recovery.failed))
}
