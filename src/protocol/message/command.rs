//! Commands: the operations that a client asks a key set to execute.
//!
//! Every operation has its own variant, and every field has one meaning. The enum is deliberately
//! exhaustive, so that the compiler lists each place that a new command must handle. Applications
//! never see this type, so adding a variant breaks no released program.

use serde::{Deserialize, Serialize};

use super::{
    Action, Batch, BatchCommand, BatchRole, KeyUpdate, LeaseAction, LeaseCommand, Only, Outcome,
    OutcomeRelease, Reply, ResolveCommand, SetRevision, Step, TransactionId, TransactionNonce,
    Update,
};
use crate::database::Database;
use crate::keyspace::Keyspace;
use crate::placement::Partitioner;
use crate::row::LeaseId;
use crate::system::keyspace_of_row;
use crate::types::{Key, KeySet, Position, Revision, Value, Written};

/// An operation on one key set.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum Command {
    /// Reads a key.
    Get { key: Key },
    /// Reads a key and its remaining TTL.
    GetWithTtl { key: Key },
    /// Reads the length of a key's value and its remaining TTL.
    Stat { key: Key },
    /// Sets a key, and removes any TTL.
    Put { key: Key, value: Value },
    /// Sets a key that expires after `ttl_ms` milliseconds.
    PutWithTtl { key: Key, value: Value, ttl_ms: u64 },
    /// Deletes a key.
    Delete { key: Key },
    /// If the key matches `expect`, sets it to `value`, or deletes it if `value` is `None`.
    Cas { key: Key, expect: Expect, value: Option<Value> },
    /// If the key matches `expect`, sets it to a value that expires after `ttl_ms` milliseconds.
    CasWithTtl { key: Key, expect: Expect, value: Value, ttl_ms: u64 },
    /// Adds to a decimal integer. A missing key counts as 0.
    Incr { key: Key, by: i64 },
    /// A conditional read-modify-write of one key (rule 21). Boxed to keep `Get` and `Put` small.
    Update(Box<KeyUpdate>),
    /// Atomically applies updates to distinct keys, if all of their conditions hold (rule 22).
    Transaction { updates: Vec<KeyUpdate> },
    /// Reads one page of the keys that start with `prefix`, in key order, starting after the key
    /// `after`. With `keys_only`, the records have empty values. With `may_skip`, the reply is
    /// `Reply::Skipped` if no key follows soon.
    Scan {
        set: KeySet,
        prefix: Key,
        after: Option<Key>,
        items_max: u32,
        bytes_max: u32,
        keys_only: bool,
        may_skip: bool,
    },
    /// Reads the current state of the keys that changed after revision `after`, in the order of
    /// their first change.
    Changes { set: KeySet, after: Revision, items_max: u32, bytes_max: u32 },
    /// Long-polls for the changes after position `after` to keys that start with `prefix` (rule
    /// 24). Without `after`, returns the current position.
    Watch { set: KeySet, prefix: Key, after: Option<Position>, bytes_max: u32 },

    // The remaining commands need format 2 (rule 35).
    /// Like `GetWithTtl`, and briefly reserves the key (rule 62).
    GetForUpdate { key: Key },
    /// Like `Stat`, but waits up to `timeout_ms` until the key's revision differs from `seen`,
    /// which is `None` for an absent key (rule 55).
    AwaitChange { key: Key, seen: Option<Revision>, timeout_ms: u32 },
    /// Executes, prepares or commits a batch (rules 36 and 48).
    Batch(Box<BatchCommand>),
    /// Applies or discards write intents (rule 36).
    Resolve(Box<ResolveCommand>),
    /// Acquires, renews, revokes or awaits a lease (rules 45 and 46).
    Lease(Box<LeaseCommand>),
    /// Reads the state of a lease.
    FindLease { lease: LeaseId },
    /// Reads one page of the keys that `set` has in its index for `lease`, after the key `after`.
    /// The records have no values or revisions, and may include keys that have left the lease.
    LeaseKeys { set: KeySet, lease: LeaseId, after: Option<Key> },
    /// Counts the keys that `set` has in `database`, or in all databases (rule 59).
    Count { set: KeySet, database: Option<Database> },
    /// For backups: like a `Scan` of all keys, but includes expirations and resident system rows,
    /// and ignores locks (rule 42).
    ScanRows { set: KeySet, after: Option<Key>, items_max: u32, bytes_max: u32, may_skip: bool },
    /// For backups: like a `Watch` of all keys, but includes resident system rows.
    WatchRows { set: KeySet, after: Option<Position>, bytes_max: u32 },
    /// For backups: returns the commit point, and commits nothing more for at most `hold_ms`. Zero
    /// ends this connection's hold (rule 42). Needs `FEATURE_COMMIT_HOLDS`.
    HoldCommits { set: KeySet, hold_ms: u32 },
    /// From a server: asks the record key set for the outcome of a transaction (rule 39).
    QueryTransaction { id: Box<TransactionId>, may_abort: bool },
    /// From a server: deletes one page of the keys that a revoked lease has in `set`, after the
    /// index row `after` (rule 45). The sender's commit point `cause` includes the revocation, so
    /// the deletion depends on it (rule 42).
    DeleteLeaseKeys { set: KeySet, lease: LeaseId, cause: SetRevision, after: Option<Key> },
    /// Frees the outcomes that a session has received (rule 49). Needs `FEATURE_OUTCOMES`.
    ReleaseOutcomes(Box<OutcomeRelease>),
    /// Restarts the timeouts of a large transaction (rule 61) or of a reservation (rule 62) in
    /// `set`. Needs format 3.
    KeepAlive { set: KeySet, nonce: TransactionNonce },
}

