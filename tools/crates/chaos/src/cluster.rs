//! The cluster under test: its processes, each in its node's network namespace.
//!
//! Only this module starts servers: the metaserver cannot, because it is in a separate namespace. A
//! monitor thread compares the running processes with the expected ones. A process that exits
//! without the nemesis fails the run.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use tandem_client::{Client, ClientOptions, block_on};
use tandem_config::ClusterConfig;
use tandem_local::{ADMIN, CLIENT, Cluster, ClusterSpec, Hosts, Process, Role, wait};
use tandem_protocol::message::ClusterRequest;
use tandem_protocol::types::ServerId;

use crate::commits;
use crate::failures::FailureLog;
use crate::nodes::Node;
use crate::threads::{self, lock};
use crate::topology::Topology;

/// Interval between two checks of the processes.
const MONITOR_INTERVAL: Duration = Duration::from_millis(100);

/// How long a new process may take to show its command line in /proc.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an admin request is retried while the metaserver is unavailable.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The processes of a run. Clones share them.
#[derive(Clone)]
pub struct ChaosCluster {
    pub topology: Topology,
    pub config: ClusterConfig,
    shared: Arc<Mutex<Processes>>,
}

struct Processes {
    cluster: Cluster,
    /// The environment variables that all processes share.
    environment: BTreeMap<String, OsString>,
    /// The processes that should run.
    expected: BTreeSet<Role>,
    /// The expected processes that the last check did not find. One miss is tolerated, because a
    /// new process briefly has no command line.
    missed: BTreeSet<Role>,
    upgrade: Option<Upgrade>,
}

/// The binaries of a cluster that is being upgraded.
struct Upgrade {
    old: PathBuf,
    new: PathBuf,
    started: BTreeSet<Role>,
}

