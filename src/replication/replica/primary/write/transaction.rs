//! Transactions within one key set (rule 22).
//!
//! A transaction latches all of its keys while the store reads them, so its updates are evaluated
//! on one snapshot. All of its changes form a single log entry, which makes them atomic.

use tandem_protocol::message::{KeyUpdate, Refusal};
use tandem_protocol::types::Op;

use crate::effect::{ReadToken, StoreRead};
use crate::replica::ReplicaContext;
use crate::replica::primary::Primary;
use crate::replica::primary::requests::{PendingStoreRead, QueuedRequest};
use crate::replica::state::{ReplicaState, ValueIfPresent};

/// A transaction whose keys are being read.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct PendingTransaction {
    queued: QueuedRequest,
    /// In the order of the transaction's updates.
    values: Vec<TransactionKeyRead>,
    /// The newest op that any of the values can come from.
    read_at: Op,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
enum TransactionKeyRead {
    Reading(ReadToken),
    Known(ValueIfPresent),
}

impl PendingTransaction {
    pub fn into_request(self) -> QueuedRequest {
        self.queued
    }

    fn has_all_values(&self) -> bool {
        self.values.iter().all(|value| matches!(value, TransactionKeyRead::Known(_)))
    }
}

impl Primary {
    pub(super) fn start_transaction(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) {
        let updates = queued.request.command.updates();
        if let Err(refusal) = self.check_transaction(state, ctx, updates) {
            return ctx.refuse(queued.handle, refusal);
        }
        if let Some(update) = updates.iter().find(|it| self.requests.latches.is_latched(&it.key)) {
            let key = update.key.clone();
            return self.requests.latches.wait(ctx, &key, queued);
        }
        let (mut values, mut read_at) = (Vec::with_capacity(updates.len()), state.log.committed());
        for KeyUpdate { key, .. } in updates {
            self.requests.latches.acquire(key.clone());
            if let Some((op, found)) = state.uncommitted_value(key) {
                read_at = read_at.max(op);
                values.push(TransactionKeyRead::Known(found));
            } else {
                let token = self.requests.reads.start(ctx, PendingStoreRead::TransactionKey);
                ctx.effect(StoreRead::Get { set: state.set, token, key: key.clone() });
                values.push(TransactionKeyRead::Reading(token));
            }
        }
        let transaction = PendingTransaction { queued, values, read_at };
        if transaction.has_all_values() {
            self.finish_transaction(state, ctx, transaction);
        } else {
            self.requests.transactions.push(transaction);
        }
    }

    /// Checks that all keys are in this key set, and that all followers can store the entry.
    fn check_transaction(
        &self,
        state: &ReplicaState,
        ctx: &ReplicaContext<'_>,
        updates: &[KeyUpdate],
    ) -> Result<(), Refusal> {
        let partitioner = ctx.view.spread();
        if updates.iter().any(|update| partitioner.key_set(&update.key) != state.set) {
            return Err(Refusal::Malformed);
        }
        let mut streaming = self.followers.iter().filter(|(_, it)| it.is_streaming());
        match streaming.find(|&(member, _)| !ctx.peers.supports_transactions(member)) {
            None => Ok(()),
            Some((_, follower)) if follower.link.is_some() => Err(Refusal::Unsupported),
            // A follower's version is unknown until its link is up.
            Some(_) => Err(Refusal::Busy),
        }
    }

    /// The store has read one key of a transaction.
    pub(in crate::replica::primary) fn on_transaction_read(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        token: ReadToken,
        found: ValueIfPresent,
    ) {
        let transactions = &mut self.requests.transactions;
        let reading = TransactionKeyRead::Reading(token);
        let slot = transactions.iter_mut().enumerate().find_map(|(index, transaction)| {
            Some((index, transaction.values.iter_mut().find(|value| **value == reading)?))
        });
        let Some((index, value)) = slot else { return };
        *value = TransactionKeyRead::Known(found);
        if transactions[index].has_all_values() {
            let transaction = transactions.remove(index);
            self.finish_transaction(state, ctx, transaction);
        }
    }

    fn finish_transaction(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        transaction: PendingTransaction,
    ) {
        let PendingTransaction { queued, values, read_at } = transaction;
        let updates = queued.request.command.updates().iter();
        let blocked =
            updates.flat_map(|update| self.requests.latches.release(&update.key)).collect();
        let values: Vec<ValueIfPresent> = values
            .into_iter()
            .map(|value| match value {
                TransactionKeyRead::Known(found) => found,
                TransactionKeyRead::Reading(_) => unreachable!("all keys have been read"),
            })
            .collect();
        self.evaluate(state, ctx, queued, &values, read_at);
        self.resume_writes(state, ctx, blocked);
    }
}
