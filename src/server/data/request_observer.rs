//! Matches a worker's replies with their requests, for the latency histograms, the usage of each
//! client and the slow-request log.
//!
//! It uses the clock readings that the driver makes anyway. A request starts with its batch, and
//! ends with the input that causes its reply.

use std::collections::BTreeMap;
use std::sync::Arc;

use tandem_net::QuicConnection;
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{Command, Reply};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, KeySet, LinkId, Record, RequestHandle, Value, WorkerId};

use super::client_usage::ClientSlot;
use super::context::ServerContext;
use super::in_flight::{InFlightRequest, InFlightRequests};
use super::metrics::WorkerMetrics;
use super::slow_log::SlowRequest;

/// The sender and the arrival time of a batch of requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestArrival {
    pub client: ClientSlot,
    pub at: Time,
}

pub struct RequestObserver {
    context: Arc<ServerContext>,
    metrics: Arc<WorkerMetrics>,
    in_flight: InFlightRequests,
    /// For the replies to requests that are not timed.
    links: BTreeMap<LinkId, ClientSlot>,
    /// The time of the input whose effects are being performed.
    pub now: Time,
}

impl RequestObserver {
    pub fn new(context: &Arc<ServerContext>, worker: WorkerId) -> RequestObserver {
        RequestObserver {
            context: context.clone(),
            metrics: context.metrics[usize::from(worker.0)].clone(),
            in_flight: InFlightRequests::default(),
            links: BTreeMap::new(),
            now: Time(0),
        }
    }

    pub fn on_connect(&mut self, link: LinkId, identity: &Identity) -> ClientSlot {
        let client = self.context.client_labels.slot(identity);
        self.links.insert(link, client);
        client
    }

    pub fn on_disconnect(&mut self, link: LinkId) {
        self.links.remove(&link);
    }

    /// Starts to time a request, unless it is a long poll.
    pub fn on_dispatch(
        &mut self,
        arrival: RequestArrival,
        handle: RequestHandle,
        set: Option<KeySet>,
        command: &Command,
    ) {
        if !command.is_long_poll() {
            self.in_flight.insert(InFlightRequest {
                handle,
                arrived: arrival.at,
                client: arrival.client,
                set,
                operation: command.name_index() as u8,
                bytes: u32::try_from(command.bytes()).unwrap_or(u32::MAX),
            });
        }
    }

    pub fn on_reply(
        &mut self,
        handle: RequestHandle,
        reply: &Reply,
        connection: Option<&QuicConnection>,
    ) {
        let reply_bytes = data_bytes(reply);
        let Some(request) = self.in_flight.remove(handle) else {
            if let Some(&client) = self.links.get(&handle.link) {
                self.metrics.usage.on_reply(client, reply_bytes);
            }
            return;
        };
        self.metrics.usage.on_reply(request.client, reply_bytes);
        let latency = self.now.since(request.arrived);
        let is_slow = self.context.slow_request.is_some_and(|threshold| latency >= threshold);
        self.metrics.on_completed(request.operation.into(), latency, is_slow);
        if is_slow {
            let client = &|| self.context.client_labels.label(request.client);
            let outcome = reply.name();
            let slow = SlowRequest { request, client, connection, outcome, reply_bytes };
            self.context.slow_log.report(self.now, &slow);
        }
    }
}

/// The size of the keys and values in a reply.
fn data_bytes(reply: &Reply) -> usize {
    let of_records = |records: &[Record]| -> usize {
        records.iter().map(|it| it.key.len() + it.value.len()).sum()
    };
    match reply {
        Reply::Found { value, .. } | Reply::FoundWithTtl { value, .. } => value.len(),
        Reply::Records { records, .. } => of_records(records),
        Reply::Page { records, .. } => records.iter().map(|it| it.key.len() + it.value.len()).sum(),
        Reply::Changes { records, deleted, .. } => {
            of_records(records) + deleted.iter().map(Key::len).sum::<usize>()
        }
        Reply::Events { events, .. } | Reply::Rows { rows: events, .. } => {
            events.iter().map(|it| it.key.len() + it.value.as_ref().map_or(0, Value::len)).sum()
        }
        Reply::Executed { outcome, .. } => outcome.bytes(),
        Reply::Stat { .. }
        | Reply::Count { .. }
        | Reply::Skipped { .. }
        | Reply::Absent { .. }
        | Reply::Written { .. }
        | Reply::Unchanged { .. }
        | Reply::Mismatch { .. }
        | Reply::Rejected { .. }
        | Reply::Refused(_)
        | Reply::Forgotten { .. }
        | Reply::Moved { .. } => 0,
    }
}
