//! Nodes with networks of their own, and links between them that can be cut, one way or both.
//!
//! A test runs itself again inside new user, network and mount namespaces, where it needs no root
//! rights. There a bridge joins one network namespace for each node:
//!
//! ```text
//!   node 1 (10.77.0.1)   node 2 (10.77.0.2)   ...      a thread or process enters its node's
//!        eth0                 eth0                     namespace, and whatever it opens or
//!          \___________________/                       starts stays there
//!                 bridge
//! ```
//!
//! Every node has fixed entries for the others' hardware addresses (no ARP). To cut `a -> b`, node
//! `a` gets a hardware address for `b` that no node has: its packets vanish without an error, as on
//! a broken line, while those of `b` still arrive.

use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;

use tandem_local::netns::{self, REMEDY};

/// Set in the process that runs inside the namespaces.
const INSIDE: &str = "TANDEM_TEST_NETWORK";

/// A node's number, from 1.
pub type Node = u8;

/// Nodes on one bridge; lives as long as the process that entered the namespaces.
pub struct Network {
    nodes: Node,
}

/// Runs `test` in new namespaces, in a second process of this test binary.
///
/// # Panics
/// If namespaces are not permitted, or if the test fails.
pub fn isolated(test: impl FnOnce()) {
    if std::env::var_os(INSIDE).is_some() {
        test();
        return;
    }
    let this = std::env::current_exe().expect("a running test has a binary");
    let thread = std::thread::current();
    let name = thread.name().expect("the test runner names its threads after the tests");
    let run = Command::new("unshare")
        .args(["--user", "--map-root-user", "--net", "--mount", "--"])
        .arg(this)
        .args(["--exact", name, "--nocapture"])
        .env(INSIDE, "1")
        .output()
        .unwrap_or_else(|error| panic!("unshare cannot be run ({error}): {REMEDY}"));
    let printed =
        [run.stdout, run.stderr].map(|it| String::from_utf8_lossy(&it).into_owned()).concat();
    // Indented, so that the inner run's result is not mistaken for the outer one.
    let printed: String = printed.lines().map(|line| format!("    | {line}\n")).collect();
    // A run without any test would succeed too.
    let ran = printed.contains("1 passed");
    assert!(
        run.status.success() && ran,
        "inside its namespaces: {}\n{printed}(if namespaces were refused: {REMEDY})",
        run.status
    );
}

impl Network {
    /// Joins nodes 1 to `nodes` by a bridge. Call it only within `isolated`.
    ///
    /// # Panics
    /// If `ip` fails, with the remedy.
    pub fn new(nodes: Node) -> Network {
        netns::prepare().unwrap_or_else(|error| panic!("{error:#}"));
        ip("link add bridge type bridge");
        ip("link set bridge up");
        let network = Network { nodes };
        for node in 1..=nodes {
            ip(&format!("netns add n{node}"));
            ip(&format!("link add v{node} type veth peer name eth0 netns n{node}"));
            ip(&format!("link set v{node} master bridge up"));
            ip(&format!("-n n{node} link set lo up"));
            ip(&format!("-n n{node} address add {}/24 dev eth0", network.address(node)));
            ip(&format!("-n n{node} link set eth0 address {} up", mac_address(node)));
        }
        network.heal();
        network
    }

    pub fn address(&self, node: Node) -> IpAddr {
        assert!((1..=self.nodes).contains(&node), "there is no node {node}");
        IpAddr::V4(Ipv4Addr::new(10, 77, 0, node))
    }

    /// Changes the address of `node` to 10.77.0.`last`. Cuts stay in force for its old address
    /// only.
    pub fn readdress(&self, node: Node, last: u8) {
        let address = Ipv4Addr::new(10, 77, 0, last);
        ip(&format!("-n n{node} address flush dev eth0 scope global"));
        ip(&format!("-n n{node} address add {address}/24 dev eth0"));
        for other in (1..=self.nodes).filter(|&other| other != node) {
            let mac = mac_address(node);
            ip(&format!(
                "-n n{other} neighbour replace {address} lladdr {mac} nud permanent dev eth0"
            ));
        }
        // The node's entries for the others vanished with its old address.
        for other in (1..=self.nodes).filter(|&other| other != node) {
            self.set_neighbour(node, other, &mac_address(other));
        }
    }

