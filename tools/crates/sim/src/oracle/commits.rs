//! The first commit of each entry: the instant at which it takes effect, and the states around it.
//!
//! An entry commits when the first replica applies it. No reply can depend on it earlier.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::rc::Rc;

use tandem_protocol::message::{TransactionId, TransactionNonce};
use tandem_protocol::row::RowChange;
use tandem_protocol::system::ResidentKey;
use tandem_protocol::time::Time;
use tandem_protocol::types::{
    Expiry, Key, KeySet, LogEntryId, LossEpoch, Op, ReplicationLogEntry, Revision,
};

use super::lineage::EVERY_OP;
use super::state::{Committed, State, user_changes};
use super::{Fact, GroundTruth};
use crate::Process;

/// An entry that commits now.
#[derive(Clone, Debug)]
pub struct Commit {
    /// The true time of the commit.
    pub at: Time,
    /// The first process that applies it.
    pub process: Process,
    pub set: KeySet,
    pub revision: Revision,
    pub entry: Committed,
    pub before: Rc<State>,
    pub after: State,
}

impl Commit {
    /// The changes of user keys that the primary made on its own: for no request and no intent.
    pub fn own_changes(&self) -> impl Iterator<Item = &RowChange> {
        let is_prepared = |row: &RowChange| {
            let resolved =
                self.entry.deleted_intents().filter_map(|it| self.before.intents.get(&it));
            resolved.flat_map(user_changes).any(|it| it == row)
        };
        self.entry.changes.iter().filter(move |it| self.entry.write.is_none() && !is_prepared(it))
    }
}

/// The committed steps of one attempt of a transaction.
#[derive(Clone, Debug)]
pub struct Attempt {
    pub id: TransactionId,
    /// One row in each participant, or its parts.
    pub intents: BTreeMap<(KeySet, ResidentKey), PreparedIntent>,
    /// The revision that created the transaction record.
    pub record: Option<Revision>,
    pub is_record_deleted: bool,
}

impl Attempt {
    pub fn intents_in(&self, set: KeySet) -> impl Iterator<Item = &PreparedIntent> {
        self.intents.iter().filter(move |((of, _), _)| *of == set).map(|(_, intent)| intent)
    }

    #[must_use]
    pub fn is_staged(&self) -> bool {
        self.intents.keys().any(|(_, key)| matches!(key, ResidentKey::IntentPart(..)))
    }
}

/// An intent, or a part of one, that has committed.
#[derive(Clone, Debug)]
pub struct PreparedIntent {
    pub revision: Revision,
    pub exclusive: Vec<Key>,
    /// The first row that it changes, which distinguishes the parts of an intent.
    pub first_row: Option<Key>,
    /// The revision that deleted the intent.
    pub resolved: Option<Revision>,
}

/// Indexes of the committed history.
#[derive(Clone, Debug, Default)]
pub struct Commits {
    /// The latest state of each loss epoch, and its op.
    states: BTreeMap<(KeySet, LossEpoch), (Op, Rc<State>)>,
    pub attempts: BTreeMap<TransactionNonce, Attempt>,
    /// The primary's TTL clock when it assigned the op of each entry.
    pub clocks: BTreeMap<(KeySet, LogEntryId), Expiry>,
}

/// The history determines these indexes, so they distinguish no states of the model checker.
impl Hash for Commits {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl Commits {
    fn track_attempts(&mut self, set: KeySet, revision: Revision, entry: &Committed) {
        if let Some((key, intent)) = entry.new_intent_row() {
            let (id, intents) = (intent.id, BTreeMap::new());
            let new = Attempt { id, intents, record: None, is_record_deleted: false };
            let exclusive = intent.exclusive().cloned().collect();
            let first_row = intent.rows.first().map(|row| row.key.clone());
            let prepared = PreparedIntent { revision, exclusive, first_row, resolved: None };
            let attempt = self.attempts.entry(id.nonce).or_insert(new);
            attempt.intents.entry((set, key)).or_insert(prepared);
        }
        if let Some(attempt) = entry.new_record().and_then(|it| self.attempts.get_mut(&it.0)) {
            attempt.record.get_or_insert(revision);
        }
        for key in entry.deleted_intents() {
            let attempt = key.intent_nonce().and_then(|nonce| self.attempts.get_mut(&nonce));
            let intent = attempt.and_then(|it| it.intents.get_mut(&(set, key)));
            intent.into_iter().for_each(|it| it.resolved = it.resolved.or(Some(revision)));
        }
        for nonce in entry.deleted_records() {
            self.attempts.entry(nonce).and_modify(|it| it.is_record_deleted = true);
        }
    }
}

impl GroundTruth {
    /// The commit that `fact` is, if it applies an entry that has not committed before: at another
    /// replica, or in an earlier loss epoch.
    #[must_use]
    pub fn first_commit(&self, at: Time, fact: &Fact<'_>) -> Option<Commit> {
        let Fact::Applied { process, set, revision, entry, .. } = *fact else { return None };
        let is_known = |loss_epoch| {
            let there = self.committed_at(set, Revision { loss_epoch, ..revision });
            there.is_some_and(|it| loss_epoch == revision.loss_epoch || it.id == entry.id())
        };
        if is_known(revision.loss_epoch) || self.loss_epochs_with_commits(set).any(is_known) {
            return None;
        }
        let (entry, before) = (self.describe(set, entry), self.state_before(set, revision));
        let mut after = State::clone(&before);
        after.apply(revision, &entry);
        Some(Commit { at, process, set, revision, entry, before, after })
    }

