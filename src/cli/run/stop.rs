//! `admin stop-cluster`: ends every server and then the metaserver, and shows how far that is.
//!
//! The metaserver is asked again and again: asked again it asks for the same, and its answer tells
//! how far it is. Once it has said that all servers have ended, it is waited for itself.

use std::thread;
use std::time::Duration;

use serde_json::json;
use tandem_client::block_on;
use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest, StopPhase, StopReport, StopState};
use tandem_protocol::time::{Span, Time};
use tandem_server::Format;
use tandem_server::{Exit, say};

use super::operate::{POLL, ask, misfit};
use super::{Context, Failure, report};
use crate::run::report::counted;

/// How long one question may go unanswered before the metaserver counts as silent.
const ANSWER: Duration = Duration::from_secs(2);

/// The metaserver has this long to end after its servers.
const META_END: Duration = Duration::from_secs(10);

pub(super) fn stop_cluster(context: &Context, accept_loss: bool) -> Result<Exit, Failure> {
    let until = clock::now() + Span::from(context.timeout);
    let (mut last, mut shown) = (None, String::new());
    let ended = loop {
        let asked = ClusterRequest::StopCluster { accept_loss };
        let left = Duration::from(until.since(clock::now()));
        let report = match block_on(ask(context, asked, ANSWER.min(left))) {
            Ok(ClusterAnswer::Stopping(report)) => report,
            Ok(_) => return misfit(),
            Err(failure) if failure.exit == Exit::Refused || clock::now() >= until => {
                return Err(in_the_midst(failure, last.as_ref()));
            }
            Err(_) => {
                thread::sleep(POLL);
                continue;
            }
        };
        let words = progress(&report);
        if context.format == Format::People && words != shown {
            say(format_args!("{words}"));
            shown = words;
        }
        if report.phase == StopPhase::Over {
            break report;
        }
        last = Some(report);
        if clock::now() >= until {
            return Err(Failure { exit: Exit::Unknown, words: out_of_time(&shown) });
        }
        thread::sleep(POLL);
    };
    until_metaserver_ends(context, clock::now() + Span::from(META_END))?;
    conclude(context, &ended)
}

/// A failure after the stop began leaves its outcome open.
fn in_the_midst(failure: Failure, last: Option<&StopReport>) -> Failure {
    let Some(last) = last else { return failure };
    let words = format!(
        "{}; the shutdown had already begun ({}), so check which processes are still running",
        failure.words,
        progress(last)
    );
    Failure { exit: Exit::Unknown, words }
}

fn out_of_time(shown: &str) -> String {
    format!("timed out, but the shutdown continues ({shown}); run the command again to follow it")
}

/// A metaserver that answers has not ended; a question that changes nothing tells.
fn until_metaserver_ends(context: &Context, until: Time) -> Result<(), Failure> {
    const SILENT: Duration = Duration::from_millis(300);
    while block_on(ask(context, ClusterRequest::Space, SILENT)).is_ok() {
        if clock::now() >= until {
            let words = "the servers have exited, but a metaserver still responds; a service \
                         manager may have restarted it"
                .to_owned();
            return Err(Failure { exit: Exit::Unknown, words });
        }
        thread::sleep(POLL);
    }
    Ok(())
}

fn conclude(context: &Context, ended: &StopReport) -> Result<Exit, Failure> {
    let left: Vec<_> = ended.servers.iter().filter(|it| it.2 != StopState::Ended).collect();
    if context.format == Format::Json {
        let servers = ended.servers.iter().map(|(server, process, state)| {
            json!({ "server": server.0, "process": process, "state": name(*state) })
        });
        let servers: Vec<_> = servers.collect();
        report::print(&json!({ "stopped": left.is_empty(), "servers": servers }))?;
    }
    if left.is_empty() {
        if context.format == Format::People {
            report::line(format_args!(
                "cluster stopped: {servers} and the metaserver",
                servers = counted(ended.servers.len(), "server")
            ))?;
        }
        return Ok(Exit::Done);
    }
    let left = left.into_iter().map(|(server, process, state)| match state {
        StopState::Unreached => format!("server {} (process {process}) was unreachable", server.0),
        _ => format!(
            "server {} (process {process}) was asked to exit and is still running",
            server.0
        ),
    });
    let left: Vec<String> = left.collect();
    let words = format!("the metaserver has exited, but {}", left.join(", and "));
    Err(Failure { exit: Exit::Unknown, words })
}

fn progress(report: &StopReport) -> String {
    let count =
        |wanted: StopState| report.servers.iter().filter(|(_, _, state)| *state == wanted).count();
    let all = report.servers.len();
    let mut words = match report.phase {
        StopPhase::Quiescing => {
            format!(
                "{} of {servers} finished in-flight requests",
                { all - count(StopState::Busy) - count(StopState::Unreached) },
                servers = counted(all, "server")
            )
        }
        StopPhase::Ending => format!(
            "{} of {servers} exited",
            count(StopState::Ended),
            servers = counted(all, "server")
        ),
        StopPhase::Over => {
            format!(
                "{} of {servers} exited; stopping the metaserver",
                count(StopState::Ended),
                servers = counted(all, "server")
            )
        }
    };
    let unreached = count(StopState::Unreached);
    if unreached > 0 {
        words.push_str(&format!(", {unreached} unreachable"));
    }
    words
}

fn name(state: StopState) -> &'static str {
    match state {
        StopState::Busy => "busy",
        StopState::Quiet => "quiet",
        StopState::Ended => "ended",
        StopState::Unreached => "unreached",
    }
}
