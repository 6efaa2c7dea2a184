//! Restarts one process in order under load, and measures what clients notice.

use anyhow::{Context, Result};
use tandem_os::clock;
use tandem_protocol::time::Span;

use crate::stage::WHOLE;
use crate::{Load, Role, Slowest, Stage};

/// Acknowledged writes of the load before the restart.
const PROGRESS: u64 = 50;

/// The results of one restart.
#[derive(Clone, Debug)]
pub struct Restart {
    /// How long the process took to stop.
    pub stopped: Span,
    /// Time from the request to stop until every key set has all its copies.
    pub whole: Span,
    /// The request that waited longest meanwhile.
    pub slowest: Slowest,
}

/// Stops the process of `role` in order, starts it again, and waits until every key set has all its
/// copies. The metaserver of this cluster must not start servers itself.
///
/// # Errors
/// A promise was broken, or the cluster does not get all its copies back.
pub fn restart(stage: &mut Stage, load: &Load, role: Role) -> Result<Restart> {
    stage.until_progress(load, PROGRESS)?;
    let before = stage.until_whole()?;
    let _ = load.take_slowest();
    let begun = clock::now();
    let stopped = stage.stop(role)?;
    match role {
        Role::Server(id) => {
            stage.cluster.start_server(id)?;
            let old = before.servers.iter().find(|it| it.id == id);
            stage.until_back(old.context("a cluster has its servers")?, WHOLE)?;
        }
        Role::Standby(number) => stage.cluster.start_metaserver(number, None)?,
        Role::Meta | Role::Client => stage.cluster.start_meta()?,
    }
    stage.until_whole()?;
    let whole = clock::now().since(begun);
    let slowest = load.take_slowest();
    load.check()?;
    Ok(Restart { stopped, whole, slowest })
}
