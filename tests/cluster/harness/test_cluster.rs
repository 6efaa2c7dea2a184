//! A cluster of real processes that lives as long as one test.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use tandem::client::Client;
use tandem_local::{Cluster, ClusterSpec, Role};

use super::{RECOVERY_TIMEOUT, client, until_healthy, wait};

/// The binary under test, which cargo built for this run.
pub const BINARY: &str = env!("CARGO_BIN_EXE_tandem");

/// A cluster in a temporary directory, which is removed on drop unless the test failed.
pub struct TestCluster {
    cluster: Cluster,
    directory: PathBuf,
}

impl TestCluster {
    /// Creates a cluster without starting a process.
    pub fn create(plan: &ClusterSpec) -> TestCluster {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let directory = Path::new(env!("CARGO_TARGET_TMPDIR"))
            .join(format!("cluster-{}-{number}", std::process::id()));
        if directory.exists() {
            // A failed test of an earlier run with the same PID left this directory.
            std::fs::remove_dir_all(&directory)
                .unwrap_or_else(|error| panic!("removing {}: {error}", directory.display()));
        }
        let cluster = Cluster::create(Path::new(BINARY), &directory, plan)
            .unwrap_or_else(|error| panic!("the cluster was not created: {error:#}"));
        TestCluster { cluster, directory }
    }

    /// Creates a cluster and starts all its processes.
    pub fn start(plan: &ClusterSpec) -> TestCluster {
        let mut cluster = TestCluster::create(plan);
        cluster
            .start_all()
            .unwrap_or_else(|error| panic!("the cluster was not started: {error:#}"));
        cluster
    }

    /// Starts a cluster, and waits until it is healthy.
    pub fn start_healthy(plan: &ClusterSpec) -> TestCluster {
        TestCluster::start_with_client(plan).0
    }

    /// Like `start_healthy`, and also returns a client.
    pub fn start_with_client(plan: &ClusterSpec) -> (TestCluster, Client) {
        let cluster = TestCluster::start(plan);
        let client = client(&cluster);
        until_healthy(&client);
        (cluster, client)
    }

    /// Waits until the child process with `role` has exited, and returns its exit status.
    pub fn until_exited(&mut self, role: Role) -> ExitStatus {
        wait::until(&format!("the exit of {role:?}"), RECOVERY_TIMEOUT, || {
            let status = if self.has_exited(role) { self.exit_status(role) } else { None };
            status.ok_or_else(|| "it still runs".to_owned())
        })
    }

    /// `Cluster::kill`, after which `until_healthy` waits for the process to be replaced.
    pub fn kill(&mut self, role: Role) -> anyhow::Result<()> {
        let pid = self.cluster.process(role)?.pid;
        KILLED.lock().expect("no thread panics with the lock").push(pid.unsigned_abs());
        self.cluster.kill(role)
    }

    /// `Cluster::kill_matching`, with the same effect on `until_healthy` as `kill`.
    pub fn kill_matching(&mut self, filter: impl Fn(Role) -> bool) -> anyhow::Result<()> {
        let victims = self.cluster.processes()?.into_iter().filter(|it| filter(it.role));
        let pids = victims.map(|it| it.pid.unsigned_abs());
        KILLED.lock().expect("no thread panics with the lock").extend(pids);
        self.cluster.kill_matching(filter)
    }
}

/// The plan of a single-server cluster, for tests that need no failover.
pub fn one_server(key_sets: u16) -> ClusterSpec {
    ClusterSpec { servers: 1, replicas: 1, key_sets, ..ClusterSpec::default() }
}

/// A healthy cluster with the plan `one_server`.
pub fn small_cluster(key_sets: u16) -> TestCluster {
    TestCluster::start_healthy(&one_server(key_sets))
}

/// The role of metaserver `number`. All but the first are standbys.
pub fn meta_role(number: u16) -> Role {
    if number == 1 { Role::Meta } else { Role::Standby(number) }
}

/// The processes that `TestCluster::kill` and `kill_matching` have killed, in all tests.
static KILLED: Mutex<Vec<u32>> = Mutex::new(Vec::new());

/// Whether this process is in `KILLED`, and no other process has reused its PID.
pub(super) fn was_killed(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_none_or(|(_, state)| state.starts_with(['Z', 'X']))
        && KILLED.lock().expect("no thread panics with the lock").contains(&pid)
}

impl Deref for TestCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for TestCluster {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        let stopped = self.cluster.stop();
        if std::thread::panicking() {
            eprintln!("the failed cluster's files and logs are in {}", self.directory.display());
            return;
        }
        // A leftover process is a bug of the product or of this harness, so the test fails.
        stopped.unwrap_or_else(|error| panic!("the cluster was not stopped: {error:#}"));
        if let Err(error) = std::fs::remove_dir_all(&self.directory) {
            eprintln!("{} was not removed: {error}", self.directory.display());
        }
    }
}
