//! Clusters whose processes are listed by host name.
//!
//! Goal: when one process after the other moves, the others find it again and no request fails.
//! After all of them moved at once, every key set has all its copies again.
//! Names work if they resolve to a loopback address on their own host, or only to IPv6 addresses.
//! `[::]` listeners also use IPv4.
//! Method: each process has a network namespace and a name. A hosts file that only this test sees
//! changes as the answers of a name server do.
//!
//! Nodes: 1 is the metaserver, 2 to 4 are servers 1 to 3, 5 is a client.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tandem::client::{Client, block_on};
use tandem_local::{Hosts, Load, Plan, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{BINARY, TestCluster, client, until_progress, until_whole};
use crate::cluster::harness::network::{Network, Node, isolated, run};

const NAMES: [&str; 4] = ["meta", "server-1", "server-2", "server-3"];
const CLIENT: Node = 5;

/// The hosts file that every process of this test reads.
struct Directory {
    file: PathBuf,
    /// The last byte of each node's address.
    addresses: [u8; 4],
}

impl Directory {
    fn new(folder: &Path) -> Directory {
        let directory = Directory { file: folder.join("hosts"), addresses: [1, 2, 3, 4] };
        directory.write();
        run("mount", &format!("--bind {} /etc/hosts", directory.file.display()));
        directory
    }

    /// Writes in place, because the mount shows this inode.
    fn write(&self) {
        let named = NAMES.iter().zip(self.addresses);
        let lines = named.map(|(name, last)| format!("10.77.0.{last} {name}\n"));
        std::fs::write(&self.file, lines.collect::<String>()).expect("the folder is ours");
    }

    /// Gives `node` another address for its next process.
    fn readdress(&mut self, network: &Network, node: Node) {
        let last = &mut self.addresses[usize::from(node) - 1];
        *last += 20;
        network.readdress(node, *last);
        self.write();
    }
}

fn start(made: &mut TestCluster, network: &Network, node: Node) {
    let started = network.on(node, || match node {
        1 => made.cluster.start_meta(),
        node => made.cluster.start_server(ServerId(u16::from(node) - 1)),
    });
    started.expect("the binary starts");
}

#[test]
fn processes_that_return_at_another_address_are_found() {
    isolated(|| {
        let network = Network::new(CLIENT);
        let names = NAMES.map(str::to_owned).to_vec();
        let plan =
            Plan { spawn: false, durable: true, hosts: Hosts::Named(names), ..Plan::default() };
        let mut made = TestCluster::create(&plan);
        let mut directory = Directory::new(&made.folder);
        (1..CLIENT).for_each(|node| start(&mut made, &network, node));
        let client = network.on(CLIENT, || client(&made));
        until_whole(&client);
        let mut load = Load::new();
        load.join(&client, "a", 4);
        for node in (1..CLIENT).rev() {
            until_progress(&load, 100);
            until_whole(&client);
            let role =
                if node == 1 { Role::Meta } else { Role::Server(ServerId(u16::from(node) - 1)) };
            made.cluster.terminate(role, crate::cluster::harness::WHOLE).expect("it ends");
            directory.readdress(&network, node);
            start(&mut made, &network, node);
        }
        until_progress(&load, 100);
        until_whole(&client);
        let tally = load.tally();
        assert_eq!((tally.not_done, tally.unknown), (0, 0), "{:?}", load.first_failure());
        made.cluster.kill_all().expect("running processes");
        (1..CLIENT).for_each(|node| directory.readdress(&network, node));
        (1..CLIENT).for_each(|node| start(&mut made, &network, node));
        until_progress(&load, 100);
        until_whole(&client);
        load.finish(&client).expect("no promise is broken");
    });
}

/// A cluster of two servers, at `meta`, `server-1` and `server-2`.
fn named_cluster() -> TestCluster {
    let hosts = Hosts::Named(NAMES[..3].iter().map(ToString::to_string).collect());
    TestCluster::create(&Plan { servers: 2, key_sets: 4, spawn: false, hosts, ..Plan::default() })
}

/// A cluster of two servers at 127.0.0.1, after `edit` has changed each line of its `cluster.toml`.
fn edited_cluster(edit: impl Fn(&str) -> String) -> TestCluster {
    let plan = Plan { servers: 2, key_sets: 4, spawn: false, ..Plan::default() };
    let mut made = TestCluster::create(&plan);
    let text = std::fs::read_to_string(made.cluster.config().path()).expect("it was written");
    let text: String = text.lines().map(|line| edit(line) + "\n").collect();
    made.cluster.rewrite(&text).expect("a valid file");
    made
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
fn set_hosts(made: &TestCluster, hosts: &str) {
    let file = made.folder.join("hosts");
    std::fs::write(&file, hosts).expect("the folder is ours");
    run("mount", &format!("--bind {} /etc/hosts", file.display()));
}

/// Gives the processes that are started from now on an `/etc/hosts` of their own.
fn set_hosts_of_next_processes(made: &mut TestCluster, label: &str, hosts: &str) {
    let (file, script) = (made.folder.join(format!("{label}.hosts")), made.folder.join(label));
    std::fs::write(&file, hosts).expect("the folder is ours");
    let inner = r#"mount --bind "$0" /etc/hosts && exec "$@""#;
    let text = format!(
        "#!/bin/sh\nexec unshare --mount sh -c '{inner}' '{}' '{BINARY}' \"$@\"\n",
        file.display()
    );
    std::fs::write(&script, text).expect("the folder is ours");
    std::fs::set_permissions(&script, PermissionsExt::from_mode(0o755)).expect("the file is ours");
    made.cluster.become_binary(&script);
}

/// Waits for all replicas, and writes enough keys to reach both servers.
fn assert_serves(client: &Client) {
    until_whole(client);
    let session = client.session();
    for key in 0..16 {
        block_on(session.put(format!("key-{key}"), "value")).expect("the write is acknowledged");
    }
}

#[test]
fn hosts_that_resolve_their_own_name_to_loopback_form_a_cluster() {
    isolated(|| {
        let network = Network::new(CLIENT);
        let mut made = named_cluster();
        let hosts = "10.77.0.1 meta\n10.77.0.2 server-1\n10.77.0.3 server-2\n";
        for (node, name) in (1..=3).zip(NAMES) {
            let own = hosts.replace(&network.address(node).to_string(), "127.0.1.1");
            set_hosts_of_next_processes(&mut made, name, &own);
            start(&mut made, &network, node);
        }
        // The client has wrong entries for the servers, so it needs the addresses they advertise.
        set_hosts(&made, "10.77.0.1 meta\n127.0.1.1 server-1 server-2\n");
        assert_serves(&network.on(CLIENT, || client(&made)));
    });
}

#[test]
fn a_remote_client_dials_the_listed_name_of_a_server_that_advertises_loopback() {
    isolated(|| {
        let network = Network::new(2);
        let mut made = edited_cluster(|line| listen_and_advertise(line, "0.0.0.0", "single"));
        set_hosts_of_next_processes(&mut made, "single", "127.0.1.1 single\n");
        network.on(1, || made.cluster.start_all()).expect("the binary starts");
        set_hosts(&made, "10.77.0.1 single\n");
        assert_serves(&network.on(2, || client(&made)));
    });
}

#[test]
fn a_name_with_only_an_ipv6_address_is_reached() {
    isolated(|| {
        run("ip", "link set lo up");
        let mut made = edited_cluster(|line| line.replace("127.0.0.1", "six"));
        set_hosts(&made, "::1 six\n");
        made.cluster.start_all().expect("the binary starts");
        assert_serves(&client(&made));
    });
}

#[test]
fn dual_stack_listeners_serve_an_ipv4_cluster() {
    isolated(|| {
        run("ip", "link set lo up");
        std::fs::write("/proc/sys/net/ipv6/bindv6only", "1").expect("the namespace is ours");
        let mut made = edited_cluster(|line| listen_and_advertise(line, "[::]", "127.0.0.1"));
        made.cluster.start_all().expect("the binary starts");
        assert_serves(&client(&made));
    });
}
