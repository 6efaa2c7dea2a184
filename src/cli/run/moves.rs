//! `admin drain`, `undrain`, `move-primary`, `set` and `rebalance`: the metaserver moves or copies
//! key sets until they are as an administrator wants them.

use std::thread;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tandem_client::block_on;
use tandem_os::clock;
use tandem_protocol::message::{
    ClusterAnswer, ClusterRequest, ElasticRequest, Membership, Move, MoveCommand,
};
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, ServerId};
use tandem_server::Exit;
use tandem_server::Format;

use super::operate::{ask, misfit};
use super::{Context, Failure, report};
use crate::run::report::counted;

/// Between two questions how many key sets are left.
const POLL: Duration = Duration::from_millis(200);

/// How long a metaserver may take to answer one question.
const ANSWER: Duration = Duration::from_secs(5);

pub(super) fn drain(context: &Context, server: ServerId) -> Result<Exit, Failure> {
    let moved = finish(context, &ClusterRequest::Drain { server, drained: true })?;
    let server = server.0;
    match context.format {
        Format::Json => report::print(&json!({ "drained": server, "moved": moved }))?,
        Format::People => report::line(format_args!(
            "server {server} is drained: {key_sets} moved; to undo, run `tandem admin undrain \
             {server}`",
            key_sets = counted(moved, "key set")
        ))?,
    }
    Ok(Exit::Done)
}

pub(super) fn undrain(context: &Context, server: ServerId) -> Result<Exit, Failure> {
    tell(context, &ClusterRequest::Drain { server, drained: false }, context.timeout)?;
    let server = server.0;
    match context.format {
        Format::Json => report::print(&json!({ "undrained": server }))?,
        Format::People => {
            report::line(format_args!(
                "server {server} is no longer drained and will receive its share of the key sets"
            ))?;
        }
    }
    Ok(Exit::Done)
}

pub(super) fn membership(
    context: &Context,
    server: ServerId,
    wish: Membership,
) -> Result<Exit, Failure> {
    let moved =
        finish(context, &ClusterRequest::Elastic(ElasticRequest::Membership(server, wish)))?;
    let (state, next) = match wish {
        Membership::ByFile | Membership::Joined => {
            ("allowed", "it receives its share of the key sets while it is running")
        }
        Membership::Removed => ("removed", "stop it, and delete its section from cluster.toml"),
        Membership::Forbidden => ("forbidden", "to undo, run `tandem admin servers allow`"),
    };
    let words = format!("server {} is {state}; {next}", server.0);
    context.tell(|| json!({ state: server.0, "moved": moved }), &words)?;
    Ok(Exit::Done)
}

pub(super) fn move_primary(
    context: &Context,
    set: KeySet,
    server: ServerId,
) -> Result<Exit, Failure> {
    finish(context, &ClusterRequest::ChoosePrimary { set, server })?;
    let (set, server) = (set.0, server.0);
    match context.format {
        Format::Json => report::print(&json!({ "key_set": set, "primary": server }))?,
        Format::People => {
            report::line(format_args!("server {server} is now the primary of key set {set}"))?
        }
    }
    Ok(Exit::Done)
}

pub(super) fn set_copies(context: &Context, copies: u16) -> Result<Exit, Failure> {
    let changed = finish(context, &ClusterRequest::SetCopies { copies })?;
    match context.format {
        Format::Json => report::print(&json!({ "replicas": copies, "changed": changed }))?,
        Format::People => report::line(format_args!(
            "every key set now has {replicas} ({changed} changed); also set `replicas = {copies}` \
             in cluster.toml",
            replicas = counted(copies, "replica")
        ))?,
    }
    Ok(Exit::Done)
}

