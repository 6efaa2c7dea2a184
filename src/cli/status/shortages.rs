//! The section of the status about missing replicas, and what their repair waits for.

use std::time::Duration;

use tandem_client::block_on;
use tandem_protocol::message::{
    ClusterAnswer, ClusterRequest, Overview, ReplicaShortage, ShortageAction,
};
use tandem_protocol::status::{ServerState, ServerStatus};
use tandem_protocol::types::KeySet;
use tandem_server::Exit;
use tandem_server::status::hosts::{DownHost, partition_advice, start_server};
use tandem_server::status::{
    EMPTY_DISK_ADVICE, ServerCondition, ServerSummary, awaited_servers, is_moving, obstacles,
    slow_disks,
};

use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;
use crate::output::counted;

/// The missing replicas.
pub fn fetch(
    context: &CommandContext,
    within: Duration,
) -> Result<Vec<ReplicaShortage>, CommandError> {
    match block_on(context.client.request(ClusterRequest::Shortages, within)) {
        Ok(ClusterAnswer::Shortages(shortages)) => Ok(shortages),
        Ok(ClusterAnswer::Refused(refused)) => Err(metaserver::refusal(refused)),
        Ok(_) => metaserver::unexpected_response(),
        Err(error) => Err(CommandError { exit: Exit::Unavailable, message: error.to_string() }),
    }
}

/// Lines to append to a message that replicas are missing.
pub fn explain(context: &CommandContext, within: Duration) -> String {
    match block_on(super::fetch(context, within)) {
        Ok(overview) => causes(&overview),
        Err(failure) => format!("\nthe cause is unknown: {}", failure.message),
    }
}

/// `section`, and the disks that hang, whether they hold replicas or only receive them.
pub fn causes(overview: &Overview) -> String {
    let mut text = section(overview).trim_end().to_owned();
    for disk in overview.slow_disks.iter().filter(|disk| disk.is_hung()) {
        text += &format!("\n{}", slow_disks::explain(overview, disk));
    }
    text
}

/// The hosts that are down, the missing replicas, and the obstacles.
pub fn section(overview: &Overview) -> String {
    let mut shortages = overview.shortages.clone();
    let mut moves = String::new();
    let is_move = |set: &mut KeySet| {
        overview.status.sets.get(usize::from(set.0)).is_some_and(|it| is_moving(overview, it))
    };
    for shortage in shortages.iter_mut().filter(|it| it.next == ShortageAction::Copied) {
        shortage.sets.retain(|&set| !obstacles::is_blocked(overview, set));
        let moving = shortage.sets.extract_if(.., is_move).count();
        if moving > 0 {
            let replicas = counted(moving, "replica");
            moves += &format!("\nserver {}: receiving {replicas} in a move\n", shortage.server.0);
        }
    }
    shortages.retain(|it| !it.sets.is_empty() && it.next != ShortageAction::Waited);
    let awaited = awaited_servers(overview);
    shortages.extend(awaited.iter().map(|(&server, sets)| {
        let sets = sets.iter().copied().collect();
        ReplicaShortage { server, sets, next: ShortageAction::Waited }
    }));
    let mut text = String::new();
    let hosts = DownHost::find(overview);
    for host in &hosts {
        text += &format!("\n{}. {}\n", host.summary(), host.remedy(overview));
    }
    for server in &overview.status.servers {
        let health = ServerSummary::of(overview, server).health;
        // A server that was drained and stopped may stay down.
        let is_missed = server.primary_of + server.secondary_of > 0 || !shortages.is_empty();
        let is_down = health == ServerCondition::Dead
            || health == ServerCondition::Stopped && (is_missed || !overview.obstacles.is_empty());
        if is_down && hosts.iter().all(|host| !host.servers.contains(&server.id)) {
            let start = start_server(overview, server.id);
            let advice = partition_advice(overview, server);
            text += &format!("\nServer {} is down. {start}.{advice}\n", server.id.0);
        }
    }
    text += &table_with_servers(&shortages, &overview.status.servers);
    if !awaited.is_empty() {
        text += &format!("{EMPTY_DISK_ADVICE}\n");
    }
    text += &moves;
    for (summary, remedy) in obstacles::unexplained(overview).map(obstacles::describe) {
        text += &format!("\n{summary} {remedy}\n");
    }
    text
}

/// A line for each server whose replicas are missing, with the next step of the repair.
pub fn table(shortages: &[ReplicaShortage]) -> String {
    table_with_servers(shortages, &[])
}

/// Like `table`, but does not ask for the return of one of `servers` that is running.
fn table_with_servers(shortages: &[ReplicaShortage], servers: &[ServerStatus]) -> String {
    let mut text = String::new();
    for ReplicaShortage { server, sets, next } in shortages {
        let is_up = servers.iter().any(|it| it.id == *server && it.state == ServerState::Up);
        let server = server.0;
        let replicas = counted(sets.len(), "replica");
        let key_sets = counted(sets.len(), "key set");
        let state = match next {
            ShortageAction::Copied => format!("rebuilding {replicas}"),
            ShortageAction::Replaced { within } => {
                let left = Duration::from_secs(within.as_millis().div_ceil(1_000));
                format!(
                    "{replicas} missing; other servers take over if server {server} does not \
                     return within {} (to start now, run `tandem admin replace {server}`)",
                    humantime::format_duration(left)
                )
            }
            ShortageAction::NoRoom => format!(
                "{replicas} missing, and no other running server can take over (each is short of \
                 space, drained or already a replica); start server {server}, add a server, \
                 undrain one, or free space"
            ),
            ShortageAction::Waited if is_up => format!(
                "{key_sets} unavailable until another replica returns; this server is running, \
                 but its disk may lack acknowledged writes"
            ),
            ShortageAction::Waited => {
                format!("{key_sets} unavailable until this server or another replica returns")
            }
        };
        text += &format!("server {server}: {state}\n");
    }
    if text.is_empty() { text } else { format!("\n{text}") }
}
