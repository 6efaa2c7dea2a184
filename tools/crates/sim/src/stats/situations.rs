//! Counts the situations of transactions, TTLs and leases that a run reaches. Some are milestones,
//! at which the driver may inject a fault.

use tandem_protocol::message::{Command, LeaseAction, LeaseState, Outcome, Reply};
use tandem_protocol::row::{Expiration, RowChange};
use tandem_protocol::system::PageKey;

use super::counts::Count;
use super::coverage::Milestone;
use crate::Node;
use crate::oracle::Fact;
use crate::oracle::commits::Commit;
use crate::world::World;

impl World {
    /// Call it before `fact` is added to the ground truth.
    pub(crate) fn count_situations(&mut self, fact: &Fact<'_>, commit: Option<&Commit>) {
        match (*fact, commit) {
            (Fact::Applied { process, .. }, Some(commit)) if commit.entry.is_format_2 => {
                self.count_commit(commit);
                self.count_collections(commit);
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
        self.counts.add(Count::CollectionWrites, headers.count() as u64);
        self.counts.add(Count::OverwrittenCollections, strings.filter(has_pages).count() as u64);
        self.counts.add(Count::ExpiredCollections, expired.filter(has_pages).count() as u64);
        self.counts.add(Count::IntentsWithPages, prepares_pages.into());
        self.counts.add(Count::GarbageDeletions, deletes_garbage.into());
    }

    fn count_commit(&mut self, commit: &Commit) {
        let Commit { entry, before, after, .. } = commit;
        self.counts.add(Count::CrossShardCommits, entry.new_record().is_some().into());
        self.counts
            .add(Count::RecoveryAborts, (after.abort_watermark > before.abort_watermark).into());
        let aborted = entry.deleted_intents().filter(|it| !self.truth.has_committed(*it)).count();
        self.counts.add(Count::DiscardedIntents, aborted as u64);
        for row in commit.own_changes().filter(|it| it.value.is_none()) {
            match before.keys.get(&row.key).map(|it| it.expiration) {
                Some(Expiration::At(_)) => self.counts.add(Count::ExpiredKeys, 1),
                Some(Expiration::WithLease(it)) if it.set != commit.set => {
                    self.counts.add(Count::KeysDeletedByRemoteLeases, 1);
                }
                Some(Expiration::WithLease(_) | Expiration::Never) | None => {}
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

fn milestone(commit: &Commit) -> Option<&'static str> {
    let Commit { entry, before, after, .. } = commit;
    let steps = [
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
        (Command::Batch(_), Outcome::Aborted) => Some(Count::CommitsAfterAbort),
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
