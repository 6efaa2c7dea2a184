//! Copies that are missing, in words and as JSON, and `admin replace`.

use std::fmt::Write;
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use tandem_client::block_on;
use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, ClusterRequest, Next, Shortage};
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;
use tandem_server::Exit;
use tandem_server::Format;

use super::operate::{POLL, ask, misfit, refusal};
use super::{Context, Failure, report};
use crate::run::report::counted;

/// How long the metaserver gets to reassign the replicas of a replaced server.
const PLACEMENT: Duration = Duration::from_secs(2);

/// The missing replicas; none if the metaserver is too old to report them.
async fn look(context: &Context, within: Duration) -> Result<Vec<Shortage>, Failure> {
    match context.client.request(ClusterRequest::Shortages, within).await {
        Ok(ClusterAnswer::Shortages(shortages)) => Ok(shortages),
        Ok(ClusterAnswer::Refused(ClusterRefusal::Older)) => Ok(Vec::new()),
        Ok(ClusterAnswer::Refused(refused)) => Err(refusal(refused)),
        Ok(_) => misfit(),
        Err(error) => Err(Failure { exit: Exit::Unavailable, words: error.to_string() }),
    }
}

/// Lines to append to a message that replicas are missing.
pub(super) fn explain(context: &Context, within: Duration) -> String {
    match block_on(look(context, within)) {
        Ok(shortages) => words(&shortages).trim_end().to_owned(),
        Err(failure) => format!("\nthe cause is unknown: {}", failure.words),
    }
}

/// What `status` says of missing copies, a line for each server and what happens next.
pub(super) fn words(shortages: &[Shortage]) -> String {
    let mut text = String::new();
    for Shortage { server, sets, next } in shortages {
        let (server, count) = (server.0, sets.len());
        // Writing to a string does not fail.
        let _ = match next {
            Next::Copied => writeln!(
                text,
                "server {server}: rebuilding {replicas}",
                replicas = counted(count, "replica")
            ),
            Next::Replaced { within } => {
                let left = Duration::from_secs(within.as_millis().div_ceil(1_000));
                writeln!(
                    text,
                    "server {server}: {replicas} missing; other servers take over if server \
                     {server} does not return within {} (to start now, run `tandem admin replace \
                     {server}`)",
                    humantime::format_duration(left),
                    replicas = counted(count, "replica")
                )
            }
            Next::NoRoom => writeln!(
                text,
                "server {server}: {replicas} missing, and no other running server can take over \
                 (each is full or already a replica); start server {server}, add a server, or \
                 free space",
                replicas = counted(count, "replica")
            ),
            Next::Waited => writeln!(
                text,
                "server {server}: {key_sets} unavailable until this server or another replica \
                 returns",
                key_sets = counted(count, "key set")
            ),
        };
    }
    if text.is_empty() { text } else { format!("\n{text}") }
}

/// For programs.
pub(super) fn json(shortage: &Shortage) -> Value {
    let (next, within) = match shortage.next {
        Next::Copied => ("copied", None),
        Next::Replaced { within } => ("replaced", Some(within.as_millis())),
        Next::NoRoom => ("no-room", None),
        Next::Waited => ("waited-for", None),
    };
    json!({
        "server": shortage.server.0,
        "sets": shortage.sets.iter().map(|set| set.0).collect::<Vec<u16>>(),
        "next": next,
        "within_ms": within,
    })
}

pub(super) fn replace(context: &Context, server: ServerId) -> Result<Exit, Failure> {
    match block_on(ask(context, ClusterRequest::Replace { server }, context.timeout))? {
        ClusterAnswer::Replaced => {}
        _ => return misfit(),
    }
    let unplaced = unplaced(context, server).map_err(|Failure { exit, words }| {
        let words = format!("the request was accepted, but its result is unknown: {words}");
        Failure { exit, words }
    })?;
    let server = server.0;
    match context.format {
        Format::Json => {
            let unplaced: Vec<Value> = unplaced.iter().map(json).collect();
            report::print(&json!({ "replaced": server, "unplaced": unplaced }))?;
        }
        Format::People if unplaced.is_empty() => report::line(format_args!(
            "rebuilding the replicas of server {server} on other servers; `tandem wait --ready` \
             returns when they are complete"
        ))?,
        Format::People => report::text(&format!(
            "server {server} is marked for replacement, but its replicas cannot be rebuilt yet:{}",
            words(&unplaced)
        ))?,
    }
    Ok(Exit::Done)
}

/// The replicas of a replaced server that the metaserver cannot assign to another server.
fn unplaced(context: &Context, server: ServerId) -> Result<Vec<Shortage>, Failure> {
    let until = clock::now() + Span::from(PLACEMENT.min(context.timeout));
    loop {
        let mut left = block_on(look(context, context.timeout))?;
        left.retain(|it| it.server == server && it.next != Next::Copied);
        if left.is_empty() || clock::now() >= until {
            return Ok(left);
        }
        thread::sleep(POLL);
    }
}
