//! Sends resync chunks to a learner over a separate connection, with a bound on the bytes in
//! flight.

use std::collections::VecDeque;
use std::rc::Rc;

use tandem_net::{self as net, CloseReason, QuicConnection};
use tandem_protocol::message::{LinkPurpose, PeerMessage};
use tandem_protocol::types::{KeySet, LinkId};
use tandem_protocol::wire::compat;
use tandem_replication::effect::WorkerInput;
use tokio::sync::Notify;

use super::super::runtime::queue;
use super::super::thread::WorkerDriver;
use super::accept::ResyncChunkReader;
use super::dial::dial_peer;

/// The limit on queued bytes in a bulk connection, and also on bytes in flight. Further chunks wait
/// in the `ResyncChunkQueue`. A learner's lease grants wait behind the data that it has not read
/// yet, and once the learner is proposed, so do the clients of its primaries.
const BYTES_MAX: usize = 512 << 10;

/// The chunks that wait for a bulk connection. Each resync's flow control bounds their number.
#[derive(Default)]
pub struct ResyncChunkQueue {
    waiting: VecDeque<(KeySet, PeerMessage)>,
    notify: Rc<Notify>,
}

impl ResyncChunkQueue {
    pub fn send(&mut self, set: KeySet, message: PeerMessage) {
        self.waiting.push_back((set, message));
        self.notify.notify_one();
    }

    /// A new attempt of the resync of `set` starts. On a slow link, its chunks would time out
    /// behind those of the last attempt, which the learner ignores.
    pub fn discard(&mut self, set: KeySet) {
        self.waiting.retain(|(queued, _)| *queued != set);
    }
}

/// Sends chunks as fast as the connection accepts them, until the replication link closes.
async fn feed_bulk(driver: WorkerDriver, link: LinkId, connection: QuicConnection) {
    let metrics = driver.with(|_, runtime| runtime.metrics.clone());
    let mut counted = 0;
    loop {
        let next = driver.with(|_, runtime| {
            let bulk = runtime.bulk.get_mut(&link)?;
            Some((bulk.waiting.pop_front(), bulk.notify.clone()))
        });
        match next {
            Some((Some((set, message)), _)) => {
                connection.drained_to(BYTES_MAX).await;
                send_chunk(&connection, set, &message);
                let sent = connection.sent_bytes();
                metrics.on_copied(sent - std::mem::replace(&mut counted, sent));
            }
            Some((None, notify)) => notify.notified().await,
            None => return,
        }
    }
}

fn send_chunk(connection: &QuicConnection, set: KeySet, message: &PeerMessage) {
    if compat::is_for_peer(connection.ack().features, message)
        && let Err(error) = queue(connection, net::StreamLane::Set(set), message)
    {
        tracing::debug!(%set, "cannot send a copy chunk: {error}");
    }
}

/// Runs the bulk connection of `replication_link`. If it breaks, the resyncs that use it are
/// aborted.
pub async fn maintain_bulk_link(
    driver: WorkerDriver,
    replication_link: QuicConnection,
    link: LinkId,
) {
    let Some(peer) = replication_link.hello().to else { return };
    let dialled = dial_peer(&driver, peer, LinkPurpose::Bulk).await;
    let dialled = dialled.inspect_err(|error| tracing::debug!(%peer, "cannot connect: {error:#}"));
    if let Ok(connection) = dialled {
        connection.limit_in_flight(BYTES_MAX);
        let feeder = feed_bulk(driver.clone(), link, connection.clone());
        tokio::select! {
            biased;
            reason = connection.clone().run(ResyncChunkReader::sender()) => {
                tracing::debug!(%peer, "bulk connection closed: {reason}");
            }
            // The replication link is gone.
            () = feeder => connection.close(CloseReason::Done),
        }
    }
    driver.with(|_, runtime| runtime.bulk.remove(&link));
    driver.submit(WorkerInput::BulkDown { link });
}