/// The condition of a compare-and-swap.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum Expect {
    /// The key does not exist.
    Absent,
    /// The key has this value.
    Value(Value),
    /// The key has this revision.
    Revision(Revision),
}

/// The keys that a command addresses. Routing, validation and access control depend only on this.
#[derive(Clone, Copy, Debug)]
pub enum KeyFootprint<'a> {
    /// Reads one key.
    Read(&'a Key),
    /// May write one key.
    Write {
        key: &'a Key,
        /// The value that the command may store.
        value: Option<&'a Value>,
        expect: Option<&'a Expect>,
        ttl_ms: Option<u64>,
    },
    /// Evaluates an update on each of these keys.
    Updates(&'a [KeyUpdate]),
    /// Reads any keys of `set` that start with `prefix`.
    Range { set: KeySet, prefix: &'a [u8] },
    /// Evaluates conditions and steps on their keys.
    Batch(&'a Batch),
    /// Names no key. It refers to a transaction or a lease by an ID that only its users know.
    ById { set: KeySet },
}

/// The label of a command in logs and metrics.
#[derive(Clone, Copy)]
enum CommandLabel {
    Get,
    Put,
    Delete,
    Cas,
    Incr,
    Scan,
    Changes,
    GetWithTtl,
    Stat,
    Update,
    Transaction,
    Watch,
    Batch,
    Prepare,
    Commit,
    Resolve,
    Lease,
    Internal,
}

impl Command {
    /// The values of the metrics label `operation`, in the order of `CommandLabel`.
    pub const NAMES: [&'static str; 18] = [
        "get",
        "put",
        "delete",
        "cas",
        "incr",
        "scan",
        "changes",
        "get_with_ttl",
        "stat",
        "update",
        "transaction",
        "watch",
        "batch",
        "prepare",
        "commit",
        "resolve",
        "lease",
        "internal",
    ];

    /// Returns an update of `key`. `operand` is the data for actions that take a value.
    #[must_use]
    pub fn update(key: Key, update: Update, operand: Value) -> Command {
        Command::Update(Box::new(KeyUpdate { key, update, operand }))
    }

    /// Returns the command's name in logs and metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        Self::NAMES[self.name_index()]
    }

    /// Returns the index of the command's name in `NAMES`.
    #[must_use]
    #[inline]
    pub fn name_index(&self) -> usize {
        let label = match self {
            Command::Get { .. } => CommandLabel::Get,
            Command::GetWithTtl { .. } | Command::GetForUpdate { .. } => CommandLabel::GetWithTtl,
            Command::Stat { .. } => CommandLabel::Stat,
            Command::AwaitChange { .. } => CommandLabel::Watch,
            Command::Put { .. } | Command::PutWithTtl { .. } => CommandLabel::Put,
            Command::Delete { .. } => CommandLabel::Delete,
            Command::Cas { .. } | Command::CasWithTtl { .. } => CommandLabel::Cas,
            Command::Incr { .. } => CommandLabel::Incr,
            Command::Update(it) if matches!(it.update.action, Action::Increment(_)) => {
                CommandLabel::Incr
            }
            Command::Update(_) => CommandLabel::Update,
            Command::Transaction { .. } => CommandLabel::Transaction,
            Command::Scan { .. } | Command::ScanRows { .. } | Command::Count { .. } => {
                CommandLabel::Scan
            }
            Command::Changes { .. } => CommandLabel::Changes,
            Command::Watch { .. } | Command::WatchRows { .. } | Command::HoldCommits { .. } => {
                CommandLabel::Watch
            }
            Command::Batch(it) => match it.role {
                BatchRole::Standalone | BatchRole::Script(_) => CommandLabel::Batch,
                BatchRole::Prepare { .. } | BatchRole::Upload { .. } | BatchRole::Stage { .. } => {
                    CommandLabel::Prepare
                }
                BatchRole::Commit { .. } => CommandLabel::Commit,
            },
            Command::Resolve(_) => CommandLabel::Resolve,
            Command::Lease(_) | Command::FindLease { .. } | Command::LeaseKeys { .. } => {
                CommandLabel::Lease
            }
            Command::QueryTransaction { .. }
            | Command::DeleteLeaseKeys { .. }
            | Command::KeepAlive { .. }
            | Command::ReleaseOutcomes(_) => CommandLabel::Internal,
        };
        label as usize
    }

    /// Returns the keys that the command addresses.
    #[must_use]
    #[inline]
    pub fn footprint(&self) -> KeyFootprint<'_> {
        let write = |key, value, expect, ttl_ms| KeyFootprint::Write { key, value, expect, ttl_ms };
        match self {
            Command::Get { key }
            | Command::GetWithTtl { key }
            | Command::Stat { key }
            | Command::AwaitChange { key, .. }
            | Command::GetForUpdate { key } => KeyFootprint::Read(key),
            Command::Put { key, value } => write(key, Some(value), None, None),
            Command::PutWithTtl { key, value, ttl_ms } => {
                write(key, Some(value), None, Some(*ttl_ms))
            }
            Command::Delete { key } | Command::Incr { key, .. } => write(key, None, None, None),
            Command::Cas { key, expect, value } => write(key, value.as_ref(), Some(expect), None),
            Command::CasWithTtl { key, expect, value, ttl_ms } => {
                write(key, Some(value), Some(expect), Some(*ttl_ms))
            }
            Command::Update(update) => KeyFootprint::Updates(std::slice::from_ref(update)),
            Command::Transaction { updates } => KeyFootprint::Updates(updates),
            Command::Scan { set, prefix, .. } | Command::Watch { set, prefix, .. } => {
                KeyFootprint::Range { set: *set, prefix }
            }
            Command::Changes { set, .. }
            | Command::ScanRows { set, .. }
            | Command::WatchRows { set, .. }
            | Command::HoldCommits { set, .. } => KeyFootprint::Range { set: *set, prefix: b"" },
            Command::Count { set, database } => KeyFootprint::Range {
                set: *set,
                prefix: database.as_ref().map_or(b"", Database::prefix),
            },
            Command::Batch(it) => KeyFootprint::Batch(&it.batch),
            Command::Lease(it) => match &it.action {
                LeaseAction::Acquire { value, ttl_ms, .. } => {
                    write(&it.key, Some(value), None, Some(*ttl_ms))
                }
                LeaseAction::Renew | LeaseAction::Revoke => write(&it.key, None, None, None),
                LeaseAction::Await { .. } => KeyFootprint::Read(&it.key),
            },
            Command::Resolve(it) => KeyFootprint::ById { set: it.set },
            Command::ReleaseOutcomes(it) => KeyFootprint::ById { set: it.set },
            Command::FindLease { lease } => KeyFootprint::ById { set: lease.set },
            Command::QueryTransaction { id, .. } => KeyFootprint::ById { set: id.record_set },
            Command::LeaseKeys { set, .. }
            | Command::DeleteLeaseKeys { set, .. }
            | Command::KeepAlive { set, .. } => KeyFootprint::ById { set: *set },
        }
    }

    /// Returns true if `reply` is a possible result of executing this command.
    #[must_use]
    #[inline]
    pub fn accepts(&self, reply: &Reply) -> bool {
        use Reply::{Absent, Mismatch, Rejected, Unchanged};
        let written = match reply {
            Reply::Written { written, .. } => Some(*written),
            _ => None,
        };
        let is_stored = written == Some(Written::Stored);
        let is_deleted = written == Some(Written::Deleted);
        let is_update_result = || {
            written.is_some()
                || matches!(reply, Unchanged { .. } | Mismatch { .. } | Rejected { .. })
        };
        match self {
            Command::Get { .. } => matches!(reply, Reply::Found { .. } | Absent { .. }),
            Command::GetWithTtl { .. } | Command::GetForUpdate { .. } => {
                matches!(reply, Reply::FoundWithTtl { .. } | Absent { .. })
            }
            Command::Stat { .. } | Command::AwaitChange { .. } => {
                matches!(reply, Reply::Stat { .. } | Absent { .. })
            }
            Command::Put { .. } | Command::PutWithTtl { .. } => is_stored,
            Command::Delete { .. } => is_deleted || matches!(reply, Absent { .. }),
            Command::Cas { .. } => is_stored || is_deleted || matches!(reply, Mismatch { .. }),
            Command::CasWithTtl { .. } => is_stored || matches!(reply, Mismatch { .. }),
            Command::Incr { .. } => {
                matches!(written, Some(Written::Counter(_))) || matches!(reply, Rejected { .. })
            }
            Command::Update(_) => is_update_result(),
            Command::Transaction { .. } => {
                is_update_result() || matches!(reply, Reply::Records { .. })
            }
            Command::Scan { may_skip, .. } | Command::ScanRows { may_skip, .. }
                if matches!(reply, Reply::Skipped { .. }) =>
            {
                *may_skip
            }
            Command::Scan { .. } | Command::LeaseKeys { .. } => matches!(reply, Reply::Page { .. }),
            Command::Changes { .. } => matches!(reply, Reply::Changes { .. } | Rejected { .. }),
            Command::Watch { .. } | Command::WatchRows { .. } => {
                matches!(reply, Reply::Events { .. } | Rejected { .. })
            }
            Command::HoldCommits { .. } => matches!(reply, Reply::Events { .. }),
            Command::ScanRows { .. } => matches!(reply, Reply::Rows { .. }),
            Command::Count { .. } => matches!(reply, Reply::Count { .. }),
            Command::Lease(_) | Command::FindLease { .. } => {
                matches!(reply, Reply::Executed { outcome: Outcome::Lease(_), .. })
            }
            Command::Batch(_)
            | Command::Resolve(_)
            | Command::ReleaseOutcomes(_)
            | Command::KeepAlive { .. }
            | Command::QueryTransaction { .. }
            | Command::DeleteLeaseKeys { .. } => {
                matches!(reply, Reply::Executed { .. })
            }
        }
    }

    /// Returns true if the command may change data, and needs an origin for deduplication. The
    /// commands with the footprint `ById` are idempotent, and need none.
    #[must_use]
    #[inline]
    pub fn is_write(&self) -> bool {
        match self {
            Command::Batch(it) => it.is_write(),
            _ => matches!(self.footprint(), KeyFootprint::Write { .. } | KeyFootprint::Updates(_)),
        }
    }

    /// Returns true for the commands that work on intents, leases and other system rows (rule 47).
    #[must_use]
    #[inline]
    pub fn uses_system_rows(&self) -> bool {
        matches!(
            self,
            Command::GetForUpdate { .. }
                | Command::AwaitChange { .. }
                | Command::Batch(_)
                | Command::Resolve(_)
                | Command::ReleaseOutcomes(_)
                | Command::Lease(_)
                | Command::FindLease { .. }
                | Command::LeaseKeys { .. }
                | Command::Count { .. }
                | Command::ScanRows { .. }
                | Command::WatchRows { .. }
                | Command::HoldCommits { .. }
                | Command::QueryTransaction { .. }
                | Command::DeleteLeaseKeys { .. }
                | Command::KeepAlive { .. }
        )
    }

    /// Returns true for the commands that only servers and administrators may send.
    #[must_use]
    #[inline]
    pub fn is_internal(&self) -> bool {
        matches!(self, Command::QueryTransaction { .. } | Command::DeleteLeaseKeys { .. })
    }

    /// Returns true for a write that may be acknowledged before it commits (rule 20).
    #[must_use]
    #[inline]
    pub fn allows_primary_ack(&self) -> bool {
        self.is_write() && !self.uses_system_rows()
    }

    /// Returns true for a long poll, which may stay unanswered for a long time.
    #[must_use]
    #[inline]
    pub fn is_long_poll(&self) -> bool {
        match self {
            Command::Lease(it) => matches!(it.action, LeaseAction::Await { .. }),
            Command::AwaitChange { .. } => true,
            _ => matches!(self, Command::Watch { .. } | Command::WatchRows { .. }),
        }
    }

    /// Returns true for a write that has a condition, and for every transaction.
    #[must_use]
    pub fn is_conditional(&self) -> bool {
        match self.footprint() {
            _ if matches!(self, Command::Transaction { .. }) => true,
            KeyFootprint::Write { expect, .. } => expect.is_some(),
            KeyFootprint::Updates(updates) => {
                updates.iter().any(|it| it.update.only != Only::Always)
            }
            KeyFootprint::Batch(_) => true,
            KeyFootprint::Read(_) | KeyFootprint::Range { .. } | KeyFootprint::ById { .. } => false,
        }
    }

    /// Returns true if the command may store a value. Reads, deletes and TTL changes do not.
    #[must_use]
    pub fn stores(&self) -> bool {
        match self.footprint() {
            KeyFootprint::Write { value, .. } => {
                value.is_some() || matches!(self, Command::Incr { .. })
            }
            KeyFootprint::Updates(updates) => updates.iter().any(|it| it.update.action.stores()),
            KeyFootprint::Batch(batch) => batch.steps.iter().any(Step::stores),
            KeyFootprint::Read(_) | KeyFootprint::Range { .. } | KeyFootprint::ById { .. } => false,
        }
    }

    /// Returns the key by which the command is routed: its only key, or the first key of a
    /// transaction. Range reads name their key set instead.
    #[must_use]
    #[inline]
    pub fn key(&self) -> Option<&Key> {
        match self.footprint() {
            KeyFootprint::Read(key) | KeyFootprint::Write { key, .. } => Some(key),
            KeyFootprint::Updates(updates) => updates.first().map(|it| &it.key),
            KeyFootprint::Batch(batch) => batch.keys().next(),
            KeyFootprint::Range { .. } | KeyFootprint::ById { .. } => None,
        }
    }

    /// Returns true if `predicate` holds for any key that the command names.
    #[must_use]
    #[inline]
    pub fn any_key(&self, mut predicate: impl FnMut(&Key) -> bool) -> bool {
        match self.footprint() {
            KeyFootprint::Read(key) | KeyFootprint::Write { key, .. } => predicate(key),
            KeyFootprint::Updates(updates) => updates.iter().any(|it| predicate(&it.key)),
            KeyFootprint::Batch(batch) => batch.keys().any(predicate),
            KeyFootprint::Range { .. } | KeyFootprint::ById { .. } => false,
        }
    }

    /// Returns the keyspace of all keys that the command addresses, or `None` if they have several.
    #[must_use]
    #[inline]
    pub fn keyspace(&self) -> Option<Keyspace> {
        if let KeyFootprint::Range { prefix, .. } = self.footprint() {
            return Some(keyspace_of_row(prefix));
        }
        let first = self.key().map_or(Keyspace::Shared, |key| Keyspace::of(key));
        (!self.any_key(|key| Keyspace::of(key) != first)).then_some(first)
    }

    /// Returns the value that a put or a compare-and-swap may store.
    #[must_use]
    #[inline]
    pub fn value(&self) -> Option<&Value> {
        if let KeyFootprint::Write { value, .. } = self.footprint() { value } else { None }
    }

    /// Returns the TTL that a put or a compare-and-swap gives its key.
    #[must_use]
    #[inline]
    pub fn ttl_ms(&self) -> Option<u64> {
        if let KeyFootprint::Write { ttl_ms, .. } = self.footprint() { ttl_ms } else { None }
    }

    /// Returns the updates of an update or a transaction. Other commands have none.
    #[must_use]
    pub fn updates(&self) -> &[KeyUpdate] {
        if let KeyFootprint::Updates(updates) = self.footprint() { updates } else { &[] }
    }

    /// Returns the total size of the command's keys and values, for flow control.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> usize {
        match self.footprint() {
            KeyFootprint::Read(key) => key.len(),
            KeyFootprint::Write { key, value, expect, .. } => {
                let expected = expect.and_then(Expect::value);
                key.len() + value.map_or(0, Value::len) + expected.map_or(0, Value::len)
            }
            KeyFootprint::Updates(updates) => updates.iter().map(KeyUpdate::bytes).sum(),
            KeyFootprint::Batch(_) if let Command::Batch(command) = self => command.bytes(),
            KeyFootprint::Batch(batch) => batch.bytes(),
            KeyFootprint::Range { .. } | KeyFootprint::ById { .. } => 0,
        }
    }

    /// Returns the command's key set in a cluster with `count` key sets and no hash tags.
    #[must_use]
    pub fn key_set(&self, count: u16) -> KeySet {
        self.set_in(count.into())
    }

    /// Returns the command's key set.
    #[must_use]
    #[inline]
    pub fn set_in(&self, partitioner: Partitioner) -> KeySet {
        match self.footprint() {
            KeyFootprint::Range { set, .. } | KeyFootprint::ById { set } => set,
            _ if let Command::Batch(it) = self
                && let Some(set) = it.named_set() =>
            {
                set
            }
            // Every server refuses a transaction without keys.
            _ => partitioner.key_set(self.key().map_or(&[][..], |key| key)),
        }
    }
}

impl Expect {
    /// Returns the value that the condition compares with.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        if let Expect::Value(value) = self { Some(value) } else { None }
    }
}
