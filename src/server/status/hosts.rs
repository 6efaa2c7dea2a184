//! The hosts on which no process runs, and how to start a process in this installation.
//!
//! A host is named as in `cluster.toml`, which is also the name that `tandem setup` expects.
//! Commands are enclosed in backticks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tandem_config::Address;
use tandem_protocol::message::{
    Installation, MetaserverState, MetaserverStatus, Overview, ShortageAction,
};
use tandem_protocol::status::{ServerState, ServerStatus};
use tandem_protocol::types::ServerId;

use super::tolerance::server_host;
use super::{ServerCondition, ServerSummary};

/// A host whose processes are all silent.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct DownHost<'a> {
    pub name: &'a str,
    pub servers: Vec<ServerId>,
    pub metaservers: Vec<u16>,
}

impl<'a> DownHost<'a> {
    /// A host that reports a closed port is up, even if its processes are not.
    #[must_use]
    pub fn find(overview: &'a Overview) -> Vec<DownHost<'a>> {
        let mut hosts: BTreeMap<&str, DownHost> = BTreeMap::new();
        let mut responsive = Vec::new();
        for server in &overview.status.servers {
            let Some(name) = configured_host(overview, server.id) else { continue };
            let summary = ServerSummary::of(overview, server);
            hosts.entry(name).or_default().servers.push(server.id);
            if summary.health.is_running() || summary.details.is_some_and(|it| it.is_port_closed) {
                responsive.push(name);
            }
        }
        for metaserver in super::metaservers(overview) {
            let Some(name) = metaserver.address.as_deref().and_then(remote_host) else { continue };
            hosts.entry(name).or_default().metaservers.push(metaserver.id);
            if metaserver.state != MetaserverState::Missing {
                responsive.push(name);
            }
        }
        // A single process that has stopped gracefully says nothing about its host.
        let is_stopped = |host: &DownHost| {
            let own = overview.status.servers.iter().filter(|it| host.servers == [it.id]);
            let mut conditions = own.map(|server| ServerSummary::of(overview, server).health);
            host.metaservers.is_empty() && conditions.any(|it| it == ServerCondition::Stopped)
        };
        hosts.retain(|name, host| {
            !responsive.contains(name) && !host.servers.is_empty() && !is_stopped(host)
        });
        hosts.into_iter().map(|(name, host)| DownHost { name, ..host }).collect()
    }

    /// One sentence, without its period.
    #[must_use]
    pub fn summary(&self) -> String {
        let servers = self.servers.iter().map(|id| format!("server {}", id.0));
        let metaservers = self.metaservers.iter().map(|id| format!("metaserver {id}"));
        let processes: Vec<String> = servers.chain(metaservers).collect();
        format!("Host {} ({}) does not respond", self.name, processes.join(", "))
    }

    #[must_use]
    pub fn remedy(&self, overview: &Overview) -> String {
        let name = self.name;
        match overview.deployment.installation {
            Installation::Setup => format!(
                "Start {name}, or check its network and `systemctl status 'tandem-*'`. If it is \
                 permanently lost, run `tandem setup --replace {name}=NEW_HOST`, and then the new \
                 bundles."
            ),
            Installation::Systemd => format!(
                "Start {name}, or check its network and `systemctl status 'tandem-*'`. If it is \
                 permanently lost, {}.",
                self.replacement(overview)
            ),
            Installation::Kubernetes => "Check its pod and node with `kubectl get pods -o wide`. \
                 If its volume is permanently lost, delete its claim and its pod."
                .to_owned(),
            Installation::Manual => format!(
                "Start {name} and its processes, or check its network. If it is permanently lost, \
                 {}.",
                self.replacement(overview)
            ),
        }
    }

    /// The steps that remain to replace the host's processes by hand.
    fn replacement(&self, overview: &Overview) -> String {
        let servers = self.servers.iter().map(|&server| {
            let id = server.0;
            let own = overview.shortages.iter().filter(|it| it.server == server);
            let actions = Vec::from_iter(own.map(|it| it.next));
            if actions.iter().any(|it| matches!(it, ShortageAction::Replaced { .. })) {
                format!("run `tandem admin replace {id}`")
            } else if actions.is_empty() {
                format!("run `tandem admin remove {id}`")
            } else {
                format!("add a server in place of server {id}")
            }
        });
        let metaservers = self
            .metaservers
            .iter()
            .map(|id| format!("move metaserver {id} to another host as in docs/metaservers.md"));
        Vec::from_iter(servers.chain(metaservers)).join(", and ")
    }
}

/// A sentence with a leading space for a server that may only be cut off, else empty.
#[must_use]
pub fn partition_advice(overview: &Overview, server: &ServerStatus) -> &'static str {
    let summary = ServerSummary::of(overview, server);
    let has_exited = summary.health == ServerCondition::Stopped
        || summary.details.is_some_and(|it| it.is_port_closed);
    if server.state == ServerState::Suspected && !has_exited {
        " If it is running, first check its log and that its UDP ports are open."
    } else {
        ""
    }
}

