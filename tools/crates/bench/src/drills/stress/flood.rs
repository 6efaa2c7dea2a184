//! Floods the metaserver's client port with view requests and handshakes.
//!
//! Half of the clients keep a connection and request the view in a loop. The other half connect,
//! send `Hello` and disconnect. A small load runs meanwhile, and no server may be suspected.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use indicatif::ProgressBar;
use tandem_config::ClusterConfig;
use tandem_local::stats::ms;
use tandem_local::{CLIENT, ClusterSpec, bar, on_this_thread};
use tandem_net::{
    CloseReason, EndpointOptions, FrameHandler, QuicConnection, QuicEndpoint, StreamLane,
};
use tandem_protocol::message::ClusterRequest;
use tandem_protocol::wire::{self, Frame};
use tokio::task::spawn_local;

use crate::harness::fixture::{Fixture, epochs_changed};
use crate::harness::{BenchContext, Report};
use crate::systems::certificates::endpoint;

/// View requests that each polling client keeps in flight.
const REQUESTS_IN_FLIGHT: u64 = 4;

/// UDP ports that the clients share.
const PORTS: usize = 8;

/// Interval between two checks of the time.
const TICK: Duration = Duration::from_millis(200);

/// Flood the metaserver with view requests and handshakes: no server is suspected.
#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u16).range(2..))]
    clients: u16,
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u16).range(1..))]
    seconds: u16,
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(60) + self.length()
    }

    fn length(&self) -> Duration {
        Duration::from_secs(self.seconds.into())
    }
}

/// # Errors
/// The cluster does not start, or a guarantee was violated.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let plan = ClusterSpec { key_sets: options.key_sets, ..ClusterSpec::in_memory() };
    let Fixture { testbed, load, .. } = Fixture::start(bench, &plan, 2)?;
    let before = testbed.until_healthy()?;
    let _ = load.take_slowest();
    let bar = bar("flood", options.length().as_millis() as u64)?;
    let counts = on_this_thread(flood(testbed.cluster.config(), options, &bar));
    bar.finish_and_clear();
    let counts = counts?;
    let (latency_max, failure) = (load.take_slowest().latency, load.first_failure());
    let after = testbed.until_healthy()?;
    let tally = load.finish(&testbed.client)?;
    let mut report = Report::default();
    report.metric("clients", options.clients);
    report.metric("seconds", options.seconds);
    report.metric("views_answered", counts.views.get());
    report.metric("handshakes_done", counts.handshakes.get());
    report.metric("handshakes_turned_away", counts.rejected.get());
    report.metric("recoveries", after.recoveries.len());
    report.metric("load_reads", tally.reads);
    report.metric("load_writes", tally.writes);
    report.metric("load_longest_wait_ms", ms(latency_max));
    report.metric("load_requests_failed", tally.failed());
    let changed = epochs_changed(&before, &after);
    report.metric("epochs_changed", changed);
    report.check(changed == 0, format!("the epoch of {changed} key sets changed"));
    report.check(
        after.recoveries.len() == before.recoveries.len(),
        format!("a server was suspected: {:?}", after.recoveries.last()),
    );
    report.check(counts.views.get() > 0, "no view request was ever answered");
    report.check(counts.handshakes.get() > 0, "no handshake completed");
    report.check(
        tally.failed() == 0,
        format!("{} requests of the load failed: {}", tally.failed(), failure.unwrap_or_default()),
    );
    Ok(report)
}

/// The results of the flood.
#[derive(Default)]
struct FloodCounts {
    views: Cell<u64>,
    handshakes: Cell<u64>,
    rejected: Cell<u64>,
    over: Cell<bool>,
}

fn count(cell: &Cell<u64>) {
    cell.set(cell.get() + 1);
}

async fn flood(
    config: &ClusterConfig,
    options: &Options,
    bar: &ProgressBar,
) -> Result<Rc<FloodCounts>> {
    let identity = config.client_or_admin(CLIENT).context("every plan lists this client")?;
    let options_of_port = || EndpointOptions { connections_max: 100_000, ..Default::default() };
    let endpoints = (0..PORTS)
        .map(|_| endpoint(config, &identity, options_of_port()).map(Rc::new))
        .collect::<Result<Vec<_>>>()?;
    let counts = Rc::new(FloodCounts::default());
    let target =
        FloodTarget { address: config.meta().client_advertise, expected: config.meta_identity() };
    let target = Rc::new(target);
    let mut clients = Vec::new();
    for number in 0..usize::from(options.clients) {
        let client = FloodClient {
            endpoint: endpoints[number % PORTS].clone(),
            target: target.clone(),
            counts: counts.clone(),
        };
        clients.push(if number % 2 == 0 {
            spawn_local(client.poll_views())
        } else {
            spawn_local(client.dial())
        });
    }
    for _ in 0..options.length().as_millis() / TICK.as_millis() {
        tokio::time::sleep(TICK).await;
        bar.inc(TICK.as_millis() as u64);
    }
    counts.over.set(true);
    clients.iter().for_each(tokio::task::JoinHandle::abort);
    Ok(counts)
}

struct FloodTarget {
    address: SocketAddr,
    expected: tandem_protocol::identity::Identity,
}

/// One client of the flood.
struct FloodClient {
    endpoint: Rc<QuicEndpoint>,
    target: Rc<FloodTarget>,
    counts: Rc<FloodCounts>,
}

impl FloodClient {
    /// Keeps a connection, and requests the view in a closed loop.
    async fn poll_views(self) {
        while !self.counts.over.get() {
            let Some(connection) = self.connect().await else { continue };
            for number in 0..REQUESTS_IN_FLIGHT {
                request_view(&connection, number);
            }
            let poller = ViewPoller { connection: connection.clone(), counts: self.counts.clone() };
            connection.run(poller).await;
        }
    }

    /// Connects and disconnects repeatedly.
    async fn dial(self) {
        while !self.counts.over.get() {
            if let Some(connection) = self.connect().await {
                connection.close(CloseReason::Done);
            }
        }
    }

    async fn connect(&self) -> Option<QuicConnection> {
        let FloodTarget { address, expected } = &*self.target;
        match self.endpoint.dial(*address, expected, wire::client_hello(None)).await {
            Ok(connection) => {
                count(&self.counts.handshakes);
                Some(connection)
            }
            Err(_) => {
                count(&self.counts.rejected);
                None
            }
        }
    }
}

fn request_view(connection: &QuicConnection, number: u64) {
    // A failed send closes the connection.
    let _ = connection.send(StreamLane::Control, |buffer, limits| {
        wire::encode_cluster_request(buffer, limits, number, &ClusterRequest::View)
    });
}

/// Sends the next request after each view.
struct ViewPoller {
    connection: QuicConnection,
    counts: Rc<FloodCounts>,
}

impl FrameHandler for ViewPoller {
    fn on_frame(&mut self, _: StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        count(&self.counts.views);
        request_view(&self.connection, frame.request);
        Ok(())
    }

    fn on_datagram(&mut self, _: Frame<'_>) -> Result<(), CloseReason> {
        Ok(())
    }

    fn on_batch_end(&mut self) {}
}
