//! The supervisor task: spawns servers, adopts running ones, and proves that exited ones are dead.
//!
//! The task reports a death to the state machine only while it holds the server's state directory
//! lock, so that no new process can run there. If it can prove neither life nor death, failure
//! detection relies on heartbeats alone, and the task checks again every second.

use std::collections::BTreeMap;
use std::future::pending;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tandem_config::ClusterConfig;
use tandem_metaserver::effect::MetaInput;
use tandem_protocol::message::ProcessExit;
use tandem_protocol::types::ServerId;
use tokio::signal::unix::Signal;
use tokio::sync::mpsc;

use crate::meta::control::MetaDriver;
use crate::meta::servers::exits::{LastServerExits, last_log_line};
use crate::process::{ServerExitEvent, ServerLaunchSpec, ServerSpawner, log_in, notify};

/// The interval between checks of servers whose status is unknown.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Supervises the servers with `spawn = true`.
pub struct ServerSupervisor {
    driver: MetaDriver,
    spawner: ServerSpawner,
    /// The log file of each supervised server.
    logs: BTreeMap<ServerId, PathBuf>,
    endings: LastServerExits,
    /// The servers whose status is unknown, with the reason.
    unclear: BTreeMap<ServerId, String>,
}

impl ServerSupervisor {
    pub fn new(
        driver: MetaDriver,
        config: &ClusterConfig,
        endings: LastServerExits,
    ) -> Result<ServerSupervisor> {
        let (spawner, unclear) = (ServerSpawner::new(BTreeMap::new()), BTreeMap::new());
        let mut servers =
            ServerSupervisor { driver, spawner, logs: BTreeMap::new(), endings, unclear };
        servers.list(config)?;
        Ok(servers)
    }

    /// Adds the spawned servers of `config`. Servers that were removed from it stay supervised.
    fn list(&mut self, config: &ClusterConfig) -> Result<()> {
        for server in config.servers().iter().filter(|it| it.spawn) {
            let launch =
                ServerLaunchSpec::server(config.path(), server.id, server.state.clone())
                    .context("cannot locate the tandem binary, which is needed to spawn servers")?;
            self.spawner.list(server.id, launch);
            self.logs.insert(server.id, log_in(&server.state));
        }
        Ok(())
    }

    /// Reports the running and the dead servers to the state machine, before its first tick.
    pub fn find(&mut self) {
        if !self.logs.is_empty() && notify::children_are_killed_on_exit() {
            tracing::warn!(
                "servers with `spawn = true` may be killed when this metaserver exits, because \
                 they share its systemd service or container: set `spawn = false` and run each \
                 server as its own service (see docs/deploy.md)"
            );
        }
        for server in self.logs.keys().copied().collect::<Vec<_>>() {
            self.check(server);
        }
    }

    /// Spawns servers on request and reports their exits. Never returns. If `child_ended` is given,
    /// this task reaps all children of the process.
    pub async fn run(
        mut self,
        mut requests: mpsc::UnboundedReceiver<ServerId>,
        mut listed: mpsc::UnboundedReceiver<ClusterConfig>,
        mut child_ended: Option<Signal>,
    ) {
        let mut again = tokio::time::interval(RECHECK_INTERVAL);
        if child_ended.is_some() {
            // Some children may have exited before the signal handler was installed.
            self.spawner.reap();
        }
        loop {
            let reaps = async {
                match &mut child_ended {
                    Some(signal) => signal.recv().await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                exited = self.spawner.exited() => self.on_exited(exited),
                Some(()) = reaps => self.spawner.reap(),
                Some(config) = listed.recv() => {
                    if let Err(error) = self.list(&config) {
                        tracing::error!("cannot spawn newly added servers: {error:#}");
                    }
                }
                Some(server) = requests.recv() => self.start(server),
                _ = again.tick(), if !self.unclear.is_empty() => {
                    for server in self.unclear.keys().copied().collect::<Vec<_>>() {
                        self.check(server);
                    }
                }
            }
        }
    }

    /// Determines whether `server` is running or provably dead.
    fn check(&mut self, server: ServerId) {
        let registered = self.driver.with(|machine, _| machine.registered(server));
        let unclear = match (self.spawner.adopt(server), registered) {
            (Ok(Some(process)), _) => {
                tracing::info!(server = server.0, process, "adopted a running server");
                self.driver.submit(MetaInput::ProcessStarted { server, process });
                None
            }
            (Ok(None), None) => None,
            (Ok(None), Some((member, process))) => match self.spawner.prove_dead(member, process) {
                Ok(_proof) => {
                    self.driver.submit(MetaInput::ProcessExited { server, process });
                    None
                }
                Err(reason) => Some(reason.to_string()),
            },
            (Err(error), _) => Some(error.to_string()),
        };
        let Some(why) = unclear else {
            self.unclear.remove(&server);
            return;
        };
        if self.unclear.get(&server) != Some(&why) {
            tracing::warn!(
                "server {id} may still be running, so the metaserver neither declares it dead nor \
                 restarts it: {why}. Failure detection relies on heartbeats; if the process has \
                 exited, run `tandem --role server --id {id}` on the host that has its state \
                 directory",
                id = server.0
            );
            self.unclear.insert(server, why);
        }
    }

    fn on_exited(&mut self, exited: ServerExitEvent) {
        let ServerExitEvent { server, process, status } = exited;
        let was_asked = self.driver.with(|machine, _| machine.was_asked_to_stop(server, process));
        let is_planned = was_asked && status.is_none_or(|it| it.success());
        let status = status.map_or("ended".to_owned(), |status| status.to_string());
        if is_planned {
            tracing::info!(
                server = server.0,
                process,
                status,
                "server process exited after a graceful stop"
            );
        } else {
            self.record_exit(server, process, status);
        }
        // If another process holds the directory, it may be the registered process, which is then
        // not proven dead. In its own container it may even have the same PID.
        let held = self.spawner.hold(server);
        if !matches!(held, Ok(None)) {
            self.driver.submit(MetaInput::ProcessExited { server, process });
        }
        drop(held);
        // Another process may have started and exited here since this one was found.
        self.check(server);
    }

    /// Logs an exit, and shows it in the status until the server reconnects.
    fn record_exit(&self, server: ServerId, process: u32, status: String) {
        let log = self.logs.get(&server).cloned().unwrap_or_default();
        // A process that never ran wrote nothing.
        let has_run = process != ProcessExit::NOT_SPAWNED;
        let words = if has_run { last_log_line(&log) } else { String::new() };
        let log = log.display().to_string();
        tracing::warn!(server = server.0, process, status, log, "server process exited: {words}");
        self.endings.on_end(ProcessExit { server, process, status, words, log });
    }

    fn start(&mut self, server: ServerId) {
        match self.spawner.start(server) {
            Ok(process) => {
                tracing::info!(server = server.0, process, "started a server");
                self.driver.submit(MetaInput::ProcessStarted { server, process });
            }
            Err(error) => {
                let process = ProcessExit::NOT_SPAWNED;
                self.record_exit(server, process, format!("failed to start: {error}"));
                self.driver.submit(MetaInput::ProcessExited { server, process });
            }
        }
    }
}
