//! The arguments of commands that can set a TTL: `SET`, `SETEX`, `GETEX` and `EXPIRE`.

use bytes::Bytes;
use tandem_client::{Action, Lifetime, Only, Update, When};
use tandem_os::clock;

use super::{Planned, is, number, one, quoted, read_then, syntax};
use crate::plan::{Plan, Together};
use crate::reply::Reply;
use crate::step::{Deed, Step, Tell};

/// Milliseconds since 1970.
fn wall_ms() -> i64 {
    (clock::wall_clock().unix_timestamp_nanos() / 1_000_000) as i64
}

/// The options of `SET` and `GETEX`. As in Redis, an option may be repeated, and times are checked
/// only after the syntax.
#[derive(Default)]
struct Options<'a> {
    only: Only,
    returns_value: bool,
    /// The name of the option that concerns the TTL, and its argument.
    ttl: Option<(&'static str, &'a [u8])>,
}

impl<'a> Options<'a> {
    fn parse(words: &'a [Bytes], names: &[&'static str]) -> Result<Options<'a>, Reply> {
        let mut options = Options::default();
        let mut rest = words.iter();
        while let Some(word) = rest.next() {
            let name = *names.iter().find(|it| is(word, it)).ok_or_else(syntax)?;
            match (name, &options.only) {
                ("get", _) => options.returns_value = true,
                ("nx", Only::Always | Only::Absent) => options.only = Only::Absent,
                ("xx", Only::Always | Only::Present) => options.only = Only::Present,
                ("ifeq", Only::Always) => {
                    options.only = Only::Value(rest.next().ok_or_else(syntax)?.clone());
                }
                ("nx" | "xx" | "ifeq", _) => return Err(syntax()),
                _ if options.ttl.is_some_and(|(known, _)| known != name) => return Err(syntax()),
                ("keepttl" | "persist", _) => options.ttl = Some((name, b"")),
                _ => options.ttl = Some((name, rest.next().ok_or_else(syntax)?)),
            }
        }
        Ok(options)
    }

    fn lifetime(&self, command: &str) -> Result<Lifetime, Reply> {
        match self.ttl {
            None | Some(("persist", _)) => Ok(Lifetime::Endless),
            Some(("keepttl", _)) => Ok(Lifetime::Unchanged),
            Some((name, time)) => {
                let unit = if name.starts_with('p') { 1 } else { 1_000 };
                match number(time)? {
                    time @ 1.. => lifetime(time, unit, name.ends_with("at"), command),
                    _ => Err(invalid_time(command)),
                }
            }
        }
    }
}

fn invalid_time(command: &str) -> Reply {
    Reply::Error(format!("ERR invalid expire time in '{command}' command"))
}

/// A lifetime in `unit` milliseconds; 0 if it is over.
fn lifetime(time: i64, unit: i64, is_date: bool, command: &str) -> Result<Lifetime, Reply> {
    let wrong = || invalid_time(command);
    let time = time.checked_mul(unit).ok_or_else(wrong)?;
    let now = wall_ms();
    let left = if is_date {
        time.saturating_sub(now)
    } else {
        time.checked_add(now).ok_or_else(wrong)?;
        time
    };
    Ok(Lifetime::Milliseconds(u64::try_from(left).unwrap_or(0)))
}

pub fn set(words: &[Bytes]) -> Planned {
    let (key, value) = (&words[1], &words[2]);
    let names = ["ex", "px", "nx", "xx", "get", "exat", "pxat", "keepttl", "ifeq"];
    let options = Options::parse(&words[3..], &names)?;
    let (lifetime, only) = (options.lifetime("set")?, options.only);
    if options.returns_value {
        let (key, operand) = (key.clone(), value.clone());
        let update = Update { only, action: Action::Put(lifetime) };
        return Ok(Plan::Together(Together::ReadThen { key, update, operand }));
    }
    let deed = match (only, lifetime) {
        (Only::Always, Lifetime::Endless) => Deed::Put(value.clone(), None),
        (Only::Always, Lifetime::Milliseconds(left)) if left > 0 => {
            Deed::Put(value.clone(), Some(left))
        }
        (only, lifetime) => {
            Deed::Update(Update { only, action: Action::Put(lifetime) }, value.clone())
        }
    };
    Ok(Plan::One(Step::new(key, deed, Tell::Ok)))
}

pub fn setex(words: &[Bytes], unit: i64) -> Planned {
    let name = if unit == 1 { "psetex" } else { "setex" };
    let time = number(&words[2])?;
    let lifetime = match time {
        1.. => lifetime(time, unit, false, name)?,
        _ => return Err(invalid_time(name)),
    };
    let Lifetime::Milliseconds(left) = lifetime else { return Err(invalid_time(name)) };
    one(words, Deed::Put(words[3].clone(), Some(left)), Tell::Ok)
}

pub fn getex(words: &[Bytes]) -> Planned {
    let options = Options::parse(&words[2..], &["ex", "px", "exat", "pxat", "persist"])?;
    let (lifetime, when) = match options.lifetime("getex")? {
        _ if options.ttl.is_none() => return one(words, Deed::Get, Tell::Value),
        Lifetime::Endless => (Lifetime::Endless, When::Expiring),
        lifetime => (lifetime, When::Always),
    };
    read_then(&words[1], Only::Present, Action::Expire(lifetime, when))
}

pub fn expire(words: &[Bytes], unit: i64, is_date: bool) -> Planned {
    let name = String::from_utf8_lossy(&words[0]).to_lowercase();
    let (mut nx, mut xx, mut gt, mut lt) = (false, false, false, false);
    for word in &words[3..] {
        match word {
            _ if is(word, "nx") => nx = true,
            _ if is(word, "xx") => xx = true,
            _ if is(word, "gt") => gt = true,
            _ if is(word, "lt") => lt = true,
            _ => return Err(Reply::Error(format!("ERR Unsupported option {}", quoted(word)))),
        }
    }
    if nx && (xx || gt || lt) {
        return Err(Reply::error(
            "ERR NX and XX, GT or LT options at the same time are not compatible",
        ));
    }
    if gt && lt {
        return Err(Reply::error("ERR GT and LT options at the same time are not compatible"));
    }
    let when = match (nx, xx, gt, lt) {
        (true, ..) => When::Endless,
        (_, _, true, _) => When::Later,
        (_, true, _, true) => When::ExpiringSooner,
        (_, _, _, true) => When::Sooner,
        (_, true, ..) => When::Expiring,
        _ => When::Always,
    };
    let lifetime = lifetime(number(&words[2])?, unit, is_date, &name)?;
    Ok(Plan::One(Step::expire(&words[1], lifetime, when)))
}

pub fn until(words: &[Bytes], seconds: bool) -> Planned {
    let now = u64::try_from(wall_ms()).unwrap_or(0);
    one(words, Deed::Measure, Tell::Until { seconds, now })
}
