//! Clusters whose processes are listed by host name.
//!
//! Goal: no request fails while the processes change addresses one at a time, and the cluster
//! recovers after all change at once. A name may resolve to a loopback address on its own host, or
//! only to IPv6 addresses. `[::]` listeners also accept IPv4. A running process follows the address
//! of its host, and a server that only clients cannot reach is reported.
//! Method: each process has a network namespace and a name. A private hosts file stands in for DNS.
//!
//! Nodes: 1 is the metaserver, 2 to 4 are servers 1 to 3, 5 is a client.

use std::path::{Path, PathBuf};

use tandem::client::Client;
use tandem_local::{ADMIN, ClusterSpec, Hosts, Load, Role};
use tandem_protocol::types::ServerId;

use super::write_executable;
use crate::cluster::harness::network::{Network, Node, isolated, run};
use crate::cluster::harness::sidecar::Sidecar;
use crate::cluster::harness::{
    BINARY, RECOVERY_TIMEOUT, TestCluster, client, fill_keys, unspawned, until_healthy,
    until_progress, wait,
};

const NAMES: [&str; 4] = ["meta", "server-1", "server-2", "server-3"];
const CLIENT: Node = 5;

/// The hosts file that every process of this test reads.
struct HostsFile {
    file: PathBuf,
    /// The last byte of each node's address.
    addresses: [u8; 4],
}

impl HostsFile {
    fn new(parent: &Path) -> HostsFile {
        let directory = HostsFile { file: parent.join("hosts"), addresses: [1, 2, 3, 4] };
        directory.write();
        run("mount", &format!("--bind {} /etc/hosts", directory.file.display()));
        directory
    }

    /// Writes in place, because the bind mount refers to this inode.
    fn write(&self) {
        let named = NAMES.iter().zip(self.addresses);
        let lines = named.map(|(name, last)| format!("10.77.0.{last} {name}\n"));
        std::fs::write(&self.file, lines.collect::<String>()).expect("the directory is writable");
    }

    /// Gives `node` another address.
    fn readdress(&mut self, network: &Network, node: Node) {
        let last = &mut self.addresses[usize::from(node) - 1];
        *last += 20;
        network.readdress(node, *last);
        self.write();
    }
}

fn start(cluster: &mut TestCluster, network: &Network, node: Node) {
    let started = network.on(node, || match node {
        1 => cluster.start_meta(),
        node => cluster.start_server(ServerId(u16::from(node) - 1)),
    });
    started.expect("the binary starts");
}

#[test]
fn processes_that_return_at_another_address_are_found() {
    isolated(|| {
        let network = Network::new(CLIENT);
        let names = NAMES.map(str::to_owned).to_vec();
        let plan =
            ClusterSpec { spawn: false, hosts: Hosts::Named(names), ..ClusterSpec::default() };
        let mut cluster = TestCluster::create(&plan);
        let mut directory = HostsFile::new(cluster.directory());
        (1..CLIENT).for_each(|node| start(&mut cluster, &network, node));
        let client = network.on(CLIENT, || client(&cluster));
        until_healthy(&client);
        let mut load = Load::new();
        load.join(&client, "a", 4);
        for node in (1..CLIENT).rev() {
            until_progress(&load, 100);
            until_healthy(&client);
            let role =
                if node == 1 { Role::Meta } else { Role::Server(ServerId(u16::from(node) - 1)) };
            cluster.terminate(role, RECOVERY_TIMEOUT).expect("the process exits");
            directory.readdress(&network, node);
            start(&mut cluster, &network, node);
        }
        until_progress(&load, 100);
        until_healthy(&client);
        let tally = load.tally();
        assert_eq!((tally.not_done, tally.unknown), (0, 0), "{:?}", load.first_failure());
        cluster.kill_all().expect("the processes run");
        (1..CLIENT).for_each(|node| directory.readdress(&network, node));
        (1..CLIENT).for_each(|node| start(&mut cluster, &network, node));
        until_progress(&load, 100);
        until_healthy(&client);
        load.finish(&client).expect("no guarantee is violated");
    });
}

