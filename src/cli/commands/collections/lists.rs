//! `tandem lists`: reads and changes a list.

use std::ffi::OsString;

use tandem_protocol::collections::Operation;
use tandem_protocol::collections::list::{ListEnd, ListOperation};

use super::{all_bytes, task};
use crate::command::{CliCommand, CommandSyntax, ValidatedTask};
use crate::parser::globals::GlobalOptions;
use crate::parser::values;

/// Read and change a list.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(subcommand)]
    command: ListSubcommand,
}

const EXAMPLES: &str = "\
Examples:
  tandem lists push demo/jobs resize mail
  tandem lists get demo/jobs
  tandem lists pop demo/jobs";

#[derive(Debug, clap::Subcommand)]
enum ListSubcommand {
    /// Print the elements, or a range of them.
    Get {
        /// Key of the list.
        key: OsString,
        /// First index. A negative index counts from the end.
        #[arg(default_value_t = 0)]
        start: i64,
        /// Last index, which is included.
        #[arg(default_value_t = -1)]
        stop: i64,
    },
    /// Append elements, and print the new length.
    Push {
        /// Key of the list.
        key: OsString,
        /// Elements to add.
        #[arg(required = true, value_name = "ELEMENT")]
        elements: Vec<OsString>,
        /// Prepend the elements one by one instead.
        #[arg(long)]
        front: bool,
    },
    /// Remove and print the first element.
    ///
    /// Exits with 1 if the list is empty.
    Pop {
        /// Key of the list.
        key: OsString,
        /// Remove the last element instead.
        #[arg(long)]
        back: bool,
    },
    /// Remove all occurrences of an element, and print their number.
    Remove {
        /// Key of the list.
        key: OsString,
        /// Element to remove.
        element: OsString,
    },
}

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = super::SYNTAX;

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let (key, operation) = match self.command {
            ListSubcommand::Get { key, start, stop } => (key, ListOperation::Range { start, stop }),
            ListSubcommand::Push { key, elements, front } => {
                let end = if front { ListEnd::Left } else { ListEnd::Right };
                (key, ListOperation::push(end, all_bytes("an element", elements)?))
            }
            ListSubcommand::Pop { key, back } => {
                let end = if back { ListEnd::Right } else { ListEnd::Left };
                (key, ListOperation::Pop { end, count: 1 })
            }
            ListSubcommand::Remove { key, element } => {
                let element = values::bytes("the element", element)?;
                (key, ListOperation::Remove { element, from: ListEnd::Left, count: u64::MAX })
            }
        };
        task(key, Operation::List(operation))
    }
}
