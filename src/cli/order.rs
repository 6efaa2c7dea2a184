//! Arguments in an order in which none can be misread: flags, then `--`, then all else.
//!
//! Keys and values may begin with a dash. What a person means by `put k -5` or `put k --tll 5s v`
//! is decided here, by a rule that needs no knowledge of the command's flags:
//!
//! - a word such as `--text` is a flag, known or refused; `-----BEGIN` is none;
//! - a word with one dash is a flag only if the command has just that one (`-h`, `-o json`);
//! - all else is a value, and so is everything behind `--`;
//! - the word after a flag that needs a value is that value, unless it looks like a flag: those are
//!   written `--expect=--word`;
//! - `--prefix` without a value turns the command's only key into the prefix, as in etcdctl.
//!
//! No error here names a word that may be a value: values may be secrets.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use clap::{Arg, Command};
use tandem_protocol::text;

/// Commands whose words are values.
const STORING: [&str; 3] = ["put", "cas", "incr"];

/// Commands that accept `KEY --prefix` for `--prefix KEY`.
const PREFIXED: [&str; 6] = ["get", "delete", "watch", "scan", "count", "export"];

/// What a word is, by itself.
enum Word<'a> {
    /// A flag with all that belongs to it.
    Whole,
    /// A flag whose value is the next word.
    Needs(&'a Arg),
    /// A flag that takes the next word as its value if that is none.
    Takes,
    /// No flag of this command.
    Unknown,
    Value,
}

/// Sorts `words`, the program's name first, for `command`, which is built.
///
/// # Errors
/// A flag has no value, or a value cannot be one, in words for a person.
pub(super) fn sorted(
    command: &Command,
    words: impl IntoIterator<Item = OsString>,
) -> Result<Vec<OsString>, String> {
    let mut words = words.into_iter().peekable();
    let mut sorted: Vec<OsString> = words.next().into_iter().collect();
    let mut command = command;
    let mut values = Vec::new();
    let (mut is_mistyped, mut is_closed) = (false, false);
    let mut bare_prefix = None;
    while let Some(word) = words.next() {
        if word == "--" {
            if command.has_subcommands() {
                sorted.push(word);
            }
            is_closed = true;
            values.extend(words.by_ref());
            break;
        }
        match judge(command, &word) {
            Word::Value if command.has_subcommands() => {
                let name = word.to_string_lossy().to_lowercase();
                match command.find_subcommand(&name) {
                    Some(chosen) => {
                        command = chosen;
                        sorted.push(name.into());
                    }
                    // The parser tells what is wrong, and what is near.
                    None => {
                        sorted.push(word);
                        values.extend(words.by_ref());
                    }
                }
            }
            Word::Value => values.push(word),
            Word::Unknown if STORING.contains(&command.get_name()) => {
                return Err(unknown(command, &word));
            }
            Word::Unknown => {
                is_mistyped = true;
                sorted.push(word);
            }
            Word::Whole => sorted.push(word),
            Word::Takes => {
                sorted.push(word);
                sorted.extend(words.next_if(|next| !next.as_bytes().starts_with(b"-")));
            }
            Word::Needs(flag)
                if word == "--prefix"
                    && PREFIXED.contains(&command.get_name())
                    && words.peek().is_none_or(|next| {
                        // `--prefix -o` has always meant the prefix "-o", unless a key precedes it.
                        let is_flag = !matches!(judge(command, next), Word::Value);
                        next == "--" || flag_name(next).is_some() || (is_flag && !values.is_empty())
                    }) =>
            {
                bare_prefix = Some(flag);
            }
            Word::Needs(flag) => match words.next() {
                Some(value) if flag_name(&value).is_some() || value == "--" => {
                    return Err(no_value(&word));
                }
                Some(value) => sorted.push(joined(flag, &value)),
                None => sorted.push(word),
            },
        }
    }
    if let Some(flag) = bare_prefix {
        match values.pop() {
            // An unset shell variable must not delete everything.
            Some(prefix) if prefix.is_empty() && command.get_name() == "delete" => {
                return Err("the prefix is empty; to delete every key, write `delete --prefix ''`"
                    .to_owned());
            }
            Some(prefix) if values.is_empty() => sorted.push(joined(flag, &prefix)),
            _ if is_mistyped => values.clear(),
            Some(_) => return Err("--prefix takes exactly one prefix".to_owned()),
            None => return Err(no_value("--prefix".as_ref())),
        }
    }
    if !command.has_subcommands() && !values.is_empty() {
        let takes_all = |it: &Arg| it.get_num_args().is_some_and(|it| it.max_values() > 1);
        let most = match command.get_positionals().any(takes_all) {
            true => usize::MAX,
            false => command.get_positionals().count(),
        };
        // The parser knows more of a mistyped flag, and names it.
        let is_flag = |it: &OsString| it.as_bytes().starts_with(b"-");
        let may_name = !STORING.contains(&command.get_name()) && values.iter().any(is_flag);
        if (1..values.len()).contains(&most) && !may_name && !is_mistyped {
            return Err(too_many(command, most));
        }
        // Of several words one that looks like a flag is more likely a mistyped one.
        if most < usize::MAX || values.len() == 1 || is_closed || !may_name {
            sorted.push("--".into());
        }
    }
    sorted.extend(values);
    Ok(sorted)
}

