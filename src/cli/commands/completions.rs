//! `tandem completions`: prints a completion script for a shell.

use tandem_server::Exit;

use crate::command::{CliCommand, CommandSyntax, LocalTask, ValidatedTask};
use crate::failure::CommandError;
use crate::parser::globals::GlobalOptions;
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
    const SYNTAX: CommandSyntax = CommandSyntax { is_in_repl: false, ..CommandSyntax::DEFAULT };

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(ValidatedTask::process(self))
    }
}

impl LocalTask for Args {
    fn run(&self, _: &GlobalOptions) -> Result<Exit, CommandError> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut parser::definition(), "tandem", &mut script);
        output::flushed(&script)?;
        Ok(Exit::Success)
    }
}
