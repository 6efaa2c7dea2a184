//! Numbered databases (rule 57): their commands, and the prefix that all other commands get.
//!
//! Parsers, procedures and scripts see only the names that the client uses. `CommandScope::bind`
//! turns a parsed command into one whose steps have the stored keys.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tandem_protocol::collections::KeyEvent;
use tandem_protocol::database::{Database, DatabaseNumber, is_functions_key};
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{Step, StepResult};
use tandem_protocol::system::RESERVED_PREFIX;
use xxhash_rust::xxh3::xxh3_128;

use super::CommandFlag::{RemovesElements, SelectsDatabase};
use super::parsed::{AtomicCommand, LocalCommand, ParsedCommand};
use super::scripts::functions::FunctionProcedure;
use super::table::{NO_KEYS, ONE, read, write};
use super::{CommandCall, CommandSpec, ParseResult, number};
use crate::commands::errors::unexpected_result;
use crate::commands::key_command::{KeyCommand, KeyOp};
use crate::commands::procedure::{Interrupted, ProcedureResult, StepExecutor};
use crate::commands::reply_format::ReplyFormat;
use crate::commands::user::UserState;
use crate::resp::reply::RespReply;

pub const COMMANDS: &[CommandSpec] = &[
    write("move", 3, ONE, |args| {
        Ok(DatabaseProcedure::MoveTo { key: args[1].clone(), target: database(&args[2])? }.into())
    })
    .with(RemovesElements),
    read("select", 2, NO_KEYS, |args| {
        Ok(ParsedCommand::Local(LocalCommand::Select(database(&args[1])?), Vec::new()))
    })
    .with(SelectsDatabase),
];

/// A shortened key keeps the prefix of its database.
const KEPT_BYTES_MIN: usize = 16;

/// The state of the connection or script on which the meaning of a command depends.
#[derive(Clone, Debug, Default)]
pub struct CommandScope {
    pub database: Database,
    pub user: Arc<UserState>,
}

/// Only the scopes of one user are ever compared.
impl PartialEq for CommandScope {
    fn eq(&self, other: &CommandScope) -> bool {
        self.database == other.database
    }
}

/// A procedure that depends on the database.
#[derive(Clone, Debug, PartialEq)]
pub enum DatabaseProcedure {
    /// `COPY`, until it is bound.
    CopyTo {
        from: Bytes,
        to: Bytes,
        target: Option<DatabaseNumber>,
        replace: bool,
    },
    /// `MOVE`, until it is bound.
    MoveTo {
        key: Bytes,
        target: DatabaseNumber,
    },
    Move {
        from: Bytes,
        to: Bytes,
    },
    /// Runs a procedure on the keys of a database. `stored` is the destination of a command such as
    /// `SUNIONSTORE`, and its event.
    Within {
        database: Database,
        procedure: Box<AtomicCommand>,
        stored: Option<(Bytes, KeyEvent)>,
    },
}

/// Adds the prefix of a database to the keys of steps.
struct DatabaseExecutor<'a> {
    database: Database,
    inner: &'a mut dyn StepExecutor,
}

impl StepExecutor for DatabaseExecutor<'_> {
    fn reserve(&mut self, bytes: usize) -> Result<(), Interrupted> {
        self.inner.reserve(bytes)
    }

    fn reservable_bytes(&self) -> usize {
        self.inner.reservable_bytes()
    }

    fn get_range(&mut self, key: &Bytes, range: Range<usize>) -> Result<Bytes, Interrupted> {
        self.inner.get_range(&self.database.key(key), range)
    }

    fn announce(&mut self, keys: Vec<Bytes>) -> Result<(), Interrupted> {
        self.inner.announce(keys.iter().map(|name| self.database.key(name)).collect())
    }

    fn step(&mut self, step: Step) -> Result<StepResult, Interrupted> {
        self.inner.step(Step { key: self.database.key(&step.key), ..step })
    }

    fn move_collection(&mut self, from: &Bytes, to: &Bytes) -> Result<bool, Interrupted> {
        self.inner.move_collection(&self.database.key(from), &self.database.key(to))
    }
}

