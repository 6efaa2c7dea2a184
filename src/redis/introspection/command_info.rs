//! `COMMAND`, which describes the command table in the form of Redis 7.

use bytes::Bytes;
use tandem_protocol::collections::glob;

use crate::commands::{
    COMMANDS, CommandFlag, CommandSpec, KeySpec, category_of, find, help, is_keyword, quoted,
    syntax_error, unknown_subcommand, wrong_arity,
};
use crate::resp::reply::RespReply;

const SUBCOMMANDS: &[&str] = &["count", "docs", "getkeys", "getkeysandflags", "info", "list"];

/// A description takes a thousand times the memory of its name, which can be repeated.
const NAMES_MAX: usize = 1_024;

/// Runs `COMMAND` with the arguments after its name.
pub fn run(args: &[Bytes]) -> Result<RespReply, RespReply> {
    let Some((subcommand, args)) = args.split_first() else { return run(&["info".into()]) };
    let name = quoted(subcommand).to_lowercase();
    Ok(match (name.as_str(), args) {
        ("count", []) => RespReply::Integer(COMMANDS.len() as i64),
        ("docs", _) => RespReply::Map(Vec::new()),
        ("help", []) => help("COMMAND"),
        ("list", filter) => RespReply::array(list(filter)?.map(|it| RespReply::bulk(it.name))),
        ("info", []) => RespReply::array(COMMANDS.iter().map(describe)),
        ("info", names) if names.len() > NAMES_MAX => {
            return Err(RespReply::error(format!(
                "ERR COMMAND INFO takes up to {NAMES_MAX} names"
            )));
        }
        ("info", names) => RespReply::array(names.iter().map(|name| describe_named(name))),
        ("getkeys" | "getkeysandflags", [_, ..]) => keys_of(args, name != "getkeys")?,
        _ if SUBCOMMANDS.contains(&name.as_str()) => {
            return Err(wrong_arity(&format!("command|{name}")));
        }
        _ => return Err(unknown_subcommand("command", subcommand, SUBCOMMANDS)),
    })
}

fn list(filter: &[Bytes]) -> Result<impl Iterator<Item = &'static CommandSpec>, RespReply> {
    let is_kind =
        |kind: &Bytes| ["aclcat", "module", "pattern"].iter().any(|it| is_keyword(kind, it));
    if !matches!(filter, [])
        && !matches!(filter, [by, kind, _] if is_keyword(by, "filterby") && is_kind(kind))
    {
        return Err(syntax_error());
    }
    Ok(COMMANDS.iter().filter(move |command| match filter {
        [_, kind, pattern] if is_keyword(kind, "pattern") => {
            glob::matches(&pattern.to_ascii_lowercase(), command.name.as_bytes())
        }
        [_, kind, wanted] => {
            is_keyword(kind, "aclcat") && categories(command).any(|it| is_keyword(wanted, &it[1..]))
        }
        _ => true,
    }))
}

fn keys_of(args: &[Bytes], with_flags: bool) -> Result<RespReply, RespReply> {
    let error = |message| RespReply::error(format!("ERR {message}"));
    let command = find(&args[0]).ok_or_else(|| error("Invalid command specified"))?;
    if command.keys.first == 0 && !command.has_movable_keys() {
        return Err(error("The command has no key arguments"));
    }
    command
        .check_arity(args)
        .map_err(|_| error("Invalid number of arguments specified for command"))?;
    let keys = command.keys_of(args).cloned().map(RespReply::Bulk);
    let flagged =
        |key| if with_flags { RespReply::Array(vec![key, key_flags(command)]) } else { key };
    Ok(RespReply::array(keys.map(flagged)))
}

/// A name such as `client|list` selects a subcommand.
fn describe_named(name: &[u8]) -> RespReply {
    let mut parts = name.splitn(2, |byte| *byte == b'|');
    let described = parts.next().and_then(find).and_then(|command| match parts.next() {
        None => Some(describe(command)),
        Some(wanted) => {
            let found = command.subcommands.iter().find(|(name, _)| is_keyword(wanted, name));
            found.map(|subcommand| describe_subcommand(command, subcommand))
        }
    });
    described.unwrap_or(RespReply::Null)
}

fn describe(command: &CommandSpec) -> RespReply {
    let subcommands = command.subcommands.iter().map(|it| describe_subcommand(command, it));
    entry(command, command.name.to_owned(), command.arity, subcommands.collect())
}

fn describe_subcommand(command: &CommandSpec, &(name, arity): &(&str, i32)) -> RespReply {
    entry(command, format!("{}|{name}", command.name), arity, Vec::new())
}

fn entry(
    command: &CommandSpec,
    name: String,
    arity: i32,
    subcommands: Vec<RespReply>,
) -> RespReply {
    let KeySpec { first, last, stride } = command.keys;
    let flags = [
        ("write", command.is_write),
        ("readonly", !command.is_write),
        ("noscript", command.has(CommandFlag::RefusedInScript)),
        ("blocking", command.may_block()),
        ("no_auth", command.has(CommandFlag::AllowedBeforeAuth)),
        ("no_multi", command.has(CommandFlag::RefusedInMulti)),
        ("movablekeys", command.has_movable_keys()),
    ];
    let tips = RespReply::Set(Vec::new());
    RespReply::Array(vec![
        RespReply::bulk(name),
        integer(arity),
        statuses(flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag))),
        integer(first),
        integer(last),
        integer(stride),
        statuses(categories(command)),
        tips,
        RespReply::Set(key_specifications(command)),
        RespReply::Array(subcommands),
    ])
}

fn categories(command: &CommandSpec) -> impl Iterator<Item = &'static str> {
    let access = if command.is_write { "@write" } else { "@read" };
    [Some(access), category_of(command), command.may_block().then_some("@blocking")]
        .into_iter()
        .flatten()
}

/// Movable keys have the type `unknown`, for which a client must use `COMMAND GETKEYS`.
fn key_specifications(command: &CommandSpec) -> Vec<RespReply> {
    let search = |kind: &str, spec: Vec<(&'static str, RespReply)>| {
        RespReply::fields([("type", RespReply::bulk(kind)), ("spec", RespReply::fields(spec))])
    };
    let specification = |begin, find| {
        let flags = key_flags(command);
        RespReply::fields([("flags", flags), ("begin_search", begin), ("find_keys", find)])
    };
    let KeySpec { first, last, stride } = command.keys;
    let last = if last < 0 { last } else { last - first };
    let range =
        vec![("lastkey", integer(last)), ("keystep", integer(stride)), ("limit", integer(0))];
    let fixed =
        specification(search("index", vec![("index", integer(first))]), search("range", range));
    let movable = specification(search("unknown", Vec::new()), search("unknown", Vec::new()));
    [(first > 0).then_some(fixed), command.has_movable_keys().then_some(movable)]
        .into_iter()
        .flatten()
        .collect()
}

/// All keys of a command get the flags of its strongest access.
fn key_flags(command: &CommandSpec) -> RespReply {
    let flags: &[_] = match command.is_write {
        _ if command.has(CommandFlag::Overwrites) => &["OW", "update"],
        true => &["RW", "access", "update"],
        false => &["RO", "access"],
    };
    statuses(flags.iter().copied())
}

fn statuses(names: impl Iterator<Item = &'static str>) -> RespReply {
    RespReply::Set(names.map(RespReply::Simple).collect())
}

fn integer(number: i32) -> RespReply {
    RespReply::Integer(number.into())
}
