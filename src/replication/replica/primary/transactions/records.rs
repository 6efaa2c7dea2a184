//! A record key set: answers queries (rule 39), and deletes records that are resolved (rule 40).

use std::collections::BTreeMap;

use tandem_protocol::message::{
    Command, Decision, RESOLUTIONS_MAX, Resolution, ResolveCommand, SetRevision, TransactionNonce,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::RowChange;
use tandem_protocol::system::{ResidentKey, ResidentRow};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, LossEpoch, Revision};

use super::TransactionTable;
use crate::replica::ReplicaContext;
use crate::replica::primary::calls::{CallPurpose, OutgoingCalls};
use crate::replica::state::ReplicaState;

/// How often the records are sent to their participants.
const ROUND_INTERVAL: Span = Span::from_millis(500);

impl TransactionTable {
    /// Whether a transaction with this start can never commit (rule 39).
    pub fn is_fenced(&self, start: Revision, loss_epoch: LossEpoch) -> bool {
        start < self.watermark || start.loss_epoch < loss_epoch
    }

    /// Starts a round if one is due. Returns the deletes of the confirmed records, in pages.
    pub fn start_round(&mut self, now: Time) -> Option<Vec<Vec<RowChange>>> {
        if self.records.is_empty() {
            self.next_round = None;
            return None;
        }
        if *self.next_round.get_or_insert(now + ROUND_INTERVAL) > now {
            return None;
        }
        self.next_round = Some(now + ROUND_INTERVAL);
        let is_early = planted(Mutant::RecordDeletedEarly);
        let confirmed = self.records.iter().filter(|(_, it)| it.unconfirmed.is_empty() || is_early);
        let deletes =
            Vec::from_iter(confirmed.map(|(&nonce, _)| ResidentKey::Record(nonce).delete()));
        let resolutions =
            self.confirmed_at.iter().map(|(&set, &revision)| SetRevision { set, revision });
        let dependencies = [ResidentRow::Dependencies(resolutions.collect()).put()];
        Some(deletes.chunks(RESOLUTIONS_MAX).map(|page| [page, &dependencies].concat()).collect())
    }

    /// Ends a round: sends the remaining records to their participants.
    pub fn send_resolutions(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        calls: &mut OutgoingCalls,
    ) {
        if self.records.is_empty() {
            self.confirmed_at.clear();
        }
        let mut by_participant = BTreeMap::<KeySet, Vec<Resolution>>::new();
        let committed =
            self.records.iter().filter(|(_, it)| it.revision.op <= state.log.committed());
        for (&nonce, record) in committed {
            for &SetRevision { set, revision: intent } in &record.unconfirmed {
                let decision = Decision::Commit { record: record.revision, intent };
                by_participant.entry(set).or_default().push(Resolution { nonce, decision });
            }
        }
        for (set, mut resolutions) in by_participant {
            if calls.is_in_flight(CallPurpose::Resolve(set)) {
                continue;
            }
            if resolutions.len() > RESOLUTIONS_MAX {
                resolutions.truncate(RESOLUTIONS_MAX);
                self.next_round = Some(ctx.now + ROUND_INTERVAL.scaled(1, 5));
            }
            self.confirming.insert(set, resolutions.iter().map(|it| it.nonce).collect());
            let command = Command::Resolve(Box::new(ResolveCommand { set, resolutions }));
            calls.start(ctx, state.set, CallPurpose::Resolve(set), command);
        }
    }

    /// A transaction with a reservation has appended its commit, which may have failed.
    pub fn on_contended_commit(&mut self, nonce: TransactionNonce) {
        self.contended.extend(self.records.contains_key(&nonce).then_some(nonce));
    }

    /// Sends the records of contended transactions to their participants as soon as they have
    /// committed. The next transaction then does not wait for the coordinator (rule 62).
    #[inline]
    pub fn resolve_contended(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        calls: &mut OutgoingCalls,
    ) {
        while let Some(&nonce) = self.contended.front() {
            if let Some(record) = self.records.get(&nonce) {
                if record.revision.op > state.log.committed()
                    && !planted(Mutant::ResolvedBeforeCommit)
                {
                    return;
                }
                for &SetRevision { set, revision: intent } in &record.unconfirmed {
                    let decision = Decision::Commit { record: record.revision, intent };
                    let resolutions = vec![Resolution { nonce, decision }];
                    let command = Command::Resolve(Box::new(ResolveCommand { set, resolutions }));
                    calls.start(ctx, state.set, CallPurpose::ResolveNow(set), command);
                }
            }
            self.contended.pop_front();
        }
    }

    /// The participant `set` had resolved the intents of the last call at `revision`.
    pub fn on_resolutions_confirmed(&mut self, set: KeySet, revision: Revision) {
        let confirmed_at = self.confirmed_at.entry(set).or_default();
        *confirmed_at = revision.max(*confirmed_at);
        for nonce in self.confirming.remove(&set).unwrap_or_default() {
            if let Some(record) = self.records.get_mut(&nonce) {
                record.unconfirmed.retain(|intent| intent.set != set);
            }
        }
    }
}
