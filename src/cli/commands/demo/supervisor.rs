//! Starts the demo's processes, restarts those that exit, and stops them.
//!
//! Every wait goes through `is_interrupted`, so a signal takes effect in any phase. Dropping the
//! supervisor kills the remaining processes, which loses nothing: acknowledged writes are on disk.

use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context as _, Result, bail, ensure};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_server::print_stderr;
use tokio::runtime::Runtime;

use super::directory::DemoDirectory;
use super::process::DemoProcess;
use super::{cluster_file, namespace, ports};
use crate::signals::{self, ShutdownSignals};

/// Long enough to see the failure in the console and in `tandem status`.
pub const RESTART_DELAY: Duration = Duration::from_secs(5);

/// A process that has exited with an error this often is not restarted.
const FAILURES_MAX: u32 = 5;

/// The polling intervals while the user waits for the demo, and while the cluster runs.
const POLL_BRIEF: Duration = Duration::from_millis(10);
const POLL_IDLE: Duration = Duration::from_millis(200);

/// The timeout of each step of the startup.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// After this time, the processes are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

const SIDECAR: &str = "sidecar";

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Startup {
    Ready,
    Interrupted,
}

/// A process that runs for as long as the demo.
struct DemoService {
    process: DemoProcess,
    state: ServiceState,
    failures: u32,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum ServiceState {
    Running,
    Exited { restart_at: Time, is_planned: bool },
    Abandoned,
}

pub struct DemoSupervisor {
    executable: PathBuf,
    /// In the order of their start.
    services: Vec<DemoService>,
    signals: ShutdownSignals,
    runtime: Runtime,
}

impl DemoSupervisor {
    /// Installs the signal handlers.
    pub fn new() -> Result<DemoSupervisor> {
        let executable = env::current_exe().context("cannot locate the tandem binary")?;
        let runtime = signals::runtime()?;
        let signals = runtime.block_on(async { ShutdownSignals::listen() })?;
        Ok(DemoSupervisor { executable, services: Vec::new(), signals, runtime })
    }

    pub fn processes(&self) -> Vec<&DemoProcess> {
        self.services.iter().map(|it| &it.process).collect()
    }

    /// Starts all processes, and waits until they serve requests.
    pub fn start(&mut self, directory: &DemoDirectory, redis_port: u16) -> Result<Startup> {
        let config = directory.config();
        // The metaserver starts last, because it creates the cluster without a server that is late.
        for id in config.servers().iter().map(|it| it.id.0) {
            self.add(directory, &format!("server-{id}"), &format!("--role server --id {id}"))?;
        }
        for id in config.standbys().iter().map(|it| it.id) {
            self.add(directory, &format!("metaserver-{id}"), &format!("--role meta --id {id}"))?;
        }
        let name = if config.standbys().is_empty() { "metaserver" } else { "metaserver-1" };
        self.add(directory, name, "--role meta")?;
        let arguments = format!("wait --ready --timeout {}s", START_TIMEOUT.as_secs());
        if self.run(directory, "wait", &arguments)? == Startup::Interrupted {
            return Ok(Startup::Interrupted);
        }
        let declaration = directory.path().join(namespace::DECLARATION);
        if declaration.exists() {
            let arguments = format!("namespace apply {}", namespace::DECLARATION);
            if self.run(directory, "namespace", &arguments)? == Startup::Interrupted {
                return Ok(Startup::Interrupted);
            }
            fs::remove_file(declaration)?;
        }
        self.add(directory, SIDECAR, &format!("--resp {redis_port} --resp-flush"))?;
        let deadline = clock::now() + Span::from(START_TIMEOUT);
        let addresses = [cluster_file::console(config), ports::redis_address(redis_port)];
        self.until(|| {
            let is_closed = |it: &&SocketAddr| TcpStream::connect_timeout(it, POLL_IDLE).is_err();
            match addresses.iter().find(is_closed) {
                Some(address) if clock::now() >= deadline => bail!("nothing listens on {address}"),
                closed => Ok(closed.is_none()),
            }
        })
    }

