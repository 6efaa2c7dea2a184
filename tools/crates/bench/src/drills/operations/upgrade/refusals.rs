//! Checks that a new process refuses to join a running cluster of an earlier format, names the
//! missing step, and leaves its data to the older version.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{Role, Testbed, wait};
use tandem_protocol::types::ServerId;

const SERVER: ServerId = ServerId(1);

/// Leaves the cluster healthy, with the older binary.
pub fn check(testbed: &mut Testbed, old: &Path, new: &Path) -> Result<()> {
    for (role, name) in [(Role::Server(SERVER), "server-1"), (Role::Meta, "meta")] {
        testbed.stop(role)?;
        testbed.cluster.set_binary(new);
        testbed.cluster.start_role(role)?;
        wait::until("the exit of the new process", HEALTH_TIMEOUT, || {
            testbed.cluster.has_exited(role).then_some(()).ok_or_else(|| "it runs".to_owned())
        })?;
        let status = testbed.cluster.exit_status(role).context("it has exited")?;
        let path = testbed.cluster.directory().join(format!("logs/{name}.log"));
        let log = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        let refusal = log.lines().rfind(|line| line.contains("tandem admin finalize-format"));
        ensure!(!status.success() && refusal.is_some(), "{name} ended with {status}:\n{log}");
        println!("  too early  {name}: {}", refusal.unwrap_or_default());
        testbed.cluster.set_binary(old);
        testbed.cluster.start_role(role)?;
        testbed.until_healthy()?;
    }
    Ok(())
}
