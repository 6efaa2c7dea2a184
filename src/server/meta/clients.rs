//! The clients' thread: answers at once what needs no decision, such as views, and hands all else
//! to the control thread.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc as std_mpsc;

use anyhow::Result;
use tandem_disk::durable::files::{self, Usage};
use tandem_net::{
    self as net, Acceptor, CloseReason, Connection, Endpoint, EndpointOptions, FrameHandler, Lane,
    LiveCredentials,
};
use tandem_protocol::identity::{Identity, PartyRole};
use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, Hello, HelloAck, Overview, OwnSpace, Purpose,
};
use tandem_protocol::space::{Level, Resource, Space, Thresholds};
use tandem_protocol::view::View;
use tandem_protocol::wire::{self, Frame, HelloRefusal, Local};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;

use super::SharedView;
use crate::meta::monitoring::backups::LastBackup;
use crate::meta::monitoring::certificates::CertificateExpiries;
use crate::meta::monitoring::standbys::Standbys;
use crate::meta::servers::exits::ExitReports;
use crate::process::notify::Watchdog;

/// Requests that may wait for the control thread. Further ones are refused.
pub const REQUESTS_WAITING_MAX: usize = 64;

/// Handshakes of clients that may be under way at a time.
const HANDSHAKES_MAX: usize = 64;

/// Takes the answer to a request.
pub type ReplySender = oneshot::Sender<ClusterAnswer>;

/// A request that the machine answers.
pub struct PendingRequest {
    pub request: ClusterRequest,
    pub admin: bool,
    pub reply: ReplySender,
}

/// What the clients' thread needs.
pub struct ClientListener {
    pub address: SocketAddr,
    pub credentials: LiveCredentials,
    pub facts: ProcessFacts,
    pub backups: LastBackup,
    pub reset_seed: [u8; 32],
    pub view: SharedView,
    pub requests: mpsc::Sender<PendingRequest>,
    pub watchdog: Watchdog,
}

/// What the process knows and the state machine does not. Clones share their content.
#[derive(Clone)]
pub struct ProcessFacts {
    pub own_space: SpaceMonitor,
    pub certificates: CertificateExpiries,
    pub endings: ExitReports,
    pub standbys: Standbys,
}

impl ProcessFacts {
    /// Completes the state machine's overview.
    fn add_to(&self, overview: &mut Overview) {
        overview.own = Some(self.own_space.measure());
        overview.certificates = Some(self.certificates.report());
        overview.endings = self.endings.report();
        overview.metaservers = self.standbys.report();
    }
}

/// Measures how full the disk of the metaserver's state is.
#[derive(Clone)]
pub struct SpaceMonitor {
    pub directory: PathBuf,
    pub thresholds: Thresholds,
    /// Whether decisions wait for space, on the disk or in etcd.
    pub waits: Arc<AtomicBool>,
    pub is_in_etcd: bool,
    /// Knows of a full etcd before a write fails.
    pub standbys: Standbys,
}

impl SpaceMonitor {
    pub fn is_full(&self) -> bool {
        self.waits.load(Ordering::Relaxed) || self.standbys.is_etcd_full()
    }

    fn measure(&self) -> OwnSpace {
        let usage = files::usage(&self.directory).unwrap_or_else(|error| {
            tracing::warn!(
                "cannot measure the disk usage of {}: {error}",
                self.directory.display()
            );
            Usage { used: 0, capacity: u64::MAX }
        });
        let waits = self.is_full();
        let level = self.thresholds.level(usage.used, usage.capacity, Level::Ok);
        let Usage { used, capacity } = usage;
        let level = if waits && !self.is_in_etcd { Level::Hard } else { level };
        let directory = self.directory.display().to_string();
        OwnSpace { space: Space { level, of: Resource::Disk, used, capacity }, directory, waits }
    }
}

impl ClientListener {
    /// Starts the thread; returns once it listens.
    pub fn start(self) -> Result<()> {
        let (listening, started) = std_mpsc::channel();
        std::thread::Builder::new().name("clients".to_owned()).spawn(move || {
            let errors = listening.clone();
            if let Err(error) = net::run_on_thread(self.serve(listening)) {
                // The starting thread waits for exactly this.
                let _ = errors.send(Err(error.into()));
            }
        })?;
        started.recv()?
    }

