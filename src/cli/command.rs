//! The interface between a command and the code that parses and runs it.
//!
//! A command's clap `Args` struct implements [`Command`], whose `validate` turns the arguments into
//! a [`ValidatedTask`]. Validation does no I/O, so a usage error is reported before anything
//! happens.

use std::fmt::Debug;
use std::time::Duration;

use clap::ArgMatches;
use tandem_config::RequiredRole;
use tandem_server::Exit;

use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::parser::globals::{GlobalOptions, ProcessRole};
use crate::parser::usage_error;

/// The arguments of a command. The doc comments of the struct and its fields are the help text.
pub trait CliCommand: clap::Args {
    const SYNTAX: CommandSyntax = CommandSyntax::DEFAULT;

    /// Checks the constraints that clap cannot express, and decodes keys and values.
    ///
    /// # Errors
    /// A usage error. The message must not quote a value, which may be a secret.
    fn validate(self, globals: &GlobalOptions) -> Result<ValidatedTask, String>;
}

/// Arguments that need no validation are their own task.
impl<A: clap::Args + ClientTask + 'static> CliCommand for A {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(ValidatedTask::client(self))
    }
}

/// The properties of a command that the parser and the REPL need before validation.
#[derive(Clone, Copy, Debug)]
pub struct CommandSyntax {
    /// Positional arguments are stored values, so error messages never quote them.
    pub takes_values: bool,
    /// `KEY --prefix` means `--prefix KEY`, as in etcdctl.
    pub has_prefix_switch: bool,
    /// The error for `'' --prefix`, if the command must reject it.
    pub empty_prefix_error: Option<&'static str>,
    /// Appended to the error for too many positional arguments.
    pub extra_argument_hint: &'static str,
    /// The values of `--role` that the command accepts.
    pub roles: &'static [ProcessRole],
    pub is_in_repl: bool,
    pub key_completion: KeyCompletion,
}

impl CommandSyntax {
    pub const DEFAULT: CommandSyntax = CommandSyntax {
        takes_values: false,
        has_prefix_switch: false,
        empty_prefix_error: None,
        extra_argument_hint: "",
        roles: &[ProcessRole::Client],
        is_in_repl: true,
        key_completion: KeyCompletion::None,
    };

    /// The first argument is a key.
    pub const KEY: CommandSyntax =
        CommandSyntax { key_completion: KeyCompletion::First, ..CommandSyntax::DEFAULT };

    /// The first argument is a prefix.
    pub const PREFIX: CommandSyntax = CommandSyntax { has_prefix_switch: true, ..Self::KEY };
}

/// The positional arguments that the REPL completes as keys.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum KeyCompletion {
    None,
    First,
    All,
}

/// A validated command line, by the resources that it needs.
#[derive(Debug)]
pub enum ValidatedTask {
    /// Prints this text.
    Print(String),
    /// Runs with a client that the runner has connected.
    Client(Box<dyn ClientTask>),
    /// Runs without a client, or connects by itself.
    Local(Box<dyn LocalTask>),
    /// Owns the process, including its logging. The REPL cannot run it.
    Process(Box<dyn LocalTask>),
}

impl ValidatedTask {
    pub fn client(task: impl ClientTask + 'static) -> ValidatedTask {
        ValidatedTask::Client(Box::new(task))
    }

    pub fn local(task: impl LocalTask + 'static) -> ValidatedTask {
        ValidatedTask::Local(Box::new(task))
    }

    pub fn process(task: impl LocalTask + 'static) -> ValidatedTask {
        ValidatedTask::Process(Box::new(task))
    }
}

/// A task that sends requests to the cluster.
pub trait ClientTask: Debug {
    fn profile(&self) -> TaskProfile {
        TaskProfile::CLIENT
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError>;
}

/// A task for which the runner neither loads `cluster.toml` nor connects.
pub trait LocalTask: Debug {
    fn run(&self, globals: &GlobalOptions) -> Result<Exit, CommandError>;
}

/// How the runner sets up the process and the client for a [`ClientTask`].
#[derive(Clone, Copy, Debug)]
pub struct TaskProfile {
    /// The default identity is the most preferred of these roles that has a certificate here.
    pub role: RequiredRole,
    /// An administrator is chosen before `role`, if its certificate is here.
    pub prefers_admin: bool,
    pub workload: TaskWorkload,
    /// Replaces the usual default of `--timeout`.
    pub default_timeout: Option<Duration>,
    /// Print an early warning if the cluster does not respond.
    pub warns_if_unreachable: bool,
    /// Runs first, while the process has a single thread. If the hook returns an exit code, it has
    /// run the task in a child process.
    pub supervise: Option<fn() -> Option<Exit>>,
}

impl TaskProfile {
    pub const CLIENT: TaskProfile = TaskProfile {
        role: RequiredRole::Client,
        prefers_admin: false,
        workload: TaskWorkload::Brief,
        default_timeout: None,
        warns_if_unreachable: true,
        supervise: None,
    };

