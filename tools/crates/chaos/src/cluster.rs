//! The cluster under test: its processes, each in its node's network, and which of them should run.
//!
//! Only this module starts servers: the metaserver is in a network of its own, so it cannot. A
//! watcher compares the running processes with the expected ones. If a process ends without the
//! nemesis, the run fails.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use tandem_client::{Client, ClientOptions, block_on};
use tandem_config::ClusterConfig;
use tandem_local::{ADMIN, CLIENT, Cluster, Hosts, Plan, Process, Role, wait};
use tandem_protocol::message::ClusterRequest;
use tandem_protocol::types::ServerId;

use crate::nodes::Node;
use crate::topology::Topology;
use crate::verdict::Verdict;

/// Interval between two checks of the processes.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// How long a new process may be without its command line.
const RUNNING: Duration = Duration::from_secs(2);

/// How long the metaserver may be away while an administrator asks.
const ANSWER: Duration = Duration::from_secs(30);

/// The most lines that are reported of one log.
const COMPLAINTS_MAX: usize = 5;

/// The processes of a run. Clones share them.
#[derive(Clone)]
pub struct Stage {
    pub topology: Topology,
    pub config: ClusterConfig,
    shared: Arc<Mutex<Shared>>,
}

struct Shared {
    cluster: Cluster,
    /// The processes that should run.
    expected: BTreeSet<Role>,
    /// The expected processes that the last check did not find: a new process has no command line
    /// for a moment.
    missed: BTreeSet<Role>,
}