pub(super) fn rebalance(context: &Context) -> Result<Exit, Failure> {
    let moved = finish(context, &ClusterRequest::Elastic(ElasticRequest::Rebalance))?;
    match context.format {
        Format::Json => report::print(&json!({ "moved": moved }))?,
        Format::People => report::line(format_args!(
            "the cluster is balanced: {key_sets} moved",
            key_sets = counted(moved, "key set")
        ))?,
    }
    Ok(Exit::Done)
}

pub(super) fn cancel(context: &Context) -> Result<Exit, Failure> {
    block_on(ask(context, ClusterRequest::Elastic(ElasticRequest::Cancel), context.timeout))?;
    match context.format {
        Format::Json => report::print(&json!({ "cancelled": true }))?,
        Format::People => report::line(format_args!(
            "rebalance cancelled; moves already in progress will finish"
        ))?,
    }
    Ok(Exit::Done)
}

/// Prints what `command` would move.
pub(super) fn plan(context: &Context, command: MoveCommand) -> Result<Exit, Failure> {
    let request = ClusterRequest::Elastic(ElasticRequest::Plan(command));
    let ClusterAnswer::Plan(moves) = block_on(ask(context, request, context.timeout))? else {
        return misfit();
    };
    let ids = |servers: &[ServerId]| servers.iter().map(|it| it.0).collect::<Vec<_>>();
    let new = |it: &Move| it.to.iter().filter(|server| !it.from.contains(server)).count();
    let copies: usize = moves.iter().map(new).sum();
    if context.format == Format::Json {
        let told =
            |it: &Move| json!({ "key_set": it.set.0, "from": ids(&it.from), "to": ids(&it.to) });
        let moves: Vec<_> = moves.iter().map(told).collect();
        report::print(&json!({ "dry_run": true, "copies": copies, "moves": moves }))?;
        return Ok(Exit::Done);
    }
    for Move { set, from, to } in &moves {
        report::line(format_args!("key set {}: servers {:?} -> {:?}", set.0, ids(from), ids(to)))?;
    }
    let count = moves.len();
    report::line(format_args!(
        "dry run: would change {key_sets} and create {new_replicas}",
        key_sets = counted(count, "key set"),
        new_replicas = counted(copies, "new replica")
    ))?;
    Ok(Exit::Done)
}

/// Tells the metaserver a wish, and waits until all key sets are so. Answers how many were not.
///
/// Each question repeats the wish: so it also reaches a metaserver that failed before it had
/// written it down.
fn finish(context: &Context, wish: &ClusterRequest) -> Result<u16, Failure> {
    let until = clock::now() + Span::from(context.timeout);
    let all = tell(context, wish, context.timeout.min(ANSWER))?;
    let progress = ProgressBar::new(u64::from(all));
    if let Ok(style) = ProgressStyle::with_template("{bar:40} {pos}/{len} key sets, {elapsed}") {
        progress.set_style(style);
    }
    let mut left = all;
    while left > 0 {
        let time = Duration::from(until.since(clock::now()));
        if time.is_zero() {
            progress.finish_and_clear();
            let words = format!(
                "timed out with {left} of {key_sets} remaining; the operation continues in the \
                 background, and `tandem status` shows its progress",
                key_sets = counted(all, "key set")
            );
            return Err(Failure { exit: Exit::Unavailable, words });
        }
        thread::sleep(POLL.min(time));
        match tell(context, wish, ANSWER) {
            Ok(now) => left = now,
            // The metaserver restarts. Servers go on copying.
            Err(Failure { exit: Exit::Unavailable | Exit::Unknown, .. }) => {}
            Err(failure) => return Err(failure),
        }
        progress.set_position(u64::from(all.saturating_sub(left)));
    }
    progress.finish_and_clear();
    Ok(all)
}

/// Tells a wish once. Answers how many key sets are not yet so.
fn tell(context: &Context, wish: &ClusterRequest, within: Duration) -> Result<u16, Failure> {
    match block_on(ask(context, wish.clone(), within))? {
        ClusterAnswer::Moving { left } => Ok(left),
        _ => misfit(),
    }
}