    fn loss_epochs_with_commits(&self, set: KeySet) -> impl Iterator<Item = LossEpoch> {
        let states = self.commits.states.range((set, LossEpoch(0))..);
        states.map(|(it, _)| it).take_while(move |it| it.0 == set).map(|it| it.1)
    }

    pub(super) fn describe(&self, set: KeySet, entry: &ReplicationLogEntry) -> Committed {
        Committed::of(entry, self.commits.clocks.get(&(set, entry.id())).copied())
    }

    fn state_before(&self, set: KeySet, revision: Revision) -> Rc<State> {
        let previous = Op(revision.op.0.saturating_sub(1));
        match self.commits.states.get(&(set, revision.loss_epoch)) {
            Some((op, state)) if *op == previous => state.clone(),
            _ => Rc::new(self.state_at(set, Revision { op: previous, ..revision })),
        }
    }

    /// Adds an entry to the committed history, unless its revision is there already.
    pub(super) fn commit(&mut self, set: KeySet, revision: Revision, entry: &ReplicationLogEntry) {
        if self.committed_at(set, revision).is_some() {
            return;
        }
        let (entry, slot) = (self.describe(set, entry), (set, revision.loss_epoch));
        self.commits.track_attempts(set, revision, &entry);
        let known = self.commits.states.remove(&slot);
        let last = known.as_ref().map_or(revision.op, |(op, _)| revision.op.max(*op));
        let mut next = known.filter(|(op, _)| op.next() == revision.op).map(|(_, state)| state);
        next.iter_mut().for_each(|state| Rc::make_mut(state).apply(revision, &entry));
        self.committed.entry(set).or_default().insert((revision.loss_epoch, revision.op), entry);
        let replay = || Rc::new(self.state_at(set, Revision { op: last, ..revision }));
        let state = next.unwrap_or_else(replay);
        self.commits.states.insert(slot, (last, state));
    }

    /// The loss epoch of the key set's latest configuration.
    #[must_use]
    pub fn loss_epoch(&self, set: KeySet) -> LossEpoch {
        self.configurations.get(&set).map(|it| it.loss_epoch).unwrap_or_default()
    }

    /// The committed state of `set` now.
    #[must_use]
    pub fn state(&self, set: KeySet) -> Rc<State> {
        let mut end = Revision { loss_epoch: self.loss_epoch(set), op: EVERY_OP };
        // A loss epoch without a commit has the state of its ancestor.
        loop {
            let latest = self.commits.states.get(&(set, end.loss_epoch));
            match (latest, self.ancestors.get(&(set, end.loss_epoch))) {
                (Some((op, state)), _) if *op <= end.op => return state.clone(),
                (None, Some(&ancestor)) if end.op == EVERY_OP => end = ancestor,
                _ => return Rc::new(self.state_at(set, end)),
            }
        }
    }

    /// Whether the record of this attempt has committed.
    #[must_use]
    pub fn has_committed(&self, nonce: TransactionNonce) -> bool {
        self.commits.attempts.get(&nonce).is_some_and(|it| it.record.is_some())
    }

    /// Whether an administrator has accepted a data loss in a key set of `attempt` since the
    /// attempt used that key set. Rule 42 then allows the transaction to be applied partially.
    #[must_use]
    pub fn is_affected_by_loss(&self, attempt: &Attempt) -> bool {
        let mut intents = attempt.intents.iter();
        self.has_lost_since(attempt.id.record_set, attempt.id.start.loss_epoch)
            || intents.any(|(&(set, _), it)| self.has_lost_since(set, it.revision.loss_epoch))
    }
}
