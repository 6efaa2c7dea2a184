//! The specification of a test cluster, and its `cluster.toml`.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::iter::{once, repeat, repeat_n};
use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Result, ensure};

use crate::ports;

/// The client that every planned cluster has a certificate for.
pub const CLIENT: &str = "app";

/// The admin that every planned cluster has a certificate for.
pub const ADMIN: &str = "ops";

/// The first port of a node that has its own host.
const FIRST_PORT: u16 = 4700;

/// The specification of a test cluster.
#[derive(Clone, Debug)]
pub struct ClusterSpec {
    /// The cluster's name, which is part of every certificate.
    pub name: String,
    /// The number of servers; their IDs start at 1.
    pub servers: u16,
    /// Workers of each server.
    pub workers: u16,
    /// The replication factor.
    pub replicas: u16,
    pub key_sets: u16,
    /// Whether servers keep their data on disk.
    pub durable: bool,
    /// Whether the metaserver starts the servers, and replaces dead ones.
    pub spawn: bool,
    pub hosts: Hosts,
    /// The number of standby metaservers. Without `etcd`, they commit by majority.
    pub standbys: u16,
    /// The URLs of the etcd that stores the metaserver's state; empty if the state is in files.
    pub etcd: Vec<String>,
    /// Extra lines for the `[cluster]` section, such as `lease = "300ms"`.
    pub settings: Vec<String>,
    /// Extra lines for `[[server]]` sections, by server ID, such as `memory_capacity = "1GiB"`.
    pub server_settings: Vec<(u16, String)>,
    /// Whether processes log a debug line for each key set that changes, in addition to the
    /// summaries.
    pub logs_each_key_set: bool,
}

/// Where the processes listen.
#[derive(Clone, Debug)]
pub enum Hosts {
    /// On 127.0.0.1, on ports that are free now.
    Loopback,
    /// Each node on an address of its own: first the metaserver, then the servers in order, and
    /// then the standbys. Processes with the same address get different ports.
    Each(Vec<IpAddr>),
    /// As `Each`, with names.
    Named(Vec<String>),
}

impl Default for ClusterSpec {
    fn default() -> ClusterSpec {
        ClusterSpec {
            name: "local".to_owned(),
            servers: 3,
            workers: 1,
            replicas: 2,
            key_sets: 16,
            durable: true,
            spawn: true,
            hosts: Hosts::Loopback,
            standbys: 0,
            etcd: Vec::new(),
            settings: Vec::new(),
            server_settings: Vec::new(),
            logs_each_key_set: false,
        }
    }
}

impl ClusterSpec {
    /// The default plan with the memory engine instead of the durable engine.
    pub fn in_memory() -> ClusterSpec {
        ClusterSpec { durable: false, ..ClusterSpec::default() }
    }

    /// Stores values above `inline` in pages, up to `longest`. It must be the last setting.
    #[must_use]
    pub fn with_paged_values(mut self, inline: &str, longest: &str) -> ClusterSpec {
        let limits =
            format!("[limits]\nvalue_bytes_max = '{longest}'\ninline_bytes_max = '{inline}'");
        self.settings.push(limits);
        self
    }

