//! Sends copy chunks to a learner over a separate connection, and limits how much is in flight.

use std::collections::VecDeque;
use std::rc::Rc;

use tandem_net::{self as net, CloseReason, Connection};
use tandem_protocol::message::{PeerMessage, Purpose};
use tandem_protocol::types::{KeySet, LinkId};
use tandem_replication::effect::WorkerInput;
use tokio::sync::Notify;

use super::super::shell::queue;
use super::super::worker::Driver;
use super::accept::BulkReader;
use super::dial::dial_peer;

/// Bytes that may be queued in a bulk connection, and as many again in flight. Further chunks wait
/// in `Bulk`. A learner's promises wait behind the data that it has not read yet, and once the
/// learner is proposed, so do the clients of its primaries.
const BYTES_MAX: usize = 512 << 10;

/// The queue of chunks for a bulk connection. It is bounded by what each copy may have in flight.
#[derive(Default)]
pub struct Bulk {
    waiting: VecDeque<(KeySet, PeerMessage)>,
    came: Rc<Notify>,
}

impl Bulk {
    pub fn send(&mut self, set: KeySet, message: PeerMessage) {
        self.waiting.push_back((set, message));
        self.came.notify_one();
    }
}

/// Passes chunks on as fast as the connection takes them, until the replication link is gone.
async fn feed_bulk(driver: Driver, link: LinkId, connection: Connection) {
    let figures = driver.with(|_, shell| shell.figures.clone());
    let mut counted = 0;
    loop {
        let next = driver.with(|_, shell| {
            let bulk = shell.bulk.get_mut(&link)?;
            Some((bulk.waiting.pop_front(), bulk.came.clone()))
        });
        match next {
            Some((Some((set, message)), _)) => {
                connection.drained_to(BYTES_MAX).await;
                send_chunk(&connection, set, &message);
                let sent = connection.sent_bytes();
                figures.on_copied(sent - std::mem::replace(&mut counted, sent));
            }
            Some((None, came)) => came.notified().await,
            None => return,
        }
    }
}

fn send_chunk(connection: &Connection, set: KeySet, message: &PeerMessage) {
    if let Err(error) = queue(connection, net::Lane::Set(set), message) {
        tracing::debug!(%set, "cannot send a copy chunk: {error}");
    }
}

/// Keeps a bulk connection beside the replication link `beside`. When it breaks, its copies end.
pub async fn keep_bulk_link(driver: Driver, beside: Connection, link: LinkId) {
    let Some(peer) = beside.hello().to else { return };
    let connection = dial_peer(&driver, peer, Purpose::Bulk).await;
    if let Some(connection) = connection {
        connection.limit_in_flight(BYTES_MAX);
        let feeder = feed_bulk(driver.clone(), link, connection.clone());
        tokio::select! {
            biased;
            reason = connection.clone().run(BulkReader::sender()) => {
                tracing::debug!(%peer, "bulk connection closed: {reason}");
            }
            // The replication link is gone.
            () = feeder => connection.close(CloseReason::Done),
        }
    }
    driver.with(|_, shell| shell.bulk.remove(&link));
    driver.submit(WorkerInput::BulkDown { link });
}
