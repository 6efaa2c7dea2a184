//! Counts the situations of transactions, TTLs and leases that a run reaches. Some are milestones,
//! at which the driver may inject a fault.

use tandem_protocol::collections::CollectionId;
use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::message::{
    BatchRole, Command, LeaseAction, LeaseState, Outcome, Reply, ReservationUse,
};
use tandem_protocol::row::{Expiration, RowChange, StoredValue, ValueKind};
use tandem_protocol::system::{PageKey, ResidentKey};

use super::counts::Count;
use super::coverage::Milestone;
use crate::Node;
use crate::oracle::commits::{Attempt, Commit};
use crate::oracle::state::State;
use crate::oracle::{Committed, Fact};
use crate::world::World;

impl World {
    /// Call it before `fact` is added to the ground truth.
    pub(crate) fn count_situations(&mut self, fact: &Fact<'_>, commit: Option<&Commit>) {
        match (*fact, commit) {
            (Fact::Applied { process, .. }, Some(commit)) if commit.entry.is_rows_entry => {
                self.count_commit(commit);
                self.count_collections(commit);
                self.count_staging(commit);
                if let Some(name) = milestone(commit).filter(|_| self.fault_state.is_some()) {
                    let server = Node::Server(self.truth.servers[&process]);
                    self.milestones.push(Milestone::at(name, &[server]));
                }
            }
            (Fact::Opened { set, .. }, _) => {
                let state = self.truth.state(set);
                self.counts.add(Count::OpeningsWithIntents, (!state.intents.is_empty()).into());
                self.counts.add(Count::OpeningsWithLeases, (!state.leases.is_empty()).into());
                self.counts.add(Count::OpeningsWithGarbage, (!state.garbage.is_empty()).into());
                self.counts.add(Count::OpeningsWithParts, state.intents.keys().any(is_part).into());
                let is_partly_applied = state.remaining_parts().next().is_some();
                self.counts.add(Count::OpeningsWithPartlyAppliedIntents, is_partly_applied.into());
            }
            (Fact::Received { set, command }, _) => {
                let state = self.truth.state(set);
                let is_locked = command.any_key(|key| state.conflicts(key, false).next().is_some());
                self.counts.add(Count::RequestsForLockedKeys, is_locked.into());
            }
            (Fact::Answered { request, answer: Reply::Executed { outcome, .. }, .. }, _) => {
                count_of_reply(&request.command, outcome)
                    .into_iter()
                    .for_each(|it| self.counts.add(it, 1));
            }
            _ => {}
        }
    }

    fn count_collections(&mut self, commit: &Commit) {
        let Commit { entry, before, after, .. } = commit;
        let has_pages = |row: &&RowChange| !before.pages_of(&row.key).is_empty();
        let headers = entry.changes.iter().filter(|it| it.kind.is_collection());
        let strings =
            entry.changes.iter().filter(|it| it.value.is_some() && !it.kind.is_collection());
        let expired = commit.own_changes().filter(|it| it.value.is_none());
        let prepared = entry.new_intent().into_iter().flat_map(|it| &it.rows);
        let prepares_pages = prepared.filter_map(|it| PageKey::decode(&it.key)).next().is_some();
        let deletes_garbage =
            before.garbage.iter().any(|(name, it)| after.garbage.get(name) != Some(it));
        let paged = headers.clone().filter(|it| it.kind == ValueKind::PagedString);
        self.counts.add(Count::PagedStrings, paged.count() as u64);
        self.counts.add(Count::CollectionWrites, headers.count() as u64);
        self.counts.add(Count::OverwrittenCollections, strings.filter(has_pages).count() as u64);
        self.counts.add(Count::ExpiredCollections, expired.filter(has_pages).count() as u64);
        let expiring = |state: &State, row: &RowChange| state.field_deadlines(&row.key).len();
        let fields = commit
            .own_changes()
            .map(|row| expiring(before, row).saturating_sub(expiring(after, row)));
        self.counts.add(Count::ExpiredFields, fields.sum::<usize>() as u64);
        self.counts.add(Count::IntentsWithPages, prepares_pages.into());
        self.counts.add(Count::GarbageDeletions, deletes_garbage.into());
    }

    fn count_staging(&mut self, commit: &Commit) {
        let Commit { entry, before, after, .. } = commit;
        let attempt =
            entry.new_record().and_then(|(nonce, _)| self.truth.commits.attempts.get(&nonce));
        let is_aborted = |key| match key {
            ResidentKey::IntentPart(nonce, 0) => !self.truth.has_committed(nonce),
            _ => false,
        };
        let id_of =
            |row: &StoredValue| CollectionId::of(&row.value).filter(|_| row.kind.is_collection());
        let is_moved = |row: &RowChange| {
            let id = after.keys.get(&row.key).and_then(id_of);
            id.is_some() && before.keys.iter().any(|(key, old)| *key != row.key && id_of(old) == id)
        };
        self.counts.add(Count::StagedTransactions, attempt.is_some_and(Attempt::is_staged).into());
        self.counts.add(Count::StagedParts, adds_part(entry).into());
        self.counts.add(Count::AbortedStagings, entry.deleted_intents().any(is_aborted).into());
        self.counts.add(Count::MovedCollections, entry.changes.iter().any(is_moved).into());
    }

