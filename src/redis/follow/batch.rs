//! Plans one transaction: its commands, the keys that must not have expired, and the new deadlines.

use std::collections::BTreeSet;

use bytes::Bytes;
use tandem_client::{Action, Only, Ttl, Update};
use tandem_protocol::database::Database;
use tandem_protocol::mutants::{Mutant, planted};

use super::checkpoint::{FollowScope, message_of};
use super::deadlines::{DeadlineIndex, KeyHash, TrackedChanges, TrackedState};
use super::stream::ReplicatedCommand;
use crate::commands::databases::DatabaseProcedure;
use crate::commands::dump::DumpProcedure;
use crate::commands::key_command::{KeyCommand, KeyOp};
use crate::commands::parsed::{AtomicCommand, ParsedCommand};
use crate::commands::reply_format::ReplyFormat;
use crate::commands::{CommandCall, CommandFlag, find, is_keyword, unsupported};
use crate::execution::cluster::ClusterAccess;
use crate::resp::reply::RespReply;

/// The commands of a transaction, and what they need.
#[derive(Default)]
pub struct FollowBatch {
    pub commands: Vec<ParsedCommand>,
    /// The keys whose values the commands need.
    pub read_keys: Vec<Bytes>,
    /// Those of them that have a TTL, and must still exist at the commit.
    pub expiring: BTreeSet<Bytes>,
    pub changes: TrackedChanges,
    /// The number of commands that are left out on request.
    pub skipped: u64,
}

/// Builds a batch while the wall clock stands still at `now_ms`.
pub struct BatchPlanner<'a> {
    pub cluster: &'a ClusterAccess,
    pub index: &'a DeadlineIndex,
    pub scope: &'a FollowScope,
    pub now_ms: i64,
    /// A key that expires within this time is treated as expired.
    pub margin_ms: i64,
    pub batch: FollowBatch,
}

impl BatchPlanner<'_> {
    /// Adds a command of the stream, unless it is out of scope or depends on a stale key.
    ///
    /// # Errors
    /// Why Tandem cannot apply it.
    pub fn add_replicated(&mut self, command: &ReplicatedCommand) -> Result<(), String> {
        let spans_databases = ["copy", "move", "swapdb"].iter().any(|name| command.is(name));
        let database = Database::new(command.database);
        let is_function = command.is("function");
        let is_foreign = |own| is_function || Some(own) != database && !spans_databases;
        if self.scope.database.is_some_and(is_foreign) {
            return Ok(());
        }
        let database = database.ok_or("Tandem has only the databases 0 to 15")?;
        let spec = find(&command.args[0])
            .filter(|spec| is_function || !spec.has(CommandFlag::UsesScriptCache));
        let spec = spec.ok_or_else(|| match unsupported(&command.args[0]) {
            Some(error) => message_of(&error),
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
                // The keys that its patterns name may have expired, so its result is read instead.
                // So is that of a geo search for any members, which depends on the order of visits.
                let is_arbitrary = spec.name.starts_with("geo")
                    && spec.name != "geoadd"
                    && call.args[2..].iter().any(|it| is_keyword(it, "any"));
                match spec.has(CommandFlag::ReadsUndeclaredKeys) {
                    _ if is_arbitrary => keys.iter().for_each(|key| self.mark_stale(key)),
                    true => keys.iter().skip(1).for_each(|key| self.mark_stale(key)),
                    false => self.add_parsed(parsed, keys),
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

    /// Marks the keys of a command that has failed.
    pub fn mark_keys_stale(&mut self, command: &ReplicatedCommand) {
        if let (Some(spec), Some(database)) =
            (find(&command.args[0]), Database::new(command.database))
        {
            let call = CommandCall { spec, args: command.args.clone(), database };
            let keys = self.keys_of(&call, &self.cluster.parse(&call));
            keys.iter().for_each(|key| self.mark_stale(key));
        }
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

    fn add_parsed(&mut self, mut parsed: ParsedCommand, keys: Vec<Bytes>) {
        let restored = restored_ttl(&parsed);
        let replaces = restored.is_some()
            || parsed.consists_of_steps() && parsed.operations().all(|it| replaces(&it.op));
        let is_unusable =
            |key: &Bytes| !self.scope.has_key(key) || !replaces && self.is_stale_or_expired(key);
        if keys.iter().any(is_unusable) {
            return keys.iter().for_each(|key| self.mark_stale(key));
        }
        for key in keys.iter().filter(|_| !replaces) {
            let hash = KeyHash::of(key);
            if !self.batch.changes.contains_key(&hash)
                && self.index.state(hash) != TrackedState::Untracked
                && !planted(Mutant::ImportIgnoresExpiry)
            {
                self.batch.expiring.insert(key.clone());
            }
            self.batch.read_keys.push(key.clone());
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

    /// Records the operation's TTL. A delete becomes blind, because the source sends one just when
    /// Tandem expires the key, which would be a conflict for an optimistic transaction.
    fn track(&mut self, operation: &mut KeyCommand) {
        let Some((update, _)) = operation.op.update() else { return };
        match update.action {
            Action::Put(ttl) | Action::Expire(ttl, _) => self.set_ttl(&operation.key, ttl),
            Action::Delete => self.set_ttl(&operation.key, Ttl::Endless),
            _ => {}
        }
        if operation.op == KeyOp::Delete {
            let update = Update { only: Only::Always, action: Action::UNCONDITIONAL_DELETE };
            operation.op = KeyOp::Update(update, Bytes::new());
        }
    }

    fn is_stale_or_expired(&self, key: &[u8]) -> bool {
        match self.state(key) {
            TrackedState::Untracked => false,
            TrackedState::Expires(_) if planted(Mutant::ImportIgnoresExpiry) => false,
            TrackedState::Expires(deadline) => deadline <= self.now_ms + self.margin_ms,
            TrackedState::Stale(_) => true,
        }
    }

    fn state(&self, key: &[u8]) -> TrackedState {
        let hash = KeyHash::of(key);
        self.batch.changes.get(&hash).cloned().unwrap_or_else(|| self.index.state(hash))
    }

    fn set_ttl(&mut self, key: &[u8], ttl: Ttl) {
        match ttl {
            Ttl::Milliseconds(left) => {
                self.set(key, TrackedState::Expires(self.now_ms.saturating_add_unsigned(left)));
            }
            Ttl::Endless => self.set(key, TrackedState::Untracked),
            _ => {}
        }
    }

    fn set(&mut self, key: &[u8], state: TrackedState) {
        if self.state(key) != state {
            self.batch.changes.insert(KeyHash::of(key), state);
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
