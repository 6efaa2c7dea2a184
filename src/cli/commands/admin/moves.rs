//! Shared by the commands that move replicas: dry runs, waiting for the moves, and membership.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tandem_client::block_on;
use tandem_os::clock;
use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, ElasticRequest, LongCommand, Membership, Move,
    MoveCommand,
};
use tandem_protocol::status::{ServerState, SetStatus};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Configuration, ServerId};
use tandem_server::status::is_moving;
use tandem_server::{Exit, print_stderr};

use crate::command::{ClientTask, TaskProfile, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;
use crate::output::{self, OutputFormat, counted};
use crate::parser::values;
use crate::status::{self, shortages};

/// The default timeout of a command that waits while data is copied.
const MOVE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The interval between two requests for the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The timeout of each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The profile of an admin command, with a long default timeout if it waits for moves.
pub fn profile(waits: bool) -> TaskProfile {
    TaskProfile { default_timeout: waits.then_some(MOVE_TIMEOUT), ..TaskProfile::ADMIN }
}

/// Prints the moves that `command` would cause.
pub fn dry_run(context: &CommandContext, command: MoveCommand) -> Result<Exit, CommandError> {
    let moves = plan(context, ClusterRequest::Elastic(ElasticRequest::Plan(command)))?;
    if let MoveCommand::Drain { server, drained: true }
    | MoveCommand::Membership(server, Membership::Removed | Membership::Forbidden) = command
    {
        warn_of_remaining_replicas(context, server, &moves)?;
        let singles = moves.iter().filter(|it| it.to.len() == 1 && it.from.len() > 1).count();
        if singles > 0 {
            warn_of_single_replicas(&format!("{} would have", counted(singles, "key set")));
        }
    }
    print_moves(context, &moves)
}

/// Waits until `request` has emptied a server. Returns the number of key sets moved.
pub fn vacate(context: &CommandContext, request: &ClusterRequest) -> Result<u16, CommandError> {
    let moved = complete(context, request)?;
    // The command has succeeded, even if the metaserver no longer answers.
    if moved > 0
        && let Ok(overview) = block_on(status::fetch(context, REQUEST_TIMEOUT))
        && overview.cluster_details.is_some_and(|it| it.is_everywhere && it.replicas == 1)
    {
        warn_of_single_replicas("each key set now has");
    }
    Ok(moved)
}

/// Only with `replicas = "all"` does a server's departure lower the replication factor.
fn warn_of_single_replicas(subject: &str) {
    print_stderr(format_args!(
        "tandem: warning: {subject} only one replica; start or add a server, undrain one, or free \
         space"
    ));
}

/// Warns if `moves` would not empty `server`, because the real command would then wait.
fn warn_of_remaining_replicas(
    context: &CommandContext,
    server: ServerId,
    moves: &[Move],
) -> Result<(), CommandError> {
    let overview = block_on(status::fetch(context, context.timeout))?;
    let planned: BTreeMap<_, _> = moves.iter().map(|it| (it.set, &it.to)).collect();
    let servers = overview.status.servers.iter();
    let others = servers.filter(|it| it.id != server && it.state == ServerState::Up).count();
    let replicas = overview.cluster_details.as_ref().map_or(0, |it| usize::from(it.replicas));
    let remains = |set: &&SetStatus| {
        let mut members = set.configuration.iter().flat_map(Configuration::members);
        members.any(|it| it.server == server)
            && match planned.get(&set.set) {
                // A target may include a server that is down.
                Some(target) => target.contains(&server) || others < target.len(),
                // The status has no targets, and a running move may already vacate the server.
                None => others < replicas || !is_moving(&overview, set),
            }
    };
    let remaining = overview.status.sets.iter().filter(remains).count();
    if remaining > 0 {
        print_stderr(format_args!(
            "tandem: warning: {} would stay on server {}, because no other running server can take \
             over; start or add a server, undrain one, or free space",
            counted(remaining, "key set"),
            server.0
        ));
    }
    Ok(())
}

/// Prints the moves with which the metaserver answers `request`.
pub fn print_plan(context: &CommandContext, request: ClusterRequest) -> Result<Exit, CommandError> {
    print_moves(context, &plan(context, request)?)
}

fn plan(context: &CommandContext, request: ClusterRequest) -> Result<Vec<Move>, CommandError> {
    match metaserver::request(context, request, context.timeout)? {
        ClusterAnswer::Plan(moves) => Ok(moves),
        _ => metaserver::unexpected_response(),
    }
}

fn print_moves(context: &CommandContext, moves: &[Move]) -> Result<Exit, CommandError> {
    let ids = |servers: &[ServerId]| servers.iter().map(|it| it.0).collect::<Vec<_>>();
    let new = |it: &Move| it.to.iter().filter(|server| !it.from.contains(server)).count();
    let replicas: usize = moves.iter().map(new).sum();
    if context.format == OutputFormat::Json {
        let to_json =
            |it: &Move| json!({ "key_set": it.set.0, "from": ids(&it.from), "to": ids(&it.to) });
        let moves: Vec<_> = moves.iter().map(to_json).collect();
        output::json(&json!({ "dry_run": true, "copies": replicas, "moves": moves }))?;
        return Ok(Exit::Success);
    }
    for Move { set, from, to } in moves {
        output::line(format_args!("key set {}: servers {:?} -> {:?}", set.0, ids(from), ids(to)))?;
    }
    let key_sets = counted(moves.len(), "key set");
    let replicas = counted(replicas, "new replica");
    output::line(format_args!("dry run: would change {key_sets} and create {replicas}"))?;
    Ok(Exit::Success)
}

/// Submits `request`, and waits until its moves are complete. Returns the number of key sets moved.
pub fn complete(context: &CommandContext, request: &ClusterRequest) -> Result<u16, CommandError> {
    let deadline = clock::now() + Span::from(context.timeout);
    let all = submit(context, request, context.timeout.min(REQUEST_TIMEOUT))?;
    let progress = ProgressBar::new(u64::from(all));
    if let Ok(style) = ProgressStyle::with_template("{bar:40} {pos}/{len} key sets, {elapsed}") {
        progress.set_style(style);
    }
    let mut left = all;
    while left > 0 {
        let time = Duration::from(deadline.since(clock::now()));
        if time.is_zero() {
            progress.finish_and_clear();
            let obstacles = shortages::explain(context, REQUEST_TIMEOUT);
            let message = format!(
                "timed out with {left} of {key_sets} remaining; the operation continues in the \
                 background, and `tandem status` shows its progress{obstacles}",
                key_sets = counted(all, "key set")
            );
            return Err(CommandError::unavailable(message));
        }
        thread::sleep(PROGRESS_INTERVAL.min(time));
        match poll(context, request) {
            Ok(now) => left = now,
            // The metaserver may be restarting. The servers keep copying meanwhile.
            Err(CommandError { exit: Exit::Unavailable | Exit::Unknown, .. }) => {}
            Err(failure) => return Err(failure),
        }
        progress.set_position(u64::from(all.saturating_sub(left)));
    }
    progress.finish_and_clear();
    Ok(all)
}

/// Submits `request` once. Returns the number of key sets that still have to move.
pub fn submit(
    context: &CommandContext,
    request: &ClusterRequest,
    timeout: Duration,
) -> Result<u16, CommandError> {
    remaining(&metaserver::request(context, request.clone(), timeout)?)
}

/// Like `submit` for an accepted request, but does not undo a later command.
fn poll(context: &CommandContext, request: &ClusterRequest) -> Result<u16, CommandError> {
    let progress = LongCommand::of(request).map(ClusterRequest::Progress);
    match progress.map(|progress| block_on(context.client.request(progress, REQUEST_TIMEOUT))) {
        None | Some(Ok(ClusterAnswer::Refused(ClusterRefusal::Older))) => {
            submit(context, request, REQUEST_TIMEOUT)
        }
        Some(answer) => remaining(&metaserver::check_reply(answer)?),
    }
}

fn remaining(answer: &ClusterAnswer) -> Result<u16, CommandError> {
    match *answer {
        ClusterAnswer::Moving { left } => Ok(left),
        _ => metaserver::unexpected_response(),
    }
}

// The arguments of `drain`, `undrain`, `remove`, `servers forbid` and `servers allow`.
#[derive(Debug, clap::Args)]
pub struct ServerMoveArgs {
    /// Server ID, such as 3.
    #[arg(value_name = "SERVER", value_parser = values::server)]
    pub server: ServerId,
    /// Print the planned moves without making any change.
    #[arg(long)]
    pub dry_run: bool,
}

impl ServerMoveArgs {
    pub fn into_task(self, membership: Membership) -> ValidatedTask {
        ValidatedTask::client(ChangeMembershipTask { target: self, membership })
    }
}

#[derive(Debug)]
struct ChangeMembershipTask {
    target: ServerMoveArgs,
    membership: Membership,
}

impl ClientTask for ChangeMembershipTask {
    fn profile(&self) -> TaskProfile {
        profile(!self.target.dry_run)
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let server = self.target.server;
        let membership = self.membership;
        if self.target.dry_run {
            return dry_run(context, MoveCommand::Membership(server, membership));
        }
        let request = ClusterRequest::SetMembership { server, membership };
        let moved = match membership {
            Membership::ByFile | Membership::Joined => complete(context, &request)?,
            Membership::Removed | Membership::Forbidden => vacate(context, &request)?,
        };
        let (state, next) = match membership {
            Membership::ByFile | Membership::Joined => {
                ("allowed", "it receives its share of the key sets while it is running")
            }
            Membership::Removed => ("removed", "stop it, and delete its section from cluster.toml"),
            Membership::Forbidden => ("forbidden", "to undo, run `tandem admin servers allow`"),
        };
        let message = format!("server {} is {state}; {next}", server.0);
        context.succeed(|| json!({ state: server.0, "moved": moved }), &message)
    }
}
