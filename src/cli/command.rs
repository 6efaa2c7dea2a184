//! The interface between a command and the code that parses and runs it.
//!
//! A command's clap `Args` struct implements [`Command`], whose `validate` turns the arguments into
//! a [`Task`]. Validation does no I/O, so a usage error is reported before anything happens.

use std::fmt::Debug;
use std::time::Duration;

use clap::ArgMatches;
use tandem_server::Exit;

use crate::context::Context;
use crate::failure::Failure;
use crate::parser::globals::{Globals, Role};
use crate::parser::usage_error;

/// The arguments of a command. The doc comments of the struct and its fields are the help text.
pub trait Command: clap::Args {
    const SYNTAX: Syntax = Syntax::DEFAULT;

    /// Checks the constraints that clap cannot express, and decodes keys and values.
    ///
    /// # Errors
    /// A usage error. The message must not quote a value, which may be a secret.
    fn validate(self, globals: &Globals) -> Result<Task, String>;
}

/// The properties of a command that the parser and the REPL need before validation.
#[derive(Clone, Copy, Debug)]
pub struct Syntax {
    /// Positional arguments are stored values, so error messages never quote them.
    pub takes_values: bool,
    /// `KEY --prefix` means `--prefix KEY`, as in etcdctl.
    pub has_prefix_switch: bool,
    /// The error for `'' --prefix`, if the command must reject it.
    pub empty_prefix_error: Option<&'static str>,
    /// Appended to the error for too many positional arguments.
    pub extra_argument_hint: &'static str,
    /// The values of `--role` that the command accepts.
    pub roles: &'static [Role],
    pub is_in_repl: bool,
    pub key_completion: KeyCompletion,
}

impl Syntax {
    pub const DEFAULT: Syntax = Syntax {
        takes_values: false,
        has_prefix_switch: false,
        empty_prefix_error: None,
        extra_argument_hint: "",
        roles: &[Role::Client],
        is_in_repl: true,
        key_completion: KeyCompletion::None,
    };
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
pub enum Task {
    /// Prints this text.
    Print(String),
    /// Runs with a client that the runner has connected.
    Client(Box<dyn ClientTask>),
    /// Runs without a client, or connects by itself.
    Local(Box<dyn LocalTask>),
    /// Owns the process, including its logging. The REPL cannot run it.
    Process(Box<dyn LocalTask>),
}

impl Task {
    pub fn client(task: impl ClientTask + 'static) -> Task {
        Task::Client(Box::new(task))
    }

    pub fn local(task: impl LocalTask + 'static) -> Task {
        Task::Local(Box::new(task))
    }

    pub fn process(task: impl LocalTask + 'static) -> Task {
        Task::Process(Box::new(task))
    }
}

/// A task that sends requests to the cluster.
pub trait ClientTask: Debug {
    fn profile(&self) -> Profile {
        Profile::CLIENT
    }

    fn run(&self, context: &Context) -> Result<Exit, Failure>;
}

/// A task for which the runner neither loads `cluster.toml` nor connects.
pub trait LocalTask: Debug {
    fn run(&self, globals: &Globals) -> Result<Exit, Failure>;
}

/// How the runner sets up the process and the client for a [`ClientTask`].
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// Without `--as`, the task runs as the first admin instead of the first client.
    pub needs_admin: bool,
    pub workload: Workload,
    /// Replaces the usual default of `--timeout`.
    pub default_timeout: Option<Duration>,
    /// Print an early warning if the cluster does not respond.
    pub warns_if_unreachable: bool,
    /// Runs first, while the process has a single thread. If the hook returns an exit code, it has
    /// run the task in a child process.
    pub supervise: Option<fn() -> Option<Exit>>,
}

impl Profile {
    pub const CLIENT: Profile = Profile {
        needs_admin: false,
        workload: Workload::Brief,
        default_timeout: None,
        warns_if_unreachable: true,
        supervise: None,
    };

    pub const ADMIN: Profile = Profile { needs_admin: true, ..Profile::CLIENT };

    pub const SUSTAINED: Profile = Profile { workload: Workload::Sustained, ..Profile::CLIENT };
}

/// The amount of work that a task does.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Workload {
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
pub struct Entry {
    pub name: &'static str,
    pub syntax: Syntax,
    /// None in a list that is short enough for `--help` to print without headings.
    pub listing: Option<Listing>,
    pub subcommands: &'static [Entry],
    augment: fn(clap::Command) -> clap::Command,
    /// None for a group of subcommands.
    validate: Option<Validate>,
}

type Validate = fn(&ArgMatches, &Globals) -> Result<Task, clap::Error>;

/// A heading in the list of commands in `--help`.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Section {
    pub position: u8,
    pub heading: &'static str,
}

/// Where `--help` lists a command.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Listing {
    pub section: Section,
    pub position: u8,
}

impl Entry {
    pub const fn command<C: Command>(name: &'static str) -> Entry {
        let validate: Validate =
            |matches, globals| C::from_arg_matches(matches)?.validate(globals).map_err(usage_error);
        Entry { syntax: C::SYNTAX, validate: Some(validate), ..Entry::group::<C>(name, &[]) }
    }

    /// A command such as `admin`, whose `Args` has only the help text.
    pub const fn group<A: clap::Args>(name: &'static str, subcommands: &'static [Entry]) -> Entry {
        let (syntax, augment) = (Syntax::DEFAULT, A::augment_args);
        Entry { name, syntax, listing: None, subcommands, augment, validate: None }
    }

    /// Lists the command at `position` within `section`.
    pub const fn listed(self, section: Section, position: u8) -> Entry {
        Entry { listing: Some(Listing { section, position }), ..self }
    }

    /// The clap definition of the command and its subcommands.
    pub fn definition(&self) -> clap::Command {
        let is_group = self.validate.is_none();
        (self.augment)(clap::Command::new(self.name))
            .subcommands(self.subcommands.iter().map(Entry::definition))
            .subcommand_required(is_group)
            .arg_required_else_help(is_group)
    }

    /// Validates the matches of this command, or of the subcommand that they select.
    pub fn validate(&self, matches: &ArgMatches, globals: &Globals) -> Result<Task, clap::Error> {
        if let Some(validate) = self.validate {
            return validate(matches, globals);
        }
        let (entry, matches) =
            Entry::selected(self.subcommands, matches).expect("clap requires a subcommand");
        entry.validate(matches, globals)
    }

    pub fn find(entries: &'static [Entry], name: &str) -> Option<&'static Entry> {
        entries.iter().find(|entry| entry.name == name)
    }

    /// The entry that `matches` selects as its subcommand, and the matches of that subcommand.
    pub fn selected<'a>(
        entries: &'static [Entry],
        matches: &'a ArgMatches,
    ) -> Option<(&'static Entry, &'a ArgMatches)> {
        let (name, matches) = matches.subcommand()?;
        Some((Entry::find(entries, name)?, matches))
    }
}
