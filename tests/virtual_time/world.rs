//! A virtual world: the product's metaserver, servers and clients in one thread.
//!
//! ```text
//!   Process (LocalSet): roles::meta::run_here, roles::server::run_here, Client::connect_here
//!        |  real quinn and rustls, tokio's paused clock
//!   Port -> Net (delay, loss, reordering, duplicates, cuts, moves) -> Port
//! ```
//!
//! Only the sockets, the clock, the metaserver's disk and the sources of randomness are replaced,
//! and all of them follow from one seed. Time advances only while every task is idle.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use tandem::client::{Client, ClientOptions};
use tandem::config::ClusterConfig;
use tandem_local::{CLIENT, Cluster, ClusterSpec, Hosts};
use tandem_net::memory::InMemoryNetworkGuard;
use tandem_os::clock::{self, VirtualClockGuard};
use tandem_protocol::records::MetaRecord;
use tandem_protocol::time::Span;
use tandem_protocol::types::{ClusterId, Member, ServerId};
use tandem_server::meta::{JournalEvent, JournalThreadHandle};
use tandem_server::{data as server, meta};
use tandem_sim::rng::Rng;
use tandem_sim::storage::meta_disk::MetaDisk;
use tandem_sim::{ClientId, Node};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{LocalSet, spawn_local};

use super::network::{LinkProfile, Net, Trace, host};
use super::process::Process;
use super::wait;

pub const SERVERS: u16 = 3;

/// A world that runs longer than this is stuck.
const VIRTUAL_MAX: Span = Span::from_millis(600_000);

/// How long a sync of the metaserver's disk takes.
const DISK_MIN: Span = Span::from_micros(500);
const DISK_MAX: Span = Span::from_micros(4_000);

/// Settings of a world.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub seed: u64,
    pub link_profile: LinkProfile,
    pub workers: u16,
    /// Whether the trace retains its packets.
    pub keep_trace: bool,
}

impl Settings {
    pub fn new(seed: u64) -> Settings {
        Settings { seed, link_profile: LinkProfile::RELIABLE, workers: 1, keep_trace: false }
    }
}

/// A server: its process, and the channel that asks it to stop.
struct Server {
    process: Process,
    stopping: Cell<bool>,
    stop: mpsc::UnboundedSender<()>,
}

/// The metaserver: its process, and the channel that asks it to stop.
struct Meta {
    process: Process,
    _stop: oneshot::Sender<()>,
}

pub struct World {
    pub net: Arc<Net>,
    pub config: ClusterConfig,
    pub rng: RefCell<Rng>,
    disk: Rc<RefCell<MetaDisk>>,
    meta: RefCell<Option<Meta>>,
    servers: RefCell<BTreeMap<ServerId, Server>>,
    clients: RefCell<Vec<Process>>,
    /// The last number given to a process.
    processes: Cell<u32>,
    cluster: ClusterId,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct RunResult {
    pub trace: Trace,
    /// Virtual time that the run took.
    pub lasted: Span,
}

/// Runs `test` in a new world.
///
/// # Panics
/// If the test or a task of the product panics, or if the world gets stuck.
pub fn run(settings: Settings, test: impl AsyncFnOnce(Rc<World>)) -> RunResult {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let panics = super::panics::PanicCounter::new(settings.seed);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");
    let ran = LocalSet::new().block_on(&runtime, async {
        let _time = VirtualClockGuard::begin();
        let begun = clock::now();
        let net = Net::new(settings.seed, settings.link_profile, settings.keep_trace);
        let _ground = InMemoryNetworkGuard::on(net.clone());
        spawn_local(net.clone().run());
        let world = Rc::new(World::new(net.clone(), settings, directory.path()));
        world.start_meta();
        (1..=SERVERS).for_each(|id| world.start_server(ServerId(id)));
        let bounded = tokio::time::timeout(VIRTUAL_MAX.into(), test(world.clone()));
        bounded.await.expect("the world is stuck");
        world.end();
        RunResult { trace: net.trace(), lasted: clock::now().since(begun) }
    });
    panics.assert_none();
    ran
}

impl World {
    fn new(net: Arc<Net>, settings: Settings, directory: &Path) -> World {
        let binary = Path::new(env!("CARGO_BIN_EXE_tandem"));
        // This cluster starts no process: only its files and certificates are used.
        let files =
            Cluster::create(binary, directory, &plan(settings.workers)).expect("a directory");
        let config = files.config().clone();
        let mut rng = Rng::new(settings.seed ^ 0x7461_6e64_656d);
        let mut cluster = ClusterId::default();
        cluster.0[..8].copy_from_slice(&rng.next_u64().to_le_bytes());
        World {
            net,
            config,
            rng: RefCell::new(rng),
            disk: Rc::default(),
            meta: RefCell::new(None),
            servers: RefCell::default(),
            clients: RefCell::default(),
            processes: Cell::new(100),
            cluster,
        }
    }

    pub fn draw<T>(&self, draw: impl FnOnce(&mut Rng) -> T) -> T {
        draw(&mut self.rng.borrow_mut())
    }

