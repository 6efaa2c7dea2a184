//! `tandem admin config`: shows, compares and applies the cluster settings.

mod apply;
mod diff;
mod fixed;
mod show;

use std::path::Path;

use serde_json::json;
use tandem_config::{ClusterConfig, SettingsDocument};
use tandem_protocol::settings::{ClusterSettings, SettingsDiff};
use tandem_server::print_stderr;

use crate::command::CommandEntry;
use crate::context::CommandContext;
use crate::failure::CommandError;

/// Show, compare or apply the cluster settings.
///
/// The cluster settings are the servers, zones, clients, access rules, key rules and scaling
/// policy.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {}

const EXAMPLES: &str = "\
Examples:
  tandem admin config show
  tandem admin config show --toml
  tandem admin config diff";

pub const COMMANDS: &[CommandEntry] = &[
    CommandEntry::command::<show::Args>("show"),
    CommandEntry::command::<diff::Args>("diff"),
    CommandEntry::command::<apply::Args>("apply"),
];

const SCOPE: &str = " (servers, zones, clients, access, keys and elastic)";

/// The contents of a configuration file that these commands compare with the cluster.
struct LoadedFile {
    settings: ClusterSettings,
    /// The differences that `apply` cannot remove.
    fixed: Vec<String>,
}

/// Loads `file`, or the client's own `cluster.toml`.
fn load(context: &CommandContext, file: Option<&Path>) -> Result<LoadedFile, CommandError> {
    let Some(path) = file.or(context.config.cluster().map(ClusterConfig::path)) else {
        let message = "this command needs a complete cluster.toml, or the output of `tandem admin \
                       config show --toml`; pass its path as FILE";
        return Err(CommandError::usage(message.to_owned()));
    };
    // The loader's remedy for a missing file is `--config`, which does not name this file.
    std::fs::File::open(path).map_err(|error| CommandError::unreadable(path.display(), &error))?;
    let loaded =
        SettingsDocument::load(path).map_err(|error| CommandError::usage(error.to_string()))?;
    let (theirs, ours) = (&loaded.cluster, &context.credentials.identity.cluster);
    if theirs != ours {
        let path = path.display();
        return Err(CommandError::usage(format!(
            "{path} is for the cluster '{theirs}', not '{ours}'"
        )));
    }
    loaded.warnings.iter().for_each(|it| print_stderr(format_args!("tandem: warning: {it}")));
    Ok(LoadedFile { settings: loaded.settings, fixed: fixed::differences(context, path)? })
}

fn print_changes(
    context: &CommandContext,
    version: u64,
    changes: &SettingsDiff,
    fixed: &[String],
    summary: &str,
) -> std::io::Result<()> {
    let mut lines: Vec<String> = changes.lines().collect();
    lines.extend(fixed.iter().map(|it| format!("! {it}")));
    lines.push(summary.to_owned());
    let json = || {
        let SettingsDiff { removed, added, .. } = changes;
        json!({ "version": version, "removed": removed, "added": added, "fixed": fixed })
    };
    context.print(json, &lines.join("\n"))
}