    /// Restarts processes until a signal arrives, or until `admin stop-cluster` has run.
    pub fn supervise(&mut self) -> Result<()> {
        while !self.is_interrupted(POLL_IDLE) {
            self.services.iter_mut().try_for_each(DemoService::check)?;
            let is_stopped = |it: &DemoService| {
                it.is_sidecar() || matches!(it.state, ServiceState::Exited { is_planned: true, .. })
            };
            if self.services.iter().all(is_stopped) {
                break;
            }
        }
        Ok(())
    }

    /// Shuts the cluster down, so that its next start does not count as a failure of all servers.
    /// Another signal ends the wait.
    pub fn stop_gracefully(&mut self, directory: &DemoDirectory) -> Result<()> {
        self.services.retain(|it| !it.is_sidecar());
        // The shutdown would wait for a missing process.
        if self.services.iter().any(|it| it.state != ServiceState::Running) {
            return Ok(());
        }
        let mut stop =
            DemoProcess::start(&self.executable, directory, "stop", "admin stop-cluster")?;
        let deadline = clock::now() + Span::from(STOP_TIMEOUT);
        while !self.is_interrupted(POLL_BRIEF) && clock::now() < deadline {
            self.services.retain_mut(|it| matches!(it.process.status(), Ok(None)));
            if self.services.is_empty() || stop.status()?.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Runs a command of the startup, which must succeed.
    fn run(&mut self, directory: &DemoDirectory, name: &str, arguments: &str) -> Result<Startup> {
        let mut command = DemoProcess::start(&self.executable, directory, name, arguments)?;
        self.until(|| {
            let status = command.status()?;
            ensure!(status.is_none_or(|it| it.success()), command.last_output());
            Ok(status.is_some())
        })
    }

    fn add(&mut self, directory: &DemoDirectory, name: &str, arguments: &str) -> Result<()> {
        let process = DemoProcess::start(&self.executable, directory, name, arguments)?;
        self.services.push(DemoService { process, state: ServiceState::Running, failures: 0 });
        Ok(())
    }

    /// Polls `is_done` during the startup, which fails if any process exits.
    fn until(&mut self, mut is_done: impl FnMut() -> Result<bool>) -> Result<Startup> {
        while !self.is_interrupted(POLL_BRIEF) {
            for DemoService { process, .. } in &mut self.services {
                if let Some(status) = process.status()? {
                    bail!(process.describe_exit(status));
                }
            }
            if is_done()? {
                return Ok(Startup::Ready);
            }
        }
        Ok(Startup::Interrupted)
    }

    /// Waits up to `time` for a signal.
    fn is_interrupted(&mut self, time: Duration) -> bool {
        let signal = self.signals.next();
        self.runtime.block_on(async { tokio::time::timeout(time, signal).await.is_ok() })
    }
}

impl DemoService {
    fn is_sidecar(&self) -> bool {
        self.process.name() == SIDECAR
    }

    /// Reports an exit, or performs a restart that is due.
    fn check(&mut self) -> Result<()> {
        match self.state {
            ServiceState::Running => {
                let Some(status) = self.process.status()? else { return Ok(()) };
                let exit = self.process.describe_exit(status);
                self.failures += u32::from(matches!(status.code(), Some(1..)));
                self.state = if self.failures < FAILURES_MAX {
                    print_stderr(exit);
                    let restart_at = clock::now() + Span::from(RESTART_DELAY);
                    ServiceState::Exited { restart_at, is_planned: status.success() }
                } else {
                    print_stderr(format_args!("{exit}; giving up after {FAILURES_MAX} failures"));
                    ServiceState::Abandoned
                };
            }
            ServiceState::Exited { restart_at, .. } if restart_at <= clock::now() => {
                self.process.restart()?;
                self.state = ServiceState::Running;
                let (name, id) = (self.process.name(), self.process.id());
                print_stderr(format_args!("{name} restarted as process {id}"));
            }
            ServiceState::Exited { .. } | ServiceState::Abandoned => {}
        }
        Ok(())
    }
}
