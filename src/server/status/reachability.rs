//! The servers that are up, but that sidecars cannot reach (rule 73).

use serde_json::{Value, json};
use tandem_protocol::message::{Overview, UnreachableServer};

use super::hosts::server_name;

pub const UNREACHABLE_REMEDY: &str = "Open the workers' UDP ports to the clients' hosts, and check \
                                      the server's `advertise` address.";

/// Whether the fault is probably at the server. Otherwise it is at the hosts of a few sidecars.
#[must_use]
pub fn affects_most_sidecars(server: &UnreachableServer) -> bool {
    server.sidecars > server.sidecars_total / 2
}

fn is_primary(overview: &Overview, server: &UnreachableServer) -> bool {
    overview.status.servers.iter().any(|it| it.id == server.worker.server && it.primary_of > 0)
}

/// Whether the commands of some sidecar fail, or most sidecars are affected.
#[must_use]
pub fn is_critical(overview: &Overview, server: &UnreachableServer) -> bool {
    is_primary(overview, server) || affects_most_sidecars(server)
}

/// Whether most sidecars cannot reach the primary of some key set.
#[must_use]
pub fn has_unreachable_primary(overview: &Overview) -> bool {
    let mut servers = overview.unreachable_servers.iter().filter(|it| affects_most_sidecars(it));
    servers.any(|server| is_primary(overview, server))
}

/// One sentence. The host names come from clients, so they are escaped.
#[must_use]
pub fn describe(overview: &Overview, server: &UnreachableServer) -> String {
    let UnreachableServer { worker, sidecars, sidecars_total, hosts } = server;
    let hosts = hosts.join(", ");
    format!(
        "Sidecars cannot reach server {} at {}: {sidecars} of {sidecars_total}, such as on {}.",
        server_name(overview, worker.server).escape_debug(),
        worker.address,
        hosts.escape_debug()
    )
}

#[must_use]
pub fn json(overview: &Overview) -> Value {
    let server = |server: &UnreachableServer| {
        json!({
            "server": server.worker.server.0,
            "address": server.worker.address.to_string(),
            "sidecars": server.sidecars,
            "sidecars_total": server.sidecars_total,
            "hosts": server.hosts,
        })
    };
    overview.unreachable_servers.iter().map(server).collect()
}
