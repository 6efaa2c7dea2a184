//! The layout of `--help`, and the `help` command of the interactive shell.
//!
//! clap prints subcommands as one flat list. Where the entries have sections, the parser hides that
//! list and prints the commands under their headings instead.
//!
//! A command's help is the doc comment of its `Args`, whose first paragraph is the summary. A
//! default that clap does not know is written at the end of the argument's description.
//!
//! A command's `EXAMPLES` consists of headings, each followed by indented lines of at most 80
//! columns. The commands under "Examples:" must succeed, in order, on the example cluster, where a
//! cluster test runs them. Commands under any other heading are only parsed.

use clap::builder::{StyledStr, Styles};
use clap::{Arg, Command};

use crate::command::CommandEntry;
use crate::commands;

/// The headings of `entries`, each with its commands. Empty if the entries have no sections.
pub fn sections(entries: &[CommandEntry]) -> Vec<(&'static str, Vec<&'static str>)> {
    let listed: Vec<_> = entries.iter().filter_map(|it| Some((it.heading?, it.name))).collect();
    let sections = listed.chunk_by(|a, b| a.0 == b.0);
    sections.map(|all| (all[0].0, all.iter().map(|it| it.1).collect())).collect()
}

/// The command-line parser, with its help laid out for a terminal.
pub fn parser() -> Command {
    let parser = super::definition().mut_args(|it| it.hide_env_values(true));
    // A demo creates its own cluster, so hidden copies replace the global options of a client.
    let options = parser.get_arguments().filter(|it| it.is_global_set() && it.get_id() != "output");
    let hidden: Vec<_> = options.map(|option| option.clone().hide(true).env(None)).collect();
    let hide = |it: Command| if it.get_name() == "demo" { it.args(&hidden) } else { it };
    let namespace = hidden.iter().find(|it| it.get_id() == "namespace").expect("a global option");
    let parser = hide_namespace(parser.mut_subcommands(hide), commands::COMMANDS, namespace);
    lay_out(parser, commands::COMMANDS)
}

/// Replaces `--namespace` by its `hidden` copy in the commands that refuse it.
fn hide_namespace(command: Command, entries: &'static [CommandEntry], hidden: &Arg) -> Command {
    command.mut_subcommands(|it| match CommandEntry::find(entries, it.get_name()) {
        Some(group) if it.has_subcommands() => hide_namespace(it, group.subcommands, hidden),
        Some(entry) if !entry.takes_namespace && !it.get_arguments().any(|it| it == hidden) => {
            it.arg(hidden)
        }
        _ => it,
    })
}

fn lay_out(command: Command, entries: &'static [CommandEntry]) -> Command {
    let list = list(&command, entries, &Styles::styled());
    let is_grouped = !list.is_empty();
    // With a long description, clap would spread every option over several lines.
    let description = command.get_long_about().or(command.get_about()).cloned().unwrap_or_default();
    command
        .before_help(description)
        .long_about(None::<&str>)
        .max_term_width(100)
        .help_template(format!(
            "{{before-help}}{{usage-heading}} {{usage}}\n\n{list}{{all-args}}{{after-help}}"
        ))
        .mut_subcommands(|it| {
            let entry = CommandEntry::find(entries, it.get_name());
            lay_out(it, entry.map_or(&[], |it| it.subcommands)).hide(is_grouped)
        })
}

/// The `entries` of `command` under their headings, each section followed by a blank line.
fn list(command: &Command, entries: &[CommandEntry], styles: &Styles) -> String {
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let mut text = String::new();
    for (heading, names) in sections(entries) {
        text += &format!("{header}{heading}:{header:#}\n");
        for listed in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let names = listed.get_name_and_visible_aliases().join(", ");
            let summary = listed.get_about().map(StyledStr::to_string).unwrap_or_default();
            text += &format!("  {literal}{names:<14}{literal:#}  {summary}\n");
        }
        text.push('\n');
    }
    text
}

/// The output of `help` in the interactive shell.
pub fn repl() -> String {
    let mut entries = commands::COMMANDS.to_vec();
    entries.retain(|it| it.syntax.is_in_repl);
    list(&super::definition(), &entries, &Styles::plain())
        + "\
Shell:
  help COMMAND    Show the options and examples of a command
  exit, quit      Exit the shell (or press Ctrl-D)

Enter one command per line, quoted as in bash. Tab completes commands and keys.
A line that starts with a space is not saved in the history.
"
}

#[cfg(test)]
mod tests {
    //! Goal: the help is complete, fits a terminal, and shows only valid command lines.
    //! Method: walk the tree of commands, and parse every command line in the help.

