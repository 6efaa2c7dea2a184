//! Reorders the arguments so that clap cannot misread them: options, then `--`, then positionals.
//!
//! Keys and values may begin with a dash. These rules decide what `put k -5` and `put k --tll 5s v`
//! mean:
//!
//! - A word such as `--text` is an option, whether known or unknown. `-----BEGIN` is a value.
//! - A word with one dash is an option only if the command defines it (`-h`, `-o json`).
//! - Any other word is a value, and so is every word after `--`.
//! - The word after an option that requires a value is that value, unless it looks like an option.
//!   Such a value is written as `--expect=--word`.
//! - `--prefix` without a value turns the command's only key into the prefix, as in etcdctl.
//!
//! No error message quotes a word that may be a value, because values may be secrets.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use clap::{Arg, Command};
use tandem_protocol::text;

use crate::command::{CommandEntry, CommandSyntax};
use crate::commands;

/// The classification of a single word, without its neighbours.
enum ArgumentKind<'a> {
    /// An option that takes no value, or has its value attached.
    Flag,
    /// An option whose value is the next word.
    FlagWithRequiredValue(&'a Arg),
    /// An option that takes the next word as its value, unless that word starts with a dash.
    FlagWithOptionalValue,
    /// Looks like an option, but the command does not define it.
    UnknownFlag,
    Value,
}

/// Reorders `words`, which start with the name of the binary. `command` must have been built.
///
/// # Errors
/// An option lacks its value, or there are too many positional arguments.
pub fn normalize(
    command: &Command,
    words: impl IntoIterator<Item = OsString>,
) -> Result<Vec<OsString>, String> {
    let mut words = words.into_iter().peekable();
    let mut normalized: Vec<OsString> = words.next().into_iter().collect();
    let mut command = command;
    let (mut entries, mut syntax) = (commands::COMMANDS, CommandSyntax::DEFAULT);
    let mut values = Vec::new();
    let (mut is_mistyped, mut has_separator) = (false, false);
    let mut bare_prefix = None;
    while let Some(word) = words.next() {
        if word == "--" {
            if command.has_subcommands() {
                normalized.push(word);
            }
            has_separator = true;
            values.extend(words.by_ref());
            break;
        }
        match classify(command, &word) {
            ArgumentKind::Value if command.has_subcommands() => {
                let name = word.to_string_lossy().to_lowercase();
                match command.find_subcommand(&name) {
                    Some(chosen) => {
                        command = chosen;
                        // clap's `help` command has no entry; it repeats its siblings.
                        if let Some(entry) = CommandEntry::find(entries, chosen.get_name()) {
                            (entries, syntax) = (entry.subcommands, entry.syntax);
                        }
                        normalized.push(name.into());
                    }
                    // clap reports the unknown command, and suggests a similar name.
                    None => {
                        normalized.push(word);
                        values.extend(words.by_ref());
                    }
                }
            }
            ArgumentKind::Value => values.push(word),
            ArgumentKind::UnknownFlag if syntax.takes_values => {
                return Err(unknown(command, &word));
            }
            ArgumentKind::UnknownFlag => {
                is_mistyped = true;
                normalized.push(word);
            }
            ArgumentKind::Flag => normalized.push(word),
            ArgumentKind::FlagWithOptionalValue => {
                normalized.push(word);
                normalized.extend(words.next_if(|next| !next.as_bytes().starts_with(b"-")));
            }
            ArgumentKind::FlagWithRequiredValue(flag)
                if word == "--prefix"
                    && syntax.has_prefix_switch
                    && words.peek().is_none_or(|next| {
                        // `--prefix -o` has always meant the prefix "-o", unless a key precedes it.
                        let is_flag = !matches!(classify(command, next), ArgumentKind::Value);
                        next == "--" || flag_name(next).is_some() || (is_flag && !values.is_empty())
                    }) =>
            {
                bare_prefix = Some(flag);
            }
            ArgumentKind::FlagWithRequiredValue(flag) => match words.next() {
                Some(value) if flag_name(&value).is_some() || value == "--" => {
                    return Err(no_value(&word));
                }
                Some(value) => normalized.push(joined(flag, &value)),
                None => normalized.push(word),
            },
        }
    }
    if let Some(flag) = bare_prefix {
        match values.pop() {
            Some(prefix)
                if prefix.is_empty()
                    && let Some(error) = syntax.empty_prefix_error =>
            {
                return Err(error.to_owned());
            }
            Some(prefix) if values.is_empty() => normalized.push(joined(flag, &prefix)),
            _ if is_mistyped => values.clear(),
            Some(_) => return Err("--prefix takes exactly one prefix".to_owned()),
            None => return Err(no_value("--prefix".as_ref())),
        }
    }
    if !command.has_subcommands() && !values.is_empty() {
        let takes_all = |it: &Arg| it.get_num_args().is_some_and(|it| it.max_values() > 1);
        let values_max = match command.get_positionals().any(takes_all) {
            true => usize::MAX,
            false => command.get_positionals().count(),
        };
        // clap has a better message for a mistyped option, but that message quotes the word.
        let is_flag = |it: &OsString| it.as_bytes().starts_with(b"-");
        let may_be_flag = !syntax.takes_values && values.iter().any(is_flag);
        if (1..values.len()).contains(&values_max) && !may_be_flag && !is_mistyped {
            return Err(too_many(command, values_max) + syntax.extra_argument_hint);
        }
        // In a list of keys, a word with a leading dash is probably a mistyped option.
        if values_max < usize::MAX || values.len() == 1 || has_separator || !may_be_flag {
            normalized.push("--".into());
        }
    }
    normalized.extend(values);
    Ok(normalized)
}

