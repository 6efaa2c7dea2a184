//! The product's I/O layer in virtual time: real quinn and rustls on an in-memory network.
//!
//! The simulator runs only the state machines. These tests cover the code around them: the driver,
//! connections, streams, handshakes, idle timeouts, cancellation and wake-ups. A lost wake-up shows
//! as a call without an outcome at its deadline. A world covers minutes of faults in a second.
//! `TANDEM_VIRTUAL_SEED` repeats one seed of the random worlds, and `TANDEM_VIRTUAL_SEEDS` sets the
//! number of seeds.

mod batching;
mod faults;
mod hostile;
mod import;
mod load;
mod network;
mod panics;
mod process;
mod random;
mod reconnect_storm;
mod traces;
mod transactions;
mod upload;
mod wait;
mod world;

use std::rc::Rc;

use tandem::client::Client;
use tandem_local::status;
use tandem_protocol::status::Status;
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;

/// The timeout for a cluster to become healthy after a start or a failure.
const RECOVERY_TIMEOUT: Span = Span::from_millis(60_000);

/// Waits until every key set is available with all its replicas.
async fn until_healthy(client: &Client) -> Status {
    wait::until("all replicas of all key sets", RECOVERY_TIMEOUT, async || healthy(client).await)
        .await
}

/// The status, if the cluster is healthy. The error type is that of `wait::until`.
async fn healthy(client: &Client) -> Result<Status, String> {
    let status = status::fetch(client).await.map_err(|error| format!("{error:#}"))?;
    if status::is_healthy(&status) { Ok(status) } else { Err(format!("{:?}", status.sets)) }
}

/// The server that is primary for most key sets.
fn busiest(status: &Status) -> ServerId {
    status.servers.iter().max_by_key(|it| it.primary_of).expect("a server").id
}

/// Waits until server `id` has exited, and returns its result.
async fn until_ended(world: &Rc<world::World>, id: ServerId) -> anyhow::Result<()> {
    wait::until("the server's exit", RECOVERY_TIMEOUT, async || {
        if world.server_runs(id) { Err(format!("{id} runs")) } else { Ok(()) }
    })
    .await;
    world.server_outcome(id).unwrap_or(Ok(()))
}
