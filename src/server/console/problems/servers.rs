//! The problems of hosts and servers: downtime, missing replicas and lack of space.

use tandem_protocol::message::{BlockedKeySets, Overview, ReplicaShortage, ShortageAction};
use tandem_protocol::space::{Resource, SpaceLevel, SpaceUsage};
use tandem_protocol::status::ServerStatus;
use tandem_protocol::types::{KeySet, ServerId};

use super::{Problem, ProblemKind};
use crate::console::counted;
use crate::status::hosts::{
    DownHost, partition_advice, server_host_name, server_name, start_server,
};
use crate::status::{
    ServerCondition, ServerSummary, is_available, is_under_replicated, obstacles, resource,
};

/// The servers of `hosts` have no problem of their own.
pub fn find(overview: &Overview, hosts: &[DownHost]) -> Vec<Problem> {
    let is_alone = |it: &&ServerStatus| hosts.iter().all(|host| !host.servers.contains(&it.id));
    let servers = overview.status.servers.iter().filter(is_alone);
    let mut found: Vec<_> = hosts.iter().map(|host| down_host(overview, host)).collect();
    found.extend(servers.filter_map(|server| down(overview, server)));
    found.extend(obstacles::unexplained(overview).map(blocked));
    found.extend(rebuilding(overview));
    found.extend(
        overview.spaces.iter().filter_map(|(server, usage)| space(overview, *server, usage)),
    );
    found
}

/// The replicas that some servers should have, but do not.
struct MissingReplicas {
    /// Without those that still serve, although the metaserver does not hear from their server.
    count: usize,
    /// Whether any key set is assigned to the servers.
    is_needed: bool,
    /// The seconds until other servers take over.
    replaced_within: Option<u64>,
    has_no_room: bool,
}

impl MissingReplicas {
    fn of(overview: &Overview, servers: &[ServerId]) -> MissingReplicas {
        let shortages = || overview.shortages.iter().filter(|it| servers.contains(&it.server));
        let is_short = |set: &&KeySet| {
            let status = overview.status.sets.get(usize::from(set.0));
            status.is_none_or(|it| is_under_replicated(overview, it) || !is_available(overview, it))
        };
        MissingReplicas {
            count: shortages().flat_map(|it| &it.sets).filter(is_short).count(),
            is_needed: shortages().next().is_some(),
            replaced_within: shortages().find_map(|it| match it.next {
                ShortageAction::Replaced { within } => Some(within.as_millis().div_ceil(1_000)),
                _ => None,
            }),
            has_no_room: shortages().any(|it| it.next == ShortageAction::NoRoom),
        }
    }

    /// Completes the sentence `failure` with its consequences.
    fn summary(&self, failure: &str) -> String {
        let next = match self.replaced_within {
            Some(seconds @ ..120) => format!(" Other servers take over in {seconds} s."),
            Some(seconds) => format!(" Other servers take over in {} min.", seconds.div_ceil(60)),
            None if self.has_no_room => {
                " Every other running server is short of space, drained or already a replica."
                    .to_owned()
            }
            None => String::new(),
        };
        match self.count {
            0 => format!("{failure}."),
            count => format!("{failure}: {} missing.{next}", counted(count, "replica")),
        }
    }
}

