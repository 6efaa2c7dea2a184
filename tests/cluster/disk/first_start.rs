//! Crashes during the first start.
//!
//! Goal: wherever a process crashes while it initializes its state directory, the next start
//! succeeds.
//! Method: a preloaded library kills the process before its first file operation in the state
//! directory, then before the second, and so on until a start completes. Each kill is followed by a
//! normal start. The crash points are distributed over the servers of one cluster.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use tandem_local::{ClusterSpec, Role};

use crate::cluster::harness::network::{isolated, run};
use crate::cluster::harness::{BINARY, RECOVERY_TIMEOUT, TestCluster, preload, unspawned, wait};

const SERVERS: u16 = 8;

/// The process that is killed.
struct Victim {
    arguments: Vec<String>,
    state: PathBuf,
    log: PathBuf,
    /// The message that the process logs once its state is initialized.
    started: &'static str,
}

impl Victim {
    fn start(&self, environment: &[(&str, OsString)]) -> Child {
        let log = File::create(&self.log).expect("the cluster's directory can be written");
        let mut command = Command::new(BINARY);
        command.args(&self.arguments).envs(environment.iter().cloned());
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        child.expect("the binary starts")
    }

    /// Waits until the process has initialized its state or was killed, and then stops it.
    fn has_started(&self, mut child: Child) -> bool {
        let started = wait::until("the process to start or exit", RECOVERY_TIMEOUT, || {
            let printed = std::fs::read_to_string(&self.log).unwrap_or_default();
            if printed.contains(self.started) {
                return Ok(true);
            }
            match child.try_wait().expect("it is a child of this process") {
                Some(status) if status.signal() == Some(9) => Ok(false),
                Some(status) => panic!("it ended with {status}: {printed}"),
                None => Err(printed),
            }
        });
        let _ = child.kill();
        child.wait().expect("it is a child of this process");
        started
    }

    /// Kills a start before file operation number `cut`, and starts again. Returns true if the
    /// start needed fewer operations.
    fn completes_before(&self, library: &Path, cut: u32) -> bool {
        let environment = [
            ("LD_PRELOAD", library.into()),
            ("CUT_BELOW", self.state.clone().into()),
            ("CUT_AT", cut.to_string().into()),
        ];
        let completes_before = self.has_started(self.start(&environment));
        assert!(self.has_started(self.start(&[])), "after a cut before change {cut}");
        std::fs::remove_dir_all(&self.state).expect("it was created");
        completes_before
    }
}

fn check_every_crash_point(cluster: &TestCluster, victims: &[Victim]) {
    let library = preload::library(cluster.directory(), "first_start");
    let (next, through) = (AtomicU32::new(1), AtomicU32::new(u32::MAX));
    std::thread::scope(|scope| {
        for victim in victims {
            scope.spawn(|| {
                loop {
                    let cut = next.fetch_add(1, Ordering::Relaxed);
                    if cut > through.load(Ordering::Relaxed) {
                        return;
                    }
                    if victim.completes_before(&library, cut) {
                        through.fetch_min(cut, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    let seen = through.into_inner();
    assert!(seen > 20, "only {seen} changes were seen");
}

fn victim(cluster: &TestCluster, role: &[&str], state: &Path, started: &'static str) -> Victim {
    let config = cluster.config().path().display().to_string();
    let arguments = [role, &["--config", &config]].concat().into_iter().map(str::to_owned);
    let log = cluster.directory().join("logs").join(format!("{}.cut", role.join("-")));
    Victim { arguments: arguments.collect(), state: state.to_owned(), log, started }
}

fn create() -> TestCluster {
    let plan = unspawned(SERVERS, 16, &["checkpoint_log = \"64KiB\""]);
    TestCluster::create(&ClusterSpec { replicas: 1, ..plan })
}

#[test]
fn a_server_starts_after_every_crash_point() {
    isolated(|| {
        let mut cluster = create();
        // Use a tmpfs, because the test makes hundreds of starts with a dozen syncs each.
        let state = cluster.directory().join("state");
        std::fs::create_dir_all(&state).expect("the cluster's directory can be written");
        run("ip", "link set lo up");
        run("mount", &format!("-t tmpfs tmpfs {}", state.display()));
        cluster.start_meta().expect("the binary starts");
        let servers = cluster.config().servers().iter().map(|server| {
            let role = ["--role", "server", "--id", &server.id.0.to_string()];
            // A server whose state was removed logs "registration delayed" instead of "registered".
            victim(&cluster, &role, &server.state, "regist")
        });
        let servers: Vec<Victim> = servers.collect();
        check_every_crash_point(&cluster, &servers);
        assert!(cluster.process(Role::Meta).is_ok(), "the metaserver is still running");
    });
}

#[test]
fn a_metaserver_starts_after_every_crash_point() {
    let cluster = create();
    let state = cluster.config().meta().state.clone();
    let meta = victim(&cluster, &["--role", "meta"], &state, "metaserver starts");
    check_every_crash_point(&cluster, &[meta]);
}
