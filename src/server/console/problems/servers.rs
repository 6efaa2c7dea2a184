//! The problems of single servers: downtime, missing replicas and lack of space.

use tandem_protocol::message::{Overview, ReplicaShortage, ShortageAction};
use tandem_protocol::space::{Resource, SpaceLevel, SpaceUsage};
use tandem_protocol::status::ServerStatus;
use tandem_protocol::types::{KeySet, ServerId};

use super::Problem;
use crate::console::counted;
use crate::status::{ServerCondition, ServerSummary, resource};

pub fn find(overview: &Overview) -> Vec<Problem> {
    let down = overview.status.servers.iter().filter_map(|it| down(overview, it));
    let full = overview.spaces.iter().filter_map(|(server, usage)| space(*server, usage));
    down.chain(rebuilding(overview)).chain(full).collect()
}

/// A server that is not running, with the consequence for its replicas.
fn down(overview: &Overview, server: &ServerStatus) -> Option<Problem> {
    let id = server.id.0;
    let state = match ServerSummary::of(overview, server).health {
        ServerCondition::Up | ServerCondition::Leaving => return None,
        ServerCondition::Stopped => "stopped gracefully and has not returned",
        ServerCondition::Expected => "has not registered with the metaserver",
        ServerCondition::Suspected => "does not respond",
        ServerCondition::Dead => "is dead",
    };
    let shortages = || overview.shortages.iter().filter(|it| it.server == server.id);
    let missing: usize = shortages().map(|it| it.sets.len()).sum();
    let mut summary = format!("Server {id} {state}.");
    if missing > 0 {
        summary = format!("Server {id} {state}: {} missing.", counted(missing, "replica"));
    }
    let replaced_within = shortages().find_map(|it| match it.next {
        ShortageAction::Replaced { within } => Some(within.as_millis().div_ceil(1_000)),
        _ => None,
    });
    let remedy = if let Some(seconds) = replaced_within {
        let left = match seconds {
            ..120 => format!("{seconds} s"),
            _ => format!("{} min", seconds.div_ceil(60)),
        };
        summary.push_str(&format!(" Other servers take over in {left}."));
        format!("Start server {id}. If it is permanently lost, run `tandem admin replace {id}`.")
    } else if shortages().any(|it| it.next == ShortageAction::NoRoom) {
        summary.push_str(" Every other running server is full or already a replica.");
        format!("Start server {id}, add a server, or free space.")
    } else if missing > 0 {
        format!("Start server {id} with its state directory intact.")
    } else {
        format!("Start server {id}. To decommission it, run `tandem admin remove {id}`.")
    };
    let exit = overview.process_exits.iter().find(|it| it.server == server.id);
    let detail = exit.map(|it| match it.words.as_str() {
        "" => format!("Its last process exited ({}). Its log is {}", it.status, it.log),
        line => format!("Its last process exited ({}). {} ends with: {line}", it.status, it.log),
    });
    Some(Problem { detail, ..Problem::warning(format!("server-{id}"), summary, remedy) })
}

/// Copies that restore redundancy. A copy for a fully replicated key set is planned work.
fn rebuilding(overview: &Overview) -> Option<Problem> {
    let sets = &overview.status.sets;
    let is_short = |set: &&KeySet| sets.get(usize::from(set.0)).is_some_and(|it| !it.redundant);
    let is_copied = |it: &&ReplicaShortage| it.next == ShortageAction::Copied;
    let copies = overview.shortages.iter().filter(is_copied).flat_map(|it| &it.sets);
    let count = copies.filter(is_short).count();
    let summary = format!("Rebuilding {}.", counted(count, "replica"));
    let remedy = "No action is needed. Do not stop a server until `tandem wait` returns.";
    (count > 0).then(|| Problem::warning("rebuilding", summary, remedy))
}

fn space(server: ServerId, usage: &SpaceUsage) -> Option<Problem> {
    let (server, percent, of) = (server.0, usage.per_mille() / 10, resource(usage.of));
    let id = format!("space-{server}");
    let used = format!("Server {server} has used {percent}% of its {of}");
    let remedy = match usage.of {
        Resource::Disk => "Free or add disk space, delete keys, or add a server.",
        Resource::Memory => "Delete keys, raise `memory_capacity`, or add a server.",
    };
    match usage.level {
        SpaceLevel::Ok => None,
        SpaceLevel::Soft => Some(Problem::warning(id, format!("{used}."), remedy)),
        SpaceLevel::High => {
            Some(Problem::warning(id, format!("{used}, and accepts no new replicas."), remedy))
        }
        SpaceLevel::Hard => Some(Problem::critical(
            id,
            format!("{used}, and rejects writes that add data."),
            remedy,
        )),
    }
}
