//! Dials all metaservers and servers at once, with the client's certificate.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;
use std::thread;
use std::time::Duration;

use tandem_config::{Address, ClusterConfig, ClusterLocation};
use tandem_net::{
    self as net, CloseReason, EndpointOptions, FrameHandler, HandshakeError, LiveCredentials,
    QuicConnection, QuicEndpoint, StreamLane,
};
use tandem_os::clock;
use tandem_protocol::identity::{Identity, IdentityRole, META_ID};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::view::View;
use tandem_protocol::wire::{self, Frame, HelloRefusal};
use tandem_server::Exit;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::reads::readable_key_sets;
use super::{MetaserverStore, Outage, ProbeOutcome, ProbedProcess};
use crate::context::CommandContext;
use crate::failure::CommandError;

/// The limit for all probes together. A dial of a silent host fails after a second, and may follow
/// a DNS lookup and a redirect.
const PROBE_TIMEOUT: Span = Span::from_millis(1_500);

/// Bounds the addresses that standbys can add. A cluster has at most nine metaservers.
const METASERVERS_MAX: usize = 32;

/// Probes the cluster after a request for the status has failed with `error`. `None` if that is no
/// outage, or if this process cannot load its certificate or start a thread.
pub async fn investigate(context: &CommandContext, error: &CommandError) -> Option<Outage> {
    if error.exit != Exit::Unavailable || context.client.revocation().is_some() {
        return None;
    }
    let (config, own) = (context.config.clone(), context.credentials.clone());
    let files = &context.credentials.files;
    let credentials =
        LiveCredentials::load(&context.config.ca_file, &files.certificate, &files.key).ok()?;
    let (sender, outage) = oneshot::channel();
    // The result leaves the thread before its runtime ends, which may wait for a DNS lookup.
    let work = async move || {
        let prober = Prober { credentials, deadline: clock::now() + PROBE_TIMEOUT };
        let found = match &config.location {
            ClusterLocation::Listed(cluster) => {
                let reads = readable_key_sets(&config, own, prober.deadline);
                let (outage, readable) = tokio::join!(prober.probe_listed(cluster), reads);
                Outage { readable, ..outage }
            }
            ClusterLocation::Endpoints(endpoints) => prober.probe_endpoints(endpoints).await,
        };
        // The command may have been interrupted.
        let _ = sender.send(found);
    };
    let thread = thread::Builder::new().name("probes".to_owned());
    thread.spawn(move || net::run_on_thread(async move { work().await })).ok()?;
    outage.await.ok()
}

#[derive(Clone)]
struct Prober {
    credentials: LiveCredentials,
    deadline: Time,
}

/// The result of dialling one process.
struct ProbeResult {
    process: ProbedProcess,
    /// The socket addresses that were dialled for its address.
    resolved: BTreeSet<SocketAddr>,
    /// The metaservers that a standby has named.
    named: Vec<Address>,
    view: Option<View>,
}

impl Prober {
    async fn probe_listed(&self, cluster: &ClusterConfig) -> Outage {
        let standbys = cluster.standbys().iter().map(|it| (it.id, &it.addresses));
        let mut metaservers = JoinSet::new();
        for (id, addresses) in std::iter::once((1, &cluster.addresses().meta)).chain(standbys) {
            let address = addresses.client_advertise.clone();
            metaservers.spawn_local(self.clone().probe(cluster.meta_identity(), Some(id), address));
        }
        let mut servers = JoinSet::new();
        for (&id, addresses) in &cluster.addresses().servers {
            let Some(address) = addresses.advertise.first().cloned() else { continue };
            let identity = cluster.server_identity(id);
            servers.spawn_local(self.clone().probe(identity, Some(id.0), address));
        }
        let mut metaservers = metaservers.join_all().await;
        for ProbeResult { process, .. } in &mut metaservers {
            let mut listed = cluster.standbys().iter();
            process.is_witness = listed.any(|it| Some(it.id) == process.id && it.is_witness);
        }
        let mut servers = servers.join_all().await;
        for ProbeResult { process, .. } in &mut servers {
            let mut listed = cluster.servers().iter();
            process.is_spawned = listed.any(|it| Some(it.id.0) == process.id && it.spawn);
        }
        let view = servers.iter_mut().filter_map(|it| it.view.take()).max_by_key(|it| it.version);
        let store = if cluster.is_meta_by_majority() {
            MetaserverStore::Majority
        } else if cluster.is_meta_in_etcd() {
            MetaserverStore::Etcd
        } else {
            MetaserverStore::File
        };
        let reported_active = reported_active(&metaservers);
        let (metaservers, servers) = (sorted(metaservers), sorted(servers));
        Outage { store: Some(store), metaservers, servers, view, reported_active, readable: None }
    }

    /// Also dials the metaservers that a standby names (rule 82).
    async fn probe_endpoints(&self, endpoints: &[Address]) -> Outage {
        let cluster = self.credentials.current().identity().cluster.clone();
        let identity = Identity { cluster, role: IdentityRole::Meta, id: META_ID.to_owned() };
        let (mut running, mut dialled, mut results) = (JoinSet::new(), Vec::new(), Vec::new());
        let mut next = endpoints.to_vec();
        loop {
            for address in next {
                if !dialled.contains(&address) && dialled.len() < endpoints.len() + METASERVERS_MAX
                {
                    dialled.push(address.clone());
                    running.spawn_local(self.clone().probe(identity.clone(), None, address));
                }
            }
            let Some(joined) = running.join_next().await else { break };
            let result = joined.expect("a probe neither panics nor is aborted");
            next = result.named.clone();
            results.push(result);
        }
        let reported_active = reported_active(&results);
        let (metaservers, servers) = (sorted(without_aliases(results)), Vec::new());
        Outage { store: None, metaservers, servers, view: None, reported_active, readable: None }
    }

