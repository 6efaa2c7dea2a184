//! Gracefully restarts one process under load, and measures the effect on clients.

use anyhow::{Context, Result};
use tandem_os::clock;
use tandem_protocol::time::Span;

use crate::testbed::HEALTH_TIMEOUT;
use crate::{Load, Role, SlowestRequest, Testbed};

/// Acknowledged writes of the load before the restart.
const PROGRESS: u64 = 50;

/// The results of one restart.
#[derive(Clone, Debug)]
pub struct RestartResult {
    /// How long the process took to stop.
    pub stopped: Span,
    /// Time from SIGTERM until every key set is fully replicated.
    pub recovery_time: Span,
    /// The slowest request during the restart.
    pub slowest: SlowestRequest,
}

/// Gracefully stops the process of `role`, starts it again, and waits for full redundancy. The
/// cluster's metaserver must not spawn servers.
///
/// # Errors
/// A guarantee was violated, or the cluster does not regain full redundancy.
pub fn restart(testbed: &mut Testbed, load: &Load, role: Role) -> Result<RestartResult> {
    testbed.until_progress(load, PROGRESS)?;
    let before = testbed.until_healthy()?;
    let _ = load.take_slowest();
    let begun = clock::now();
    let stopped = testbed.stop(role)?;
    testbed.cluster.start_role(role)?;
    if let Role::Server(id) = role {
        let old = before.servers.iter().find(|it| it.id == id);
        testbed.until_rejoined(old.context("a cluster has its servers")?, HEALTH_TIMEOUT)?;
    }
    testbed.until_healthy()?;
    let recovery_time = clock::now().since(begun);
    let slowest = load.take_slowest();
    load.check()?;
    Ok(RestartResult { stopped, recovery_time, slowest })
}