/// The option name in a word of the form `--name` or `--name=value`.
fn flag_name(word: &OsStr) -> Option<&str> {
    let long = word.as_bytes().strip_prefix(b"--")?;
    let name = long.split(|&byte| byte == b'=').next()?;
    let is_flag = name.first().is_some_and(u8::is_ascii_lowercase)
        && name.iter().all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'));
    std::str::from_utf8(name).ok().filter(|_| is_flag)
}

fn classify<'a>(command: &'a Command, word: &OsStr) -> ArgumentKind<'a> {
    let bytes = word.as_bytes();
    if let Some(name) = flag_name(word) {
        let known = |flag: &&Arg| flag.get_long() == Some(name);
        return match command.get_arguments().find(known) {
            None => ArgumentKind::UnknownFlag,
            Some(_) if "--".len() + name.len() < bytes.len() => ArgumentKind::Flag,
            Some(flag) => classify_bare_flag(flag),
        };
    }
    let Some((&letter, rest)) = bytes.strip_prefix(b"-").and_then(<[u8]>::split_first) else {
        return ArgumentKind::Value;
    };
    let known = |flag: &&Arg| flag.get_short() == Some(char::from(letter));
    match command.get_arguments().find(known) {
        Some(flag) if rest.is_empty() => classify_bare_flag(flag),
        // `-ojson` is a flag, and `-old` a value.
        Some(flag) if is_possible_value(flag, rest.strip_prefix(b"=").unwrap_or(rest)) => {
            ArgumentKind::Flag
        }
        Some(_) | None => ArgumentKind::Value,
    }
}

/// Classifies an option that has no value attached.
fn classify_bare_flag(flag: &Arg) -> ArgumentKind<'_> {
    match flag.get_num_args() {
        _ if !flag.get_action().takes_values() || flag.is_require_equals_set() => {
            ArgumentKind::Flag
        }
        Some(count) if count.min_values() == 0 => ArgumentKind::FlagWithOptionalValue,
        Some(_) | None => ArgumentKind::FlagWithRequiredValue(flag),
    }
}

/// Whether `value` is one of the enumerated values of `flag`.
fn is_possible_value(flag: &Arg, value: &[u8]) -> bool {
    flag.get_possible_values().iter().any(|it| it.get_name().as_bytes() == value)
}

/// Joins an option and its value as `--name=value`.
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

/// The error for an unknown option. It suggests a similar option, and does not quote the word.
fn unknown(command: &Command, word: &OsStr) -> String {
    let name = full_name(command);
    let typed = flag_name(word).unwrap_or_default();
    // `--cert` and `--key` are so short that they resemble many values, such as `--text`.
    let is_plausible = |it: &&str| !["cert", "key"].contains(it) || typed.starts_with(&it[..2]);
    let flags = command.get_arguments().filter_map(Arg::get_long).filter(is_plausible);
    match text::nearest(typed, flags) {
        Some(near) => format!("unknown option for {name}; did you mean --{near}?"),
        None => format!(
            "unknown option for {name} (see `tandem {name} --help`); if a key or value starts with \
             two dashes, write it after `--`: tandem {name} -- KEY VALUE"
        ),
    }
}

fn too_many(command: &Command, values_max: usize) -> String {
    let name = full_name(command);
    let names = command.get_positionals().filter_map(Arg::get_value_names).flatten();
    let names: Vec<&str> = names.map(|it| it.as_str()).collect();
    let words = match values_max {
        1 => "one argument".to_owned(),
        2 => "two arguments".to_owned(),
        3 => "three arguments".to_owned(),
        count => format!("{count} arguments"),
    };
    let names = match names.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    };
    format!("{name} takes {words}, {names}; quote an argument that contains spaces")
}

/// The name of a command after those of its parents, such as `zsets add`.
fn full_name(command: &Command) -> &str {
    let name = command.get_bin_name().and_then(|it| it.strip_prefix("tandem "));
    name.unwrap_or(command.get_name())
}
