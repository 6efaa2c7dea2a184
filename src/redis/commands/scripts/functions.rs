//! `FUNCTION`: procedures on the key that holds a user's libraries (rule 72).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tandem_client::Ttl;
use tandem_protocol::collections::glob;
use tandem_rdb::functions as stored;

use super::kill::RunningScripts;
use super::library::{Function, Library, LibraryLoader, library_name};
use crate::commands::databases::CommandScope;
use crate::commands::parsed::{AtomicCommand, ParsedCommand};
use crate::commands::procedure::{ProcedureResult, StepExecutor};
use crate::commands::{
    CommandCall, CommandFlag, ParseResult, choice, invalid_options, is_flush_mode, is_keyword,
    quoted, wrong_arity,
};
use crate::resp::reply::RespReply;

const LIBRARIES_MAX: usize = 1_000;

const HELP: &[&str] = &[
    "FUNCTION <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "LOAD [REPLACE] <code>",
    "    Store a library in the cluster.",
    "DELETE <library>",
    "FLUSH [ASYNC|SYNC]",
    "    Delete one library, or all.",
    "LIST [LIBRARYNAME <pattern>] [WITHCODE]",
    "STATS",
    "    Describe the libraries, or count them.",
    "DUMP",
    "RESTORE <payload> [FLUSH|APPEND|REPLACE]",
    "    Serialize all libraries, or store serialized ones.",
    "KILL",
    "    Kill the function or script that has run for longest, and discard its writes.",
    "HELP",
    "    Print this help.",
];