    /// Kills the metaserver if it runs, and starts it again on its disk.
    pub fn start_meta(&self) {
        self.kill_meta();
        self.disk.borrow_mut().crash();
        let records = self.disk.borrow().records();
        let (stop, stopped) = oneshot::channel();
        let (batches, mut inbox) = mpsc::unbounded_channel();
        let (confirm, reported) = mpsc::unbounded_channel();
        let (disk, mut rng) = (self.disk.clone(), Rng::new(self.draw(Rng::next_u64)));
        let (config, cluster) = (self.config.clone(), self.cluster);
        let body = async move {
            spawn_local(async move {
                while let Some((number, records)) = inbox.recv().await {
                    disk.borrow_mut().begin(number, records);
                    wait::pause(rng.span(DISK_MIN, DISK_MAX)).await;
                    let finished = disk
                        .borrow_mut()
                        .finish()
                        .map(|(number, _)| Ok(JournalEvent::Persisted(number)));
                    // The metaserver that asked may have stopped.
                    finished.map(|number| confirm.send(number));
                }
            });
            let stopped = async { drop(stopped.await) };
            meta::run_here(
                &config,
                cluster,
                records,
                JournalThreadHandle { batches, events: reported },
                stopped,
            )
            .await
        };
        let process = Process::start(&self.net, Node::Meta, body);
        self.meta.replace(Some(Meta { process, _stop: stop }));
    }

    pub fn kill_meta(&self) {
        if let Some(meta) = self.meta.take() {
            meta.process.kill();
        }
    }

    /// Starts server `id` as a new process.
    pub fn start_server(&self, id: ServerId) {
        self.processes.set(self.processes.get() + 1);
        let (number, config) = (self.processes.get(), self.config.clone());
        let (stop, stopped) = mpsc::unbounded_channel();
        let body = async move { server::run_here(&config, id, number, stopped).await };
        let process = Process::start(&self.net, Node::Server(id), body);
        let old = self
            .servers
            .borrow_mut()
            .insert(id, Server { process, stopping: Cell::new(false), stop });
        assert!(old.is_none_or(|old| !old.process.runs()), "server {} runs twice", id.0);
    }

    /// Kills server `id` at once.
    pub fn kill_server(&self, id: ServerId) {
        if let Some(server) = self.servers.borrow().get(&id) {
            server.process.kill();
        }
    }

    /// Asks server `id` to stop, as by SIGTERM.
    pub fn stop_server(&self, id: ServerId) {
        if let Some(server) = self.servers.borrow().get(&id) {
            server.stopping.set(true);
            // The server may have exited already.
            let _ = server.stop.send(());
        }
    }

    #[must_use]
    pub fn server_runs(&self, id: ServerId) -> bool {
        self.servers.borrow().get(&id).is_some_and(|server| server.process.runs())
    }

    /// The result of server `id`, if it exited by itself. Returned once.
    pub fn server_outcome(&self, id: ServerId) -> Option<anyhow::Result<()>> {
        self.servers.borrow().get(&id).and_then(|server| server.process.take_outcome())
    }

    /// Whether every key set has a member other than `victim` that is running and not stopping.
    #[must_use]
    pub fn may_lose(&self, victim: ServerId) -> bool {
        let disk = self.disk.borrow();
        let records = disk.records();
        let stays = |member: Member| {
            let latest = records.iter().any(
                |record| matches!(record, MetaRecord::Server(row) if row.entry.member() == member),
            );
            let servers = self.servers.borrow();
            let server = servers.get(&member.server).filter(|it| it.process.runs());
            member.server != victim && latest && server.is_some_and(|it| !it.stopping.get())
        };
        // A removal may not be on the disk yet.
        disk.pending() == 0
            && disk.sets().filter_map(|row| row.configuration.as_ref()).all(|it| {
                std::iter::once(&it.primary).chain(&it.secondaries).any(|&member| stays(member))
            })
    }

    /// Starts client number `number`, whose certificate all clients share.
    pub fn client(&self, number: u16) -> Client {
        let options = ClientOptions::from_config(&self.config, CLIENT)
            .expect("every planned cluster lists this client");
        let random = self.draw(|rng| {
            // The top bit is set, so that all session ids have the same length on the wire.
            u128::from(rng.next_u64() | 1 << 63) << 64 | u128::from(rng.next_u64())
        });
        let (client, body) = Client::connect_here(options, random).expect("valid credentials");
        let body = async move {
            body.await;
            Ok(())
        };
        let node = Node::Client(ClientId(number));
        self.clients.borrow_mut().push(Process::start(&self.net, node, body));
        client
    }

    /// Kills every process.
    fn end(&self) {
        self.kill_meta();
        self.servers.borrow().values().for_each(|server| server.process.kill());
        self.clients.borrow().iter().for_each(Process::kill);
    }
}

fn plan(workers: u16) -> ClusterSpec {
    let nodes =
        std::iter::once(Node::Meta).chain((1..=SERVERS).map(|id| Node::Server(ServerId(id))));
    ClusterSpec {
        durable: false,
        name: "virtual".to_owned(),
        servers: SERVERS,
        workers,
        replicas: 2,
        key_sets: 6,
        spawn: false,
        hosts: Hosts::Each(nodes.map(host).collect()),
        ..ClusterSpec::default()
    }
}