    fn count_commit(&mut self, commit: &Commit) {
        let Commit { entry, before, after, .. } = commit;
        self.counts.add(Count::CrossShardCommits, entry.new_record().is_some().into());
        self.counts
            .add(Count::RecoveryAborts, (after.abort_watermark > before.abort_watermark).into());
        let is_aborted = |key: &ResidentKey| match *key {
            ResidentKey::Intent(nonce) => !self.truth.has_committed(nonce),
            _ => false,
        };
        let aborted = entry.deleted_intents().filter(is_aborted).count();
        self.counts.add(Count::DiscardedIntents, aborted as u64);
        for row in commit.own_changes().filter(|it| it.value.is_none()) {
            match before.keys.get(&row.key).map(|it| it.expiration) {
                Some(Expiration::At(deadline)) if entry.clock.is_none_or(|now| deadline <= now) => {
                    self.counts.add(Count::ExpiredKeys, 1)
                }
                Some(_) if NamespacePrefix::split(&row.key).is_some() => {
                    self.counts.add(Count::PurgedKeys, 1)
                }
                Some(Expiration::At(_) | Expiration::Never) => {
                    self.counts.add(Count::EvictedKeys, 1)
                }
                Some(Expiration::WithLease(it)) if it.set != commit.set => {
                    self.counts.add(Count::KeysDeletedByRemoteLeases, 1);
                }
                Some(Expiration::WithLease(_)) | None => {}
            }
        }
        for nonce in entry.changed_leases() {
            let was_waiting = before.leases.get(&nonce).map(|it| it.state);
            let was_waiting = matches!(was_waiting, Some(LeaseState::Waiting { .. }));
            let has_expired = before.holds(nonce) && !after.is_live(nonce) && entry.write.is_none();
            self.counts.add(Count::GrantsToWaiters, (was_waiting && after.holds(nonce)).into());
            self.counts.add(Count::ExpiredLeases, has_expired.into());
        }
    }
}

fn is_part(key: &ResidentKey) -> bool {
    matches!(key, ResidentKey::IntentPart(..))
}

fn adds_part(entry: &Committed) -> bool {
    entry.new_intent_row().is_some_and(|(key, _)| is_part(&key))
}

fn milestone(commit: &Commit) -> Option<&'static str> {
    let Commit { entry, before, after, .. } = commit;
    let steps = [
        ("part staged", adds_part(entry)),
        ("part resolved", entry.deleted_intents().any(|key| is_part(&key))),
        ("prepared", entry.new_intent().is_some()),
        ("committed", entry.new_record().is_some()),
        ("resolved", entry.deleted_intents().next().is_some()),
        ("pages detached", after.garbage.len() > before.garbage.len()),
        ("watermark raised", after.abort_watermark > before.abort_watermark),
        ("lease ended", entry.changed_leases().any(|it| before.holds(it) && !after.holds(it))),
    ];
    steps.into_iter().find(|(_, is_reached)| *is_reached).map(|(name, _)| name)
}

fn count_of_reply(command: &Command, outcome: &Outcome) -> Option<Count> {
    match (command, outcome) {
        (Command::Batch(_), Outcome::LockConflict) => Some(Count::LockConflicts),
        (Command::Batch(it), Outcome::Aborted) => Some(match it.role {
            BatchRole::Commit { .. } => Count::CommitsAfterAbort,
            _ => Count::InterruptedStagings,
        }),
        (_, Outcome::Script { result, .. }) => {
            Some(result.replies().map_or(Count::DeclinedScripts, |_| Count::FinishedScripts))
        }
        (Command::Batch(_), Outcome::Pending) => Some(Count::UploadedPieces),
        (Command::Batch(it), Outcome::Results(_)) => {
            let reserves = matches!(it.batch.reservation(), Some((_, ReservationUse::Extend)));
            reserves.then_some(Count::Reservations)
        }
        (Command::Batch(it), Outcome::ConditionFailed { index: 0 })
            if it.batch.reservation().is_some() =>
        {
            Some(Count::YieldsToReservations)
        }
        (Command::Batch(it), Outcome::ConditionFailed { .. }) if !it.is_write() => {
            it.batch.steps.is_empty().then_some(Count::FailedValidations)
        }
        (Command::QueryTransaction { .. }, Outcome::Committed { .. }) => {
            Some(Count::RecoveryCommits)
        }
        (Command::Lease(it), Outcome::Lease(Some(info))) if info.state != LeaseState::Revoked => {
            (it.action == LeaseAction::Renew).then_some(Count::Renewals)
        }
        _ => None,
    }
}
