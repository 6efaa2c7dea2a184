//! The product's whole shell in virtual time: real quinn and rustls over a network in memory.
//!
//! The simulator runs the state machines alone. These tests run what is around them: driver,
//! connections, streams, handshakes, idle timeouts, dropped futures, wake-ups. A lost wake-up shows
//! as a call without an outcome at its deadline. Virtual time costs nothing, so a world covers
//! minutes of faults in a second. `TANDEM_VIRTUAL_SEED` runs one seed of the random worlds again;
//! `TANDEM_VIRTUAL_SEEDS` sets the number of seeds.

mod batching;
mod crowd;
mod faults;
mod hostile;
mod load;
mod network;
mod panics;
mod process;
mod random;
mod traces;
mod wait;
mod world;

use std::rc::Rc;

use tandem::client::Client;
use tandem_local::status;
use tandem_protocol::status::Status;
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;

/// Time until every key set has all its copies, after a start or a failure.
const WHOLE: Span = Span::from_millis(60_000);

/// Waits until every key set is served with all its copies.
async fn until_whole(client: &Client) -> Status {
    wait::until("all copies of all key sets", WHOLE, async || {
        let status = status::ask(client).await.map_err(|error| format!("{error:#}"))?;
        if status::is_whole(&status) { Ok(status) } else { Err(format!("{:?}", status.sets)) }
    })
    .await
}

/// The server that is primary for most key sets.
fn busiest(status: &Status) -> ServerId {
    status.servers.iter().max_by_key(|it| it.primary_of).expect("a server").id
}

/// Waits until server `id` has ended by itself, and returns its result.
async fn until_ended(world: &Rc<world::World>, id: ServerId) -> anyhow::Result<()> {
    wait::until("the end of a server", WHOLE, async || {
        if world.server_runs(id) { Err(format!("{id} runs")) } else { Ok(()) }
    })
    .await;
    world.server_outcome(id).unwrap_or(Ok(()))
}