    use std::collections::BTreeSet;
    use std::ffi::OsString;

    use super::*;
    use crate::repl::lexer::split;

    /// Options that select a command's mode, and therefore have no default.
    const SELECTORS: [&str; 7] = ["id", "resp", "prefix", "file", "expect", "revision", "state"];

    fn all_commands() -> Vec<Command> {
        let mut root = crate::parser::definition().disable_help_subcommand(true);
        root.build();
        let (mut pending, mut all) = (vec![root], Vec::new());
        while let Some(command) = pending.pop() {
            pending.extend(command.get_subcommands().cloned());
            all.push(command);
        }
        all
    }

    fn text(styled: Option<&StyledStr>) -> String {
        styled.map(StyledStr::to_string).unwrap_or_default()
    }

    fn help(line: &str) -> String {
        crate::check(line.split(' ').map(OsString::from)).expect_err(line)
    }

    #[test]
    fn every_command_and_argument_has_a_description_and_a_default() {
        for command in all_commands() {
            let name = command.get_name();
            assert!((1..=62).contains(&text(command.get_about()).len()), "summary of {name}");
            for argument in command.get_arguments() {
                let (id, help) = (argument.get_id().as_str(), text(argument.get_help()));
                assert!(!help.is_empty(), "{name}: {id} has no description");
                let needs_default = argument.get_action().takes_values()
                    && !argument.is_positional()
                    && !argument.is_required_set()
                    && !SELECTORS.contains(&id);
                let has_default =
                    !argument.get_default_values().is_empty() || help.contains("[default: ");
                assert!(has_default || !needs_default, "{name}: {id} shows no default");
            }
        }
    }

    #[test]
    fn the_commands_of_a_list_are_grouped_by_heading_or_have_none() {
        let mut pending = vec![commands::COMMANDS];
        while let Some(entries) = pending.pop() {
            let headings: BTreeSet<_> = entries.iter().map(|it| it.heading).collect();
            let groups = entries.chunk_by(|a, b| a.heading == b.heading).count();
            assert_eq!(groups, headings.len(), "a heading occurs twice: {headings:?}");
            assert!(headings.len() <= 1 || !headings.contains(&None), "{headings:?}");
            pending.extend(entries.iter().map(|it| it.subcommands));
        }
    }

    #[test]
    fn options_and_commands_are_listed_under_their_headings() {
        let put = help("tandem put --help");
        let (own, global) = put.split_once("Global options:").expect(&put);
        assert!(own.contains("--ttl") && !own.contains("--config"), "{put}");
        assert!(global.contains("--config") && !put.contains("--role"), "{put}");
        let demo = help("tandem demo --help");
        assert!(demo.contains("--output") && !demo.contains("--cacert"), "{demo}");
        let admin = help("tandem help admin");
        let (safe, dangerous) = admin.split_once("can lose data").expect(&admin);
        assert!(safe.contains("backup") && !safe.contains("revive"), "{admin}");
        assert_eq!(dangerous.matches("revive").count(), 1, "{admin}");
        assert!(repl().contains("put, set") && !repl().contains("  lock "));
    }

    #[test]
    fn only_the_commands_that_take_a_namespace_list_the_option() {
        for (command, takes) in [("put", true), ("status", false), ("admin drain", false)] {
            let text = help(&format!("tandem {command} --help"));
            assert_eq!(text.contains("--namespace"), takes, "{text}");
        }
        for line in ["tandem --namespace shop status", "tandem status --namespace shop"] {
            assert!(help(line).contains("`status` does not take --namespace"), "{line}");
        }
    }

    #[test]
    fn the_settings_of_admin_set_are_shown_as_they_are_typed() {
        let set = help("tandem admin set --help");
        assert!(set.contains("min_write_copies=N") && !set.contains("`min_write"), "{set}");
    }

    #[test]
    fn every_command_line_in_the_help_parses() {
        let mut count = 0;
        for line in all_commands()
            .iter()
            .map(|it| text(it.get_after_help()))
            .flat_map(|it| it.lines().map(str::to_owned).collect::<Vec<_>>())
        {
            assert!(line.len() <= 80 && !line.contains("--role client"), "{line}");
            let code = line.split(['#', '>']).next().unwrap_or_default();
            for part in code.split('|').filter(|it| it.trim().starts_with("tandem ")) {
                let words = split(part).statements[0].arguments().expect(part);
                if let Err(error) = crate::parser::parse(words.into_iter()) {
                    assert_eq!(error.exit_code(), 0, "{line}: {error}");
                }
                count += 1;
            }
        }
        assert!(count > 50, "{count} command lines");
    }
}
