//! `tandem admin stop-cluster`: shuts down every server and then the metaserver.
//!
//! The request is idempotent and its reply reports the progress, so the command repeats it. Once
//! all servers have exited, the command waits for the metaserver to exit.

use std::thread;
use std::time::Duration;

use serde_json::json;
use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest, StopPhase, StopReport, StopState};
use tandem_protocol::time::{Span, Time};
use tandem_server::{Exit, print_stderr};

use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;
use crate::output::{self, OutputFormat, counted};

/// Longer than the time for which the metaserver waits for its servers.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout of each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The time that the metaserver has to exit after its servers.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Shut down all servers, then the metaserver.
///
/// No key sets are moved. With the durable engine, all data is available again after a restart.
/// The default timeout is 1m.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Confirm the loss of all data. Required with the memory engine.
    #[arg(long)]
    accept_loss: bool,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile { default_timeout: Some(DEFAULT_TIMEOUT), ..TaskProfile::ADMIN }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let accept_loss = self.accept_loss;
        let deadline = clock::now() + Span::from(context.timeout);
        let mut last = None;
        let mut shown = String::new();
        let outcome = loop {
            let request = ClusterRequest::StopCluster { accept_loss };
            let left = Duration::from(deadline.since(clock::now()));
            let report = match metaserver::request(context, request, REQUEST_TIMEOUT.min(left)) {
                Ok(ClusterAnswer::Stopping(report)) => report,
                Ok(_) => return metaserver::unexpected_response(),
                Err(failure) if failure.exit == Exit::Refused || clock::now() >= deadline => {
                    return Err(with_progress(failure, last.as_ref()));
                }
                Err(_) => {
                    thread::sleep(metaserver::POLL_INTERVAL);
                    continue;
                }
            };
            let message = progress(&report);
            if context.format == OutputFormat::Table && message != shown {
                print_stderr(format_args!("{message}"));
                shown = message;
            }
            if report.phase == StopPhase::Over {
                break report;
            }
            last = Some(report);
            if clock::now() >= deadline {
                return Err(CommandError { exit: Exit::Unknown, message: timeout_message(&shown) });
            }
            thread::sleep(metaserver::POLL_INTERVAL);
        };
        wait_for_metaserver_exit(context, clock::now() + Span::from(EXIT_TIMEOUT))?;
        print_result(context, &outcome)
    }
}

/// A failure after the shutdown has begun leaves the outcome unknown.
fn with_progress(failure: CommandError, last: Option<&StopReport>) -> CommandError {
    let Some(last) = last else { return failure };
    let message = format!(
        "{}; the shutdown had already begun ({}), so check which processes are still running",
        failure.message,
        progress(last)
    );
    CommandError { exit: Exit::Unknown, message }
}

fn timeout_message(shown: &str) -> String {
    format!("timed out, but the shutdown continues ({shown}); run the command again to follow it")
}

/// Probes the metaserver with a read-only request until it stops responding.
fn wait_for_metaserver_exit(context: &CommandContext, deadline: Time) -> Result<(), CommandError> {
    const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
    while metaserver::request(context, ClusterRequest::Space, PROBE_TIMEOUT).is_ok() {
        if clock::now() >= deadline {
            let message = "the servers have exited, but a metaserver still responds; a service \
                           manager may have restarted it"
                .to_owned();
            return Err(CommandError { exit: Exit::Unknown, message });
        }
        thread::sleep(metaserver::POLL_INTERVAL);
    }
    Ok(())
}

fn print_result(context: &CommandContext, outcome: &StopReport) -> Result<Exit, CommandError> {
    let running: Vec<_> = outcome.servers.iter().filter(|it| it.2 != StopState::Ended).collect();
    if context.format == OutputFormat::Json {
        let servers = outcome.servers.iter().map(|(server, process, state)| {
            json!({ "server": server.0, "process": process, "state": name(*state) })
        });
        let servers: Vec<_> = servers.collect();
        output::json(&json!({ "stopped": running.is_empty(), "servers": servers }))?;
    }
    if running.is_empty() {
        if context.format == OutputFormat::Table {
            let servers = counted(outcome.servers.len(), "server");
            output::line(format_args!("cluster stopped: {servers} and the metaserver"))?;
        }
        return Ok(Exit::Success);
    }
    let running = running.into_iter().map(|(server, process, state)| {
        let problem = match state {
            StopState::Unreached => "was unreachable",
            _ => "was asked to exit and is still running",
        };
        format!("server {} (process {process}) {problem}", server.0)
    });
    let running: Vec<String> = running.collect();
    let message = format!("the metaserver has exited, but {}", running.join(", and "));
    Err(CommandError { exit: Exit::Unknown, message })
}

fn progress(report: &StopReport) -> String {
    let count =
        |wanted: StopState| report.servers.iter().filter(|(_, _, state)| *state == wanted).count();
    let all = report.servers.len();
    let unreached = count(StopState::Unreached);
    let (done, step) = match report.phase {
        StopPhase::Quiescing => {
            (all - count(StopState::Busy) - unreached, "finished in-flight requests")
        }
        StopPhase::Ending => (count(StopState::Ended), "exited"),
        StopPhase::Over => (count(StopState::Ended), "exited; stopping the metaserver"),
    };
    let mut message = format!("{done} of {} {step}", counted(all, "server"));
    if unreached > 0 {
        message.push_str(&format!(", {unreached} unreachable"));
    }
    message
}

fn name(state: StopState) -> &'static str {
    match state {
        StopState::Busy => "busy",
        StopState::Quiet => "quiet",
        StopState::Ended => "ended",
        StopState::Unreached => "unreached",
    }
}
