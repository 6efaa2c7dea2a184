//! A cluster whose processes write profiles. They do so at a normal exit, and not after SIGKILL.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use tandem_client::{Client, ClientOptions, ServerId};
use tandem_local::{
    ADMIN, CLIENT, Cluster, ClusterPaths, ClusterSpec, Role, Testbed, command, restart, scratch,
    wait,
};

const PROFILE_VARIABLE: &str = "LLVM_PROFILE_FILE";

pub const STOP_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Engine {
    Memory,
    Durable,
}

impl Engine {
    pub fn name(self) -> &'static str {
        match self {
            Engine::Memory => "memory",
            Engine::Durable => "durable",
        }
    }
}

pub struct TrainedCluster {
    pub testbed: Testbed,
    profiles: PathBuf,
    engine: Engine,
}

impl TrainedCluster {
    /// Starts three servers and a metaserver, and waits until they are healthy.
    pub fn start(paths: &ClusterPaths, profiles: &Path, engine: Engine) -> Result<TrainedCluster> {
        let durable = engine == Engine::Durable;
        // Frequent checkpoints, so that a short load also flushes, compacts and reads the store.
        let settings = Vec::from_iter(durable.then(|| "checkpoint_log = \"4MiB\"".to_owned()));
        let plan =
            ClusterSpec { durable, settings, key_sets: 64, spawn: false, ..ClusterSpec::default() };
        paths.clear()?;
        scratch::clear(&paths.folder)?;
        let mut cluster = Cluster::create(&paths.binary, &paths.folder, &plan)?;
        let environment =
            |role| vec![(PROFILE_VARIABLE.to_owned(), profile_pattern(profiles, engine, role))];
        cluster.set_environment(environment("meta"));
        cluster.start_meta()?;
        cluster.set_environment(environment("server"));
        (1..=plan.servers).try_for_each(|id| cluster.start_server(ServerId(id)))?;
        let client = Client::connect(ClientOptions::from_config(cluster.config(), CLIENT)?)?;
        let testbed = Testbed { cluster, client };
        testbed.until_healthy()?;
        Ok(TrainedCluster { testbed, profiles: profiles.to_owned(), engine })
    }

    /// A command of the client role, whose profile is named after `role`.
    pub fn command(&self, role: &str) -> Command {
        let mut command = self.testbed.cluster.client(CLIENT);
        command.env(PROFILE_VARIABLE, profile_pattern(&self.profiles, self.engine, role));
        command.args(["--timeout", &format!("{}s", crate::REQUEST_TIMEOUT.as_secs())]);
        command
    }

    /// Its profile is that of the other commands.
    pub fn administrator(&self) -> Command {
        let mut command = self.testbed.cluster.client(ADMIN);
        command.env(PROFILE_VARIABLE, profile_pattern(&self.profiles, self.engine, "cli"));
        command
    }

    /// Restarts a server under load, which trains handovers, log replay and resynchronization.
    pub fn restart_server(&mut self) -> Result<()> {
        let load = self.testbed.load(2)?;
        restart(&mut self.testbed, &load, Role::Server(ServerId(1)))?;
        load.finish(&self.testbed.client).map(drop)
    }

    /// Stops all processes gracefully, and fails unless each exits normally.
    pub fn stop(mut self) -> Result<()> {
        let cluster = &mut self.testbed.cluster;
        // After SIGTERM, the last replica of an in-memory key set would wait for a successor.
        command::run(cluster.client(ADMIN).args(["admin", "stop-cluster", "--accept-loss"]))?;
        let servers: Vec<Role> =
            cluster.config().servers().iter().map(|it| Role::Server(it.id)).collect();
        for role in servers.into_iter().chain([Role::Meta]) {
            let status = wait::until("the exit of a process", STOP_TIMEOUT, || {
                cluster.exit_status(role).ok_or_else(|| format!("{role:?} is running"))
            })?;
            ensure!(status.success(), "{role:?} exited with {status}");
        }
        Ok(())
    }
}

/// LLVM's runtime replaces `%p` with the process ID.
fn profile_pattern(profiles: &Path, engine: Engine, role: &str) -> OsString {
    profiles.join(format!("{}-{role}-%p.profraw", engine.name())).into()
}
