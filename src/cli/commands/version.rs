//! `tandem version`: prints the version and the commit of this binary.

use std::env;

use serde_json::json;
use tandem_disk::features::StorageFeature;

use crate::command::{CliCommand, CommandSyntax, ValidatedTask};
use crate::output::OutputFormat;
use crate::parser::globals::{GlobalOptions, ProcessRole};

/// Print the version of this binary.
#[derive(Debug, clap::Args)]
pub struct Args {}

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax {
        roles: &[ProcessRole::Client, ProcessRole::Meta, ProcessRole::Server],
        ..CommandSyntax::DEFAULT
    };

    fn validate(self, globals: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(ValidatedTask::Print(match globals.format {
            OutputFormat::Table => format!("tandem {}\n", crate::version()),
            OutputFormat::Json => {
                let commit = crate::version().split_once(" (");
                let commit = commit.map(|it| it.1.trim_end_matches(')'));
                let described = json!({
                    "version": env!("CARGO_PKG_VERSION"),
                    "commit": commit,
                    "storage_features": StorageFeature::ALL.map(StorageFeature::name),
                });
                format!("{described}\n")
            }
        }))
    }
}
