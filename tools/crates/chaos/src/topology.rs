//! A network namespace for every node, and a hub through which all their packets pass.
//!
//! The tool re-executes itself inside new user, network, mount and PID namespaces, where it needs
//! no root privileges. When the first process of the PID namespace exits, the kernel kills all
//! others, so nothing is left behind.
//!
//! ```text
//!   meta (10.77.0.1)   server 1 (10.77.1.1)   ...   client 1 (10.77.2.1)   ...
//!      eth0                eth0                        eth0
//!        |                   |                           |
//!      meta'                s1'       hub               c1'
//!       a packet from a node is delivered here, whatever its address;
//!       a packet that the relay sends as a node goes to the node of its address
//! ```
//!
//! The hub is a router that forwards nothing. A rule for each incoming device makes every address
//! local, so that all packets reach the relay's sockets.

use std::convert::Infallible;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result, bail};
use tandem_local::netns::{self, REMEDY, ip, within};

use crate::nodes::Node;

/// Set in the process that runs inside the namespaces.
const INSIDE: &str = "TANDEM_CHAOS_INSIDE";

/// The namespace where the relay runs.
const HUB: &str = "hub";

/// The default gateway of every node: an unassigned address.
const GATEWAY: &str = "10.77.255.254";

/// The routing table that makes the nodes' packets local.
const TABLE: &str = "100";

/// Whether this process is the one inside the namespaces.
pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Re-executes this process inside new namespaces, with the same arguments. A process that `mounts`
/// file systems needs real root privileges, so it keeps its user namespace if it has them.
///
/// # Errors
/// The process cannot be started; otherwise this does not return.
pub fn enter(mounts: bool) -> Result<Infallible> {
    let this = std::env::current_exe().context("locating this executable")?;
    let of_users: &[&str] = if mounts && is_root() { &[] } else { &["--user", "--map-root-user"] };
    let error = Command::new("unshare")
        .args(of_users)
        .args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "--"])
        .arg(this)
        .args(std::env::args_os().skip(1))
        .env(INSIDE, "1")
        .exec();
    bail!("unshare cannot be run ({error}): {REMEDY}")
}

/// Whether this process may create namespaces without a user namespace. Root in a container often
/// may not.
fn is_root() -> bool {
    let mut command = Command::new("unshare");
    let tried = command.args(["--net", "--mount", "--pid", "--fork", "true"]).output();
    rustix::process::getuid().is_root() && tried.is_ok_and(|it| it.status.success())
}

/// Namespaces joined by the hub; they live as long as the process that made them.
#[derive(Clone, Copy, Debug)]
pub struct Topology;

impl Topology {
    /// Creates the network of `nodes`.
    ///
    /// # Errors
    /// `ip` fails; the message includes the remedy.
    pub fn new(nodes: &[Node]) -> Result<Topology> {
        netns::prepare()?;
        ip(&format!("netns add {HUB}"))?;
        ip(&format!("-n {HUB} link set lo up"))?;
        ip(&format!("-n {HUB} route add local 10.77.0.0/16 dev lo table {TABLE}"))?;
        for (number, &node) in (1..).zip(nodes) {
            join(node, number)?;
        }
        Ok(Topology)
    }

    /// Runs `work` on a thread inside the network of `node`. Its sockets, processes and threads
    /// stay in that network.
    ///
    /// # Errors
    /// The namespace cannot be entered.
    pub fn on<T: Send>(self, node: Node, work: impl FnOnce() -> T + Send) -> Result<T> {
        within(&node.tag(), work)
    }

    /// Runs `work` on a thread inside the hub.
    ///
    /// # Errors
    /// The namespace cannot be entered.
    pub fn on_hub<T: Send>(self, work: impl FnOnce() -> T + Send) -> Result<T> {
        within(HUB, work)
    }
}

/// Gives `node` a namespace and a link to the hub.
fn join(node: Node, number: u8) -> Result<()> {
    let (tag, address) = (node.tag(), node.address());
    // Both ends have fixed entries for the other's hardware address, so there is no ARP.
    let [near, far] = [1, 2].map(|side| format!("02:00:00:00:{side:02x}:{number:02x}"));
    ip(&format!("netns add {tag}"))?;
    ip(&format!("link add eth0 netns {tag} type veth peer name {tag} netns {HUB}"))?;
    ip(&format!("-n {tag} link set lo up"))?;
    ip(&format!("-n {tag} address add {address}/32 dev eth0"))?;
    ip(&format!("-n {tag} link set eth0 address {near} up"))?;
    ip(&format!("-n {HUB} link set {tag} address {far} up"))?;
    ip(&format!("-n {tag} neighbour add {GATEWAY} lladdr {far} nud permanent dev eth0"))?;
    ip(&format!("-n {tag} route add default via {GATEWAY} dev eth0 onlink src {address}"))?;
    ip(&format!("-n {HUB} neighbour add {address} lladdr {near} nud permanent dev {tag}"))?;
    ip(&format!("-n {HUB} route add {address}/32 dev {tag}"))?;
    ip(&format!("-n {HUB} rule add iif {tag} lookup {TABLE}"))
}