fn down_host(overview: &Overview, host: &DownHost) -> Problem {
    // `cluster.toml` may list the host by its IP address.
    let mut names = host.servers.iter().filter_map(|&server| server_host_name(overview, server));
    let other_name = names.find(|&name| name != host.name);
    let name = other_name.map_or(host.name.to_owned(), |name| format!("{name} at {}", host.name));
    let failure = DownHost { name: &name, ..host.clone() }.summary();
    let missing = MissingReplicas::of(overview, &host.servers);
    let summary = missing.summary(&failure);
    let detail = host.servers.iter().find_map(|&server| last_exit(overview, server));
    let id = format!("host-{}", host.name);
    Problem {
        detail,
        is_minor: !missing.is_needed && host.metaservers.is_empty(),
        ..Problem::warning(ProblemKind::HostDown, id, summary, host.remedy(overview))
    }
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
    let missing = MissingReplicas::of(overview, &[server.id]);
    let start = start_server(overview, server.id);
    let remedy = if missing.replaced_within.is_some() {
        format!("{start}. If it is permanently lost, run `tandem admin replace {id}`.")
    } else if missing.has_no_room {
        format!("{start}, add a server, undrain one, or free space.")
    } else if missing.is_needed {
        format!("{start} with its state directory intact.")
    } else {
        format!("{start}. To decommission it, run `tandem admin remove {id}`.")
    };
    let remedy = format!("{remedy}{}", partition_advice(overview, server));
    let summary = missing.summary(&format!("Server {} {state}", server_name(overview, server.id)));
    let detail = last_exit(overview, server.id);
    Some(Problem {
        detail,
        is_minor: !missing.is_needed,
        ..Problem::warning(ProblemKind::ServerDown, format!("server-{id}"), summary, remedy)
    })
}

fn last_exit(overview: &Overview, server: ServerId) -> Option<String> {
    let exit = overview.process_exits.iter().find(|it| it.server == server);
    exit.map(|it| match it.words.as_str() {
        "" => format!("Its last process exited ({}). Its log is {}", it.status, it.log),
        line => format!("Its last process exited ({}). {} ends with: {line}", it.status, it.log),
    })
}

fn blocked(blocked: &BlockedKeySets) -> Problem {
    let servers = blocked.obstacle.servers().into_iter().map(|id| format!("-{}", id.0));
    let id = format!("{}{}", blocked.obstacle.name(), servers.collect::<String>());
    let (summary, remedy) = obstacles::describe(blocked);
    Problem::warning(ProblemKind::RepairBlocked, id, summary, remedy)
}

/// Copies that restore redundancy. A copy for a fully replicated key set is planned work.
fn rebuilding(overview: &Overview) -> Option<Problem> {
    let sets = &overview.status.sets;
    let is_short = |set: &&KeySet| {
        sets.get(usize::from(set.0)).is_some_and(|it| is_under_replicated(overview, it))
    };
    let is_copied = |it: &&ReplicaShortage| it.next == ShortageAction::Copied;
    let copies = overview.shortages.iter().filter(is_copied).flat_map(|it| &it.sets);
    let count =
        copies.filter(is_short).filter(|&&set| !obstacles::is_blocked(overview, set)).count();
    let summary = format!("Rebuilding {}.", counted(count, "replica"));
    let remedy = "No action is needed. Do not stop a server until `tandem wait --ready` returns.";
    (count > 0).then(|| Problem::warning(ProblemKind::Rebuilding, "rebuilding", summary, remedy))
}

fn space(overview: &Overview, server: ServerId, usage: &SpaceUsage) -> Option<Problem> {
    let id = format!("space-{}", server.0);
    let server = server_name(overview, server);
    let (percent, of) = (usage.per_mille() / 10, resource(usage.of));
    let used = format!("Server {server} has used {percent}% of its {of}");
    let remedy = match usage.of {
        Resource::Disk => "Free or add disk space, delete keys, or add a server.",
        Resource::Memory => "Delete keys, raise `memory_capacity`, or add a server.",
    };
    match usage.level {
        SpaceLevel::Ok => None,
        SpaceLevel::Soft => {
            Some(Problem::warning(ProblemKind::ServerSpace, id, format!("{used}."), remedy))
        }
        SpaceLevel::High => Some(Problem::warning(
            ProblemKind::ServerSpace,
            id,
            format!("{used}, and accepts no new replicas."),
            remedy,
        )),
        SpaceLevel::Hard => {
            let pending = match usage.of {
                Resource::Disk => ", and its next checkpoint also counts towards the limit",
                Resource::Memory => "",
            };
            let summary = format!(
                "Server {server} is full, and rejects writes that add data. It has used \
                 {percent}% of its {of}{pending}."
            );
            Some(Problem::critical(ProblemKind::ServerSpace, id, summary, remedy))
        }
    }
}
