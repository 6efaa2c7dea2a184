//! `tandem sets`: reads and changes a set.

use std::ffi::OsString;

use tandem_protocol::collections::Operation;
use tandem_protocol::collections::set::SetOperation;

use super::{all_bytes, task};
use crate::command::{CliCommand, CommandSyntax, ValidatedTask};
use crate::parser::globals::GlobalOptions;

/// Read and change a set of members.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(subcommand)]
    command: SetSubcommand,
}

const EXAMPLES: &str = "\
Examples:
  tandem sets add demo/tags red green
  tandem sets get demo/tags";

#[derive(Debug, clap::Subcommand)]
enum SetSubcommand {
    /// Print the members.
    Get {
        /// Key of the set.
        key: OsString,
    },
    /// Add members, and print how many are new.
    Add {
        /// Key of the set.
        key: OsString,
        /// Members to add.
        #[arg(required = true, value_name = "MEMBER")]
        members: Vec<OsString>,
    },
    /// Remove members, and print how many existed.
    Remove {
        /// Key of the set.
        key: OsString,
        /// Members to remove.
        #[arg(required = true, value_name = "MEMBER")]
        members: Vec<OsString>,
    },
}

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = super::SYNTAX;

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let (key, operation) = match self.command {
            SetSubcommand::Get { key } => (key, SetOperation::Members),
            SetSubcommand::Add { key, members } => {
                (key, SetOperation::Add(all_bytes("a member", members)?))
            }
            SetSubcommand::Remove { key, members } => {
                (key, SetOperation::Remove(all_bytes("a member", members)?))
            }
        };
        task(key, Operation::Set(operation))
    }
}
