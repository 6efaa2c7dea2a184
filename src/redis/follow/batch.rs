//! Plans one transaction: its commands, the keys that must exist, and the changes of the index.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tandem_client::{Action, Only, Ttl, Update, When};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_rdb::payload::field_deadlines;

use super::checkpoint::{FollowScope, ShardPosition, message_of};
use super::index::{KeyHash, KeyIndex, TrackedChanges, TrackedState};
use super::limit::BatchSize;
use super::stream::ReplicatedCommand;
use crate::commands::databases::DatabaseProcedure;
use crate::commands::dump::DumpProcedure;
use crate::commands::key_command::{KeyCommand, KeyOp};
use crate::commands::parsed::{AtomicCommand, ParsedCommand};
use crate::commands::reply_format::ReplyFormat;
use crate::commands::{CommandCall, CommandFlag, find, missing_feature, quoted};
use crate::execution::cluster::ClusterAccess;
use crate::resp::reply::RespReply;

/// A key that one of these commands has changed exists afterwards.
const KEEPING_COMMANDS: [&str; 27] = [
    "append",
    "decr",
    "decrby",
    "geoadd",
    "hincrby",
    "hmset",
    "hpersist",
    "hpexpireat",
    "hset",
    "hsetex",
    "hsetnx",
    "incr",
    "incrby",
    "lpush",
    "persist",
    "pexpireat",
    "pfadd",
    "rpush",
    "sadd",
    "set",
    "setbit",
    "xack",
    "xadd",
    "xclaim",
    "xgroup",
    "zadd",
    "zincrby",
];

/// The commands of a transaction, and what they need.
#[derive(Default)]
pub struct FollowBatch {
    pub commands: Vec<ParsedCommand>,
    /// The size of the items that the `BatchLimit` has selected, if it has.
    pub size: Option<BatchSize>,
    /// The keys whose values the commands need.
    pub read_keys: Vec<Bytes>,
    /// Those of them that the source had before the batch, which must still exist at the commit.
    pub required: BTreeSet<Bytes>,
    /// The keys that the commands may delete, or whose TTL they may remove, as a side effect.
    pub uncertain: BTreeSet<Bytes>,
    /// The keys of the commands that may fail, although the batch commits.
    pub fallible: BTreeSet<Bytes>,
    /// For each hash, the earliest expiry time of the fields that the commands need. The hash is
    /// stale unless the batch commits before it.
    pub needed_fields: BTreeMap<Bytes, i64>,
    /// The hashes that the commands so far may leave empty if they run after this time.
    pub emptied_from: BTreeMap<Bytes, i64>,
    pub changes: TrackedChanges,
    /// The expiry times that the commands give their keys.
    pub deadlines: BTreeMap<Bytes, i64>,
    /// The number of commands and snapshot items that are left out on request.
    pub skipped: u64,
    /// The batch discards the import, for a snapshot at these positions.
    pub new_snapshot: Option<Vec<ShardPosition>>,
    /// The new value of `CheckpointDetails::last_writes`.
    pub last_writes: Option<Vec<u64>>,
    /// The batch has commands of a stream, which may fail.
    pub may_fail: bool,
    /// After the batch, the index has all keys.
    pub completes_index: bool,
}

/// Builds a batch while the wall clock stands still at `now_ms`.
pub struct BatchPlanner<'a> {
    pub cluster: &'a ClusterAccess,
    pub index: &'a KeyIndex,
    pub scope: &'a FollowScope,
    pub now_ms: i64,
    /// How far the clock of the fields' expiry times is ahead of `now_ms`.
    pub cluster_ahead_ms: i64,
    /// A key that expires within this time is treated as expired.
    pub margin_ms: i64,
    pub batch: FollowBatch,
}

