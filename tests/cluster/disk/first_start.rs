//! First starts that are cut off.
//!
//! Goal: wherever a process dies while it creates its state, the next start succeeds on what is
//! there.
//! Method: a small preloaded library kills the process before the first change of a file in its
//! state directory, then before the second, and so on until a start completes. After each kill the
//! same role is started again in the ordinary way. The servers of one cluster share these kill
//! points.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use tandem_local::{Plan, Role};

use crate::cluster::harness::{BINARY, TestCluster, WHOLE, preload, wait};
use crate::cluster::harness::network::{isolated, run};

const SERVERS: u16 = 8;

/// The process that is killed.
struct Victim {
    arguments: Vec<String>,
    state: PathBuf,
    log: PathBuf,
    /// What the process logs once its state is created.
    started: &'static str,
}

impl Victim {
    fn start(&self, environment: &[(&str, OsString)]) -> Child {
        let log = File::create(&self.log).expect("the cluster's folder can be written");
        let mut command = Command::new(BINARY);
        command.args(&self.arguments).envs(environment.iter().cloned());
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        child.expect("the binary starts")
    }

    /// Waits until the process has created its state or was killed before that. Then ends it.
    fn has_started(&self, mut child: Child) -> bool {
        let started = wait::until("a start, or its end", WHOLE, || {
            let said = std::fs::read_to_string(&self.log).unwrap_or_default();
            if said.contains(self.started) {
                return Ok(true);
            }
            match child.try_wait().expect("it is a child of this process") {
                Some(status) if status.signal() == Some(9) => Ok(false),
                Some(status) => panic!("it ended with {status}: {said}"),
                None => Err(said),
            }
        });
        let _ = child.kill();
        child.wait().expect("it is a child of this process");
        started
    }

    /// Kills a start before change number `cut`, and starts again; true if there was no such
    /// change.
    fn is_through(&self, library: &Path, cut: u32) -> bool {
        let environment = [
            ("LD_PRELOAD", library.into()),
            ("CUT_BELOW", self.state.clone().into()),
            ("CUT_AT", cut.to_string().into()),
        ];
        let is_through = self.has_started(self.start(&environment));
        assert!(self.has_started(self.start(&[])), "after a cut before change {cut}");
        std::fs::remove_dir_all(&self.state).expect("it was made");
        is_through
    }
}

fn every_cut(made: &TestCluster, victims: &[Victim]) {
    let library = preload::library(made.cluster.directory(), "first_start");
    let (next, through) = (AtomicU32::new(1), AtomicU32::new(u32::MAX));
    std::thread::scope(|scope| {
        for victim in victims {
            scope.spawn(|| {
                loop {
                    let cut = next.fetch_add(1, Ordering::Relaxed);
                    if cut > through.load(Ordering::Relaxed) {
                        return;
                    }
                    if victim.is_through(&library, cut) {
                        through.fetch_min(cut, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    let seen = through.into_inner();
    assert!(seen > 20, "only {seen} changes were seen");
}

fn victim(made: &TestCluster, role: &[&str], state: &Path, started: &'static str) -> Victim {
    let config = made.cluster.config().path().display().to_string();
    let arguments = [role, &["--config", &config]].concat().into_iter().map(str::to_owned);
    let log = made.cluster.directory().join("logs").join(format!("{}.cut", role.join("-")));
    Victim { arguments: arguments.collect(), state: state.to_owned(), log, started }
}

fn create() -> TestCluster {
    let settings = vec!["checkpoint_log = \"64KiB\"".to_owned()];
    let servers = SERVERS;
    let plan =
        Plan { servers, replicas: 1, durable: true, spawn: false, settings, ..Plan::default() };
    TestCluster::create(&plan)
}

#[test]
fn a_server_starts_after_every_cut() {
    isolated(|| {
        let mut made = create();
        // In memory, because the test makes hundreds of starts with a dozen syncs each.
        let state = made.cluster.directory().join("state");
        std::fs::create_dir_all(&state).expect("the cluster's folder can be written");
        run("ip", "link set lo up");
        run("mount", &format!("-t tmpfs tmpfs {}", state.display()));
        made.cluster.start_meta().expect("the binary starts");
        let servers = made.cluster.config().servers().iter().map(|server| {
            let role = ["--role", "server", "--id", &server.id.0.to_string()];
            // A server whose state was removed logs "registration delayed" instead of "registered".
            victim(&made, &role, &server.state, "regist")
        });
        let servers: Vec<Victim> = servers.collect();
        every_cut(&made, &servers);
        assert!(made.cluster.process(Role::Meta).is_ok(), "the metaserver is still there");
    });
}

#[test]
fn a_metaserver_starts_after_every_cut() {
    let made = create();
    let state = made.cluster.config().meta().state.clone();
    every_cut(&made, &[victim(&made, &["--role", "meta"], &state, "metaserver starts")]);
}
