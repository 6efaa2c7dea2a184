//! `tandem admin config diff`: compares a configuration file with the cluster settings.

use std::path::PathBuf;

use tandem_protocol::message::SettingsRequest;
use tandem_server::Exit;

use super::{SCOPE, load, print_changes};
use crate::command::{CliCommand, ClientTask, TaskProfile, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;
use crate::parser::globals::GlobalOptions;

/// Print the changes that `apply` would make.
///
/// Exits with 1 if the file differs from the current settings.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Configuration file to compare [default: the --config file]
    file: Option<PathBuf>,
}

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(ValidatedTask::client(self))
    }
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let file = load(context, self.file.as_deref())?;
        let current = metaserver::settings(context, SettingsRequest::Show)?.current;
        let changes = current.settings.difference(&file);
        let summary = if changes.is_empty() { "the file matches" } else { "the file differs from" };
        let summary =
            format!("{summary} version {} of the cluster settings{SCOPE}", current.version);
        print_changes(context, current.version, &changes, &summary)?;
        Ok(if changes.is_empty() { Exit::Success } else { Exit::NotFound })
    }
}
