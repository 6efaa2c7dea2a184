//! Looks up commands in the table (`table.rs`) and parses their arguments.
//!
//! Parsing does no I/O. To add a command, add a row to the table and a parser to the file of its
//! data type. A command becomes operations on keys (`key_command.rs`, `steps.rs`) or a procedure
//! (`procedure.rs`). `reply_format.rs` and `errors.rs` convert their results to replies.

mod bitfield;
mod bits;
pub mod blocking;
mod channels;
pub mod collections;
pub mod databases;
mod diagnostics;
pub mod dump;
mod elements;
pub mod errors;
mod expiry;
mod field_ttls;
mod flags;
mod geo;
pub mod hashes;
mod help;
pub mod hyperloglogs;
pub mod key_command;
mod key_details;
mod keys;
mod lcs;
pub mod lists;
pub mod parsed;
pub mod procedure;
mod procedures;
pub mod reply_format;
pub mod scripts;
pub mod set_algebra;
pub mod sets;
mod sort;
pub mod sorted_sets;
mod steps;
pub mod streams;
mod string_procedures;
mod strings;
mod subcommands;
pub mod subscribers;
mod table;
pub mod time;
pub mod transactional;
mod unsupported;
pub mod user;

use std::ops::Range;
use std::sync::LazyLock;

use bytes::Bytes;
use hashbrown::HashTable;
use tandem_protocol::collections::KeyEvent;
use tandem_protocol::database::Database;
use xxhash_rust::xxh3::xxh3_64;

use crate::commands::errors::not_an_integer;
use crate::commands::key_command::{KeyCommand, KeyOp};
use crate::commands::reply_format::ReplyFormat;
use crate::resp::number::integer;
use crate::resp::parser::Args;
use crate::resp::reply::RespReply;
use blocking::BlockingPlan;
use flags::CommandFlags;
use parsed::{ParsedCommand, ReplyAggregation};
use subcommands::Subcommands;

pub use field_ttls::expires_fields;
pub use flags::CommandFlag;
pub use help::help;
pub use table::{COMMANDS, category_of, command_names};
pub use unsupported::{advice, missing_feature};

/// A parsed command, or the error reply.
pub type ParseResult = Result<ParsedCommand, RespReply>;

/// Returns positions among a command's arguments. They may exceed the arguments.
type KeyFinder = fn(&[Bytes]) -> Range<usize>;

/// Given a command's valid arguments, returns what it waits for, if anything.
type BlockingPlanner = fn(&[Bytes]) -> Option<BlockingPlan>;

/// The positions of a command's keys, as `COMMAND INFO` reports them. All zero without keys.
#[derive(Clone, Copy)]
pub struct KeySpec {
    pub first: i32,
    /// Counts from the end if negative.
    pub last: i32,
    pub stride: i32,
}

/// A row of the command table.
#[derive(Clone, Copy)]
pub struct CommandSpec {
    pub name: &'static str,
    /// The number of arguments, including the name. As in Redis, -N means at least N.
    pub arity: i32,
    /// The positions of the keys among the arguments.
    pub keys: KeySpec,
    /// The positions of further keys, which depend on the arguments.
    movable_keys: Option<KeyFinder>,
    /// The names and arities of subcommands, which Redis checks before it queues a command.
    pub subcommands: &'static [(&'static str, i32)],
    pub is_write: bool,
    flags: CommandFlags,
    blocking: Option<BlockingPlanner>,
    /// The event of a command that replaces its first key by a computed collection.
    store_event: Option<KeyEvent>,
    parser: fn(&[Bytes]) -> ParseResult,
}

/// A command as a client has sent it, with the database that it applies to.
#[derive(Clone)]
pub struct CommandCall {
    pub spec: &'static CommandSpec,
    pub args: Args,
    pub database: Database,
}

impl CommandCall {
    /// Whether parsing the command may change the sidecar's scripts or functions.
    #[must_use]
    pub fn changes_scripts(&self) -> bool {
        matches!(self.spec.name, "function" | "script")
    }

    /// A command that the sidecar has built itself.
    pub fn internal(args: Vec<Bytes>, database: Database) -> CommandCall {
        let spec = find(&args[0]).expect("the sidecar builds only commands that exist");
        CommandCall { spec, args: args.into(), database }
    }

    /// The arguments that are keys, without the prefix of the database.
    pub fn key_names(&self) -> impl Iterator<Item = &Bytes> {
        self.spec.keys_of(&self.args)
    }
}

/// Looks up a command, ignoring case.
#[must_use]
pub fn find(name: &[u8]) -> Option<&'static CommandSpec> {
    static BY_NAME: LazyLock<HashTable<&CommandSpec>> = LazyLock::new(|| {
        let hash = |it: &&CommandSpec| xxh3_64(it.name.as_bytes());
        let mut table = HashTable::new();
        for command in COMMANDS.iter() {
            table.insert_unique(hash(&command), command, hash);
        }
        table
    });
    let mut lower = [0; 24];
    let lower = lower.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    BY_NAME.find(xxh3_64(lower), |it| it.name.as_bytes() == lower).copied()
}

