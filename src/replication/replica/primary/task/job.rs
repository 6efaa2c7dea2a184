//! The kinds of tasks, and the keys that each needs.

use tandem_protocol::message::{
    Action, Batch, BatchRole, Command, LeaseAction, Only, Step, StepAction, Ttl, Update,
};
use tandem_protocol::system::IndexEntry;
use tandem_protocol::types::Key;

use super::rows::{KeyAccess, RowNeed, TaskRows};
use crate::replica::primary::eviction::Victim;
use crate::replica::primary::requests::QueuedRequest;
use crate::replica::primary::transactions::Upload;

/// What a task does with its rows.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum Job {
    /// Executes a client's command.
    Request(QueuedRequest),
    /// Maintains one key.
    Upkeep(KeyUpkeep, Key),
    /// Validates index rows against their keys, and deletes the stale rows.
    Index(Vec<IndexEntry>, IndexPurpose),
    /// Deletes keys of caches (rule 71).
    Evict(Vec<Victim>),
    /// Deletes keys of deleted namespaces (rule 84).
    Purge(Vec<Key>),
}

/// The maintenance of one key.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum KeyUpkeep {
    /// Deletes the key if it has expired (rule 43).
    Expire,
    /// Deletes the expired fields of a hash (rule 86). A retry frees the space of only one, because
    /// the first attempt has exceeded a limit.
    ExpireFields { is_retry: bool },
    /// Revokes the ended leases of a name key, and grants the key to its next waiter (rule 46).
    SettleLeases,
    /// Removes some stale entries from the index of a sorted set (rule 53).
    SweepIndex,
}

impl KeyUpkeep {
    pub const EXPIRE_FIELDS: KeyUpkeep = KeyUpkeep::ExpireFields { is_retry: false };
}

/// What happens to the keys whose index rows are valid.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum IndexPurpose {
    /// They are deleted, because their deadline has passed.
    Expire,
    /// They are deleted for a `Command::DeleteLeaseKeys`.
    Revoke { queued: Box<QueuedRequest>, resume_after: Option<Key> },
    /// They are kept.
    CollectGarbage,
}

impl Job {
    /// The request that waits for this job.
    pub fn request(&self) -> Option<&QueuedRequest> {
        match self {
            Job::Request(queued) => Some(queued),
            Job::Index(_, IndexPurpose::Revoke { queued, .. }) => Some(queued),
            Job::Upkeep(..)
            | Job::Evict(_)
            | Job::Purge(_)
            | Job::Index(_, IndexPurpose::Expire | IndexPurpose::CollectGarbage) => None,
        }
    }

    /// The role of the job's batch, if it has one.
    pub fn role(&self) -> Option<&BatchRole> {
        let Command::Batch(command) = &self.request()?.request.command else { return None };
        Some(&command.role)
    }

    /// Whether the job may append an entry.
    pub fn may_append(&self) -> bool {
        !matches!(self, Job::Request(queued) if !queued.request.command.is_write())
    }

    /// Whether the job may wait for a lock without the risk of a deadlock.
    pub fn may_wait(&self) -> bool {
        self.request().is_none_or(QueuedRequest::may_wait)
    }

    /// The job's keys, which are not loaded yet.
    pub fn rows(&self) -> TaskRows {
        match self {
            Job::Request(queued) => command_rows(&queued.request.command, queued.upload.as_deref()),
            Job::Upkeep(_, key) => TaskRows::one(key.clone(), KeyAccess::REPLACE),
            Job::Evict(victims) => {
                TaskRows::of(victims.iter().map(|it| (it.key.clone(), KeyAccess::REPLACE)))
            }
            Job::Purge(keys) => {
                TaskRows::of(keys.iter().map(|key| (key.clone(), KeyAccess::REPLACE)))
            }
            Job::Index(entries, _) => {
                TaskRows::of(entries.iter().map(|it| (it.key.clone(), KeyAccess::REPLACE)))
            }
        }
    }
}

