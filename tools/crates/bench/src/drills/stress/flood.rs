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
use tandem_protocol::identity::Identity;
use tandem_protocol::message::ClusterRequest;
use tandem_protocol::wire::{self, Frame};
use tokio::task::JoinSet;

use crate::harness::fixture::{Fixture, epochs_changed};
use crate::harness::options::seconds;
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
    #[arg(long, default_value = "60", value_parser = seconds())]
    seconds: Duration,
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    key_sets: u16,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(60) + self.seconds
    }
}

/// # Errors
/// The cluster does not start, or a guarantee was violated.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let plan = ClusterSpec { key_sets: options.key_sets, ..ClusterSpec::in_memory() };
    let Fixture { testbed, load, .. } = Fixture::start(bench, &plan, 2)?;
    let before = testbed.until_healthy()?;
    let _ = load.take_slowest();
    let bar = bar("flood", options.seconds.as_millis() as u64)?;
    let counts = on_this_thread(flood(testbed.cluster.config(), options, &bar));
    bar.finish_and_clear();
    let counts = counts?;
    let (latency_max, failure) = (load.take_slowest().latency, load.first_failure());
    let after = testbed.until_healthy()?;
    let tally = load.finish(&testbed.client)?;
    let mut report = Report::default();
    report.metric("clients", options.clients);
    report.metric("seconds", options.seconds.as_secs());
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
    // Dropping the set ends the clients.
    let mut clients = JoinSet::new();
    for number in 0..usize::from(options.clients) {
        let client = FloodClient {
            endpoint: endpoints[number % PORTS].clone(),
            address: config.meta().client_advertise,
            expected: config.meta_identity(),
            counts: counts.clone(),
        };
        clients.spawn_local(client.run(number.is_multiple_of(2)));
    }
    for _ in 0..options.seconds.as_millis() / TICK.as_millis() {
        tokio::time::sleep(TICK).await;
        bar.inc(TICK.as_millis() as u64);
    }
    Ok(counts)
}

/// One client of the flood.
struct FloodClient {
    endpoint: Rc<QuicEndpoint>,
    address: SocketAddr,
    expected: Identity,
    counts: Rc<FloodCounts>,
}

impl FloodClient {
    /// Connects repeatedly. With `polls`, requests the view in a closed loop on each connection.
    async fn run(self, polls: bool) {
        let FloodClient { endpoint, address, expected, counts } = self;
        loop {
            let Ok(connection) = endpoint.dial(address, &expected, wire::client_hello(None)).await
            else {
                counts.rejected.update(|count| count + 1);
                continue;
            };
            counts.handshakes.update(|count| count + 1);
            if !polls {
                connection.close(CloseReason::Done);
                continue;
            }
            for number in 0..REQUESTS_IN_FLIGHT {
                request_view(&connection, number);
            }
            let poller = ViewPoller { connection: connection.clone(), counts: counts.clone() };
            connection.run(poller).await;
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
        self.counts.views.update(|count| count + 1);
        request_view(&self.connection, frame.request);
        Ok(())
    }

    fn on_datagram(&mut self, _: Frame<'_>) -> Result<(), CloseReason> {
        Ok(())
    }

    fn on_batch_end(&mut self) {}
}