impl BatchPlanner<'_> {
    /// Adds a command of the stream, unless it is out of scope or needs a stale or omitted key.
    ///
    /// # Errors
    /// Why Tandem cannot apply it.
    pub fn add_replicated(&mut self, command: &ReplicatedCommand) -> Result<(), String> {
        let spans_databases = ["copy", "move", "swapdb"].iter().any(|name| command.is(name));
        let database = self.scope.keyspace.numbered(command.database);
        let is_function = command.is("function");
        let is_foreign = |own| is_function || Some(own) != database && !spans_databases;
        if self.scope.database.is_some_and(is_foreign) {
            return Ok(());
        }
        let count = self.cluster.user().database_count();
        let database = database.filter(|it| it.index() < count).ok_or_else(|| {
            format!(
                "Tandem has only the databases 0 to {} (see --databases of a namespace)",
                count - 1
            )
        })?;
        let spec = find(&command.args[0])
            .filter(|spec| is_function || !spec.has(CommandFlag::UsesScriptCache));
        let spec = spec.ok_or_else(|| match missing_feature(&quoted(&command.args[0])) {
            Some(feature) => format!("Tandem does not have {feature}"),
            None if command.is("eval") || command.is("evalsha") => {
                "the source replicates scripts instead of their effects; set \
                 lua-replicate-commands to yes"
                    .to_owned()
            }
            None => "Tandem does not have this command".to_owned(),
        })?;
        let bytes_max = self.cluster.value_bytes_max();
        if !command.is("restore") && command.args.iter().any(|arg| arg.len() > bytes_max) {
            return Err(format!("an argument exceeds value_bytes_max ({bytes_max} bytes)"));
        }
        let call = CommandCall { spec, args: command.args.clone(), database };
        match self.cluster.parse(&call) {
            ParsedCommand::Reply(error @ RespReply::Error(_)) => Err(message_of(&error)),
            ParsedCommand::Eval(_) | ParsedCommand::Keyspace(_) | ParsedCommand::Local(..) => {
                Err("Tandem cannot apply it to a copy".to_owned())
            }
            ParsedCommand::Atomic(AtomicCommand::Function(mut procedure)) => {
                procedure.is_replicated = true;
                self.batch.commands.push(ParsedCommand::Atomic(AtomicCommand::Function(procedure)));
                Ok(())
            }
            parsed => {
                let keys = self.keys_of(&call, &parsed);
                // The result of these commands is read from the source instead. That of a geo
                // search depends on the server's order of visits, unstable sort and rounding. The
                // keys that the patterns of `SORT` name may be missing.
                let stores_last = spec.name.starts_with("georadius")
                    || spec.has(CommandFlag::ReadsUndeclaredKeys);
                if spec.name == "geosearchstore" {
                    keys.iter().take(1).for_each(|key| self.mark_stale(key));
                } else if stores_last {
                    keys.iter().skip(1).for_each(|key| self.mark_stale(key));
                } else if transfer(&parsed).is_some_and(|(from, _)| self.has_field_deadlines(from))
                {
                    // The index cannot list the fields to move their entries.
                    keys.iter().for_each(|key| self.mark_stale(key));
                } else if self.plan_fields(spec.name, &parsed) {
                    self.batch.read_keys.extend(keys.iter().cloned());
                    self.batch.commands.extend(self.scope.has_key(&keys[0]).then_some(parsed));
                } else {
                    if let ([key], "restore") = (&keys[..], spec.name) {
                        self.track_fields(key, field_deadlines(&call.args[3]));
                    }
                    self.add_parsed(parsed, &keys, KEEPING_COMMANDS.contains(&spec.name));
                }
                Ok(())
            }
        }
    }

    /// Adds an operation that does not depend on a key that may have expired.
    pub fn add_operation(&mut self, key: Bytes, op: KeyOp) {
        let mut operation = KeyCommand { key, op, format: ReplyFormat::Ok };
        self.track(&mut operation);
        self.batch.commands.push(ParsedCommand::SingleKey(operation));
    }

    /// Adds elements to a collection of a snapshot, unless its earlier elements were evicted.
    pub fn add_elements(&mut self, key: &Bytes, append: KeyOp, expire: Option<KeyOp>) {
        if !self.is_unusable(key) {
            self.require(key);
            std::iter::once(append)
                .chain(expire)
                .for_each(|op| self.add_operation(key.clone(), op));
        }
    }

    /// Moves a later expiry time of a key to `deadline_ms`. The index has that time already.
    pub fn shorten_ttl(&mut self, key: &Bytes, deadline_ms: i64) {
        let action = Action::Expire(self.ttl_until(deadline_ms), When::ExpiringSooner);
        let op = KeyOp::Update(Update { only: Only::Always, action }, Bytes::new());
        let command = KeyCommand::new(key, op, ReplyFormat::Ok);
        self.batch.commands.push(ParsedCommand::SingleKey(command));
        self.batch.deadlines.insert(key.clone(), deadline_ms);
    }

    /// Records a key that Tandem has.
    pub fn mark_existing(&mut self, key: &[u8]) {
        if self.state(key) == TrackedState::Untracked {
            self.set(key, TrackedState::Exists);
        }
    }

    /// Records a command that is left out on request. Its keys are read from the source, and a key
    /// that cannot be restored either is omitted, so that no key has only some of its changes.
    pub fn skip(&mut self, command: &ReplicatedCommand) {
        match &self.named_keys(command)[..] {
            [key] if command.is("restore") => self.omit(key),
            [key] if self.is_omitted(key) => self.batch.skipped += 1,
            keys => {
                self.batch.skipped += 1;
                keys.iter().for_each(|key| self.mark_stale(key));
            }
        }
    }

    /// Deletes a key that Tandem cannot store.
    pub fn omit(&mut self, key: &[u8]) {
        let key = Bytes::copy_from_slice(key);
        self.add_operation(key.clone(), KeyOp::Delete);
        self.set(&key, TrackedState::Omitted(key.clone()));
    }

    /// Marks the keys of the commands of a committed batch that have failed, and of the later ones
    /// that have used those keys. `failed` has ascending indices of `commands`.
    pub fn mark_failures(
        &mut self,
        commands: &[&ReplicatedCommand],
        failed: &[usize],
        skips: bool,
    ) {
        let mut wrong = BTreeSet::new();
        for (index, command) in commands.iter().enumerate() {
            let (keys, has_failed) =
                (self.named_keys(command), failed.binary_search(&index).is_ok());
            if has_failed && skips {
                self.skip(command);
            } else if has_failed || keys.iter().any(|key| wrong.contains(key)) {
                keys.iter().for_each(|key| self.mark_stale(key));
            } else {
                continue;
            }
            wrong.extend(keys);
        }
    }

    /// The stored keys in a command that may be invalid or unknown.
    fn named_keys(&self, command: &ReplicatedCommand) -> Vec<Bytes> {
        let Some(database) = self.scope.keyspace.numbered(command.database) else {
            return Vec::new();
        };
        let mut keys = Vec::new();
        if let Some(spec) = find(&command.args[0]) {
            let call = CommandCall { spec, args: command.args.clone(), database };
            match transfer(&self.cluster.parse(&call)) {
                Some((from, to)) => keys.extend([from.clone(), to.clone()]),
                None => keys.extend(self.cluster.stored_keys(&call)),
            }
        } else {
            let is_valid = |name: &&Bytes| self.cluster.check_key(database, name).is_ok();
            keys.extend(command.assumed_keys().filter(is_valid).map(|name| database.key(name)));
        }
        keys.retain(|key| self.scope.has_key(key));
        keys
    }

    fn keys_of(&self, call: &CommandCall, parsed: &ParsedCommand) -> Vec<Bytes> {
        match (parsed, transfer(parsed)) {
            (_, Some((from, to))) => vec![from.clone(), to.clone()],
            (ParsedCommand::Atomic(_), None) => self.cluster.stored_keys(call).collect(),
            _ => parsed.operations().map(|operation| operation.key.clone()).collect(),
        }
    }

    fn mark_stale(&mut self, key: &[u8]) {
        if self.scope.has_key(key) {
            // A slice would keep a whole buffer of the stream in memory.
            self.set(key, TrackedState::Stale(Bytes::copy_from_slice(key)));
        }
    }

    /// The TTL that is left until a deadline.
    pub fn ttl_until(&self, deadline_ms: i64) -> Ttl {
        Ttl::Milliseconds(deadline_ms.saturating_sub(self.now_ms).try_into().unwrap_or(0))
    }

    fn add_parsed(&mut self, mut parsed: ParsedCommand, keys: &[Bytes], keeps_keys: bool) {
        let restored = restored_ttl(&parsed);
        let replaces = restored.is_some()
            || parsed.consists_of_steps() && parsed.operations().all(|it| replaces(&it.op));
        if !replaces && matches!(keys, [key] if self.is_omitted(key)) {
            return;
        }
        if keys.iter().any(|key| !self.scope.has_key(key) || !replaces && self.is_unusable(key)) {
            return keys.iter().for_each(|key| self.mark_stale(key));
        }
        if !replaces || restored.is_some() {
            self.batch.fallible.extend(keys.iter().cloned());
        }
        for key in keys.iter().filter(|_| !replaces) {
            self.require(key);
            self.batch.read_keys.push(key.clone());
            if !keeps_keys {
                self.batch.uncertain.insert(key.clone());
            }
        }
        if let Some((from, to)) = transfer(&parsed) {
            self.set(to, self.state(from));
        }
        if let Some(ttl) = restored {
            self.set_ttl(&keys[0], ttl);
        }
        match &mut parsed {
            ParsedCommand::SingleKey(operation) => self.track(operation),
            ParsedCommand::Compound(all, _) => all.iter_mut().for_each(|it| self.track(it)),
            _ => {}
        }
        self.batch.commands.push(parsed);
    }

    /// Makes the commit depend on a key that the source had. From now on, the key may exist.
    fn require(&mut self, key: &Bytes) {
        let hash = KeyHash::of(key);
        if !self.batch.changes.contains_key(&hash)
            && self.index.state(hash) != TrackedState::Untracked
            && !planted(Mutant::ImportIgnoresExpiry)
        {
            self.batch.required.insert(key.clone());
        }
        self.mark_existing(key);
    }

    /// Records the operation's TTL. A delete becomes blind, because the source sends one just when
    /// Tandem expires the key, which would be a conflict for an optimistic transaction.
    fn track(&mut self, operation: &mut KeyCommand) {
        let Some((update, _)) = operation.op.update() else { return };
        match update.action {
            Action::Put(ttl) | Action::Expire(ttl, _) => self.set_ttl(&operation.key, ttl),
            Action::Delete => self.set(&operation.key, TrackedState::Untracked),
            _ => {}
        }
        if operation.op == KeyOp::Delete {
            let update = Update { only: Only::Always, action: Action::UNCONDITIONAL_DELETE };
            operation.op = KeyOp::Update(update, Bytes::new());
        }
    }

    fn is_omitted(&self, key: &[u8]) -> bool {
        matches!(self.state(key), TrackedState::Omitted(_))
    }

    /// Whether Tandem is known to lack the value that the key has on the source.
    fn is_unusable(&self, key: &[u8]) -> bool {
        match self.state(key) {
            TrackedState::Untracked | TrackedState::Exists => false,
            TrackedState::Expires(_) if planted(Mutant::ImportIgnoresExpiry) => false,
            TrackedState::Expires(deadline) => deadline <= self.now_ms + self.margin_ms,
            TrackedState::Stale(_) | TrackedState::Omitted(_) => true,
        }
    }

    fn state(&self, key: &[u8]) -> TrackedState {
        self.state_of(KeyHash::of(key))
    }

    pub(super) fn state_of(&self, hash: KeyHash) -> TrackedState {
        self.batch.changes.get(&hash).cloned().unwrap_or_else(|| self.index.state(hash))
    }

    fn set_ttl(&mut self, key: &[u8], ttl: Ttl) {
        match ttl {
            Ttl::Milliseconds(left) => {
                self.set(key, TrackedState::Expires(self.now_ms.saturating_add_unsigned(left)));
            }
            Ttl::Endless => self.set(key, TrackedState::Exists),
            _ => {}
        }
    }

    fn set(&mut self, key: &[u8], state: TrackedState) {
        match state {
            TrackedState::Expires(at) => self.batch.deadlines.insert(key.to_vec().into(), at),
            _ => self.batch.deadlines.remove(key),
        };
        self.set_state(KeyHash::of(key), state);
    }

    pub(super) fn set_state(&mut self, hash: KeyHash, state: TrackedState) {
        if self.state_of(hash) != state {
            self.batch.changes.insert(hash, state);
        }
    }
}