#[derive(Clone, Debug, PartialEq)]
pub struct FunctionProcedure {
    /// Empty until the command is bound to its user.
    pub key: Bytes,
    pub scope: CommandScope,
    pub action: FunctionAction,
    /// Each shard of a source replicates its own copy of a change, so a repetition is no error.
    pub is_replicated: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum FunctionAction {
    Load { code: Bytes, replaces: bool },
    Restore { payload: Bytes, policy: RestorePolicy },
    Delete(Bytes),
    Flush,
    List { pattern: Option<Bytes>, has_code: bool },
    Dump,
    Stats,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RestorePolicy {
    Append,
    Replace,
    Flush,
}

fn error(message: &str) -> RespReply {
    RespReply::error(format!("ERR {message}"))
}

pub(super) fn parse(args: &[Bytes], running: &RunningScripts) -> ParseResult {
    let name = quoted(&args[1]);
    let action = match (name.to_lowercase().as_str(), &args[2..]) {
        ("load", [options @ .., code]) => {
            match options.iter().find(|it| !is_keyword(it, "replace")) {
                Some(other) => {
                    return Err(error(&format!("Unknown option given: {}", quoted(other))));
                }
                None => FunctionAction::Load { code: code.clone(), replaces: !options.is_empty() },
            }
        }
        ("restore", [payload, policy @ ..]) if policy.len() <= 1 => {
            let policy =
                policy.first().map_or(Ok(RestorePolicy::Append), |it| restore_policy(it))?;
            FunctionAction::Restore { payload: payload.clone(), policy }
        }
        ("delete", [name]) => FunctionAction::Delete(name.clone()),
        ("flush", [mode]) if !is_flush_mode(mode) => {
            return Err(error("FUNCTION FLUSH only supports SYNC|ASYNC option"));
        }
        ("flush", [] | [_]) => FunctionAction::Flush,
        ("list", options) => list_options(options)?,
        ("dump", []) => FunctionAction::Dump,
        ("stats", []) => FunctionAction::Stats,
        ("kill", []) => return Ok(ParsedCommand::Reply(running.kill_oldest())),
        ("help", []) => return Ok(ParsedCommand::Reply(RespReply::help(HELP))),
        ("flush" | "restore", [_, ..]) => return Err(invalid_options("FUNCTION", &args[1])),
        (known @ ("load" | "restore" | "delete" | "dump" | "stats" | "kill" | "help"), _) => {
            return Err(wrong_arity(&format!("function|{known}")));
        }
        _ => return Err(error(&format!("unknown subcommand '{name}'. Try FUNCTION HELP."))),
    };
    let procedure = FunctionProcedure {
        key: Bytes::new(),
        scope: CommandScope::default(),
        action,
        is_replicated: false,
    };
    Ok(ParsedCommand::Atomic(AtomicCommand::Function(procedure)))
}

/// Whether this is a `FUNCTION` command that changes the libraries if it succeeds.
pub fn changes_libraries(call: &CommandCall) -> bool {
    call.spec.has(CommandFlag::ManagesFunctions)
        && ["load", "restore", "delete", "flush"].iter().any(|it| is_keyword(&call.args[1], it))
}

fn restore_policy(word: &[u8]) -> Result<RestorePolicy, RespReply> {
    use RestorePolicy::{Append, Flush, Replace};
    let invalid = "Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.";
    let policy = choice(word, &[("append", Append), ("replace", Replace), ("flush", Flush)]);
    policy.ok_or_else(|| error(invalid))
}

fn list_options(options: &[Bytes]) -> Result<FunctionAction, RespReply> {
    let mut pattern = None;
    let mut has_code = false;
    let mut rest = options.iter();
    while let Some(option) = rest.next() {
        if is_keyword(option, "withcode") && !has_code {
            has_code = true;
        } else if is_keyword(option, "libraryname") && pattern.is_none() {
            pattern =
                Some(rest.next().ok_or_else(|| error("library name argument was not given"))?);
        } else {
            return Err(error(&format!("Unknown argument {}", quoted(option))));
        }
    }
    Ok(FunctionAction::List { pattern: pattern.cloned(), has_code })
}

impl FunctionProcedure {
    pub fn run(&self, keys: &mut dyn StepExecutor, load: LibraryLoader) -> ProcedureResult {
        let mut value = keys.get(&self.key)??.unwrap_or_default();
        let reply = self.apply(keys, &mut value, load);
        self.scope.user.scripts.share.libraries.lock().retain_stored(&value);
        reply
    }

    /// `value` is the stored value, before and afterwards.
    fn apply(
        &self,
        keys: &mut dyn StepExecutor,
        value: &mut Bytes,
        load: LibraryLoader,
    ) -> ProcedureResult {
        let read = || {
            stored::decode(value)
                .ok_or_else(|| error("the stored functions are invalid; use FUNCTION FLUSH"))
        };
        let libraries = || {
            let share = &self.scope.user.scripts.share;
            read()?.iter().map(|code| load(code, share)).collect::<Result<Vec<_>, _>>()
        };
        let (codes, reply) = match &self.action {
            FunctionAction::Load { code, replaces } => {
                let codes = self.add(read()?, std::slice::from_ref(code), *replaces, load)?;
                (codes, RespReply::Bulk(library_name(code)?))
            }
            FunctionAction::Restore { payload, policy } => {
                let added = stored::of_payload(payload)
                    .ok_or_else(|| error("DUMP payload version or checksum are wrong"))?;
                let added =
                    stored::decode(added).ok_or_else(|| error("given type is not a function"))?;
                let kept = if *policy == RestorePolicy::Flush { Vec::new() } else { read()? };
                (self.add(kept, &added, *policy == RestorePolicy::Replace, load)?, RespReply::OK)
            }
            FunctionAction::Delete(name) => {
                let mut codes = read()?;
                if !remove(&mut codes, name) && !self.is_replicated {
                    return Ok(error("Library not found"));
                }
                (codes, RespReply::OK)
            }
            FunctionAction::Flush => (Vec::new(), RespReply::OK),
            FunctionAction::List { pattern, has_code } => {
                let matches = |library: &Arc<Library>| {
                    let name = library.name.to_ascii_lowercase();
                    pattern.as_ref().is_none_or(|it| glob::matches(&it.to_ascii_lowercase(), &name))
                };
                let libraries = libraries()?;
                let listed = libraries.into_iter().filter(matches);
                return Ok(RespReply::array(
                    listed.map(|it| describe(Arc::unwrap_or_clone(it), *has_code)),
                ));
            }
            FunctionAction::Dump => return Ok(RespReply::Bulk(stored::to_payload(value))),
            FunctionAction::Stats => {
                return Ok(stats(&libraries()?));
            }
        };
        let changed = stored::encode(&codes);
        match changed.len() {
            _ if changed == *value => {}
            0 => keys.delete(&self.key)?,
            length if length > stored::FUNCTIONS_BYTES_MAX / 2 => {
                return Ok(error("the libraries would exceed the limit of 8 MiB"));
            }
            _ => keys.put(&self.key, changed.clone(), Ttl::Endless)?,
        }
        *value = changed;
        Ok(reply)
    }

    /// Returns the libraries after an addition, if all are valid together.
    fn add(
        &self,
        mut codes: Vec<Bytes>,
        added: &[Bytes],
        replaces: bool,
        load: LibraryLoader,
    ) -> Result<Vec<Bytes>, RespReply> {
        for code in added {
            let name = library_name(code)?;
            if remove(&mut codes, &name) && !replaces && !self.is_replicated {
                return Err(error(&match self.action {
                    FunctionAction::Load { .. } => {
                        format!("Library '{}' already exists", quoted(&name))
                    }
                    _ => format!("Library {} already exists", quoted(&name)),
                }));
            }
            codes.push(code.clone());
            if codes.len() > LIBRARIES_MAX {
                return Err(error(&format!("a user can store at most {LIBRARIES_MAX} libraries")));
            }
        }
        let mut names = BTreeSet::new();
        for code in &codes {
            for Function { name, .. } in &load(code, &self.scope.user.scripts.share)?.functions {
                if !names.insert(name.to_ascii_lowercase()) {
                    return Err(error(&format!("Function {} already exists", quoted(name))));
                }
            }
        }
        Ok(codes)
    }
}

/// Returns whether there was a library of this name.
fn remove(codes: &mut Vec<Bytes>, name: &Bytes) -> bool {
    codes.extract_if(.., |code| library_name(code).is_ok_and(|it| it == name)).count() > 0
}

fn describe(library: Library, has_code: bool) -> RespReply {
    let function = |Function { name, description, flags }| {
        RespReply::fields([
            ("name", RespReply::Bulk(name)),
            ("description", RespReply::value(description)),
            ("flags", RespReply::Set(flags.into_iter().map(RespReply::Status).collect())),
        ])
    };
    let code = has_code.then(|| ("library_code", RespReply::Bulk(library.program.source.clone())));
    let fields = [
        ("library_name", RespReply::Bulk(library.name)),
        ("engine", RespReply::bulk("LUA")),
        ("functions", RespReply::array(library.functions.into_iter().map(function))),
    ];
    RespReply::fields(fields.into_iter().chain(code))
}

fn stats(libraries: &[Arc<Library>]) -> RespReply {
    let functions: usize = libraries.iter().map(|library| library.functions.len()).sum();
    let counts = RespReply::fields([
        ("libraries_count", RespReply::Integer(libraries.len() as i64)),
        ("functions_count", RespReply::Integer(functions as i64)),
    ]);
    let engines = RespReply::fields([("LUA", counts)]);
    RespReply::fields([("running_script", RespReply::Null), ("engines", engines)])
}