fn command_rows(command: &Command, upload: Option<&Upload>) -> TaskRows {
    let access = match command {
        Command::Batch(command) if command.script().is_some() => {
            let access = KeyAccess::of_script(command.is_write());
            return TaskRows::of(command.batch.keys().map(|key| (key.clone(), access)));
        }
        Command::Batch(command) => return batch_rows(&command.batch, upload),
        Command::Transaction { updates } => {
            return TaskRows::of(updates.iter().map(|it| {
                let is_exclusive = !it.update.action.is_read_only();
                (it.key.clone(), KeyAccess { is_exclusive, needs: RowNeed::Value })
            }));
        }
        Command::Lease(it) if it.action == LeaseAction::Renew => KeyAccess::INSPECT,
        Command::Lease(_) => KeyAccess::REPLACE,
        _ if command.is_write() => KeyAccess::UPDATE,
        _ => KeyAccess::READ,
    };
    TaskRows::one(command.key().expect("the command has one key").clone(), access)
}

fn batch_rows(batch: &Batch, upload: Option<&Upload>) -> TaskRows {
    let conditions = batch.conditions.iter().map(|it| {
        (it.key.clone(), if it.value().is_some() { KeyAccess::READ } else { KeyAccess::INSPECT })
    });
    let uploaded = upload.into_iter().flat_map(Upload::accesses);
    TaskRows::of(conditions.chain(batch.steps.iter().map(step_access)).chain(uploaded))
}

/// The row that a step latches, and what it needs of that row.
pub fn step_access(step: &Step) -> (Key, KeyAccess) {
    // A message locks the row key of its channel, and not the key with the same name (rule 56).
    if let Some(message) = step.message_row() {
        return (message.key, KeyAccess::PUBLISH);
    }
    let needs = match &step.action {
        StepAction::Publish { .. } | StepAction::Describe(_) | StepAction::Merged(_) => {
            RowNeed::Nothing
        }
        StepAction::Get | StepAction::Fetch | StepAction::Extend(_) => RowNeed::Value,
        StepAction::Stat
        | StepAction::PutWithLease { .. }
        | StepAction::Collection(_)
        | StepAction::MoveOut
        | StepAction::MoveIn
        | StepAction::Rehearse(_)
        | StepAction::Pages(_) => RowNeed::Metadata,
        StepAction::UpdateString { update, .. } => update_need(update).max(RowNeed::Metadata),
        StepAction::Update { update, .. } => update_need(update),
    };
    (step.key.clone(), KeyAccess { is_exclusive: step.is_write(), needs })
}

fn update_need(update: &Update) -> RowNeed {
    match (&update.only, &update.action) {
        (Only::Always, Action::Put(Ttl::Endless)) => RowNeed::Nothing,
        (Only::Value(_), _) => RowNeed::Value,
        (
            _,
            Action::Put(_)
            | Action::Delete
            | Action::Check
            | Action::Get
            | Action::Expire(Ttl::EXPIRED, _),
        ) => RowNeed::Metadata,
        _ => RowNeed::Value,
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a batch reads a key unless it only overwrites it with plain puts.
    //! Method: batches on one key.

    use tandem_protocol::message::Condition;
    use tandem_protocol::types::Value;

    use super::*;

    #[test]
    fn only_plain_puts_need_no_read() {
        let key = Key::from_static(b"k");
        let put = |only, ttl| {
            Step::update(key.clone(), Update { only, action: Action::Put(ttl) }, Value::new())
        };
        let plain = put(Only::Always, Ttl::Endless);
        let rows = |conditions, step| {
            batch_rows(&Batch { conditions, steps: vec![plain.clone(), step] }, None)
        };
        let needs_read = |rows: &TaskRows| rows.as_slice()[0].needs_read();
        for step in [
            Step::stat(key.clone()),
            put(Only::Absent, Ttl::Endless),
            put(Only::Always, Ttl::Unchanged),
            put(Only::Always, Ttl::Milliseconds(1)),
        ] {
            assert!(needs_read(&rows(Vec::new(), step.clone())), "{step:?}");
        }
        assert!(needs_read(&rows(vec![Condition::new(key.clone(), Only::Present)], plain.clone())));
        let mut blind = rows(Vec::new(), plain.clone());
        assert!(!needs_read(&blind));
        blind.require_metadata();
        assert!(needs_read(&blind));
    }
}
