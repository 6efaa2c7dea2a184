//! `tandem admin config`: shows, compares and applies the cluster settings.

mod apply;
mod diff;
mod show;

use std::path::Path;

use serde_json::json;
use tandem_config::ClusterConfig;
use tandem_protocol::settings::{ClusterSettings, Difference};
use tandem_server::say;

use crate::command::Entry;
use crate::context::Context;
use crate::failure::Failure;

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
  tandem admin config diff";

pub const COMMANDS: &[Entry] = &[
    Entry::command::<show::Args>("show"),
    Entry::command::<diff::Args>("diff"),
    Entry::command::<apply::Args>("apply"),
];

const SCOPE: &str = " (servers, zones, clients, access, keys and elastic)";

/// Loads the settings in `file`, or in the client's own configuration file.
fn load(config: &ClusterConfig, file: Option<&Path>) -> Result<ClusterSettings, Failure> {
    let path = file.unwrap_or(config.path());
    // The loader's remedy for a missing file is `--config`, which does not name this file.
    std::fs::File::open(path).map_err(|error| Failure::unreadable(path.display(), &error))?;
    let loaded = ClusterConfig::load(path).map_err(|error| Failure::usage(error.to_string()))?;
    if loaded.name() != config.name() {
        let (path, theirs, ours) = (path.display(), loaded.name(), config.name());
        return Err(Failure::usage(format!("{path} is for the cluster '{theirs}', not '{ours}'")));
    }
    loaded.warnings().iter().for_each(|it| say(format_args!("tandem: warning: {it}")));
    Ok(loaded.cluster_settings())
}

fn print_changes(
    context: &Context,
    version: u64,
    changes: &Difference,
    summary: &str,
) -> std::io::Result<()> {
    let lines: Vec<String> = changes.lines().chain([summary.to_owned()]).collect();
    let json = || json!({ "version": version, "removed": changes.removed, "added": changes.added });
    context.print(json, &lines.join("\n"))
}
