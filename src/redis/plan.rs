//! Chooses the route of a command. This is a pure function of the command and the sidecar's mode.
//!
//! | Route | Commands | Runs in |
//! |---|---|---|
//! | `Local` | `CLIENT`, `MULTI`, `INFO` | `connection/local_commands.rs` |
//! | `Steps` | `GET`, `LPUSH`, `MSET`, most `EXEC`s | the primaries; see `StepsStrategy` |
//! | `Procedure` | `EVAL`, `LMOVE`, `RENAME` | a primary's executor, or an optimistic transaction |
//! | `Blocking` | `BLPOP`, `XREAD BLOCK` | attempts, each of which is planned again |
//! | `Keyspace` | `SCAN`, `DBSIZE`, `FLUSHDB` | scans of all key sets |

use bytes::Bytes;
use tandem_session::pipeline::fits_in_group;

use crate::commands::blocking::BlockingPlan;
use crate::commands::parsed::{AtomicCommand, ParsedCommand, ReplyAggregation};
use crate::commands::{CommandCall, CommandFlag};
use crate::resp::reply::value_bytes;

/// Two values of this size fit in every batch, with the longest key and its index rows.
const EXCHANGED_VALUE_BYTES_MAX: usize = 3 << 19;

/// A procedure with more bytes of arguments runs alone, so that a group's commit usually fits in a
/// batch.
const GROUPED_BYTES_MAX: usize = 64 << 10;

pub enum Route {
    /// The connection runs the command itself, after all earlier commands.
    Local,
    /// The primaries evaluate the command, without retries.
    Steps(StepsStrategy),
    /// The command's writes depend on its reads. It may share a commit with others (rule 58).
    Procedure {
        may_share_commit: bool,
    },
    Blocking(BlockingPlan),
    Keyspace,
}

/// How the steps of a command reach the primaries.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum StepsStrategy {
    /// In the connection's ordered pipeline (rule 44). All other strategies are fallbacks.
    Pipeline,
    /// As a plain request on one string.
    Request,
    /// As a transaction of its own.
    Batch,
}

/// What the route depends on, besides the command.
#[derive(Clone, Copy, Debug)]
pub struct Mode {
    /// Whether the sidecar has learned how keys map to key sets.
    pub knows_key_sets: bool,
    /// `--resp-unordered`.
    pub is_unordered: bool,
    pub value_bytes_max: usize,
    /// The command must neither block nor wait for later commands to share its commit.
    pub is_alone: bool,
}

impl Mode {
    pub fn has_pipeline(self) -> bool {
        self.knows_key_sets && !self.is_unordered && !self.is_alone
    }
}

/// The route of `call`, which has been parsed as `parsed`.
pub fn plan(call: &CommandCall, parsed: &ParsedCommand, mode: Mode) -> Route {
    use StepsStrategy::{Batch, Pipeline, Request};

    const UNSHARED: Route = Route::Procedure { may_share_commit: false };
    let is_constant = matches!(parsed, ParsedCommand::Reply(_));
    if !mode.is_alone
        && !is_constant
        && let Some(blocking) = call.spec.blocking_plan(&call.args)
    {
        return Route::Blocking(blocking);
    }
    let is_pipelined = || mode.has_pipeline() && CommandSize::of(parsed).fits_in_group();
    match parsed {
        ParsedCommand::Local(..) => Route::Local,
        ParsedCommand::Keyspace(_) => Route::Keyspace,
        ParsedCommand::Reply(_) if call.spec.has(CommandFlag::ReadsClock) => Route::Local,
        // A constant reply has no steps, and only keeps its place among the other replies.
        ParsedCommand::Reply(_) => Route::Steps(Pipeline),
        // A batch must hold both the old and the new value of a command such as `GETSET` (rule 48).
        // An optimistic transaction holds only the new value.
        ParsedCommand::Compound(_, ReplyAggregation::First)
            if mode.value_bytes_max > EXCHANGED_VALUE_BYTES_MAX =>
        {
            UNSHARED
        }
        ParsedCommand::SingleKey(_)
        | ParsedCommand::Compound(..)
        | ParsedCommand::Transaction(_)
            if is_pipelined() =>
        {
            Route::Steps(Pipeline)
        }
        ParsedCommand::SingleKey(command) if !command.op.is_collection() => Route::Steps(Request),
        ParsedCommand::SingleKey(_)
        | ParsedCommand::Compound(..)
        | ParsedCommand::Transaction(_) => Route::Steps(Batch),
        // The failed condition of `MSETNX` fails a whole batch, so it cannot share one.
        ParsedCommand::Atomic(AtomicCommand::PutNew(_)) => Route::Steps(Batch),
        // Later commands of its connection must be parsed with the new functions.
        ParsedCommand::Atomic(AtomicCommand::Function(_)) => UNSHARED,
        ParsedCommand::Atomic(_) | ParsedCommand::Eval(_) => {
            let may_share = mode.knows_key_sets && !mode.is_alone;
            Route::Procedure { may_share_commit: may_share && fits_in_script_group(&call.args) }
        }
    }
}

