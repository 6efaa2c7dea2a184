//! `tandem completions`: prints a completion script for a shell.

use tandem_server::Exit;

use crate::command::{CliCommand, LocalTask, Syntax, Task};
use crate::failure::CommandError;
use crate::parser::globals::Globals;
use crate::{output, parser};

/// Print a shell completion script.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Shell to generate the script for.
    shell: clap_complete::Shell,
}

const EXAMPLES: &str = "\
Examples:
  tandem completions bash > tandem.bash";

impl CliCommand for Args {
    const SYNTAX: Syntax = Syntax { is_in_repl: false, ..Syntax::DEFAULT };

    fn validate(self, _: &Globals) -> Result<Task, String> {
        Ok(Task::process(self))
    }
}

impl LocalTask for Args {
    fn run(&self, _: &Globals) -> Result<Exit, CommandError> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut parser::definition(), "tandem", &mut script);
        output::flushed(&script)?;
        Ok(Exit::Success)
    }
}