/// Parses the number of a database.
///
/// # Errors
/// There is no such database.
pub fn database(arg: &[u8]) -> Result<DatabaseNumber, RespReply> {
    let index = i32::try_from(number(arg)?).map_err(|_| {
        RespReply::error("ERR value is out of range, value must between -2147483648 and 2147483647")
    })?;
    DatabaseNumber::new(index).ok_or_else(out_of_range)
}

fn out_of_range() -> RespReply {
    RespReply::error("ERR DB index is out of range")
}

/// # Errors
/// The stored key for this name belongs to another database.
pub fn check_name(database: Database, name: &[u8]) -> Result<(), RespReply> {
    if database.index() == 0
        && name.starts_with(RESERVED_PREFIX)
        && (database != Database::DEFAULT
            || Database::is_numbered(name)
            || is_functions_key(name)
            || Keyspace::of(name) != Keyspace::Shared)
    {
        return Err(RespReply::error(r"ERR keys that start with \0tandem{ are reserved"));
    }
    Ok(())
}

/// The longest name of a key in a database, if stored keys have at most `key_bytes_max` bytes.
pub fn name_bytes_max(database: Database, key_bytes_max: usize) -> usize {
    key_bytes_max.saturating_sub(database.prefix().len())
}

pub fn name_too_long(database: Database, key_bytes_max: usize) -> RespReply {
    let bytes_max = name_bytes_max(database, key_bytes_max);
    RespReply::error(format!(
        "ERR the key is too large; the limit is {bytes_max} bytes (key_bytes_max)"
    ))
}

/// Makes the operations that store nothing miss if their key is too long to exist. Each gets a key
/// that nobody uses, with the same prefix and therefore the same permissions. Returns false if the
/// command has other operations on such a key, or is a procedure.
pub fn shorten_missing_keys(parsed: &mut ParsedCommand, key_bytes_max: usize) -> bool {
    let operations = match parsed {
        ParsedCommand::SingleKey(operation) => std::slice::from_mut(operation),
        ParsedCommand::Compound(operations, _) => operations,
        _ => return false,
    };
    for KeyCommand { key, op, .. } in
        operations.iter_mut().filter(|it| it.key.len() > key_bytes_max)
    {
        match unused_key(key, key_bytes_max) {
            Some(unused) if !op.step(key.clone()).stores() => *key = unused,
            _ => return false,
        }
    }
    true
}

/// Does the same for a read-only procedure, whose arguments must then be parsed again.
pub fn shorten_missing_names(
    spec: &CommandSpec,
    args: &[Bytes],
    name_bytes_max: usize,
) -> Option<Vec<Bytes>> {
    if spec.is_write || spec.keys_of(args).all(|name| name.len() <= name_bytes_max) {
        return None;
    }
    let shorten = |arg: &Bytes| match arg.len() > name_bytes_max {
        true => unused_key(arg, name_bytes_max),
        false => Some(arg.clone()),
    };
    args.iter().map(shorten).collect()
}

fn unused_key(key: &[u8], bytes_max: usize) -> Option<Bytes> {
    let hash = xxh3_128(key).to_be_bytes();
    let kept_min = Database::split(key).0.prefix().len().max(KEPT_BYTES_MIN);
    let kept = bytes_max.checked_sub(hash.len()).filter(|&kept| kept >= kept_min)?;
    Some([&key[..kept], &hash].concat().into())
}

impl CommandScope {
    /// Checks the keys of a parsed command, and places them in the scope's database.
    pub fn bind_call(
        &self,
        call: &CommandCall,
        parsed: ParseResult,
        key_bytes_max: usize,
    ) -> ParsedCommand {
        use ParsedCommand::{Atomic, Compound, SingleKey};
        let database = self.database;
        if let Ok(Atomic(_)) = parsed
            && let bytes_max = name_bytes_max(database, key_bytes_max)
            && let Some(args) = shorten_missing_names(call.spec, &call.args, bytes_max)
        {
            let call = CommandCall { args: args.into(), ..*call };
            return self.bind_call(&call, call.spec.parse(&call.args), key_bytes_max);
        }
        let bound = parsed.and_then(|parsed| {
            let has_keys = matches!(parsed, SingleKey(_) | Compound(..) | Atomic(_));
            let mut names = call.key_names().filter(|_| has_keys);
            names.try_for_each(|name| check_name(database, name))?;
            let mut bound = self.bind(call.spec, parsed, &call.args)?;
            let is_too_long = |name: &Bytes| name.len() > name_bytes_max(database, key_bytes_max);
            if has_keys
                && call.key_names().any(is_too_long)
                && !shorten_missing_keys(&mut bound, key_bytes_max)
            {
                return Err(name_too_long(database, key_bytes_max));
            }
            Ok(bound)
        });
        bound.unwrap_or_else(ParsedCommand::Reply)
    }

