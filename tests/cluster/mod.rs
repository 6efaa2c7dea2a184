//! Real processes: the product's own binary, real QUIC, real certificates, real kills.
//!
//! These tests use only what a user has: `cluster.toml`, the client, signals. A `TestCluster` runs
//! on loopback. `network` gives each node a network of its own, so that a link between two named
//! nodes can be cut, one way or both. Tests wait for conditions with a deadline (`wait`), never for
//! a length of time.

mod access;
mod archive;
mod background;
mod backup;
mod changed_file;
mod containers;
mod cut;
mod disks;
mod early;
mod elastic;
mod elections;
mod etcd;
mod expiry;
mod export;
mod first_start;
mod flipped;
mod full;
mod inputs;
mod joining;
mod kept;
mod large;
mod leases;
mod lifetimes;
mod limits;
mod lock_command;
mod locks;
mod loopback;
mod manual;
mod metaservers;
mod metrics;
mod moves;
mod names;
mod near;
mod network;
mod odd_disks;
mod packaging;
mod planned;
mod power;
mod rebuild;
mod recreated;
mod redis;
mod rejoin;
mod renewal;
mod replaced;
mod restore;
mod revisions;
mod revocation;
mod rolling;
mod scratch;
mod scripts;
mod services;
mod settings;
mod shell;
mod silence;
mod sizes;
mod space;
mod starters;
mod steps;
mod stopping;
mod support;
mod wait;
mod wall_clock;
mod watch;
mod watching;
mod workers;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use tandem_local::{Cluster, Plan};

/// The binary under test, which cargo built for this run.
const BINARY: &str = env!("CARGO_BIN_EXE_tandem");

/// A cluster in a folder of its own, which is removed at the end unless the test failed.
struct TestCluster {
    cluster: Cluster,
    folder: PathBuf,
}

impl TestCluster {
    /// Makes a cluster without starting a process.
    fn create(plan: &Plan) -> TestCluster {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR"))
            .join(format!("cluster-{}-{number}", std::process::id()));
        if folder.exists() {
            // A failed test of another run left it, whose process had the same number.
            std::fs::remove_dir_all(&folder)
                .unwrap_or_else(|error| panic!("removing {}: {error}", folder.display()));
        }
        let cluster = Cluster::create(Path::new(BINARY), &folder, plan)
            .unwrap_or_else(|error| panic!("the cluster was not made: {error:#}"));
        TestCluster { cluster, folder }
    }

    /// Makes a cluster and starts all its processes.
    fn start(plan: &Plan) -> TestCluster {
        let mut made = TestCluster::create(plan);
        made.cluster
            .start_all()
            .unwrap_or_else(|error| panic!("the cluster was not started: {error:#}"));
        made
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        let stopped = self.cluster.stop();
        if std::thread::panicking() {
            eprintln!("the failed cluster's files and logs are in {}", self.folder.display());
            return;
        }
        // A leftover process is a bug of the product or of this harness, so the test fails.
        stopped.unwrap_or_else(|error| panic!("the cluster was not stopped: {error:#}"));
        if let Err(error) = std::fs::remove_dir_all(&self.folder) {
            eprintln!("{} was not removed: {error}", self.folder.display());
        }
    }
}