    /// Drops everything that `from` sends to `to`, until `heal`.
    pub fn cut_one_way(&self, from: Node, to: Node) {
        self.set_neighbour(from, to, &mac_address(0));
    }

    /// Drops everything between `a` and `b`, until `heal`.
    pub fn cut(&self, a: Node, b: Node) {
        self.cut_one_way(a, b);
        self.cut_one_way(b, a);
    }

    /// Removes all cuts.
    pub fn heal(&self) {
        for from in 1..=self.nodes {
            for to in (1..=self.nodes).filter(|&to| to != from) {
                self.set_neighbour(from, to, &mac_address(to));
            }
        }
    }

    fn set_neighbour(&self, from: Node, to: Node, mac: &str) {
        let address = self.address(to);
        ip(&format!("-n n{from} neighbour replace {address} lladdr {mac} nud permanent dev eth0"));
    }

    /// Runs `work` on a thread inside the network of `node`. Its sockets, processes and threads
    /// stay in that network.
    ///
    /// # Panics
    /// If `work` panics.
    pub fn on<T: Send>(&self, node: Node, work: impl FnOnce() -> T + Send) -> T {
        assert!((1..=self.nodes).contains(&node), "there is no node {node}");
        netns::within(&format!("n{node}"), work).unwrap_or_else(|error| panic!("{error:#}"))
    }
}

/// The hardware address of a node; no node has number 0.
fn mac_address(node: Node) -> String {
    format!("02:00:00:00:00:{node:02x}")
}

fn ip(arguments: &str) {
    run("ip", arguments);
}

/// Runs `program` with space-separated arguments, and panics if it fails.
pub fn run(program: &str, arguments: &str) {
    netns::run(program, arguments).unwrap_or_else(|error| panic!("{error:#}"));
}

#[cfg(test)]
mod tests {
    //! Goal: a cut stops exactly the packets that it names, and healing lets them pass again.
    //! Method: datagrams between sockets on three nodes, before, during and after a cut.

    use std::net::{SocketAddr, UdpSocket};
    use std::time::Duration;

    use super::*;

    const PORT: u16 = 5000;

    /// Far longer than a packet takes between two nodes of one machine.
    const TIMEOUT: Duration = Duration::from_millis(300);

    fn socket(network: &Network, node: Node) -> UdpSocket {
        let address = SocketAddr::new(network.address(node), PORT);
        let socket = network.on(node, || UdpSocket::bind(address)).expect("a socket in the node");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a read can have a timeout");
        socket
    }

    /// Whether a datagram from `from` arrives at `to`.
    fn passes(sockets: &[UdpSocket], from: Node, to: Node) -> bool {
        let [sender, receiver] = [from, to].map(|it| &sockets[usize::from(it) - 1]);
        let target = receiver.local_addr().expect("bound");
        sender.send_to(&[from, to], target).expect("a cut is silent");
        let mut bytes = [0; 2];
        receiver.recv(&mut bytes).is_ok_and(|_| bytes == [from, to])
    }

    #[test]
    fn a_cut_drops_only_the_packets_of_its_link() {
        isolated(|| {
            let network = Network::new(3);
            let sockets = [1, 2, 3].map(|node| socket(&network, node));
            assert!(passes(&sockets, 1, 2) && passes(&sockets, 2, 1));
            network.cut_one_way(1, 2);
            assert!(!passes(&sockets, 1, 2), "the cut does not cut");
            assert!(passes(&sockets, 2, 1), "the cut is not one-way");
            assert!(passes(&sockets, 1, 3) && passes(&sockets, 3, 2), "other links are cut");
            network.cut(2, 3);
            assert!(!passes(&sockets, 2, 3) && !passes(&sockets, 3, 2));
            network.heal();
            for (from, to) in [(1, 2), (2, 3), (3, 2)] {
                assert!(passes(&sockets, from, to), "{from} -> {to} is not healed");
            }
        });
    }

    #[test]
    #[should_panic(expected = "inside its namespaces")]
    fn a_test_that_fails_in_its_namespaces_fails() {
        isolated(|| panic!("as planned"));
    }
}
