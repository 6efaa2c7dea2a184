//! `tandem admin servers list`: prints the servers and the metaservers.

use serde_json::Value;
use tandem_client::block_on;
use tandem_server::Exit;

use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};
use crate::status;

/// The fields of the status that this command prints as JSON.
const FIELDS: [&str; 9] = [
    "cluster",
    "servers",
    "metaservers",
    "replicas",
    "replicas_on_all_servers",
    "min_write_copies",
    "format",
    "last_backup",
    "unknown",
];

/// List the servers with their address, version and load.
///
/// Also shows the metaservers, the replica count, the format version and the last backup. A client
/// certificate is sufficient.
#[derive(Debug, clap::Args)]
pub struct Args {}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::STATUS
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let overview = block_on(status::fetch(context, context.timeout))?;
        match context.format {
            OutputFormat::Json => {
                let mut all = status::json(&overview);
                let fields = FIELDS.into_iter().map(|name| (name, all[name].take()));
                output::json(&fields.collect::<Value>())?;
            }
            OutputFormat::Table => output::text(&status::server_list(&overview))?,
        }
        Ok(status::exit(&overview, false))
    }
}