fn fits_in_script_group(args: &[Bytes]) -> bool {
    args.iter().map(|arg| arg.len() + size_of::<Bytes>()).sum::<usize>() <= GROUPED_BYTES_MAX
}

/// The steps of commands, and the bytes of their keys and values. A constant reply counts as one
/// step, because it takes memory too.
#[derive(Clone, Copy, Default)]
pub struct CommandSize {
    pub steps: usize,
    bytes: usize,
}

impl CommandSize {
    pub fn of(command: &ParsedCommand) -> CommandSize {
        match command {
            ParsedCommand::Reply(reply) => CommandSize { steps: 1, bytes: value_bytes(reply) },
            ParsedCommand::Transaction(commands) => {
                let exec = CommandSize { steps: 1, bytes: 0 };
                commands.iter().map(CommandSize::of).fold(exec, CommandSize::plus)
            }
            command => command
                .operations()
                .map(|operation| CommandSize { steps: 1, bytes: operation.data_bytes() })
                .fold(CommandSize::default(), CommandSize::plus),
        }
    }

    pub fn plus(self, other: CommandSize) -> CommandSize {
        CommandSize { steps: self.steps + other.steps, bytes: self.bytes + other.bytes }
    }

    pub fn fits_in_group(self) -> bool {
        fits_in_group(self.steps, self.bytes)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: each kind of command takes its route in each mode.
    //! Method: a table of inline commands and modes.

    use tandem_protocol::database::Database;

    use super::*;
    use crate::commands::find;

    const USUAL: Mode = Mode {
        knows_key_sets: true,
        is_unordered: false,
        value_bytes_max: 1 << 20,
        is_alone: false,
    };

    fn route(line: &str, mode: Mode) -> String {
        let args = Vec::from_iter(line.split(' ').map(|word| Bytes::from(word.to_owned())));
        let spec = find(&args[0]).expect("the command exists");
        let parsed = crate::commands::user::UserState::default()
            .parse(spec, &args)
            .unwrap_or_else(ParsedCommand::Reply);
        let call = CommandCall { spec, args: args.into(), database: Database::DEFAULT };
        match plan(&call, &parsed, mode) {
            Route::Local => "Local".to_owned(),
            Route::Steps(strategy) => format!("{strategy:?}"),
            Route::Procedure { may_share_commit: true } => "Shared".to_owned(),
            Route::Procedure { may_share_commit: false } => "Procedure".to_owned(),
            Route::Blocking(_) => "Blocking".to_owned(),
            Route::Keyspace => "Keyspace".to_owned(),
        }
    }

    #[test]
    fn each_command_has_one_route_in_each_mode() {
        let modes = [
            USUAL,
            Mode { is_unordered: true, ..USUAL },
            Mode { is_alone: true, ..USUAL },
            Mode { knows_key_sets: false, ..USUAL },
        ];
        for (line, expected) in [
            ("GET a", "Pipeline Request Request Request"),
            ("LPUSH a x", "Pipeline Batch Batch Batch"),
            ("MSET a 1 b 2", "Pipeline Batch Batch Batch"),
            ("GETSET a 1", "Pipeline Batch Batch Batch"),
            ("MSETNX a 1 b 2", "Batch Batch Batch Batch"),
            ("LMOVE a b LEFT LEFT", "Shared Shared Procedure Procedure"),
            ("EVAL return 0", "Shared Shared Procedure Procedure"),
            ("BLMOVE a b LEFT LEFT 0", "Blocking Blocking Procedure Blocking"),
            ("BLPOP a invalid", "Pipeline Pipeline Pipeline Pipeline"),
            ("XREAD STREAMS a 0", "Pipeline Batch Batch Batch"),
            ("DBSIZE", "Keyspace Keyspace Keyspace Keyspace"),
            ("MULTI", "Local Local Local Local"),
            ("TIME", "Local Local Local Local"),
        ] {
            assert_eq!(modes.map(|mode| route(line, mode)).join(" "), expected, "{line}");
        }
    }

    #[test]
    fn large_commands_share_no_commit() {
        let value = "x".repeat(2 << 20);
        assert_eq!(route(&format!("SET a {value}"), USUAL), "Request");
        assert_eq!(route(&format!("MSET a {value}"), USUAL), "Batch");
        assert_eq!(route(&format!("EVAL return 0 {value}"), USUAL), "Procedure");
        assert_eq!(route("GETSET a 1", Mode { value_bytes_max: 4 << 20, ..USUAL }), "Procedure");
    }
}
