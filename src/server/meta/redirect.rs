//! The client port of a standby, which redirects clients until it takes over (rule 82).
//!
//! The port stays open through the takeover, and its thread becomes the client thread.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::mpsc as std_mpsc;

use anyhow::{Result, anyhow};
use tandem_config::ClusterConfig;
use tandem_net::{
    self as net, ConnectionHandler, LiveCredentials, PendingRedirect, QuicConnection, QuicEndpoint,
};
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{FEATURE_DISCOVERY, Hello, HelloAck, LinkPurpose};
use tandem_protocol::overload::OVERLOAD;
use tandem_protocol::wire::HelloRefusal;
use tokio::sync::{Notify, oneshot};
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::clients::{self, ClientListener};
use super::monitoring::standbys::StandbyTracker;
use crate::process::StateDir;

/// The handle of the thread. Dropping it closes the port.
pub struct StandbyClientPort(oneshot::Sender<ClientListener>);

impl StandbyClientPort {
    /// `None` if there is no other metaserver to name, or if the port cannot be opened. A standby
    /// is useful without its port, and tries again when it takes over.
    pub fn open(
        config: &ClusterConfig,
        state: &StateDir,
        credentials: &LiveCredentials,
        standbys: &StandbyTracker,
    ) -> Option<StandbyClientPort> {
        if config.standbys().is_empty() {
            return None;
        }
        let (address, credentials, standbys) =
            (config.meta().client_listen, credentials.clone(), standbys.clone());
        let start = || -> Result<StandbyClientPort> {
            let options = clients::endpoint_options(state.reset_seed()?);
            let (takeover, listener) = oneshot::channel();
            let (listening, started) = std_mpsc::channel();
            let work = async move || {
                // The starting thread is waiting for these results.
                match QuicEndpoint::bind(address, credentials, options) {
                    Ok(endpoint) => {
                        let _ = listening.send(Ok(()));
                        serve(&endpoint, standbys, listener).await;
                    }
                    Err(error) => drop(listening.send(Err(error))),
                }
            };
            let thread = std::thread::Builder::new().name("clients".to_owned());
            thread.spawn(move || net::run_on_thread(async move { work().await }))?;
            started.recv()??;
            Ok(StandbyClientPort(takeover))
        };
        start().inspect_err(|error| tracing::warn!("cannot redirect clients: {error:#}")).ok()
    }

    /// Lets `listener` serve the port from now on.
    pub fn take_over(self, listener: ClientListener) -> Result<()> {
        self.0.send(listener).map_err(|_| anyhow!("the client thread has exited"))
    }
}

async fn serve(
    endpoint: &QuicEndpoint,
    standbys: StandbyTracker,
    listener: oneshot::Receiver<ClientListener>,
) {
    let acceptor =
        Rc::new(StandbyAcceptor { standbys, active: OnceCell::new(), on_takeover: Notify::new() });
    let take_over = async {
        let Ok(listener) = listener.await else { return };
        spawn_local(listener.watchdog.clone().follow(1));
        acceptor.active.get_or_init(|| listener);
        acceptor.on_takeover.notify_waiters();
        std::future::pending().await
    };
    tokio::select! {
        biased;
        () = take_over => {}
        () = endpoint.serve(acceptor.clone()) => {}
    }
}

struct StandbyAcceptor {
    standbys: StandbyTracker,
    active: OnceCell<ClientListener>,
    on_takeover: Notify,
}

impl ConnectionHandler for StandbyAcceptor {
    fn is_standing_by(&self) -> bool {
        self.active.get().is_none()
    }

    fn redirect(&self, hello: &Hello) -> PendingRedirect<'_> {
        let (purpose, follows_redirects) = (hello.purpose, hello.features & FEATURE_DISCOVERY != 0);
        Box::pin(async move {
            if !self.is_standing_by() {
                None
            } else if purpose != LinkPurpose::Client {
                Some(HelloRefusal::WrongPurpose { purpose })
            } else if follows_redirects {
                Some(HelloRefusal::standby(self.standbys.client_addresses()))
            } else {
                // An older client dials again only when its dials of all metaservers have failed.
                // If refused at once, it would miss a takeover while it waits for a dead one.
                let wait = OVERLOAD.dial.quick_timeout.into();
                let _ = timeout(wait, self.on_takeover.notified()).await;
                self.is_standing_by().then_some(HelloRefusal::NotReady)
            }
        })
    }

    fn authorize(&self, party: &Identity, hello: &Hello) -> Result<HelloAck, HelloRefusal> {
        self.active.get().ok_or(HelloRefusal::NotReady)?.authorize(party, hello)
    }

    fn on_connection(&self, connection: QuicConnection) {
        if let Some(listener) = self.active.get() {
            listener.on_connection(connection);
        }
    }
}