impl CommandSpec {
    /// Parses the arguments. `args[0]` is the command's name.
    ///
    /// # Errors
    /// The arguments are invalid.
    pub fn parse(&self, args: &[Bytes]) -> ParseResult {
        self.check_arity(args)?;
        (self.parser)(args)
    }

    /// # Errors
    /// The number of arguments is wrong.
    pub fn check_arity(&self, args: &[Bytes]) -> Result<(), RespReply> {
        let count = args.len() as i32;
        let is_right = |arity: i32| if arity < 0 { count >= -arity } else { count == arity };
        if !is_right(self.arity) {
            return Err(wrong_arity(self.name));
        }
        match self.subcommands.iter().find(|it| is_keyword(&args[1], it.0)) {
            Some((name, arity)) if !is_right(*arity) => {
                Err(wrong_arity(&format!("{}|{name}", self.name)))
            }
            _ => Ok(()),
        }
    }

    #[must_use]
    pub fn has(&self, flag: CommandFlag) -> bool {
        self.flags.contains(flag)
    }

    /// Whether the command may wait for data, so that its duration says nothing about performance.
    #[must_use]
    pub fn may_block(&self) -> bool {
        self.blocking.is_some()
    }

    /// The plan for valid arguments, or `None` if the command does not block.
    #[must_use]
    pub fn blocking_plan(&self, args: &[Bytes]) -> Option<BlockingPlan> {
        self.blocking?(args)
    }

    #[must_use]
    pub fn has_movable_keys(&self) -> bool {
        self.movable_keys.is_some()
    }

    /// The arguments that are keys.
    pub fn keys_of<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> {
        let KeySpec { first, last, stride } = self.keys;
        let last = if last < 0 { args.len() as i32 + last } else { last };
        let positions = (first..=last).step_by(stride.max(1) as usize).filter(move |_| first > 0);
        let movable = self.movable_keys.map_or(0..0, |find| find(args));
        let movable = args.iter().take(movable.end).skip(movable.start);
        positions.filter_map(|position| args.get(position as usize)).chain(movable)
    }

    const fn with(self, flag: CommandFlag) -> CommandSpec {
        CommandSpec { flags: self.flags.with(flag), ..self }
    }

    const fn blocking(self, planner: BlockingPlanner) -> CommandSpec {
        CommandSpec { blocking: Some(planner), ..self }
    }

    const fn stores(self, event: KeyEvent) -> CommandSpec {
        CommandSpec { store_event: Some(event), ..self }
    }

    const fn with_subcommands(self, subcommands: Subcommands) -> CommandSpec {
        CommandSpec { subcommands, ..self }
    }

    const fn with_movable_keys(self, find: KeyFinder) -> CommandSpec {
        CommandSpec { movable_keys: Some(find), ..self }
    }
}

/// The keys that follow their number, which is the argument `AT`.
fn counted_keys<const AT: usize>(args: &[Bytes]) -> Range<usize> {
    let count = args.get(AT).and_then(|it| integer(it)).unwrap_or(0);
    AT + 1..AT + 1 + count.clamp(0, args.len() as i64) as usize
}

/// The error for an unknown or unsupported command. It starts as in Redis, because libraries test
/// for that text to choose a fallback.
#[must_use]
pub fn unknown(args: &[Bytes]) -> RespReply {
    let rest: String = args[1..].iter().take(8).map(|it| format!("'{}' ", quoted(it))).collect();
    let name = quoted(&args[0]);
    let advice = advice(&name).unwrap_or_default();
    RespReply::error(format!(
        "ERR unknown command '{name}', with args beginning with: {rest}{advice}"
    ))
}

/// An argument as Redis quotes it in an error: up to its first NUL, and at most 128 bytes.
pub fn quoted(arg: &[u8]) -> String {
    let end = arg.iter().take(128).take_while(|it| **it != 0).count();
    String::from_utf8_lossy(&arg[..end]).into_owned()
}

#[must_use]
pub fn wrong_arity(name: &str) -> RespReply {
    RespReply::error(format!("ERR wrong number of arguments for '{name}' command"))
}

/// The error for a subcommand that is not among `known`, or has the wrong number of arguments.
#[must_use]
pub fn unknown_subcommand(command: &str, given: &[u8], known: &[&str]) -> RespReply {
    match known.iter().chain(&["help"]).find(|it| is_keyword(given, it)) {
        Some(name) => wrong_arity(&format!("{command}|{name}")),
        None => {
            let given = quoted(given);
            let advice = advice(&format!("{command}|{given}"));
            let advice = advice.map(|advice| format!(" {advice}")).unwrap_or_default();
            let command = command.to_uppercase();
            RespReply::error(format!(
                "ERR unknown subcommand '{given}'. Try {command} HELP.{advice}"
            ))
        }
    }
}

#[must_use]
pub fn syntax_error() -> RespReply {
    RespReply::error("ERR syntax error")
}

