//! A reader pinned to one server: it asks this server for keys of all key sets, whichever server is
//! primary.
//!
//! The client library would follow the newest view, so this reader speaks the wire protocol itself.
//! Answers and refusals of the server go into the history like all others.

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
    CloseReason, Connection, Credentials, Endpoint, EndpointOptions, FrameHandler, Lane,
};
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{AckLevel, Answer, ReadLevel, Request};
use tandem_protocol::types::KeySet;
use tandem_protocol::wire::{self, Frame};
use tandem_sim::rng::Rng;
use tokio::sync::oneshot;
use tokio::task::spawn_local;

use super::asked::Asked;
use super::keys::SLOTS;
use super::{Sample, Shared};
use crate::nodes::Node;

/// Deadline of an answer. It is long, because the late answers of a paused server are what the
/// reader looks for.
const PATIENCE: Duration = Duration::from_secs(6);

/// Pause between two reads, and between two attempts to connect.
const THINK: Duration = Duration::from_millis(15);

/// The server that a reader asks, and the reader's credentials.
pub struct Target {
    address: SocketAddr,
    server: Identity,
    credentials: Arc<Credentials>,
}

impl Target {
    /// One target for each worker of `server`.
    ///
    /// # Errors
    /// The certificates cannot be read.
    pub fn all(config: &ClusterConfig, server: &ServerConfig) -> Result<Vec<Target>> {
        let identity = config.client_or_admin(CLIENT).context("every plan lists this client")?;
        let files = config.credential_files(&identity);
        let credentials = Credentials::load(&config.ca_file(), &files.certificate, &files.key)?;
        let (credentials, identity) = (Arc::new(credentials), config.server_identity(server.id));
        let of_worker = |&address| {
            let (server, credentials) = (identity.clone(), credentials.clone());
            Target { address, server, credentials }
        };
        Ok(server.advertise.iter().map(of_worker).collect())
    }
}

/// Reads until the load ends. Only the history records the results: most are refusals, which would
/// distort rates and waits.
///
/// # Errors
/// A socket cannot be opened, or the history cannot be written.
pub fn run(_node: Node, target: &Target, key_sets: u16, shared: &Shared) -> Result<Vec<Sample>> {
    on_this_thread(async {
        let any = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let endpoint = Endpoint::bind(any, target.credentials.clone(), EndpointOptions::default())?;
        let mut rng = Rng::new(shared.seed ^ u64::from(target.address.port()));
        while shared.goes_on() {
            match endpoint.dial(target.address, &target.server, wire::client_hello(None)).await {
                Ok(connection) => read_on(&connection, key_sets, shared, &mut rng).await?,
                // The server is down or unreachable, as the faults of this run intend.
                Err(_) => tokio::time::sleep(THINK).await,
            }
        }
        endpoint.shutdown().await;
        Ok(Vec::new())
    })
}

/// Reads on one connection until it ends, or an answer is missing.
async fn read_on(
    connection: &Connection,
    key_sets: u16,
    shared: &Shared,
    rng: &mut Rng,
) -> Result<()> {
    let waiting: Waiting = Rc::default();
    let reader = Reader { waiting: waiting.clone() };
    let running = connection.clone();
    let task = spawn_local(async move { running.run(reader).await });
    let mut process = shared.new_process();
    for number in 1.. {
        if !shared.goes_on() || task.is_finished() {
            break;
        }
        tokio::time::sleep(THINK).await;
        let set = KeySet(rng.below(u64::from(key_sets)) as u16);
        let slot = rng.below(SLOTS as u64) as usize;
        let Some(key) = shared.keys.peek(set, slot) else { continue };
        let asked = Asked::get(key);
        let request = Request {
            operation: asked.request(),
            origin: None,
            read_level: ReadLevel::Linearizable,
            ack_level: AckLevel::Every,
            expiry_ms: None,
        };
        let begun = shared.recorder.begin(process, &asked.key, &asked.what)?;
        let (reply, answered) = oneshot::channel();
        waiting.replace(Some((number, reply)));
        // If sending fails, the connection ends.
        let _ = connection.send(Lane::Control, |buffer, limits| {
            wire::encode_request(buffer, limits, number, &request)
        });
        let outcome = match tokio::time::timeout(PATIENCE, answered).await {
            Ok(Ok(answer)) => asked.answered(answer),
            Ok(Err(_)) | Err(_) => Outcome::Unknown,
        };
        shared.recorder.end(begun, &outcome)?;
        if outcome == Outcome::Unknown {
            process = shared.new_process();
        }
    }
    connection.close(CloseReason::Done);
    // The reader opens a new connection, however this one ended.
    let _ = task.await;
    Ok(())
}

/// The current request, and the channel for its answer.
type Waiting = Rc<RefCell<Option<(u64, oneshot::Sender<Answer>)>>>;

/// Delivers answers to the waiting read; dropped at the end of the connection.
struct Reader {
    waiting: Waiting,
}

impl FrameHandler for Reader {
    fn on_frame(&mut self, _: Lane, frame: Frame<'_>) -> Result<(), CloseReason> {
        let answer = wire::decode_answer(frame).map_err(CloseReason::Wire)?;
        // The outcome of a read whose answer comes too late is already unknown.
        if let Some((_, reply)) =
            self.waiting.borrow_mut().take_if(|(number, _)| *number == frame.request)
        {
            let _ = reply.send(answer);
        }
        Ok(())
    }

    fn on_datagram(&mut self, _: Frame<'_>) -> Result<(), CloseReason> {
        Err(CloseReason::Misbehaved("a client is sent no datagrams"))
    }

    fn on_batch_end(&mut self) {}
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.waiting.replace(None);
    }
}
