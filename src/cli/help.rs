//! The layout of `--help`, and the shell's `help`.
//!
//! clap prints subcommands as one flat list. For `tandem` and `tandem admin`, the parser hides that
//! list and prints the commands grouped by task instead.

use clap::builder::{StyledStr, Styles};
use clap::{Command, CommandFactory};

use super::arguments::Arguments;

/// A heading, and the names of the commands under it.
pub(super) type Group = (&'static str, &'static [&'static str]);

const COMMANDS: &[Group] = &[
    ("Keys", &["get", "put", "delete", "cas", "incr", "ttl", "txn", "scan", "count"]),
    ("Coordination", &["watch", "lease", "lock", "elect"]),
    ("Import and export", &["import", "export"]),
    ("Cluster", &["status", "wait", "admin", "rebuild"]),
    ("Setup", &["example-config", "completions", "manual", "version"]),
];

const ADMIN_COMMANDS: &[Group] = &[
    ("Backup and restore", &["backup", "archive", "verify-backup", "restore"]),
    ("Servers", &["drain", "undrain", "replace", "remove", "servers"]),
    ("Replication and placement", &["rebalance", "move-primary", "set"]),
    ("Settings and security", &["config", "revoke"]),
    ("Maintenance", &["debug-bundle", "restart", "meta", "stop-cluster"]),
    ("Disaster recovery (can lose data)", &["accept-loss", "fence", "recover", "revive"]),
];

/// Commands that the interactive shell does not run.
pub(super) const NOT_IN_SHELL: [&str; 5] = ["lock", "elect", "rebuild", "completions", "manual"];

/// The groups of `command`'s subcommands, or none if a flat list is short enough.
pub(super) fn groups(command: &Command) -> &'static [Group] {
    match command.get_name() {
        "tandem" => COMMANDS,
        "admin" => ADMIN_COMMANDS,
        _ => &[],
    }
}

/// The command-line parser, with its help laid out for a terminal.
pub(super) fn parser() -> Command {
    lay_out(Arguments::command().mut_args(|it| it.hide_env_values(true)))
}

fn lay_out(command: Command) -> Command {
    let list = list(&command, &[], &Styles::styled());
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
        .mut_subcommands(|it| lay_out(it).hide(is_grouped))
}

/// The subcommands of `command` under their headings, each group followed by a blank line.
fn list(command: &Command, omitted: &[&str], styles: &Styles) -> String {
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let mut text = String::new();
    for (heading, names) in groups(command) {
        text += &format!("{header}{heading}:{header:#}\n");
        let names = names.iter().filter(|name| !omitted.contains(name));
        for listed in names.filter_map(|name| command.find_subcommand(name)) {
            let names = listed.get_name_and_visible_aliases().join(", ");
            let summary = listed.get_about().map(StyledStr::to_string).unwrap_or_default();
            text += &format!("  {literal}{names:<14}{literal:#}  {summary}\n");
        }
        text.push('\n');
    }
    text
}

/// The output of `help` in the interactive shell.
pub(super) fn shell() -> String {
    list(&Arguments::command(), &NOT_IN_SHELL, &Styles::plain())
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

    use std::ffi::OsString;

    use super::*;
    use crate::shell::words::split;

    /// Options that select what a command does, and therefore have no default.
    const SELECTORS: [&str; 7] = ["id", "resp", "prefix", "file", "expect", "revision", "state"];

    fn commands() -> Vec<Command> {
        let mut root = Arguments::command().disable_help_subcommand(true);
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
        for command in commands() {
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
    fn every_command_is_in_exactly_one_group() {
        for command in commands().iter().filter(|it| !groups(it).is_empty()) {
            let mut grouped: Vec<&str> =
                groups(command).iter().flat_map(|(_, names)| names.iter().copied()).collect();
            let mut names: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
            grouped.sort_unstable();
            names.sort_unstable();
            assert_eq!(grouped, names);
        }
    }

    #[test]
    fn options_and_commands_are_listed_under_their_headings() {
        let put = help("tandem put --help");
        let (own, global) = put.split_once("Global options:").expect(&put);
        assert!(own.contains("--ttl") && !own.contains("--config"), "{put}");
        assert!(global.contains("--config") && !put.contains("--role"), "{put}");
        let admin = help("tandem help admin");
        let (safe, dangerous) = admin.split_once("can lose data").expect(&admin);
        assert!(safe.contains("backup") && !safe.contains("revive"), "{admin}");
        assert_eq!(dangerous.matches("revive").count(), 1, "{admin}");
        assert!(shell().contains("put, set") && !shell().contains("  lock "));
    }

    #[test]
    fn every_command_line_in_the_help_parses() {
        let mut count = 0;
        for line in commands()
            .iter()
            .map(|it| text(it.get_after_help()))
            .flat_map(|it| it.lines().map(str::to_owned).collect::<Vec<_>>())
        {
            assert!(line.len() <= 80 && !line.contains("--role client"), "{line}");
            let code = line.split(['#', '>']).next().unwrap_or_default();
            for part in code.split('|').filter(|it| it.trim().starts_with("tandem ")) {
                let words = split(part).statements[0].arguments().expect(part);
                if let Err(error) = crate::understand(words.into_iter()) {
                    assert_eq!(error.exit_code(), 0, "{line}: {error}");
                }
                count += 1;
            }
        }
        assert!(count > 50, "{count} command lines");
    }
}
