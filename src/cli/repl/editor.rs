//! The callbacks of the line editor: tab completion, and detection of incomplete input.

use rustyline::completion::Completer;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::{ValidationContext, ValidationResult, Validator};
use rustyline::{Context, Helper};

use super::connections::ClientsByIdentity;
use super::lexer::{self, split};
use crate::command::{CommandEntry, KeyCompletion};
use crate::{commands, parser};

pub struct EditorHelper<'a, 'b> {
    pub connections: &'a ClientsByIdentity<'b>,
}

impl Completer for EditorHelper<'_, '_> {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        at: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        Ok(completions(&line[..at], |prefix| self.connections.keys(prefix)))
    }
}

/// Where the last word of `input` starts, and the words that can replace it.
fn completions(input: &str, keys: impl Fn(&[u8]) -> Vec<Vec<u8>>) -> (usize, Vec<String>) {
    let mut before = split(input).statements.pop().map(|it| it.words).unwrap_or_default();
    let (start, prefix) = match before.pop_if(|word| word.end == input.len()) {
        Some(word) => (word.start, word.bytes),
        None => (input.len(), Ok(Vec::new())),
    };
    let Ok(prefix) = prefix else { return (start, Vec::new()) };
    let before: Vec<&str> = before.iter().map(|word| &input[word.start..word.end]).collect();
    let root = parser::definition();
    let names = |command: Option<&clap::Command>, more: &[&str]| -> Vec<String> {
        let names = command.into_iter().flat_map(|it| it.get_subcommands()).map(|it| it.get_name());
        let names = names.filter(|name| is_in_repl(name)).chain(more.iter().copied());
        let names = names.filter(|name| name.as_bytes().starts_with(&prefix));
        names.map(|name| format!("{name} ")).collect()
    };
    let found = match before[..] {
        [] => names(Some(&root), &["set", "help", "exit"]),
        ["help"] => names(Some(&root), &[]),
        [command, ref rest @ ..] if expects_key(&root, command, rest) => {
            keys(&prefix).iter().map(|key| lexer::quote(key) + " ").collect()
        }
        _ => names(before.iter().try_fold(&root, |it, name| it.find_subcommand(name)), &[]),
    };
    (start, found)
}

fn is_in_repl(name: &str) -> bool {
    CommandEntry::find(commands::COMMANDS, name).is_none_or(|entry| entry.syntax.is_in_repl)
}

/// Whether the word after `command` and its `arguments` is a key or a prefix.
fn expects_key(root: &clap::Command, command: &str, arguments: &[&str]) -> bool {
    // clap resolves aliases.
    let name = root.find_subcommand(command).map_or(command, clap::Command::get_name);
    match CommandEntry::find(commands::COMMANDS, name).map(|entry| entry.syntax.key_completion) {
        Some(KeyCompletion::All) => true,
        Some(KeyCompletion::First) => matches!(arguments, [] | ["--prefix"]),
        Some(KeyCompletion::None) | None => false,
    }
}

impl Validator for EditorHelper<'_, '_> {
    fn validate(&self, context: &mut ValidationContext<'_>) -> rustyline::Result<ValidationResult> {
        Ok(match split(context.input()).is_complete {
            true => ValidationResult::Valid(None),
            false => ValidationResult::Incomplete,
        })
    }
}

impl Hinter for EditorHelper<'_, '_> {
    type Hint = DisplayOnlyHint;

    /// The editor has no continuation prompt, so this explains why Enter ran nothing.
    fn hint(&self, line: &str, _: usize, _: &Context<'_>) -> Option<DisplayOnlyHint> {
        (line.ends_with('\n') && !split(line).is_complete).then_some(DisplayOnlyHint)
    }
}

/// A hint that the right arrow key does not insert.
pub struct DisplayOnlyHint;

impl rustyline::hint::Hint for DisplayOnlyHint {
    fn display(&self) -> &str {
        " (unclosed quote; Ctrl-C cancels)"
    }

    fn completion(&self) -> Option<&str> {
        None
    }
}

impl Highlighter for EditorHelper<'_, '_> {}

impl Helper for EditorHelper<'_, '_> {}

#[cfg(test)]
mod tests {
    //! Goal: Tab completes commands and keys, also after an opening quote.
    //! Method: a table of inputs and their completions, with a fixed list of keys.

    use super::*;

    #[test]
    fn commands_and_keys_are_completed() {
        let stored: [&[u8]; 3] = [b"greeting", b"two words", b"caf\xe9"];
        let keys = |prefix: &[u8]| -> Vec<Vec<u8>> {
            stored.iter().filter(|key| key.starts_with(prefix)).map(|key| key.to_vec()).collect()
        };
        let table: &[(&str, &[&str])] = &[
            ("ge", &["get "]),
            ("he", &["help "]),
            ("loc", &[]),
            ("del gre", &["del greeting "]),
            ("set gre", &["set greeting "]),
            ("scan --prefix gre", &["scan --prefix greeting "]),
            ("admin servers fo", &["admin servers forbid "]),
            ("get gre", &["get greeting "]),
            ("get a\ndelete a gre", &["get a\ndelete a greeting "]),
            ("ttl tw", &["ttl 'two words' "]),
            ("get 'two w", &["get 'two words' "]),
            (r"get two\ w", &["get 'two words' "]),
            (r"get $'caf\xe9", &[r"get $'caf\xe9' "]),
            ("put ", &["put greeting ", "put 'two words' ", r"put $'caf\xe9' "]),
            ("put k gre", &[]),
            (r"get $'caf\x", &[]),
        ];
        for (input, expected) in table {
            let (start, found) = completions(input, keys);
            let lines: Vec<_> = found.iter().map(|it| format!("{}{it}", &input[..start])).collect();
            assert_eq!(lines, *expected, "{input}");
        }
    }
}
