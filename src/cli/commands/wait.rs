//! `tandem wait --ready`: polls the status until every key set is available and fully replicated.

use std::thread;
use std::time::Duration;

use serde_json::json;
use tandem_client::block_on;
use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, ClusterRequest, Overview};
use tandem_protocol::time::Span;
use tandem_server::{Exit, print_stderr};

use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;
use crate::output::{self, OutputFormat};
use crate::parser::options::HealthExitCodeArgs;
use crate::status::{self, shortages};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout of the request that explains why the wait has timed out.
const EXPLANATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Wait until all key sets are available and fully replicated.
///
/// The default timeout is 30s.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Wait until every key set is available and fully replicated.
    #[arg(long, required = true)]
    ready: bool,
    #[command(flatten)]
    health: HealthExitCodeArgs,
}

const EXAMPLES: &str = "\
Examples:
  tandem wait --ready --timeout 1m";

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile { default_timeout: Some(DEFAULT_TIMEOUT), ..TaskProfile::STATUS }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let deadline = clock::now() + Span::from(context.timeout);
        let (mut last, mut has_responded) = (None, false);
        let mut exit = Exit::Unavailable;
        loop {
            let left = deadline.since(clock::now());
            if left == Span::ZERO {
                break;
            }
            match metaserver::status(context, left.into()) {
                Ok(status) if status::is_ready(&status) => {
                    warn_about_losses(context);
                    if context.format == OutputFormat::Json {
                        output::json(&json!({ "ready": true }))?;
                    }
                    return Ok(Exit::Success);
                }
                Ok(status) => {
                    (last, has_responded) = (Some(status::summary(&status)), true);
                    if self.health.exit_code {
                        exit = status::health(&Overview { status, ..Overview::default() });
                    }
                }
                Err(failure) if context.client.revocation().is_some() => return Err(failure),
                Err(CommandError { exit: Exit::Unavailable | Exit::Refused, message }) => {
                    (last, has_responded) = (Some(message), false);
                    exit = Exit::Unavailable;
                }
                Err(failure) => return Err(failure),
            }
            thread::sleep(metaserver::POLL_INTERVAL.min(deadline.since(clock::now()).into()));
        }
        // Only the overview distinguishes a handover from an outage.
        if exit == Exit::KeySetsUnavailable
            && let Ok(overview) = block_on(status::fetch(context, EXPLANATION_TIMEOUT))
            && status::health(&overview) == Exit::UnderReplicated
        {
            exit = Exit::UnderReplicated;
        }
        let mut message = format!(
            "timed out waiting for the cluster to become ready: {}",
            last.unwrap_or_else(|| "the metaserver does not answer".to_owned())
        );
        if has_responded {
            message.push_str(&shortages::explain(context, EXPLANATION_TIMEOUT));
        }
        Err(CommandError { exit, message })
    }
}

/// A ready cluster may still have lost acknowledged writes, which deserves a warning.
fn warn_about_losses(context: &CommandContext) {
    let reason = match block_on(context.client.request(ClusterRequest::Losses, context.timeout)) {
        Ok(ClusterAnswer::Losses(losses)) if losses.is_empty() => return,
        Ok(ClusterAnswer::Losses(losses)) => {
            return print_stderr(format_args!("tandem: {}", status::losses::table(&losses).trim()));
        }
        Ok(ClusterAnswer::Refused(ClusterRefusal::Older)) => return,
        Ok(ClusterAnswer::Refused(refused)) => metaserver::refusal(refused).message,
        Ok(_) => "unexpected response from the metaserver".to_owned(),
        Err(error) => error.to_string(),
    };
    print_stderr(format_args!("tandem: could not check for lost writes: {reason}"));
}
