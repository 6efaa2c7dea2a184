//! The arguments of commands that can set a TTL: `SET`, `SETEX`, `GETEX` and `EXPIRE`.

use bytes::Bytes;
use tandem_client::{Action, Only, Ttl, Update, When};

use super::parsed::ParsedCommand;
use super::strings::{get_and_update, update};
use super::time::wall_ms;
use super::{ParseResult, is_keyword, number, quoted, single_key, syntax_error};
use crate::commands::key_command::{KeyCommand, KeyOp};
use crate::commands::reply_format::ReplyFormat;
use crate::resp::reply::RespReply;

/// The options of `SET` and `GETEX`. As in Redis, an option may be repeated, and times are checked
/// only after the syntax.
#[derive(Default)]
struct SetOrGetexOptions<'a> {
    only: Only,
    returns_value: bool,
    /// The name of the option that concerns the TTL, and its argument.
    ttl: Option<(&'static str, &'a [u8])>,
}

impl<'a> SetOrGetexOptions<'a> {
    fn parse(
        args: &'a [Bytes],
        names: &[&'static str],
    ) -> Result<SetOrGetexOptions<'a>, RespReply> {
        let mut options = SetOrGetexOptions::default();
        let mut rest = args.iter();
        while let Some(arg) = rest.next() {
            let name = *names.iter().find(|it| is_keyword(arg, it)).ok_or_else(syntax_error)?;
            match (name, &options.only) {
                ("get", _) => options.returns_value = true,
                ("nx", Only::Always | Only::Absent) => options.only = Only::Absent,
                ("xx", Only::Always | Only::Present) => options.only = Only::Present,
                ("ifeq", Only::Always) => {
                    options.only = Only::Value(rest.next().ok_or_else(syntax_error)?.clone());
                }
                ("nx" | "xx" | "ifeq", _) => return Err(syntax_error()),
                _ if options.ttl.is_some_and(|(known, _)| known != name) => {
                    return Err(syntax_error());
                }
                ("keepttl" | "persist", _) => options.ttl = Some((name, b"")),
                _ => options.ttl = Some((name, rest.next().ok_or_else(syntax_error)?)),
            }
        }
        Ok(options)
    }

    fn ttl(&self, command: &str) -> Result<Ttl, RespReply> {
        match self.ttl {
            None | Some(("persist", _)) => Ok(Ttl::Endless),
            Some(("keepttl", _)) => Ok(Ttl::Unchanged),
            Some((name, time)) => {
                let unit = if name.starts_with('p') { 1 } else { 1_000 };
                match number(time)? {
                    time @ 1.. => ttl(time, unit, name.ends_with("at"), command),
                    _ => Err(invalid_time(command)),
                }
            }
        }
    }
}

pub(super) fn invalid_time(command: &str) -> RespReply {
    RespReply::error(format!("ERR invalid expire time in '{command}' command"))
}

/// Converts a duration or Unix time, in multiples of `unit` milliseconds, to a TTL. A past time
/// gives 0.
pub(super) fn ttl(
    time: i64,
    unit: i64,
    is_absolute: bool,
    command: &str,
) -> Result<Ttl, RespReply> {
    let wrong = || invalid_time(command);
    let time = time.checked_mul(unit).ok_or_else(wrong)?;
    let now = wall_ms();
    let left = if is_absolute {
        time.saturating_sub(now)
    } else {
        time.checked_add(now).ok_or_else(wrong)?;
        time
    };
    Ok(Ttl::Milliseconds(u64::try_from(left).unwrap_or(0)))
}

pub fn set(args: &[Bytes]) -> ParseResult {
    let key = &args[1];
    let value = &args[2];
    let names = ["ex", "px", "nx", "xx", "get", "exat", "pxat", "keepttl", "ifeq"];
    let options = SetOrGetexOptions::parse(&args[3..], &names)?;
    let lifetime = options.ttl("set")?;
    let only = options.only;
    if options.returns_value {
        return get_and_update(key, only, Action::Put(lifetime), value.clone());
    }
    let op = match (only, lifetime) {
        (Only::Always, Ttl::Endless) => KeyOp::Put(value.clone(), None),
        (Only::Always, Ttl::Milliseconds(left)) if left > 0 => {
            KeyOp::Put(value.clone(), Some(left))
        }
        (only, lifetime) => {
            KeyOp::Update(Update { only, action: Action::Put(lifetime) }, value.clone())
        }
    };
    Ok(ParsedCommand::SingleKey(KeyCommand::new(key, op, ReplyFormat::Ok)))
}

pub fn setex(args: &[Bytes], unit: i64) -> ParseResult {
    let name = if unit == 1 { "psetex" } else { "setex" };
    let time @ 1.. = number(&args[2])? else { return Err(invalid_time(name)) };
    let lifetime = ttl(time, unit, false, name)?;
    let Ttl::Milliseconds(left) = lifetime else { return Err(invalid_time(name)) };
    single_key(args, KeyOp::Put(args[3].clone(), Some(left)), ReplyFormat::Ok)
}

pub fn getex(args: &[Bytes]) -> ParseResult {
    let options = SetOrGetexOptions::parse(&args[2..], &["ex", "px", "exat", "pxat", "persist"])?;
    let (lifetime, when) = match options.ttl("getex")? {
        _ if options.ttl.is_none() => return single_key(args, KeyOp::Get, ReplyFormat::Value),
        Ttl::Endless => (Ttl::Endless, When::Expiring),
        lifetime => (lifetime, When::Always),
    };
    get_and_update(&args[1], Only::Present, Action::Expire(lifetime, when), Bytes::new())
}

pub fn expire(args: &[Bytes], unit: i64, is_absolute: bool) -> ParseResult {
    let name = String::from_utf8_lossy(&args[0]).to_lowercase();
    let when = expire_condition(&args[3..])?;
    let lifetime = ttl(number(&args[2])?, unit, is_absolute, &name)?;
    update(args, Only::Always, Action::Expire(lifetime, when), Bytes::new())
}

/// Parses `NX`, `XX`, `GT` and `LT`.
pub(super) fn expire_condition(options: &[Bytes]) -> Result<When, RespReply> {
    let mut nx = false;
    let mut xx = false;
    let mut gt = false;
    let mut lt = false;
    for arg in options {
        match arg {
            _ if is_keyword(arg, "nx") => nx = true,
            _ if is_keyword(arg, "xx") => xx = true,
            _ if is_keyword(arg, "gt") => gt = true,
            _ if is_keyword(arg, "lt") => lt = true,
            _ => return Err(RespReply::error(format!("ERR Unsupported option {}", quoted(arg)))),
        }
    }
    if nx && (xx || gt || lt) {
        return Err(RespReply::error(
            "ERR NX and XX, GT or LT options at the same time are not compatible",
        ));
    }
    if gt && lt {
        return Err(RespReply::error("ERR GT and LT options at the same time are not compatible"));
    }
    Ok(match (nx, xx, gt, lt) {
        (true, ..) => When::Endless,
        (_, _, true, _) => When::Later,
        (_, true, _, true) => When::ExpiringSooner,
        (_, _, _, true) => When::Sooner,
        (_, true, ..) => When::Expiring,
        _ => When::Always,
    })
}

pub fn expiretime(args: &[Bytes], seconds: bool) -> ParseResult {
    let now = u64::try_from(wall_ms()).unwrap_or(0);
    single_key(args, KeyOp::Stat, ReplyFormat::ExpireTime { seconds, now })
}
