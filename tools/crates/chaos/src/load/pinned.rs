//! A reader pinned to one server: it reads keys of all key sets there, even if another server is
//! primary.
//!
//! The client library would follow the newest view, so this reader speaks the wire protocol
//! directly. The server's responses and refusals are recorded in the history like all others.

use std::cell::RefCell;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use tandem_config::{ClusterConfig, ServerConfig};
use tandem_history::Outcome;
use tandem_local::{CLIENT, on_this_thread};
use tandem_net::{
    CloseReason, EndpointOptions, FrameHandler, QuicConnection, QuicEndpoint, StreamLane,
    TlsCredentials,
};
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{Reply, Request};
use tandem_protocol::types::KeySet;
use tandem_protocol::wire::compat::{downgrade_reply, upgrade_operation};
use tandem_protocol::wire::{self, Frame};
use tandem_sim::rng::Rng;
use tokio::sync::oneshot;
use tokio::task::spawn_local;

use super::keys::SLOTS;
use super::{LoadState, OpSample};
use crate::load::request::KeyRequest;

/// The read timeout. It is long, because late responses from a paused server are the interesting
/// case.
const TIMEOUT: Duration = Duration::from_secs(6);

/// The delay between two reads, and between two connection attempts.
const THINK_TIME: Duration = Duration::from_millis(15);

/// The server that a reader queries, and the reader's credentials.
pub struct PinnedTarget {
    address: SocketAddr,
    server: Identity,
    credentials: Arc<TlsCredentials>,
}

impl PinnedTarget {
    /// One target for each worker of `server`.
    ///
    /// # Errors
    /// The certificates cannot be read.
    pub fn all(config: &ClusterConfig, server: &ServerConfig) -> Result<Vec<PinnedTarget>> {
        let identity = config.client_or_admin(CLIENT).context("every plan lists this client")?;
        let files = config.credential_files(&identity);
        let credentials = TlsCredentials::load(&config.ca_file(), &files.certificate, &files.key)?;
        let (credentials, identity) = (Arc::new(credentials), config.server_identity(server.id));
        let of_worker = |&address| {
            let (server, credentials) = (identity.clone(), credentials.clone());
            PinnedTarget { address, server, credentials }
        };
        Ok(server.advertise.iter().map(of_worker).collect())
    }
}

/// Reads until the load stops. Results go to the history only: most are refusals, which would
/// distort throughput and latency.
///
/// # Errors
/// A socket cannot be opened, or the history cannot be written.
pub fn run(target: &PinnedTarget, key_sets: u16, shared: &LoadState) -> Result<Vec<OpSample>> {
    on_this_thread(async {
        let any = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let endpoint =
            QuicEndpoint::bind(any, target.credentials.clone(), EndpointOptions::default())?;
        let mut rng = Rng::new(shared.seed ^ u64::from(target.address.port()));
        while shared.is_running() {
            match endpoint.dial(target.address, &target.server, wire::client_hello(None)).await {
                Ok(connection) => read_on(&connection, key_sets, shared, &mut rng).await?,
                // The server is down or unreachable, as the faults of this run intend.
                Err(_) => tokio::time::sleep(THINK_TIME).await,
            }
        }
        endpoint.shutdown().await;
        Ok(Vec::new())
    })
}

/// Reads on one connection until it closes or the load stops.
async fn read_on(
    connection: &QuicConnection,
    key_sets: u16,
    shared: &LoadState,
    rng: &mut Rng,
) -> Result<()> {
    let waiting: PendingStoreRead = Rc::default();
    let reader = ResponseHandler { waiting: waiting.clone() };
    let running = connection.clone();
    let task = spawn_local(async move { running.run(reader).await });
    let mut process = shared.new_process();
    for number in 1.. {
        if !shared.is_running() || task.is_finished() {
            break;
        }
        tokio::time::sleep(THINK_TIME * shared.think_factor).await;
        let set = KeySet(rng.below(u64::from(key_sets)) as u16);
        let slot = rng.below(SLOTS as u64) as usize;
        let Some(key) = shared.keys.peek(set, slot) else { continue };
        let key_request = KeyRequest::get(key);
        let request = Request::new(upgrade_operation(key_request.to_operation()));
        let begun = shared.recorder.begin(process, &key_request.key, &key_request.request)?;
        let (reply, answered) = oneshot::channel();
        waiting.replace(Some((number, reply)));
        // A failed send closes the connection.
        let _ = connection.send(StreamLane::Control, |buffer, limits| {
            wire::encode_command(buffer, limits, number, &request)
        });
        let outcome = match tokio::time::timeout(TIMEOUT, answered).await {
            Ok(Ok(answer)) => key_request.answered(downgrade_reply(answer)),
            Ok(Err(_)) | Err(_) => Outcome::Unknown,
        };
        shared.recorder.end(begun, &outcome)?;
        if outcome == Outcome::Unknown {
            process = shared.new_process();
        }
    }
    connection.close(CloseReason::Done);
    // The reader reconnects regardless of why this connection closed.
    let _ = task.await;
    Ok(())
}

/// The current request, and the channel for its reply.
type PendingStoreRead = Rc<RefCell<Option<(u64, oneshot::Sender<Reply>)>>>;

/// Delivers replies to the waiting read; dropped at the end of the connection.
struct ResponseHandler {
    waiting: PendingStoreRead,
}

impl FrameHandler for ResponseHandler {
    fn on_frame(&mut self, _: StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        let answer = wire::decode_reply(frame).map_err(CloseReason::Wire)?;
        // The outcome of a read whose reply arrives too late is already unknown.
        if let Some((_, reply)) =
            self.waiting.borrow_mut().take_if(|(number, _)| *number == frame.request)
        {
            let _ = reply.send(answer);
        }
        Ok(())
    }

    fn on_datagram(&mut self, _: Frame<'_>) -> Result<(), CloseReason> {
        Err(CloseReason::ProtocolViolation("a client is sent no datagrams"))
    }

    fn on_batch_end(&mut self) {}
}

impl Drop for ResponseHandler {
    fn drop(&mut self) {
        self.waiting.replace(None);
    }
}
