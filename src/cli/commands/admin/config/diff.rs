//! `tandem admin config diff`: compares a configuration file with the cluster settings.

use std::path::PathBuf;

use tandem_protocol::message::SettingsRequest;
use tandem_server::Exit;

use super::{LoadedFile, SCOPE, load, print_changes};
use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;

const FIXED_ONLY: &str = "the file differs from the cluster in settings that cannot be changed: \
                          correct the file, or restore a backup into a new cluster";

/// Print the changes that `apply` would make.
///
/// Exits with 1 if the file differs from the current settings, or in a setting that cannot be
/// changed, such as `key_sets`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Configuration file to compare [default: the --config file]
    file: Option<PathBuf>,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let LoadedFile { settings: file, fixed } = load(context, self.file.as_deref())?;
        let current = metaserver::settings(context, SettingsRequest::Show)?.current;
        let changes = current.settings.difference(&file);
        let settings = format!("version {} of the cluster settings{SCOPE}", current.version);
        let (summary, exit) = match (changes.is_empty(), fixed.is_empty()) {
            (true, true) => (format!("the file matches {settings}"), Exit::Success),
            (true, false) => (FIXED_ONLY.to_owned(), Exit::NotFound),
            (false, _) => (format!("the file differs from {settings}"), Exit::NotFound),
        };
        print_changes(context, current.version, &changes, &fixed, &summary)?;
        Ok(exit)
    }
}