pub fn number(arg: &[u8]) -> Result<i64, RespReply> {
    integer(arg).ok_or_else(not_an_integer)
}

/// Compares an argument with a keyword, ignoring case.
#[must_use]
pub fn is_keyword(arg: &[u8], wanted: &str) -> bool {
    arg.eq_ignore_ascii_case(wanted.as_bytes())
}

fn single_key(args: &[Bytes], op: KeyOp, format: ReplyFormat) -> ParseResult {
    Ok(ParsedCommand::SingleKey(KeyCommand::new(&args[1], op, format)))
}

fn multi_key(
    args: &[Bytes],
    op: KeyOp,
    format: ReplyFormat,
    aggregate: ReplyAggregation,
) -> ParseResult {
    let key_commands = args[1..].iter().map(|key| KeyCommand::new(key, op.clone(), format));
    Ok(ParsedCommand::Compound(key_commands.collect(), aggregate))
}

/// The value of the keyword that an argument matches.
pub fn choice<T: Copy>(arg: &[u8], choices: &[(&str, T)]) -> Option<T> {
    choices.iter().find(|(keyword, _)| is_keyword(arg, keyword)).map(|(_, value)| *value)
}

/// The error for a subcommand with invalid options. `command` is in upper case.
fn invalid_options(command: &str, subcommand: &[u8]) -> RespReply {
    let problem = "ERR unknown subcommand or wrong number of arguments";
    RespReply::error(format!("{problem} for '{}'. Try {command} HELP.", quoted(subcommand)))
}

fn is_flush_mode(arg: &[u8]) -> bool {
    is_keyword(arg, "sync") || is_keyword(arg, "async")
}

#[cfg(test)]
mod tests {
    //! Goal: arguments are parsed as in Redis, and invalid ones get Redis's error messages.
    //! Method: inline commands.

    use tandem_client::{Action, Only, Ttl, Update};

    use super::*;

    fn parse_line(line: &str) -> ParseResult {
        let args =
            crate::resp::parser::split_inline(line.as_bytes()).expect("the quotes are balanced");
        find(&args[0]).ok_or_else(|| unknown(&args))?.parse(&args)
    }

    fn refused(line: &str) -> String {
        match parse_line(line) {
            Err(RespReply::Error(failure)) => failure.to_string(),
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn every_command_is_found_by_its_unique_name() {
        assert!(COMMANDS.is_sorted_by(|one, next| one.name < next.name));
        assert!(COMMANDS.iter().all(|it| find(it.name.as_bytes()).is_some()));
    }

    #[test]
    fn set_options_select_the_operation() {
        let op = |line| match parse_line(line) {
            Ok(ParsedCommand::SingleKey(key_command)) => key_command.op,
            other => panic!("{other:?}"),
        };
        let value = Bytes::from_static(b"v");
        assert_eq!(op("SET k v"), KeyOp::Put(value.clone(), None));
        assert_eq!(op("set k v EX 10"), KeyOp::Put(value.clone(), Some(10_000)));
        let update = |only, lifetime| {
            KeyOp::Update(Update { only, action: Action::Put(lifetime) }, value.clone())
        };
        let second = Ttl::Milliseconds(1_000);
        assert_eq!(op("SET k v nx px 1000"), update(Only::Absent, second));
        assert_eq!(op("SET k v XX KEEPTTL"), update(Only::Present, Ttl::Unchanged));
        let old = Only::Value(Bytes::from_static(b"old"));
        assert_eq!(op("SET k v IFEQ old"), update(old, Ttl::Endless));
        assert_eq!(op("SET k v EXAT 1"), update(Only::Always, Ttl::Milliseconds(0)));
        for wrong in ["SET k v NX XX", "SET k v EX", "SET k v EX 1 PX 1", "SET k v KEEPTTL EX 1"] {
            assert_eq!(refused(wrong), "ERR syntax error", "{wrong}");
        }
        assert_eq!(refused("SET k v EX 0"), "ERR invalid expire time in 'set' command");
        assert_eq!(refused("SET k v EX 9223372036854775807"), refused("SET k v PX -1"));
    }

    #[test]
    fn invalid_commands_get_redis_errors() {
        for (line, message) in [
            ("GET", "ERR wrong number of arguments for 'get' command"),
            ("MSET a 1 b", "ERR wrong number of arguments for 'mset' command"),
            ("INCRBY k 1.5", "ERR value is not an integer or out of range"),
            ("XINFO groups k x", "ERR wrong number of arguments for 'xinfo|groups' command"),
            ("SELECT 255", "ERR DB index is out of range"),
            ("FROB a b", "ERR unknown command 'FROB', with args beginning with: 'a' 'b' "),
            (
                "EXPIRE k 1 NX GT",
                "ERR NX and XX, GT or LT options at the same time are not compatible",
            ),
            ("SETRANGE k -1 x", "ERR offset is out of range"),
        ] {
            assert_eq!(refused(line), message);
        }
    }
}