impl Stage {
    /// Makes the files of a cluster in `folder`, without starting a process.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn create(binary: &Path, folder: &Path, topology: Topology, plan: Plan) -> Result<Stage> {
        let servers = (1..=plan.servers).map(|it| Node::server(ServerId(it)));
        let hosts = [Node::Meta].into_iter().chain(servers).map(Node::address).collect();
        let plan = Plan { spawn: false, hosts: Hosts::Each(hosts), ..plan };
        let cluster = Cluster::create(binary, folder, &plan)?;
        let config = cluster.config().clone();
        let shared = Shared { cluster, expected: BTreeSet::new(), missed: BTreeSet::new() };
        Ok(Stage { topology, config, shared: Arc::new(Mutex::new(shared)) })
    }

    /// Starts the metaserver and all servers that do not run.
    ///
    /// # Errors
    /// A process cannot be started.
    pub fn start_all(&self) -> Result<()> {
        let servers = self.config.servers().iter().map(|it| Role::Server(it.id));
        let expected = self.lock().expected.clone();
        let mut all = [Role::Meta].into_iter().chain(servers).filter(|it| !expected.contains(it));
        all.try_for_each(|role| self.start(role))
    }

    /// Starts `role` in the network of its node.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start(&self, role: Role) -> Result<()> {
        let mut shared = self.lock();
        let cluster = &mut shared.cluster;
        match role {
            Role::Meta | Role::Standby(_) => {
                self.topology.on(Node::Meta, || cluster.start_meta())??
            }
            Role::Server(id) => {
                self.topology.on(Node::server(id), || cluster.start_server(id))??;
            }
            Role::Client => anyhow::bail!("clients are part of this process"),
        }
        shared.expected.insert(role);
        shared.missed.remove(&role);
        Ok(())
    }

    /// Kills `role` as a power cut would.
    ///
    /// # Errors
    /// It does not run, or cannot be killed.
    pub fn kill(&self, role: Role) -> Result<()> {
        let mut shared = self.lock();
        shared.expected.remove(&role);
        shared.cluster.kill(role)
    }

    /// Empties the state directory of `role`, which must not run: the same as a new disk.
    ///
    /// # Errors
    /// It cannot be removed.
    pub fn forget(&self, role: Role) -> Result<()> {
        let Role::Server(id) = role else { anyhow::bail!("only servers may lose their disk") };
        let state = &self.config.server(id).context("a server of the plan")?.state;
        std::fs::remove_dir_all(state).with_context(|| format!("removing {}", state.display()))
    }

    /// Empties the metaserver's state directory, starts the servers, and rebuilds the state from
    /// what they know.
    ///
    /// # Errors
    /// The rebuild is refused.
    pub fn lose_state(&self) -> Result<()> {
        let state = &self.config.meta().state;
        for entry in std::fs::read_dir(state).context("the metaserver's state directory")? {
            let path = entry?.path();
            let gone = if path.is_dir() {
                std::fs::remove_dir_all(&path)
            } else {
                std::fs::remove_file(&path)
            };
            gone.with_context(|| format!("removing {}", path.display()))?;
        }
        for server in self.config.servers() {
            self.start(Role::Server(server.id))?;
        }
        let mut command = self.lock().cluster.rebuild(&["--wait", "60s"]);
        let ended = self.topology.on(Node::Meta, || command.output())?;
        let ended = ended.context("starting the rebuild")?;
        let said = String::from_utf8_lossy(&ended.stderr);
        anyhow::ensure!(ended.status.success(), "the state was not rebuilt: {said}");
        Ok(())
    }

    /// Kills all `victims` at once.
    ///
    /// # Errors
    /// A victim that should run does not, or cannot be killed.
    pub fn kill_all(&self, victims: &BTreeSet<Role>) -> Result<()> {
        let mut shared = self.lock();
        wait::until("every process", RUNNING, || {
            let running = shared.cluster.processes().map_err(|error| format!("{error:#}"))?;
            let runs = |role: Role| running.iter().any(|it| it.role == role);
            let missing: Vec<Role> =
                shared.expected.iter().copied().filter(|&it| !runs(it)).collect();
            if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?} do not run")) }
        })?;
        shared.expected.retain(|it| !victims.contains(it));
        shared.cluster.kill_those(|it| victims.contains(&it))
    }

    /// Sets environment variables for all processes that are started later.
    pub fn set_environment(&self, environment: Vec<(String, OsString)>) {
        self.lock().cluster.set_environment(environment);
    }

    /// Asks `role` to stop, and waits until it has ended.
    ///
    /// # Errors
    /// It still runs after `patience`.
    pub fn terminate(&self, role: Role, patience: Duration) -> Result<()> {
        let process = {
            let mut shared = self.lock();
            shared.expected.remove(&role);
            shared.cluster.process(role)?
        };
        process.terminate(self.config.path(), patience)
    }

    /// Stops the threads of `role`.
    ///
    /// # Errors
    /// It does not run, or may not be signalled.
    pub fn pause(&self, role: Role) -> Result<()> {
        self.process(role)?.pause(self.config.path())
    }

    /// Continues the threads of `role`.
    ///
    /// # Errors
    /// It does not run, or may not be signalled.
    pub fn resume(&self, role: Role) -> Result<()> {
        self.process(role)?.resume(self.config.path())
    }

    fn process(&self, role: Role) -> Result<Process> {
        self.lock().cluster.process(role)
    }

    /// Ends all processes.
    ///
    /// # Errors
    /// A process is still running.
    pub fn stop(&self) -> Result<()> {
        let mut shared = self.lock();
        shared.expected.clear();
        shared.cluster.stop()
    }

    /// A command of the client role with the administrator's certificate.
    pub fn admin_command(&self) -> Command {
        self.lock().cluster.client(ADMIN)
    }

    /// A command of the client role with an ordinary client's certificate.
    pub fn client_command(&self) -> Command {
        self.lock().cluster.client(CLIENT)
    }

    /// The absolute path of the cluster's files.
    pub fn directory(&self) -> PathBuf {
        self.lock().cluster.directory().to_owned()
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

    /// Sends an administrator's requests to the metaserver, and waits for its answers.
    ///
    /// # Errors
    /// It does not answer.
    pub fn administer(&self, requests: &[ClusterRequest]) -> Result<()> {
        let options = ClientOptions::from_config(&self.config, ADMIN)?;
        let client = self.topology.on(Node::Observer, || Client::connect(options))??;
        requests.iter().try_for_each(|request| {
            wait::until("the metaserver's answer to an administrator", ANSWER, || {
                let answer = block_on(client.request(request.clone(), Duration::from_secs(2)));
                answer.map(drop).map_err(|error| error.to_string())
            })
        })
    }

    /// Watches the processes until `stop`, on a thread of its own.
    ///
    /// # Errors
    /// The thread cannot start.
    pub fn watch(&self, verdict: Verdict, stop: Arc<AtomicBool>) -> Result<()> {
        let stage = self.clone();
        std::thread::Builder::new().name("processes".to_owned()).spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                if let Err(words) = stage.look() {
                    verdict.note(words);
                }
                std::thread::sleep(LOOK_EVERY);
            }
        })?;
        Ok(())
    }

    /// Checks that all expected processes run; reports each one that ended by itself once.
    fn look(&self) -> Result<(), String> {
        let mut shared = self.lock();
        let running = shared.cluster.processes().map_err(|error| format!("{error:#}"))?;
        let ended = shared.ended(|role| running.iter().any(|it| it.role == role));
        let names: Vec<String> = ended.into_iter().map(name).collect();
        if names.is_empty() {
            Ok(())
        } else {
            Err(format!("ended by itself: {}", names.join(", ")))
        }
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Shared {
    /// The expected processes that two checks in a row did not find. They are not expected any
    /// more.
    fn ended(&mut self, runs: impl Fn(Role) -> bool) -> Vec<Role> {
        let missed: BTreeSet<Role> =
            self.expected.iter().copied().filter(|&it| !runs(it)).collect();
        let ended: Vec<Role> = missed.intersection(&self.missed).copied().collect();
        self.expected.retain(|it| !ended.contains(it));
        self.missed = missed;
        ended
    }
}

fn name(role: Role) -> String {
    match role {
        Role::Meta | Role::Standby(_) => Node::Meta.to_string(),
        Role::Server(id) => Node::server(id).to_string(),
        Role::Client => "a client".to_owned(),
    }
}

/// Lines of the logs in `folder` that fail a run, each with the name of its file: panics, and
/// errors, which ask for an administrator. The cluster has to recover from every fault of a run by
/// itself.
///
/// # Errors
/// A log cannot be read.
pub fn complaints(folder: &Path) -> Result<Vec<String>> {
    let mut found = Vec::new();
    let show = || format!("reading {}", folder.display());
    for entry in std::fs::read_dir(folder).with_context(show)? {
        let path = entry.with_context(show)?.path();
        let text = std::fs::read(&path).with_context(|| format!("reading {}", path.display()))?;
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let text = String::from_utf8_lossy(&text);
        let bad = text.lines().filter(|it| it.contains("panicked") || it.contains(" ERROR "));
        found.extend(bad.take(COMPLAINTS_MAX).map(|line| format!("{name}: {line}")));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    //! Goal: a panic and an error in any log are found.
    //! Method: two logs, one of them bad.

    use super::*;

    #[test]
    fn what_a_log_must_not_have_is_found() {
        let name = format!("tandem-chaos-{}-panics", std::process::id());
        let folder = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&folder).expect("the temporary folder takes a folder");
        std::fs::write(folder.join("meta.log"), "all is well\n").expect("the folder is ours");
        assert_eq!(complaints(&folder).expect("logs"), Vec::<String>::new());
        let bad = "fine\nthread 'worker-0' panicked at src/a.rs:1:1:\n0 ERROR a log is damaged\n";
        std::fs::write(folder.join("server-1.log"), bad).expect("the folder is ours");
        let found = complaints(&folder).expect("logs");
        std::fs::remove_dir_all(&folder).expect("the folder is ours");
        let panicked = "server-1.log: thread 'worker-0' panicked at src/a.rs:1:1:";
        assert_eq!(found, [panicked, "server-1.log: 0 ERROR a log is damaged"]);
    }
}
