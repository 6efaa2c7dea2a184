//! `tandem hashes`: reads and changes a hash.

use std::ffi::OsString;

use tandem_protocol::collections::Operation;
use tandem_protocol::collections::hash::HashOperation;

use super::{all_bytes, pairs, task};
use crate::command::{CliCommand, CommandSyntax, ValidatedTask};
use crate::parser::globals::GlobalOptions;
use crate::parser::values;

/// Read and change a hash.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(subcommand)]
    command: HashSubcommand,
}

const EXAMPLES: &str = "\
Examples:
  tandem hashes put demo/user name Ann role admin
  tandem hashes get demo/user name
  tandem hashes get demo/user";

#[derive(Debug, clap::Subcommand)]
enum HashSubcommand {
    /// Print all fields and values, or the value of one field.
    Get {
        /// Key of the hash.
        key: OsString,
        /// Field to read.
        field: Option<OsString>,
    },
    /// Store fields, and print the number of new fields.
    Put {
        /// Key of the hash.
        key: OsString,
        /// Fields and their values, alternating.
        #[arg(required = true, value_name = "FIELD VALUE")]
        words: Vec<OsString>,
    },
    /// Remove fields, and print how many existed.
    Remove {
        /// Key of the hash.
        key: OsString,
        /// Fields to remove.
        #[arg(required = true, value_name = "FIELD")]
        fields: Vec<OsString>,
    },
}

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = super::SYNTAX;

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let (key, operation) = match self.command {
            HashSubcommand::Get { key, field: None } => (key, HashOperation::Entries),
            HashSubcommand::Get { key, field: Some(field) } => {
                (key, HashOperation::Get(vec![values::bytes("the field", field)?]))
            }
            HashSubcommand::Put { key, words } => (key, HashOperation::Set(pairs(words)?)),
            HashSubcommand::Remove { key, fields } => {
                (key, HashOperation::Remove(all_bytes("a field", fields)?))
            }
        };
        task(key, Operation::Hash(operation))
    }
}