/// The ID and the host of the active metaserver.
#[must_use]
pub fn active_metaserver_name(overview: &Overview) -> Option<String> {
    let mut metaservers = super::metaservers(overview).iter();
    let active = metaservers.find(|it| it.state == MetaserverState::Active)?;
    Some(metaserver_name(overview, active))
}

/// The address of `server` in `cluster.toml`.
pub fn configured_address(overview: &Overview, server: ServerId) -> Option<&str> {
    let mut addresses = overview.deployment.server_addresses.iter();
    addresses.find(|(id, _)| *id == server).map(|(_, address)| address.as_str())
}

fn configured_host(overview: &Overview, server: ServerId) -> Option<&str> {
    remote_host(configured_address(overview, server)?)
}

/// The name by which an operator knows the host of `server`.
pub fn server_host_name(overview: &Overview, server: ServerId) -> Option<&str> {
    best_name(configured_host(overview, server), server_host(overview, server))
}

pub fn metaserver_host_name<'a>(
    overview: &'a Overview,
    metaserver: &'a MetaserverStatus,
) -> Option<&'a str> {
    let location = overview.metaserver_locations.iter().find(|(id, _)| *id == metaserver.id);
    let reported = location.and_then(|(_, location)| location.host.as_deref());
    best_name(metaserver.address.as_deref().and_then(remote_host), reported)
}

/// The name in `cluster.toml`, else the name that the process has reported, else the IP address.
fn best_name<'a>(configured: Option<&'a str>, reported: Option<&'a str>) -> Option<&'a str> {
    configured.filter(|host| host.parse::<IpAddr>().is_err()).or(reported).or(configured)
}

/// The ID with the host, as in "2 on node-2".
pub fn server_name(overview: &Overview, server: ServerId) -> String {
    format!("{}{}", server.0, on_host(server_host_name(overview, server)))
}

pub fn metaserver_name(overview: &Overview, metaserver: &MetaserverStatus) -> String {
    format!("{}{}", metaserver.id, on_host(metaserver_host_name(overview, metaserver)))
}

/// An address without its port.
pub fn host_part(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// The host of `address`, unless it is the local host.
pub fn remote_host(address: &str) -> Option<&str> {
    let parsed = Address::parse(address)?;
    let is_remote = parsed.ip().map_or(parsed.may_be_remote_name(), |it| !it.ip().is_loopback());
    is_remote.then(|| host_part(address))
}

/// An instruction, without its period.
pub fn start_server(overview: &Overview, server: ServerId) -> String {
    let id = server.0;
    let place = on_host(configured_host(overview, server));
    match overview.deployment.installation {
        Installation::Setup | Installation::Systemd => {
            format!("Run `systemctl restart tandem-server@{id}`{place}")
        }
        Installation::Kubernetes => format!("Check the pod of server {id} with `kubectl get pods`"),
        Installation::Manual => format!("Start server {id}{place}"),
    }
}

/// An instruction, without its period.
pub fn start_metaserver(overview: &Overview, id: u16, address: Option<&str>) -> String {
    let place = on_host(address.and_then(remote_host));
    match overview.deployment.installation {
        Installation::Setup | Installation::Systemd => {
            format!("Run `systemctl start tandem-meta`{place}")
        }
        Installation::Kubernetes => "Check its pod with `kubectl get pods`".to_owned(),
        Installation::Manual => format!("Start it with `tandem --role meta --id {id}`{place}"),
    }
}

fn on_host(host: Option<&str>) -> String {
    host.map(|host| format!(" on {host}")).unwrap_or_default()
}