/// Starts a metaserver and three servers, each on its own node.
fn start_on_nodes(network: &Network) -> (TestCluster, HostsFile, Client) {
    let hosts = Hosts::Named(NAMES.map(str::to_owned).to_vec());
    let mut cluster = TestCluster::create(&ClusterSpec { hosts, ..unspawned(3, 6, &[]) });
    let directory = HostsFile::new(cluster.directory());
    (1..CLIENT).for_each(|node| start(&mut cluster, network, node));
    let client = network.on(CLIENT, || client(&cluster));
    assert_serves(&client);
    (cluster, directory, client)
}

#[test]
fn a_running_process_rejoins_when_the_address_of_its_host_changes() {
    isolated(|| {
        let network = Network::new(CLIENT);
        let (cluster, mut directory, client) = start_on_nodes(&network);
        let before = cluster.processes().expect("the processes are listed");
        for (node, log) in [(2, "server-1"), (1, "meta")] {
            directory.readdress(&network, node);
            cluster.until_logged(log, &["is no longer the address of this host: restarting"]);
            until_healthy(&client);
        }
        let wait = ["wait", "--reachable", "--timeout", "1m"];
        network.on(CLIENT, || cluster.run_ok(ADMIN, &wait));
        assert_serves(&client);
        assert_eq!(cluster.processes().expect("the processes are listed"), before);
    });
}

#[test]
fn a_host_that_can_bind_any_address_notices_that_its_own_has_changed() {
    isolated(|| {
        let network = Network::new(CLIENT);
        let enabled = network.on(2, || std::fs::write("/proc/sys/net/ipv4/ip_nonlocal_bind", "1"));
        enabled.expect("the namespace belongs to this test");
        let (cluster, mut directory, client) = start_on_nodes(&network);
        directory.readdress(&network, 2);
        cluster.until_logged("server-1", &["is no longer the address of this host: restarting"]);
        until_healthy(&client);
        assert_serves(&client);
    });
}

#[test]
fn a_server_that_only_the_clients_cannot_reach_is_reported() {
    isolated(|| {
        let network = Network::new(CLIENT);
        let (cluster, _directory, _client) = start_on_nodes(&network);
        let run = |arguments: &[&str]| network.on(CLIENT, || cluster.run(ADMIN, arguments));
        let named = "server 3 at 10.77.0.4:";
        network.cut(CLIENT, 4);
        wait::until_contains(named, || {
            run(&["wait", "--reachable", "--timeout", "1s"]).assert_code(3).stderr
        });
        // An administrator's host may have access to the metaserver only.
        run(&["wait", "--ready", "--timeout", "1m"]).assert_code(0);

        let sidecar = network.on(CLIENT, || Sidecar::start(&cluster, &["--timeout", "500ms"]));
        sidecar.until_logged(&format!("cannot reach {named}"));
        let (mut redis, mut keys) = (sidecar.connect(), (0..).map(|number| format!("key{number}")));
        wait::until_contains(&format!("this sidecar cannot reach {named}"), || {
            let key = keys.next().expect("the keys never end");
            String::from_utf8_lossy(&redis.ask_raw(&["GET", &key])).into_owned()
        });
        wait::until_contains("UNREACHABLE: Sidecars cannot reach server 3", || {
            run(&["status"]).stdout
        });
        run(&["status", "--exit-code"]).assert_code(7);

        network.heal();
        wait::until("a healthy status", RECOVERY_TIMEOUT, || {
            let status = run(&["status", "--exit-code"]);
            if status.is_success() { Ok(()) } else { Err(status.stdout) }
        });
    });
}

/// A cluster of two servers, at `meta`, `server-1` and `server-2`.
fn named_cluster() -> TestCluster {
    let hosts = Hosts::Named(NAMES[..3].iter().map(ToString::to_string).collect());
    TestCluster::create(&ClusterSpec { hosts, ..unspawned(2, 4, &[]) })
}

/// A cluster of two servers at 127.0.0.1, after `edit` has changed each line of its `cluster.toml`.
fn edited_cluster(edit: impl Fn(&str) -> String) -> TestCluster {
    let plan = ClusterSpec { servers: 2, key_sets: 4, spawn: false, ..ClusterSpec::default() };
    let mut cluster = TestCluster::create(&plan);
    let text = cluster.config_text();
    let text: String = text.lines().map(|line| edit(line) + "\n").collect();
    cluster.rewrite(&text).expect("a valid configuration");
    cluster
}

