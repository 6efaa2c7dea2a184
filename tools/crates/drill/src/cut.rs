//! A cut between all clients and the cluster, in a network namespace of the drill's own.

use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Names the namespace that the drill has left.
const LEFT: &str = "TANDEM_DRILL_LEFT";

const REMEDY: &str = "a cut needs `ip` (apt install iproute2), `unshare`, and user namespaces";

/// Proof that this process has a network of its own.
pub struct Network(());

impl Network {
    /// Starts this program again in a new namespace, and returns there.
    ///
    /// # Errors
    /// This machine gives no namespace.
    pub fn enter() -> Result<Network> {
        let here = std::fs::read_link("/proc/self/ns/net")?;
        if std::env::var_os(LEFT).is_none_or(|left| left == here) {
            let mut command = Command::new("unshare");
            command.arg("-Urn").arg(std::env::current_exe()?).args(std::env::args_os().skip(1));
            return Err(command.env(LEFT, here).exec()).context(REMEDY);
        }
        // Rules for the loopback count only if they stand before the one for local addresses.
        ["link set lo up", "rule add pref 30 lookup local", "rule del pref 0"]
            .into_iter()
            .try_for_each(ip)?;
        Ok(Network(()))
    }

    /// Drops all packets but those between `ports`, while `wait` runs.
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

fn ip(words: &str) -> Result<()> {
    let status = Command::new("ip").args(words.split(' ')).status().context(REMEDY)?;
    ensure!(status.success(), "`ip {words}` failed: {REMEDY}");
    Ok(())
}