/// Whether an operation's effect is independent of the key's value and TTL.
fn replaces(op: &KeyOp) -> bool {
    match op {
        KeyOp::Put(..) | KeyOp::Delete => true,
        KeyOp::Update(Update { only: Only::Always, action: Action::Put(ttl) }, _) => {
            *ttl != Ttl::Unchanged
        }
        _ => false,
    }
}

/// The stored keys of a command that passes a value and its TTL to another key.
fn transfer(parsed: &ParsedCommand) -> Option<(&Bytes, &Bytes)> {
    match parsed {
        ParsedCommand::Atomic(
            AtomicCommand::Rename { from, to, .. }
            | AtomicCommand::Copy { from, to, .. }
            | AtomicCommand::Database(DatabaseProcedure::Move { from, to }),
        ) => Some((from, to)),
        _ => None,
    }
}

fn restored_ttl(parsed: &ParsedCommand) -> Option<Ttl> {
    let ParsedCommand::Atomic(procedure) = parsed else { return None };
    let procedure = match procedure {
        AtomicCommand::Database(DatabaseProcedure::Within { procedure, .. }) => procedure,
        procedure => procedure,
    };
    match procedure {
        AtomicCommand::Dump(DumpProcedure::Restore { ttl: Ok(ttl), replaces: true, .. }) => {
            Some(*ttl)
        }
        _ => None,
    }
}
