//! `COMMAND`, which describes the command table.

use bytes::Bytes;

use crate::commands::{COMMANDS, CommandSpec, KeySpec, find, is_keyword};
use crate::resp::reply::RespReply;

/// Runs `COMMAND` with the arguments after its name.
pub fn run(args: &[Bytes]) -> Result<RespReply, RespReply> {
    match args {
        [] => Ok(RespReply::Array(COMMANDS.iter().map(command_info).collect())),
        [arg] if is_keyword(arg, "count") => Ok(RespReply::Integer(COMMANDS.len() as i64)),
        [arg, ..] if is_keyword(arg, "docs") => Ok(RespReply::Map(Vec::new())),
        [arg] if is_keyword(arg, "list") => {
            Ok(RespReply::Array(COMMANDS.iter().map(|it| RespReply::bulk(it.name)).collect()))
        }
        [arg] if is_keyword(arg, "info") => run(&[]),
        [arg, names @ ..] if is_keyword(arg, "info") => {
            let known = |it: &Bytes| find(it).map_or(RespReply::NullArray, command_info);
            Ok(RespReply::Array(names.iter().map(known).collect()))
        }
        [arg, args @ ..] if is_keyword(arg, "getkeys") && !args.is_empty() => {
            let command =
                find(&args[0]).ok_or_else(|| RespReply::error("ERR Invalid command specified"))?;
            command.check_arity(args)?;
            let keys: Vec<RespReply> =
                command.keys_of(args).cloned().map(RespReply::Bulk).collect();
            if keys.is_empty() {
                return Err(RespReply::error("ERR The command has no key arguments"));
            }
            Ok(RespReply::Array(keys))
        }
        _ => Err(RespReply::error(
            "ERR unknown subcommand or wrong number of arguments for 'command'",
        )),
    }
}

fn command_info(command: &CommandSpec) -> RespReply {
    let KeySpec { first, last, stride } = command.keys;
    let flag = if command.is_write { "write" } else { "readonly" };
    let number = |it: i32| RespReply::Integer(i64::from(it));
    RespReply::Array(vec![
        RespReply::bulk(command.name),
        number(command.arity),
        RespReply::Array(vec![RespReply::Simple(flag)]),
        number(first),
        number(last),
        number(stride),
    ])
}
