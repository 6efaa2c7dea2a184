//! The checks of a request that need its key set's format, and the cluster's key sets.

use tandem_protocol::database::Database;
use tandem_protocol::message::{
    BatchCommand, BatchRole, Command, Refusal, Requirement, StepAction,
};
use tandem_protocol::system::is_reserved;
use tandem_protocol::types::KeySet;

use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// At format 1, existing keys with the reserved prefix can still be read and deleted (rule 35).
#[inline]
pub fn validate(
    state: &ReplicaState,
    ctx: &ReplicaContext<'_>,
    command: &Command,
) -> Result<(), Refusal> {
    if command.needs_format_2() && !state.is_format_2(ctx) {
        return Err(Refusal::FormatNotFinalized);
    }
    if command.any_key(|key| is_reserved(key)) && (state.is_format_2(ctx) || command.stores()) {
        return Err(Refusal::ReservedKey);
    }
    if !state.is_format_2(ctx)
        && command.any_key(|it| Database::is_numbered(it))
        && command.stores()
    {
        return Err(Refusal::FormatNotFinalized);
    }
    match command {
        Command::Batch(batch) if !is_well_formed(batch, state.set, ctx) => Err(Refusal::Malformed),
        _ => Ok(()),
    }
}

/// Whether a batch has only keys of this key set, and refers only to key sets that exist. The
/// record key set is the highest of its transaction, which deadlock avoidance relies on (rule 37).
fn is_well_formed(command: &BatchCommand, set: KeySet, ctx: &ReplicaContext<'_>) -> bool {
    let BatchCommand { batch, role } = command;
    let partitioner = ctx.view.spread();
    let exists = |set: KeySet| set.0 < partitioner.count;
    let has_valid_role = match role {
        BatchRole::Standalone => true,
        BatchRole::Prepare { id, .. } => id.record_set > set && exists(id.record_set),
        BatchRole::Commit { id, intents } => {
            id.record_set == set
                && intents.last().is_some_and(|it| it.set < set)
                && intents.is_sorted_by(|one, next| one.set < next.set)
        }
    };
    has_valid_role
        && batch.keys().all(|key| partitioner.key_set(key) == set)
        && batch.conditions.iter().all(
            |it| !matches!(it.requires, Requirement::Lease { attaches, .. } if !exists(attaches)),
        )
        && batch.steps.iter().all(
            |it| !matches!(it.action, StepAction::PutWithLease { lease, .. } if !exists(lease.set)),
        )
}