    /// Serves within the current `LocalSet`, and reports on `listening` whether it can.
    pub async fn serve(self, listening: std_mpsc::Sender<Result<()>>) {
        let options = EndpointOptions {
            handshakes_max: HANDSHAKES_MAX,
            reset_seed: Some(self.reset_seed),
            ..EndpointOptions::default()
        };
        let endpoint = Endpoint::bind(self.address, self.credentials.clone(), options);
        match endpoint {
            Ok(endpoint) => {
                // The starting thread waits for exactly this.
                let _ = listening.send(Ok(()));
                spawn_local(self.watchdog.clone().follow(1));
                endpoint.serve(Rc::new(self)).await;
            }
            Err(error) => drop(listening.send(Err(error.into()))),
        }
    }
}

impl Acceptor for ClientListener {
    fn judge(&self, _: &Identity, hello: &Hello) -> Result<HelloAck, HelloRefusal> {
        if hello.purpose != Purpose::Client {
            return Err(HelloRefusal::WrongPurpose { purpose: hello.purpose });
        }
        Local { cluster: self.view.load().cluster, member: None }.admit(hello)
    }

    fn on_connection(&self, connection: Connection) {
        let reader = ClientReader {
            admin: connection.party().role == PartyRole::Admin,
            connection: connection.clone(),
            view: self.view.clone(),
            requests: self.requests.clone(),
            facts: self.facts.clone(),
            backups: self.backups.clone(),
        };
        spawn_local(connection.run(reader));
    }
}

struct ClientReader {
    connection: Connection,
    admin: bool,
    view: SharedView,
    requests: mpsc::Sender<PendingRequest>,
    facts: ProcessFacts,
    backups: LastBackup,
}

fn answer(connection: &Connection, id: u64, answer: ClusterAnswer) {
    let answer = wire::answer_for(connection.hello().features, answer);
    let sent = connection.send(Lane::Control, |buffer, limits| {
        wire::encode_cluster_answer(buffer, limits, id, &answer)
    });
    if let Err(error) = sent {
        tracing::debug!("cannot send a response: {error}");
    }
}

impl FrameHandler for ClientReader {
    fn on_frame(&mut self, _: Lane, frame: Frame<'_>) -> Result<(), CloseReason> {
        let id = frame.request;
        let request = wire::decode_cluster_request(frame).map_err(CloseReason::Wire)?;
        if request == ClusterRequest::View {
            let view = View::clone(&self.view.load());
            answer(&self.connection, id, ClusterAnswer::View(view));
            return Ok(());
        }
        if request == ClusterRequest::OwnSpace {
            let measured = self.facts.own_space.measure();
            answer(&self.connection, id, ClusterAnswer::OwnSpace(measured));
            return Ok(());
        }
        if request == ClusterRequest::Credentials {
            let report = self.facts.certificates.report();
            answer(&self.connection, id, ClusterAnswer::Credentials(report));
            return Ok(());
        }
        if let ClusterRequest::BackedUp { at } = request
            && self.admin
        {
            // The state machine answers, once the time is durable.
            self.backups.record(at);
        }
        if request == ClusterRequest::Endings {
            answer(&self.connection, id, ClusterAnswer::Endings(self.facts.endings.report()));
            return Ok(());
        }
        let (reply, answered) = oneshot::channel();
        let pending = PendingRequest { request, admin: self.admin, reply };
        // A queue that is closed drops the reply, as a metaserver does that stops.
        if let Err(TrySendError::Full(_)) = self.requests.try_send(pending) {
            answer(&self.connection, id, ClusterAnswer::Refused(ClusterRefusal::Busy));
            return Ok(());
        }
        let (connection, facts) = (self.connection.clone(), self.facts.clone());
        spawn_local(async move {
            // No answer means that the metaserver stops; the client sees its link end.
            if let Ok(mut response) = answered.await {
                if let ClusterAnswer::Overview(overview) = &mut response {
                    facts.add_to(overview);
                }
                answer(&connection, id, response);
            }
        });
        Ok(())
    }

    fn on_datagram(&mut self, _: Frame<'_>) -> Result<(), CloseReason> {
        Err(CloseReason::Misbehaved("unexpected datagram from a client"))
    }

    fn on_batch_end(&mut self) {}
}
