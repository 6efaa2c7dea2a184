//! The checks of a request's keys, which need the cluster's key sets.

use tandem_protocol::message::{
    BatchCommand, BatchRole, Command, Condition, KeyUpdate, Refusal, Requirement, ReservationUse,
    SCRIPT_KEYS_MAX, StepAction,
};
use tandem_protocol::system::{SYSTEM_PREFIX, is_reserved};
use tandem_protocol::types::KeySet;

use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

#[inline]
pub fn validate(
    state: &ReplicaState,
    ctx: &ReplicaContext<'_>,
    command: &Command,
) -> Result<(), Refusal> {
    // A reserved key that an early version has stored can still be read and deleted (rule 35).
    let is_refused = |key: &[u8]| key.starts_with(SYSTEM_PREFIX) || command.stores();
    if command.any_key(|key| is_reserved(key) && is_refused(key)) {
        return Err(Refusal::ReservedKey);
    }
    let is_here = |update: &KeyUpdate| ctx.view.spread().key_set(&update.key) == state.set;
    match command {
        Command::Batch(batch) if !is_well_formed(batch, state.set, ctx) => Err(Refusal::Malformed),
        Command::Transaction { updates } if !updates.iter().all(is_here) => Err(Refusal::Malformed),
        _ => Ok(()),
    }
}

/// Whether a batch has only keys of this key set, and refers only to key sets that exist. The
/// record key set is the highest of its transaction, which deadlock avoidance relies on (rule 37).
fn is_well_formed(command: &BatchCommand, set: KeySet, ctx: &ReplicaContext<'_>) -> bool {
    let BatchCommand { batch, role } = command;
    let partitioner = ctx.view.spread();
    let exists = |set: KeySet| set.0 < partitioner.count;
    let is_merged = || batch.steps.iter().any(|it| matches!(it.action, StepAction::Merged(_)));
    let has_valid_role = match role {
        BatchRole::Standalone => true,
        BatchRole::Prepare { id, .. } => id.record_set > set && exists(id.record_set),
        BatchRole::Commit { id, intents } => {
            // A large transaction has an intent in its record key set too, and no batch.
            id.record_set == set
                && intents
                    .last()
                    .is_some_and(|it| it.set < set || it.set == set && batch.is_empty())
                && intents.is_sorted_by(|one, next| one.set < next.set)
        }
        BatchRole::Script(_) => {
            batch.steps.is_empty()
                && batch.conditions.len() <= SCRIPT_KEYS_MAX
                && batch.conditions.iter().all(|it| matches!(it.requires, Requirement::Key(_)))
        }
        BatchRole::Upload { .. } => batch.conditions.is_empty() && !is_merged(),
        BatchRole::Stage { id, .. } => {
            id.record_set >= set && exists(id.record_set) && !is_merged()
        }
    };
    let is_reserved = |it: &Condition| matches!(it.requires, Requirement::Reserved(..));
    let reserves = matches!(batch.reservation(), Some((_, ReservationUse::Extend)));
    let extends = batch.steps.iter().any(|it| matches!(it.action, StepAction::Extend(_)));
    has_valid_role
        && (!extends || matches!(role, BatchRole::Upload { .. }))
        && !batch.conditions.iter().skip(1).any(is_reserved)
        && !(reserves && command.is_write())
        && batch.keys().all(|key| partitioner.key_set(key) == set)
        && batch.conditions.iter().all(
            |it| !matches!(it.requires, Requirement::Lease { attaches, .. } if !exists(attaches)),
        )
        && batch.steps.iter().all(
            |it| !matches!(it.action, StepAction::PutWithLease { lease, .. } if !exists(lease.set)),
        )
}