    /// The text of its `cluster.toml`, with relative paths.
    ///
    /// # Errors
    /// There are no free ports, or the number of hosts is wrong.
    pub fn cluster_toml(&self) -> Result<String> {
        let mut addresses = self.addresses()?.into_iter();
        let mut next = || addresses.next().expect("as many addresses as planned");
        let ClusterSpec { name, key_sets, replicas, spawn, .. } = self;
        let mut text =
            format!("[cluster]\nname = \"{name}\"\nkey_sets = {key_sets}\nreplicas = {replicas}\n");
        let engine = if self.durable { "durable" } else { "memory" };
        let _ = writeln!(text, "engine = \"{engine}\"");
        for line in &self.settings {
            let _ = writeln!(text, "{line}");
        }
        let _ = write!(
            text,
            "\n[certs]\ndir = \"certs\"\n\n[meta]\nlisten = \"{}\"\nclient_listen = \"{}\"\n\
             state = \"state/meta\"\n{}",
            next(),
            next(),
            match (self.etcd.is_empty(), self.standbys) {
                (true, 0) => "",
                (true, _) => "store = \"majority\"\n",
                (false, _) => "store = \"etcd\"\n",
            }
        );
        for id in 1..=self.servers {
            let workers: Vec<String> =
                (0..self.workers).map(|_| format!("\"{}\"", next())).collect();
            let _ = write!(
                text,
                "\n[[server]]\nid = {id}\nworkers = [{}]\nspawn = {spawn}\n\
                 state = \"state/server-{id}\"\n",
                workers.join(", ")
            );
            for (_, line) in self.server_settings.iter().filter(|it| it.0 == id) {
                let _ = writeln!(text, "{line}");
            }
        }
        for id in 2..2 + self.standbys {
            let _ = write!(
                text,
                "\n[[standby]]\nid = {id}\nlisten = \"{}\"\nclient_listen = \"{}\"\n",
                next(),
                next()
            );
        }
        if !self.etcd.is_empty() {
            let _ = writeln!(text, "\n[etcd]\nendpoints = {:?}", self.etcd);
        }
        let _ =
            write!(text, "\n[[client]]\nname = \"{CLIENT}\"\n\n[[admin]]\nname = \"{ADMIN}\"\n");
        Ok(text)
    }

    /// The metaserver's two addresses, each server's workers, then two addresses for each standby.
    fn addresses(&self) -> Result<Vec<String>> {
        let hosts: Vec<String> = match &self.hosts {
            Hosts::Loopback => {
                let metaservers = 1 + usize::from(self.standbys);
                let count = 2 * metaservers + usize::from(self.servers) * usize::from(self.workers);
                let ports = ports::free(count)?.into_iter();
                return Ok(ports.map(|port| format!("{}:{port}", Ipv4Addr::LOCALHOST)).collect());
            }
            Hosts::Each(hosts) => hosts.iter().map(ToString::to_string).collect(),
            Hosts::Named(names) => names.clone(),
        };
        let nodes = 1 + usize::from(self.servers + self.standbys);
        ensure!(hosts.len() == nodes, "{nodes} nodes need as many hosts");
        let servers = repeat_n(self.workers, self.servers.into());
        let ports = once(2).chain(servers).chain(repeat(2));
        let mut next_ports = BTreeMap::new();
        let of_node = |(host, ports): (String, u16)| {
            let next = next_ports.entry(host.clone()).or_insert(FIRST_PORT);
            *next += ports;
            (*next - ports..*next).map(move |port| format!("{host}:{port}"))
        };
        Ok(hosts.into_iter().zip(ports).flat_map(of_node).collect())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the product accepts a generated `cluster.toml`, with the intended settings.
    //! Method: parse the text with the product's own parser.

    use tandem_config::ClusterConfig;

    use super::*;

    #[test]
    fn the_generated_configuration_is_valid() {
        let plan = ClusterSpec { servers: 4, workers: 2, spawn: false, ..ClusterSpec::default() };
        let text = plan.cluster_toml().expect("a good plan");
        let config = ClusterConfig::parse(&text, "cluster.toml").expect("a good file");
        assert_eq!(config.servers().len(), 4);
        assert!(config.servers().iter().all(|it| it.workers.len() == 2 && !it.spawn));
        assert_eq!((config.key_sets(), config.replicas()), (16, 2));
    }

    #[test]
    fn every_node_can_have_its_own_host() {
        let hosts: Vec<IpAddr> =
            (1..=4).map(|it| IpAddr::V4(Ipv4Addr::new(10, 77, 0, it))).collect();
        let plan = ClusterSpec { hosts: Hosts::Each(hosts), ..ClusterSpec::default() };
        let text = plan.cluster_toml().expect("a good plan");
        let config = ClusterConfig::parse(&text, "cluster.toml").expect("a good file");
        let third = config.servers()[2].workers[0];
        assert_eq!(third.to_string(), "10.77.0.4:4700");
        let plan = ClusterSpec { hosts: Hosts::Each(Vec::new()), ..ClusterSpec::default() };
        assert!(plan.cluster_toml().is_err());
    }
}