    /// Makes a parsed command refer to stored keys. Its names have passed `check_name`.
    ///
    /// # Errors
    /// The command names a database that the user lacks, or the source and the destination of
    /// `COPY` or `MOVE` are the same.
    pub fn bind(
        &self,
        spec: &CommandSpec,
        mut parsed: ParsedCommand,
        args: &[Bytes],
    ) -> ParseResult {
        match &mut parsed {
            ParsedCommand::SingleKey(operation) => self.bind_operation(operation),
            ParsedCommand::Compound(all, _) => {
                all.iter_mut().for_each(|it| self.bind_operation(it))
            }
            ParsedCommand::Eval(script) => script.scope = self.clone(),
            ParsedCommand::Local(LocalCommand::Select(number), _) => {
                self.check_database(*number)?
            }
            _ => {}
        }
        let ParsedCommand::Atomic(procedure) = parsed else { return Ok(parsed) };
        let stored = spec.store_event.map(|event| (args[1].clone(), event));
        let has_empty_name = spec.keys_of(args).any(|name| name.is_empty());
        self.bind_procedure(procedure, stored, has_empty_name).map(ParsedCommand::Atomic)
    }

    fn check_database(&self, number: DatabaseNumber) -> Result<(), RespReply> {
        if self.user.has_database(number) { Ok(()) } else { Err(out_of_range()) }
    }

    fn bind_operation(&self, KeyCommand { key, op, format }: &mut KeyCommand) {
        if let KeyOp::Publish { is_sharded, .. } = *op {
            *format = ReplyFormat::Receivers(self.user.subscribers.receivers(is_sharded, key));
            *key = self.user.channel_database().key_prefix(key);
        } else if self.database != Database::DEFAULT || key.is_empty() {
            *key = self.database.key(key);
        }
    }

    fn bind_procedure(
        &self,
        procedure: AtomicCommand,
        stored: Option<(Bytes, KeyEvent)>,
        has_empty_name: bool,
    ) -> Result<AtomicCommand, RespReply> {
        let database = self.database;
        let distinct = |from: &Bytes, to: &Bytes, target: DatabaseNumber| {
            self.check_database(target)?;
            let target = database.select(target);
            check_name(target, to)?;
            if (from, database) == (to, target) {
                return Err(RespReply::error("ERR source and destination objects are the same"));
            }
            Ok((database.key(from), target.key(to)))
        };
        Ok(match procedure {
            AtomicCommand::Function(procedure) => AtomicCommand::Function(FunctionProcedure {
                key: self.user.functions_key(),
                scope: self.clone(),
                ..procedure
            }),
            AtomicCommand::Database(DatabaseProcedure::CopyTo { from, to, target, replace }) => {
                let (from, to) = distinct(&from, &to, target.unwrap_or(database.number()))?;
                AtomicCommand::Copy { from, to, replace }
            }
            AtomicCommand::Database(DatabaseProcedure::MoveTo { key, target }) => {
                let (from, to) = distinct(&key, &key, target)?;
                AtomicCommand::Database(DatabaseProcedure::Move { from, to })
            }
            procedure if database == Database::DEFAULT && stored.is_none() && !has_empty_name => {
                procedure
            }
            AtomicCommand::PutNew(pairs) => AtomicCommand::PutNew(
                pairs.into_iter().map(|(key, value)| (database.key(&key), value)).collect(),
            ),
            AtomicCommand::Rename { from, to, only_new } => {
                AtomicCommand::Rename { from: database.key(&from), to: database.key(&to), only_new }
            }
            procedure => {
                let procedure = Box::new(procedure);
                AtomicCommand::Database(DatabaseProcedure::Within { database, procedure, stored })
            }
        })
    }
}

impl From<DatabaseProcedure> for ParsedCommand {
    fn from(procedure: DatabaseProcedure) -> ParsedCommand {
        ParsedCommand::Atomic(AtomicCommand::Database(procedure))
    }
}