    pub const ADMIN: TaskProfile = TaskProfile { role: RequiredRole::Admin, ..TaskProfile::CLIENT };

    /// Only reads the status, which the certificate of a node also permits.
    pub const STATUS: TaskProfile =
        TaskProfile { role: RequiredRole::Any, warns_if_unreachable: false, ..TaskProfile::CLIENT };

    pub const SUSTAINED: TaskProfile =
        TaskProfile { workload: TaskWorkload::Sustained, ..TaskProfile::CLIENT };
}

/// The amount of work that a task does.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum TaskWorkload {
    /// Sends a few requests and exits.
    Brief,
    /// Sends many requests, or runs until it is interrupted.
    Sustained,
    /// Reads or writes much of the cluster's data, at a low scheduling priority.
    Bulk,
    /// Like `Bulk`, but at the normal priority.
    TimelyBulk,
}

/// A line in a list of commands.
#[derive(Clone, Copy)]
pub struct CommandEntry {
    pub name: &'static str,
    pub syntax: CommandSyntax,
    /// None in a list that is short enough for `--help` to print without headings.
    pub heading: Option<&'static str>,
    pub subcommands: &'static [CommandEntry],
    pub takes_namespace: bool,
    augment: fn(clap::Command) -> clap::Command,
    /// None for a group of subcommands.
    validate: Option<ValidateFn>,
}

type ValidateFn = fn(&ArgMatches, &GlobalOptions) -> Result<ValidatedTask, clap::Error>;

impl CommandEntry {
    pub const fn command<C: CliCommand>(name: &'static str) -> CommandEntry {
        let validate: ValidateFn =
            |matches, globals| C::from_arg_matches(matches)?.validate(globals).map_err(usage_error);
        CommandEntry {
            syntax: C::SYNTAX,
            validate: Some(validate),
            ..CommandEntry::group::<C>(name, &[])
        }
    }

    /// A command such as `admin`, whose `Args` has only the help text.
    pub const fn group<A: clap::Args>(
        name: &'static str,
        subcommands: &'static [CommandEntry],
    ) -> CommandEntry {
        let (syntax, augment) = (CommandSyntax::DEFAULT, A::augment_args);
        CommandEntry {
            name,
            syntax,
            heading: None,
            subcommands,
            takes_namespace: false,
            augment,
            validate: None,
        }
    }

    /// Lists the command under `heading` in the help.
    pub const fn under(self, heading: &'static str) -> CommandEntry {
        CommandEntry { heading: Some(heading), ..self }
    }

    /// Lets the command run with `--namespace`.
    pub const fn in_namespaces(self) -> CommandEntry {
        CommandEntry { takes_namespace: true, ..self }
    }

    /// The clap definition of the command and its subcommands.
    pub fn definition(&self) -> clap::Command {
        let is_group = self.validate.is_none();
        (self.augment)(clap::Command::new(self.name))
            .subcommands(self.subcommands.iter().map(CommandEntry::definition))
            .subcommand_required(is_group)
            .arg_required_else_help(is_group)
    }

    /// Validates the matches of this command, or of the subcommand that they select.
    pub fn validate(
        &self,
        matches: &ArgMatches,
        globals: &GlobalOptions,
    ) -> Result<ValidatedTask, clap::Error> {
        if let Some(validate) = self.validate {
            if globals.namespace.is_some() && !self.takes_namespace {
                return Err(usage_error(format!("`{}` does not take --namespace", self.name)));
            }
            return validate(matches, globals);
        }
        let (entry, matches) =
            CommandEntry::selected(self.subcommands, matches).expect("clap requires a subcommand");
        entry.validate(matches, globals)
    }

    pub fn find(entries: &'static [CommandEntry], name: &str) -> Option<&'static CommandEntry> {
        entries.iter().find(|entry| entry.name == name)
    }

    /// The entry that `matches` selects as its subcommand, and the matches of that subcommand.
    pub fn selected<'a>(
        entries: &'static [CommandEntry],
        matches: &'a ArgMatches,
    ) -> Option<(&'static CommandEntry, &'a ArgMatches)> {
        let (name, matches) = matches.subcommand()?;
        Some((CommandEntry::find(entries, name)?, matches))
    }
}