    async fn probe(self, expected: Identity, id: Option<u16>, address: Address) -> ProbeResult {
        let (names, resolved) = ([address.to_string()], RefCell::new(BTreeSet::new()));
        let dial = async |to| {
            resolved.borrow_mut().insert(to);
            let endpoint = self.bind_towards(to)?;
            let connection = endpoint.dial(to, &expected, wire::client_hello(None)).await?;
            Ok((endpoint, connection))
        };
        let dialled = timeout(self.time_left(), net::dial_names(&names, |_| {}, dial)).await;
        let (resolved, mut named, mut view) = (resolved.take(), Vec::new(), None);
        let outcome = match dialled {
            Ok(Ok((_endpoint, connection))) => {
                if expected.role == IdentityRole::Server {
                    view = timeout(self.time_left(), fetch_view(&connection)).await.ok().flatten();
                }
                connection.close(CloseReason::Done);
                ProbeOutcome::Serving
            }
            Ok(Err(HandshakeError::Refused(HelloRefusal::Standby { metaservers }))) => {
                named.extend(metaservers.iter().filter_map(|it| Address::parse(it)));
                ProbeOutcome::Standby
            }
            // A registered server refuses the certificate of a node.
            Ok(Err(HandshakeError::Refused(HelloRefusal::Role { .. }))) => ProbeOutcome::Serving,
            Ok(Err(
                HandshakeError::Rejected
                | HandshakeError::Refused(HelloRefusal::NotReady | HelloRefusal::Full),
            )) => ProbeOutcome::NotReady,
            Err(_) if resolved.is_empty() => {
                ProbeOutcome::Failed("the DNS lookup timed out".to_owned())
            }
            Ok(Err(HandshakeError::TimedOut)) | Err(_) => ProbeOutcome::Silent,
            Ok(Err(error)) => ProbeOutcome::Failed(error.to_string()),
        };
        let process = ProbedProcess { id, address, is_spawned: false, is_witness: false, outcome };
        ProbeResult { process, resolved, named, view }
    }

    fn time_left(&self) -> Duration {
        self.deadline.since(clock::now()).into()
    }

    fn bind_towards(&self, to: SocketAddr) -> Result<QuicEndpoint, HandshakeError> {
        let any = match to {
            SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
        };
        QuicEndpoint::bind(any, self.credentials.clone(), EndpointOptions::default())
            .map_err(|error| HandshakeError::NotStarted(error.to_string()))
    }
}

/// A standby's redirect has the addresses of its file, and then the IP address from which it hears
/// the active metaserver, unless the file has that address. So a last address that repeats one of
/// the names is the active metaserver. A file with IP addresses reveals nothing.
fn reported_active(results: &[ProbeResult]) -> Option<Address> {
    results.iter().find_map(|standby| {
        let (last, listed) = standby.named.split_last()?;
        let heard = last.ip()?;
        let mut on_host = results.iter().filter(|result| {
            listed.contains(&result.process.address)
                && result.resolved.iter().any(|it| it.ip() == heard.ip())
        });
        // The standby guesses the port, so metaservers that share a host cannot be told apart.
        let active = on_host.next().filter(|it| it.resolved.contains(&heard))?;
        on_host.next().is_none().then(|| active.process.address.clone())
    })
}

/// Keeps one result for each metaserver. The address in `cluster.toml`, which a standby has named,
/// takes precedence over an endpoint, and a name over an IP address.
fn without_aliases(mut results: Vec<ProbeResult>) -> Vec<ProbeResult> {
    let named = Vec::from_iter(results.iter().flat_map(|it| it.named.clone()));
    results.sort_by_key(|ProbeResult { process, .. }| {
        (!named.contains(&process.address), process.address.ip().is_some())
    });
    let mut seen = BTreeSet::new();
    results.retain(|result| {
        let is_alias = !result.resolved.is_empty() && result.resolved.is_subset(&seen);
        seen.extend(&result.resolved);
        !is_alias
    });
    results
}

fn sorted(results: Vec<ProbeResult>) -> Vec<ProbedProcess> {
    let mut processes = Vec::from_iter(results.into_iter().map(|result| result.process));
    processes.sort_by_cached_key(|process| (process.id, process.address.to_string()));
    processes
}

async fn fetch_view(connection: &QuicConnection) -> Option<View> {
    let sent = connection.send(StreamLane::Control, |buffer, limits| {
        wire::encode_cluster_request(buffer, limits, 1, &ClusterRequest::View)
    });
    sent.ok()?;
    let view = Rc::new(RefCell::new(None));
    connection.clone().run(ViewReader(view.clone())).await;
    view.take()
}

/// Closes the connection after the first answer.
struct ViewReader(Rc<RefCell<Option<View>>>);

impl FrameHandler for ViewReader {
    fn on_frame(&mut self, _: StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        let answer = wire::decode_cluster_answer(frame).map_err(CloseReason::Wire)?;
        if let ClusterAnswer::View(view) = answer {
            self.0.replace(Some(view));
        }
        Err(CloseReason::Done)
    }
}
