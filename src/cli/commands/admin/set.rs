//! `tandem admin set`: changes the replication factor.

use serde_json::json;
use tandem_protocol::message::{ClusterRequest, MoveCommand};
use tandem_server::Exit;

use super::moves;
use crate::command::{CliCommand, ClientTask, TaskProfile, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat, counted};
use crate::parser::globals::GlobalOptions;

/// Change the replication factor (replicas=N).
///
/// Waits until every key set has the new number of replicas. Client requests do not fail during
/// the change. Update cluster.toml to match. The default timeout is 1h.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Setting to change. Only replicas=N is supported.
    #[arg(value_name = "NAME=VALUE", value_parser = replicas)]
    replicas: u16,
    /// Print the planned moves without making any change.
    #[arg(long)]
    dry_run: bool,
}

const EXAMPLES: &str = "\
Examples:
  tandem admin set replicas=3 --dry-run";

/// Parses `replicas=N`, the only setting that this command can change.
fn replicas(text: &str) -> Result<u16, String> {
    let value = text.split_once('=').filter(|(name, _)| name.trim() == "replicas");
    let count = value.and_then(|(_, value)| value.trim().parse().ok()).filter(|&it| it > 0);
    count.ok_or_else(|| "expected replicas=N with N at least 1, such as replicas=3".to_owned())
}

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(ValidatedTask::client(self))
    }
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        moves::profile(!self.dry_run)
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let copies = self.replicas;
        if self.dry_run {
            return moves::dry_run(context, MoveCommand::SetCopies { copies });
        }
        let changed = moves::complete(context, &ClusterRequest::SetCopies { copies })?;
        match context.format {
            OutputFormat::Json => output::json(&json!({ "replicas": copies, "changed": changed }))?,
            OutputFormat::Table => output::line(format_args!(
                "every key set now has {replicas} ({changed} changed); also set `replicas = \
                 {copies}` in cluster.toml",
                replicas = counted(copies, "replica")
            ))?,
        }
        Ok(Exit::Success)
    }
}
