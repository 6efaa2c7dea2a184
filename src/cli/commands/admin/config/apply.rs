//! `tandem admin config apply`: replaces the cluster settings with those of a configuration file.

use std::path::PathBuf;

use tandem_protocol::message::{Revocations, SettingsRequest};
use tandem_protocol::wire::{Kind, Limits};
use tandem_server::Exit;

use super::{LoadedFile, SCOPE, load, print_changes};
use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;

/// Replace the settings with those in a configuration file.
///
/// Clients that the file no longer lists are locked out, and servers that it no longer lists
/// are drained.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Configuration file to apply [default: the --config file]
    file: Option<PathBuf>,
    /// Fail unless the settings are still at this version, as printed by `diff` [default: any
    /// version]
    #[arg(long, value_name = "VERSION")]
    if_version: Option<u64>,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let LoadedFile { settings: file, fixed } = load(context, self.file.as_deref())?;
        let refuse = |message: String| Err(CommandError::refused(message));
        let before = metaserver::settings(context, SettingsRequest::Show)?.current;
        let admin = &context.credentials.identity.id;
        let own = Revocations::holder("admin", admin);
        if before.settings.identities.contains(&own) && !file.identities.contains(&own) {
            return refuse(format!(
                "the file has no [[admin]] named '{admin}', so applying it would lock you out; \
                 apply it as another administrator with --as"
            ));
        }
        let changes = before.settings.difference(&file);
        let expected = self.if_version.unwrap_or(before.version);
        let apply = SettingsRequest::Apply { expected, settings: Box::new(file) };
        let bytes_max = Limits::default().body_bytes_max(Kind::ClusterRequest);
        if !postcard::to_vec(&apply).is_ok_and(|it| it.len() < bytes_max) {
            return refuse(format!(
                "the settings are larger than the {} KiB that this command can send; edit the \
                 active metaserver's cluster.toml instead",
                bytes_max >> 10
            ));
        }
        let version = metaserver::settings(context, apply)?.current.version;
        let summary = if changes.is_empty() { "nothing to apply" } else { "applied" };
        let summary = format!("{summary}: the cluster settings{SCOPE} are at version {version}");
        print_changes(context, version, &changes, &fixed, &summary)?;
        Ok(Exit::Success)
    }
}
