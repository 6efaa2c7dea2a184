//! `tandem admin replace`: re-replicates a failed server's key sets without waiting for it.

use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest, ReplicaShortage, ShortageAction};
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;
use tandem_server::Exit;

use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;
use crate::output::{self, OutputFormat};
use crate::parser::values;
use crate::status::{self, shortages};

/// How long the metaserver gets to reassign the replicas of a replaced server.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(2);

/// Re-replicate a failed server's key sets on other servers now.
///
/// Creates replacement replicas on other servers without waiting for `replace_after`. If the
/// server returns, it receives key sets again.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Server ID, such as 3.
    #[arg(value_name = "SERVER", value_parser = values::server)]
    server: ServerId,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let server = self.server;
        match metaserver::request(context, ClusterRequest::Replace { server }, context.timeout)? {
            ClusterAnswer::Replaced => {}
            _ => return metaserver::unexpected_response(),
        }
        let unplaced = unplaced(context, server).map_err(|CommandError { exit, message }| {
            let message = format!("the request was accepted, but its result is unknown: {message}");
            CommandError { exit, message }
        })?;
        let server = server.0;
        match context.format {
            OutputFormat::Json => {
                let unplaced: Vec<Value> = unplaced.iter().map(status::json::shortage).collect();
                output::json(&json!({ "replaced": server, "unplaced": unplaced }))?;
            }
            OutputFormat::Table if unplaced.is_empty() => output::line(format_args!(
                "replacing server {server}; `tandem wait --ready` returns when the other servers \
                 have all replicas"
            ))?,
            OutputFormat::Table => output::text(&format!(
                "server {server} is marked for replacement, but its replicas cannot be rebuilt \
                 yet:{}",
                shortages::table(&unplaced)
            ))?,
        }
        Ok(Exit::Success)
    }
}

/// The replicas of a replaced server that the metaserver cannot assign to another server.
fn unplaced(
    context: &CommandContext,
    server: ServerId,
) -> Result<Vec<ReplicaShortage>, CommandError> {
    let deadline = clock::now() + Span::from(PLACEMENT_TIMEOUT.min(context.timeout));
    loop {
        let mut left = shortages::fetch(context, context.timeout)?;
        left.retain(|it| it.server == server && it.next != ShortageAction::Copied);
        if left.is_empty() || clock::now() >= deadline {
            return Ok(left);
        }
        thread::sleep(metaserver::POLL_INTERVAL);
    }
}
