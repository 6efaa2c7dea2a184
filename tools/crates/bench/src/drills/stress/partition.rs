//! The drill's own network namespace, in which it can partition the clients or add hosts.

use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result};
use tandem_local::netns::{self, REMEDY, ip};

/// The environment variable that names the original namespace.
const ORIGINAL_NAMESPACE: &str = "TANDEM_DRILL_LEFT";

/// Proof that this process runs in its own network namespace.
pub struct IsolatedNetwork(());

impl IsolatedNetwork {
    /// Re-executes this process in a new namespace, and returns there.
    ///
    /// # Errors
    /// This machine does not allow namespaces.
    pub fn enter() -> Result<IsolatedNetwork> {
        let here = std::fs::read_link("/proc/self/ns/net")?;
        if std::env::var_os(ORIGINAL_NAMESPACE).is_none_or(|left| left == here) {
            let mut command = Command::new("unshare");
            command.arg("-Urnm").arg(std::env::current_exe()?).args(std::env::args_os().skip(1));
            return Err(command.env(ORIGINAL_NAMESPACE, here).exec()).context(REMEDY);
        }
        // Rules apply to loopback traffic only if they precede the rule for local addresses.
        ["link set lo up", "rule add pref 30 lookup local", "rule del pref 0"]
            .into_iter()
            .try_for_each(ip)?;
        Ok(IsolatedNetwork(()))
    }

    /// Connects a new namespace for each of `addresses` to this one, through a bridge. A namespace
    /// is named after its address, and `own` must be in the same /24 subnet.
    ///
    /// # Errors
    /// The kernel refuses a device.
    pub fn add_hosts(&self, own: &str, addresses: &[&str]) -> Result<()> {
        netns::prepare()?;
        ip("link add switch up type bridge")?;
        ip(&format!("address add {own}/24 dev switch"))?;
        for (index, host) in addresses.iter().enumerate() {
            ip(&format!("netns add {host}"))?;
            ip(&format!("link add port{index} type veth peer name eth0 netns {host}"))?;
            ip(&format!("link set port{index} master switch up"))?;
            ip(&format!("-n {host} address add {host}/24 dev eth0"))?;
            ip(&format!("-n {host} link set eth0 up"))?;
            ip(&format!("-n {host} link set lo up"))?;
        }
        Ok(())
    }

    /// Drops all UDP packets except those between `ports`, while `wait` runs.
    ///
    /// # Errors
    /// The kernel refuses a rule.
    pub fn cut(&self, ports: &[u16], wait: impl FnOnce()) -> Result<()> {
        for (from, to) in ports.iter().flat_map(|from| ports.iter().map(move |to| (from, to))) {
            ip(&format!("rule add pref 10 ipproto udp sport {from} dport {to} lookup local"))?;
        }
        ip("rule add pref 20 ipproto udp unreachable")?;
        wait();
        ip("rule del pref 20")
    }
}