impl ChaosCluster {
    /// Creates the files of a cluster in `directory`, without starting a process.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn create(
        binary: &Path,
        directory: &Path,
        topology: Topology,
        plan: ClusterSpec,
    ) -> Result<ChaosCluster> {
        let servers = (1..=plan.servers).map(|it| Node::server(ServerId(it)));
        let first = if plan.standbys == 0 { Node::Meta } else { Node::Server(1) };
        let standbys = (2..2 + plan.standbys).map(|id| Node::server(ServerId(id)));
        let hosts = [first].into_iter().chain(servers).chain(standbys).map(Node::address).collect();
        let plan = ClusterSpec { spawn: false, hosts: Hosts::Each(hosts), ..plan };
        let cluster = Cluster::create(binary, directory, &plan)?;
        let config = cluster.config().clone();
        let (expected, missed) = (BTreeSet::new(), BTreeSet::new());
        let shared =
            Processes { cluster, environment: BTreeMap::new(), expected, missed, upgrade: None };
        Ok(ChaosCluster { topology, config, shared: Arc::new(Mutex::new(shared)) })
    }

    /// Makes the processes start with `old`. All servers but the last restart with `new`.
    pub fn upgrade_from(&self, old: &Path, new: &Path) {
        let (old, new) = (old.to_owned(), new.to_owned());
        lock(&self.shared).upgrade = Some(Upgrade { old, new, started: BTreeSet::new() });
    }

    /// Whether metaserver N runs on the host of server N.
    pub fn has_shared_hosts(&self) -> bool {
        self.config.is_meta_by_majority()
    }

    /// The hosts of the metaservers that commit by majority, if there are any.
    pub fn voters(&self) -> Vec<Node> {
        let metaservers = self.roles().filter(|role| !matches!(role, Role::Server(_)));
        metaservers.filter(|_| self.has_shared_hosts()).map(|role| self.node_of(role)).collect()
    }

    /// The processes of the cluster that run on `node`.
    pub fn roles_on(&self, node: Node) -> Vec<Role> {
        self.roles().filter(|&role| self.node_of(role) == node).collect()
    }

    /// The metaservers and the servers.
    pub fn roles(&self) -> impl Iterator<Item = Role> {
        let standbys = self.config.standbys().iter().map(|it| Role::Standby(it.id));
        let servers = self.config.servers().iter().map(|it| Role::Server(it.id));
        [Role::Meta].into_iter().chain(standbys).chain(servers)
    }

    /// The node on which `role` runs.
    pub fn node_of(&self, role: Role) -> Node {
        match role {
            Role::Meta if self.has_shared_hosts() => Node::Server(1),
            Role::Meta => Node::Meta,
            Role::Standby(id) | Role::Server(ServerId(id)) => Node::server(ServerId(id)),
            Role::Client => Node::Observer,
        }
    }

    /// Starts the metaservers and all servers that do not run.
    ///
    /// # Errors
    /// A process cannot be started.
    pub fn start_all(&self) -> Result<()> {
        let expected = lock(&self.shared).expected.clone();
        self.roles().filter(|it| !expected.contains(it)).try_for_each(|role| self.start(role))
    }

    /// Starts `role` in the network of its node.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start(&self, role: Role) -> Result<()> {
        let mut shared = lock(&self.shared);
        let mut environment = Vec::from_iter(shared.environment.clone());
        // The data fits in the caches, so otherwise hardly any read would be overtaken by writes,
        // and hardly any resync would be paused.
        if matches!(role, Role::Server(id) if id.0 % 2 == 1) {
            environment.push(("TANDEM_OFFLOAD_READS".to_owned(), "1".into()));
            environment.push(("TANDEM_SERIAL_RESYNCS".to_owned(), "1".into()));
        }
        if let Role::Server(id) = role {
            environment.push(("CHAOS_STALL".to_owned(), self.stall_marker(id).into()));
        }
        if self.has_shared_hosts() {
            environment.push(("TANDEM_LOG".to_owned(), commits::LOG_FILTER.into()));
        }
        let (Processes { cluster, upgrade, .. }, node) = (&mut *shared, self.node_of(role));
        if let Some(Upgrade { old, started, .. }) = upgrade {
            let stays_old = role == Role::Meta || self.roles().last() == Some(role);
            if started.insert(role) || stays_old {
                cluster.set_binary(old);
            }
        }
        cluster.set_environment(environment);
        match role {
            Role::Meta => self.topology.on(node, || cluster.start_meta())??,
            Role::Standby(id) => {
                self.topology.on(node, || cluster.start_metaserver(id, None))??
            }
            Role::Server(id) => self.topology.on(node, || cluster.start_server(id))??,
            Role::Client => anyhow::bail!("clients are part of this process"),
        }
        upgrade.iter().for_each(|upgrade| cluster.set_binary(&upgrade.new));
        shared.expected.insert(role);
        shared.missed.remove(&role);
        Ok(())
    }

    /// While this file exists, the syncs of `server` stall if it has preloaded `stall.c`.
    pub fn stall_marker(&self, server: ServerId) -> PathBuf {
        self.config.path().with_file_name(format!("server-{}.stalled", server.0))
    }

    /// Kills `role` with SIGKILL.
    ///
    /// # Errors
    /// The process is not running, or cannot be killed.
    pub fn kill(&self, role: Role) -> Result<()> {
        let mut shared = lock(&self.shared);
        shared.expected.remove(&role);
        shared.cluster.kill(role)
    }

    /// Removes the state directory of the stopped `role`, which simulates a new disk.
    ///
    /// # Errors
    /// The directory cannot be removed.
    pub fn wipe_state(&self, role: Role) -> Result<()> {
        let state = self.state_of(role)?;
        std::fs::remove_dir_all(state).with_context(|| format!("removing {}", state.display()))
    }

    /// The state directory of a process whose data other processes have too.
    ///
    /// # Errors
    /// `role` is a client or the only metaserver.
    pub fn state_of(&self, role: Role) -> Result<&Path> {
        let standby = |id| self.config.standbys().iter().find(|it| it.id == id);
        let state = match role {
            Role::Server(id) => self.config.server(id).map(|it| &it.state),
            Role::Meta => self.has_shared_hosts().then_some(&self.config.meta().state),
            Role::Standby(id) => standby(id).map(|it| &it.config.state),
            Role::Client => None,
        };
        state.map(PathBuf::as_path).with_context(|| format!("{} may not lose its disk", name(role)))
    }

    /// Empties the metaserver's state directory, starts the servers, and rebuilds the state from
    /// their disks.
    ///
    /// # Errors
    /// The rebuild is refused.
    pub fn lose_state(&self) -> Result<()> {
        let state = &self.config.meta().state;
        for entry in std::fs::read_dir(state).context("the metaserver's state directory")? {
            let path = entry?.path();
            let removed = if path.is_dir() {
                std::fs::remove_dir_all(&path)
            } else {
                std::fs::remove_file(&path)
            };
            removed.with_context(|| format!("removing {}", path.display()))?;
        }
        for server in self.config.servers() {
            self.start(Role::Server(server.id))?;
        }
        let mut command = lock(&self.shared).cluster.rebuild(&["--wait", "60s"]);
        let output = self.topology.on(Node::Meta, || command.output())?;
        let output = output.context("starting the rebuild")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        anyhow::ensure!(output.status.success(), "the state was not rebuilt: {stderr}");
        Ok(())
    }

    /// Kills all `victims` at once.
    ///
    /// # Errors
    /// A victim that should run does not, or cannot be killed.
    pub fn kill_all(&self, victims: &BTreeSet<Role>) -> Result<()> {
        let mut shared = lock(&self.shared);
        wait::until("every process", STARTUP_TIMEOUT, || {
            let running = shared.cluster.processes().map_err(|error| format!("{error:#}"))?;
            let runs = |role: Role| running.iter().any(|it| it.role == role);
            let missing: Vec<Role> =
                shared.expected.iter().copied().filter(|&it| !runs(it)).collect();
            if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?} are not running")) }
        })?;
        shared.expected.retain(|it| !victims.contains(it));
        shared.cluster.kill_matching(|it| victims.contains(&it))
    }

    /// Sets an environment variable for all processes that are started later.
    pub fn set_variable(&self, name: &str, value: impl AsRef<OsStr>) {
        lock(&self.shared).environment.insert(name.to_owned(), value.as_ref().to_owned());
    }

    /// Preloads `library` in all processes that are started later. Libraries that this run preloads
    /// itself come first, and take precedence.
    pub fn preload(&self, library: &Path) {
        let inherited = || std::env::var_os("LD_PRELOAD").unwrap_or_default();
        let mut shared = lock(&self.shared);
        let libraries = shared.environment.entry("LD_PRELOAD".to_owned()).or_insert_with(inherited);
        if !libraries.is_empty() {
            libraries.push(":");
        }
        libraries.push(library);
    }

    /// Sends SIGTERM to `role`, and waits until it has exited.
    ///
    /// # Errors
    /// The process is still running after `timeout`.
    pub fn terminate(&self, role: Role, timeout: Duration) -> Result<()> {
        let process = {
            let mut shared = lock(&self.shared);
            shared.expected.remove(&role);
            shared.cluster.process(role)?
        };
        process.terminate(self.config.path(), timeout)
    }

    /// Sends SIGSTOP to `role`.
    ///
    /// # Errors
    /// The process is not running, or cannot be signalled.
    pub fn pause(&self, role: Role) -> Result<()> {
        self.process(role)?.pause(self.config.path())
    }

    /// Sends SIGCONT to `role`.
    ///
    /// # Errors
    /// The process is not running, or cannot be signalled.
    pub fn resume(&self, role: Role) -> Result<()> {
        self.process(role)?.resume(self.config.path())
    }

    fn process(&self, role: Role) -> Result<Process> {
        lock(&self.shared).cluster.process(role)
    }

    /// Stops all processes.
    ///
    /// # Errors
    /// A process is still running.
    pub fn stop(&self) -> Result<()> {
        let mut shared = lock(&self.shared);
        shared.expected.clear();
        shared.cluster.stop()
    }

    /// A command of the client role with the administrator's certificate.
    pub fn admin_command(&self) -> Command {
        lock(&self.shared).cluster.client(ADMIN)
    }

    /// A command of the client role with an ordinary client's certificate.
    pub fn client_command(&self) -> Command {
        lock(&self.shared).cluster.client(CLIENT)
    }

    /// The absolute path of the cluster's files.
    pub fn root(&self) -> PathBuf {
        lock(&self.shared).cluster.directory().to_owned()
    }

    /// A client whose sockets are in the network of `node`.
    ///
    /// # Errors
    /// It cannot start.
    pub fn connect(&self, node: Node) -> Result<Client> {
        let options = ClientOptions::from_config(&self.config, CLIENT)?;
        let client = self.topology.on(node, || Client::connect(options))?;
        client.with_context(|| format!("starting {node}"))
    }

    /// Sends an administrator's requests to the metaserver, and waits for the replies.
    ///
    /// # Errors
    /// It does not answer.
    pub fn administer(&self, requests: &[ClusterRequest]) -> Result<()> {
        let options = ClientOptions::from_config(&self.config, ADMIN)?;
        let client = self.topology.on(Node::Observer, || Client::connect(options))??;
        requests.iter().try_for_each(|request| {
            wait::until("the metaserver's reply to an admin request", ADMIN_TIMEOUT, || {
                let answer = block_on(client.request(request.clone(), Duration::from_secs(2)));
                answer.map(drop).map_err(|error| error.to_string())
            })
        })
    }

    /// Starts a thread that monitors the processes until `stop` is set.
    ///
    /// # Errors
    /// The thread cannot start.
    pub fn start_monitor(&self, failure_log: FailureLog, stop: Arc<AtomicBool>) -> Result<()> {
        let monitor = self.clone();
        threads::spawn("processes", move || {
            while !stop.load(Ordering::Relaxed) {
                if let Err(text) = monitor.check_processes() {
                    failure_log.record(text);
                }
                std::thread::sleep(MONITOR_INTERVAL);
            }
            Ok(())
        })?;
        Ok(())
    }

    /// Checks that all expected processes are running. Reports each unexpected exit once.
    fn check_processes(&self) -> Result<(), String> {
        let mut shared = lock(&self.shared);
        let running = shared.cluster.processes().map_err(|error| format!("{error:#}"))?;
        let exited = shared.take_exited(|role| running.iter().any(|it| it.role == role));
        let names: Vec<String> = exited.into_iter().map(name).collect();
        if names.is_empty() {
            Ok(())
        } else {
            Err(format!("exited unexpectedly: {}", names.join(", ")))
        }
    }
}

impl Processes {
    /// Returns the expected processes that two consecutive checks missed, and stops expecting them.
    fn take_exited(&mut self, runs: impl Fn(Role) -> bool) -> Vec<Role> {
        let missed: BTreeSet<Role> =
            self.expected.iter().copied().filter(|&it| !runs(it)).collect();
        let exited: Vec<Role> = missed.intersection(&self.missed).copied().collect();
        self.expected.retain(|it| !exited.contains(it));
        self.missed = missed;
        exited
    }
}

fn name(role: Role) -> String {
    match role {
        Role::Meta => Node::Meta.to_string(),
        Role::Standby(id) => format!("metaserver {id}"),
        Role::Server(id) => Node::server(id).to_string(),
        Role::Client => "a client".to_owned(),
    }
}