impl DatabaseProcedure {
    pub fn run(&self, keys: &mut dyn StepExecutor) -> ProcedureResult {
        match self {
            DatabaseProcedure::Move { from, to } => {
                if keys.stat(from)?.is_none() {
                    return Ok(RespReply::Integer(0));
                }
                let rename =
                    AtomicCommand::Rename { from: from.clone(), to: to.clone(), only_new: true };
                let reply = rename.run(keys)?;
                if reply == RespReply::Integer(1) {
                    keys.describe(from, KeyEvent::MoveFrom)?;
                    keys.describe(to, KeyEvent::MoveTo)?;
                }
                Ok(reply)
            }
            DatabaseProcedure::Within { database, procedure, stored } => {
                let keys: &mut dyn StepExecutor =
                    &mut DatabaseExecutor { database: *database, inner: keys };
                let reply = procedure.run(keys)?;
                if let (Some((key, event)), RespReply::Integer(1..)) = (stored, &reply) {
                    keys.describe(key, *event)?;
                }
                Ok(reply)
            }
            DatabaseProcedure::CopyTo { .. } | DatabaseProcedure::MoveTo { .. } => {
                Ok(unexpected_result())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a command in a namespace touches only that namespace's keys.
    //! Method: bind every command of the table with arguments of most syntaxes, and run those that
    //! are procedures on keys that do not exist.

    use tandem_protocol::keyspace::{NamespaceId, NamespacePrefix};

    use super::*;
    use crate::commands::table;

    /// Records keys, and aborts at the first step.
    #[derive(Default)]
    struct Recorder(Vec<Bytes>);

    impl StepExecutor for Recorder {
        fn announce(&mut self, keys: Vec<Bytes>) -> Result<(), Interrupted> {
            self.0.extend(keys);
            Ok(())
        }

        fn step(&mut self, step: Step) -> Result<StepResult, Interrupted> {
            self.0.push(step.key);
            Err(Interrupted)
        }
    }

    fn namespace() -> Keyspace {
        Keyspace::Namespace(NamespacePrefix::new(NamespaceId([1; 6]), None))
    }

    fn bind(database: Database, line: &str) -> ParsedCommand {
        let args = Vec::from_iter(line.split(' ').map(|word| Bytes::from(word.to_owned())));
        let user = UserState::new(database.select(DatabaseNumber::default()));
        let call = CommandCall::internal(args, database);
        let parsed = user.parse(call.spec, &call.args);
        CommandScope { database, user }.bind_call(&call, parsed, 1_024)
    }

    #[test]
    fn every_command_stays_in_its_namespace() {
        let arguments =
            ["a", "", "a b", "a 1", "a 0 1", "a 1 1", "a b c", "1 a", "2 a b", "a 1 b", "list"];
        let mut commands = 0;
        for spec in table::COMMANDS.iter() {
            let mut keys = Recorder::default();
            for arguments in arguments {
                match bind(namespace().first_database(), &format!("{} {arguments}", spec.name)) {
                    ParsedCommand::Atomic(procedure) => drop(procedure.run(&mut keys)),
                    parsed => keys.0.extend(parsed.operations().map(|it| it.key.clone())),
                }
            }
            assert!(keys.0.iter().all(|key| Keyspace::of(key) == namespace()), "{}", spec.name);
            commands += usize::from(!keys.0.is_empty());
        }
        assert!(commands > 120, "only {commands} commands had valid arguments");
    }

    #[test]
    fn the_number_of_a_target_is_relative_to_the_keyspace() {
        let databases = namespace().databases(Database::COUNT);
        let [from, to] = [1, 0].map(|number| databases[number].key(&"a".into()));
        let copy = AtomicCommand::Copy { from: from.clone(), to: to.clone(), replace: false };
        assert_eq!(bind(databases[1], "copy a a db 0"), ParsedCommand::Atomic(copy));
        assert_eq!(bind(databases[1], "move a 0"), DatabaseProcedure::Move { from, to }.into());
        assert!(matches!(bind(databases[1], "move a 1"), ParsedCommand::Reply(_)));
    }

    #[test]
    fn the_shared_keyspace_cannot_name_the_key_of_a_namespace() {
        let key = namespace().first_database().key(&"a".into());
        assert!(check_name(Database::DEFAULT, &key).is_err());
    }
}