/// For a `line` with a listen address: listens on `wildcard` instead, and advertises `host`.
fn listen_and_advertise(line: &str, wildcard: &str, host: &str) -> String {
    if !line.contains("127.0.0.1") {
        return line.to_owned();
    }
    let advertise = line.replace("workers", "advertise").replace("listen", "advertise");
    format!("{}\n{}", line.replace("127.0.0.1", wildcard), advertise.replace("127.0.0.1", host))
}

/// Replaces `/etc/hosts` for this test, and for the processes that it starts.
fn set_hosts(cluster: &TestCluster, hosts: &str) {
    let file = cluster.directory().join("hosts");
    std::fs::write(&file, hosts).expect("the directory is writable");
    run("mount", &format!("--bind {} /etc/hosts", file.display()));
}

/// Gives a separate `/etc/hosts` to the processes that start from now on.
fn set_hosts_of_next_processes(cluster: &mut TestCluster, label: &str, hosts: &str) {
    let (file, script) =
        (cluster.directory().join(format!("{label}.hosts")), cluster.directory().join(label));
    std::fs::write(&file, hosts).expect("the directory is writable");
    let inner = r#"mount --bind "$0" /etc/hosts && exec "$@""#;
    let text = format!(
        "#!/bin/sh\nexec unshare --mount sh -c '{inner}' '{}' '{BINARY}' \"$@\"\n",
        file.display()
    );
    write_executable(&script, &text);
    cluster.set_binary(&script);
}

/// Waits for all replicas, and writes enough keys to reach both servers.
fn assert_serves(client: &Client) {
    until_healthy(client);
    fill_keys(&client.session(), 16, "value");
}

#[test]
fn hosts_that_resolve_their_own_name_to_loopback_form_a_cluster() {
    isolated(|| {
        let network = Network::new(CLIENT);
        let mut cluster = named_cluster();
        let hosts = "10.77.0.1 meta\n10.77.0.2 server-1\n10.77.0.3 server-2\n";
        for (node, name) in (1..=3).zip(NAMES) {
            let own = hosts.replace(&network.address(node).to_string(), "127.0.1.1");
            set_hosts_of_next_processes(&mut cluster, name, &own);
            start(&mut cluster, &network, node);
        }
        // The client has wrong entries for the servers, so it needs the addresses they advertise.
        set_hosts(&cluster, "10.77.0.1 meta\n127.0.1.1 server-1 server-2\n");
        assert_serves(&network.on(CLIENT, || client(&cluster)));
    });
}

#[test]
fn a_remote_client_dials_the_listed_name_of_a_server_that_advertises_loopback() {
    isolated(|| {
        let network = Network::new(2);
        let mut cluster = edited_cluster(|line| listen_and_advertise(line, "0.0.0.0", "single"));
        set_hosts_of_next_processes(&mut cluster, "single", "127.0.1.1 single\n");
        network.on(1, || cluster.start_all()).expect("the binary starts");
        set_hosts(&cluster, "10.77.0.1 single\n");
        assert_serves(&network.on(2, || client(&cluster)));
    });
}

#[test]
fn a_name_with_only_an_ipv6_address_is_reached() {
    isolated(|| {
        run("ip", "link set lo up");
        let mut cluster = edited_cluster(|line| line.replace("127.0.0.1", "six"));
        set_hosts(&cluster, "::1 six\n");
        cluster.start_all().expect("the binary starts");
        assert_serves(&client(&cluster));
    });
}

#[test]
fn dual_stack_listeners_serve_an_ipv4_cluster() {
    isolated(|| {
        run("ip", "link set lo up");
        std::fs::write("/proc/sys/net/ipv6/bindv6only", "1").expect("the namespace is private");
        let mut cluster = edited_cluster(|line| listen_and_advertise(line, "[::]", "127.0.0.1"));
        cluster.start_all().expect("the binary starts");
        assert_serves(&client(&cluster));
    });
}