/// The name of a flag, if a word looks like one: `--name` or `--name=value`.
fn flag_name(word: &OsStr) -> Option<&str> {
    let long = word.as_bytes().strip_prefix(b"--")?;
    let name = long.split(|&byte| byte == b'=').next()?;
    let is_flag = name.first().is_some_and(u8::is_ascii_lowercase)
        && name.iter().all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'));
    std::str::from_utf8(name).ok().filter(|_| is_flag)
}

fn judge<'a>(command: &'a Command, word: &OsStr) -> Word<'a> {
    let bytes = word.as_bytes();
    if let Some(name) = flag_name(word) {
        let known = |flag: &&Arg| flag.get_long() == Some(name);
        return match command.get_arguments().find(known) {
            None => Word::Unknown,
            Some(_) if "--".len() + name.len() < bytes.len() => Word::Whole,
            Some(flag) => alone(flag),
        };
    }
    let Some((&letter, rest)) = bytes.strip_prefix(b"-").and_then(<[u8]>::split_first) else {
        return Word::Value;
    };
    let known = |flag: &&Arg| flag.get_short() == Some(char::from(letter));
    match command.get_arguments().find(known) {
        Some(flag) if rest.is_empty() => alone(flag),
        // `-ojson` is a flag, and `-old` a value.
        Some(flag) if takes(flag, rest.strip_prefix(b"=").unwrap_or(rest)) => Word::Whole,
        Some(_) | None => Word::Value,
    }
}

/// A flag whose word holds no value.
fn alone(flag: &Arg) -> Word<'_> {
    match flag.get_num_args() {
        _ if !flag.get_action().takes_values() || flag.is_require_equals_set() => Word::Whole,
        Some(count) if count.min_values() == 0 => Word::Takes,
        Some(_) | None => Word::Needs(flag),
    }
}

/// Whether `value` is one of the few that a flag has.
fn takes(flag: &Arg, value: &[u8]) -> bool {
    flag.get_possible_values().iter().any(|it| it.get_name().as_bytes() == value)
}

/// The flag and its value in one word.
fn joined(flag: &Arg, value: &OsStr) -> OsString {
    let name = match (flag.get_long(), flag.get_short()) {
        (Some(long), _) => format!("--{long}="),
        (None, Some(short)) => format!("-{short}="),
        (None, None) => String::new(),
    };
    OsString::from_vec([name.as_bytes(), value.as_bytes()].concat())
}

fn no_value(flag: &OsStr) -> String {
    let flag = flag.to_string_lossy();
    format!("{flag} requires a value; if the value starts with two dashes, use {flag}=VALUE")
}

/// Names a flag only if it is near to one that there is.
fn unknown(command: &Command, word: &OsStr) -> String {
    let name = command.get_name();
    let flags = command.get_arguments().filter_map(Arg::get_long);
    match text::nearest(flag_name(word).unwrap_or_default(), flags) {
        Some(near) => format!("unknown option for {name}; did you mean --{near}?"),
        None => format!(
            "unknown option for {name} (see `tandem {name} --help`); if a key or value starts with \
             two dashes, write it after `--`: tandem {name} -- KEY VALUE"
        ),
    }
}

fn too_many(command: &Command, most: usize) -> String {
    let name = command.get_name();
    let names = command.get_positionals().filter_map(Arg::get_value_names).flatten();
    let names: Vec<&str> = names.map(|it| it.as_str()).collect();
    let words = if most == 1 { "one argument" } else { "two arguments" };
    let hint = if name == "put" { "; for a TTL, use --ttl" } else { "" };
    let names = names.join(" and ");
    format!("{name} takes {words}, {names}; quote an argument that contains spaces{hint}")
}
