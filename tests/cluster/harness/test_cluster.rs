//! A cluster of real processes that lives as long as one test.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use tandem_local::{Cluster, Plan};

/// The binary under test, which cargo built for this run.
pub const BINARY: &str = env!("CARGO_BIN_EXE_tandem");

/// A cluster in a folder of its own, which is removed at the end unless the test failed.
pub struct TestCluster {
    pub cluster: Cluster,
    pub folder: PathBuf,
}

impl TestCluster {
    /// Makes a cluster without starting a process.
    pub fn create(plan: &Plan) -> TestCluster {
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
    pub fn start(plan: &Plan) -> TestCluster {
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
