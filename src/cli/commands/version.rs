//! `tandem version`: prints the version and the commit of this binary.

use std::env;

use serde_json::json;

use crate::command::{CliCommand, Syntax, Task};
use crate::output::OutputFormat;
use crate::parser::globals::{Globals, Role};

/// Print the version of this binary.
#[derive(Debug, clap::Args)]
pub struct Args {}

impl CliCommand for Args {
    const SYNTAX: Syntax =
        Syntax { roles: &[Role::Client, Role::Meta, Role::Server], ..Syntax::DEFAULT };

    fn validate(self, globals: &Globals) -> Result<Task, String> {
        Ok(Task::Print(match globals.format {
            OutputFormat::Table => format!("tandem {}\n", crate::version()),
            OutputFormat::Json => {
                let commit = crate::version().split_once(" (");
                let commit = commit.map(|it| it.1.trim_end_matches(')'));
                format!("{}\n", json!({ "version": env!("CARGO_PKG_VERSION"), "commit": commit }))
            }
        }))
    }
}
