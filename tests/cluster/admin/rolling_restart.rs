//! A rolling restart under load: every server in turn, then the metaserver.
//!
//! Goal: no request fails or has an unknown outcome, and no acknowledged write is lost.
//! Method: stop each process with SIGTERM and restart it on its data, or restart all processes into
//! a new binary with `admin restart --rolling`. A ledger checks the clients' reads throughout.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;

use tandem::client::{Client, ClientOptions, block_on};
use tandem_local::{ADMIN, ClusterSpec, Load, Role, status};
use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, ClusterRequest};
use tandem_protocol::status::ServerState;
use tandem_protocol::types::{Incarnation, Member, ServerId};

use crate::cluster::harness::{
    BINARY, RECOVERY_TIMEOUT, TestCluster, client, finish_without_failures, until_healthy,
    until_progress, wait,
};

fn incarnation(client: &Client, server: ServerId) -> Result<Incarnation, String> {
    let status = block_on(status::fetch(client)).map_err(|error| format!("{error:#}"))?;
    let found = status.servers.iter().find(|it| it.id == server).ok_or("it is not listed")?;
    if found.state == ServerState::Up { Ok(found.incarnation) } else { Err(format!("{found:?}")) }
}

fn check_rolling_restart(plan: &ClusterSpec) {
    let mut cluster = TestCluster::start(plan);
    let client = client(&cluster);
    until_healthy(&client);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    until_progress(&load, 200);
    for server in (1..=plan.servers).map(ServerId) {
        let before =
            wait::until("a server that is up", RECOVERY_TIMEOUT, || incarnation(&client, server));
        cluster
            .terminate(Role::Server(server), RECOVERY_TIMEOUT)
            .expect("the process stops gracefully");
        if !plan.spawn {
            let status = cluster.exit_status(Role::Server(server));
            assert!(status.is_some_and(|it| it.success()), "it exited with {status:?}");
            cluster.start_server(server).expect("the binary starts");
        }
        wait::until("the server's next incarnation", RECOVERY_TIMEOUT, || {
            match incarnation(&client, server) {
                Ok(after) if after > before => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        until_healthy(&client);
        until_progress(&load, 100);
    }
    cluster.terminate(Role::Meta, RECOVERY_TIMEOUT).expect("the process stops gracefully");
    until_progress(&load, 100);
    cluster.start_meta().expect("the binary starts");
    until_healthy(&client);
    until_progress(&load, 100);
    finish_without_failures(load, &client);
}

#[test]
fn a_rolling_restart_fails_no_request() {
    check_rolling_restart(&ClusterSpec { spawn: false, ..ClusterSpec::default() });
}

#[test]
fn a_rolling_restart_of_spawned_servers_fails_no_request() {
    check_rolling_restart(&ClusterSpec { workers: 2, ..ClusterSpec::default() });
}

/// Installs a copy of the binary at `path`, replacing any existing file.
fn install(path: &Path) {
    let next = path.with_extension("next");
    fs::copy(BINARY, &next).expect("there is free space");
    fs::rename(&next, path).expect("the same directory");
}

/// Starts a cluster from its own copy of the binary, and returns the path of that copy.
fn start_from_copy(plan: &ClusterSpec) -> (TestCluster, PathBuf) {
    let mut cluster = TestCluster::create(plan);
    let program = cluster.directory().join("tandem");
    install(&program);
    cluster.set_binary(&program);
    cluster.start_all().expect("the cluster starts");
    (cluster, program)
}

fn restart(cluster: &TestCluster, arguments: &[&str]) -> Output {
    let mut command = cluster.client(ADMIN);
    command.args(["admin", "restart"]).args(arguments).output().expect("the binary runs")
}

/// The executable path of each process.
fn executables(cluster: &TestCluster) -> Vec<(Role, String)> {
    let processes = cluster.processes().expect("the processes are listed");
    let program = |pid| fs::read_link(format!("/proc/{pid}/exe")).expect("the process runs");
    processes.iter().map(|it| (it.role, program(it.pid).display().to_string())).collect()
}

fn one_command_restarts_all(plan: &ClusterSpec) {
    let (cluster, program) = start_from_copy(plan);
    let client = client(&cluster);
    until_healthy(&client);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    until_progress(&load, 200);
    let before = cluster.processes().expect("the processes are listed");

    install(&program);
    assert!(
        executables(&cluster).iter().all(|(_, it)| it.ends_with("(deleted)")),
        "the old ones run"
    );
    let plain = restart(&cluster, &["--rolling", "--dry-run"]);
    assert!(plain.status.success(), "{plain:?}");
    assert!(
        executables(&cluster).iter().all(|(_, it)| it.ends_with("(deleted)")),
        "nothing happened"
    );

    let restarted = restart(&cluster, &["--rolling", "-o", "json"]);
    assert!(restarted.status.success(), "{restarted:?}");
    let reported: serde_json::Value = serde_json::from_slice(&restarted.stdout).expect("JSON");
    assert_eq!(reported, serde_json::json!({ "restarted": [1, 2, 3], "metaserver": true }));
    let expected = program.display().to_string();
    let runs_new = |(_, it): &(Role, String)| *it == expected;
    assert!(executables(&cluster).iter().all(runs_new), "{:?}", executables(&cluster));
    let after = cluster.processes().expect("the processes are listed");
    assert_eq!(before, after, "a service manager sees the same processes");
    until_progress(&load, 100);
    finish_without_failures(load, &client);
}

#[test]
fn one_command_restarts_a_cluster_into_a_new_binary() {
    one_command_restarts_all(&ClusterSpec { spawn: false, ..ClusterSpec::default() });
}

#[test]
fn one_command_restarts_spawned_in_memory_servers() {
    one_command_restarts_all(&ClusterSpec::in_memory());
}

#[test]
fn a_server_keeps_running_if_its_new_binary_is_broken() {
    let plan = ClusterSpec { spawn: false, ..ClusterSpec::default() };
    let (mut cluster, program) = start_from_copy(&plan);
    let client = client(&cluster);
    until_healthy(&client);
    let before = incarnation(&client, ServerId(1));
    fs::remove_file(&program).expect("it exists");
    fs::write(&program, "half a file").expect("there is free space");
    cluster.set_binary(Path::new(BINARY));

    let refused = restart(&cluster, &["1"]);
    let message = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.status.code(), Some(3), "{message}");
    assert!(message.contains("server 1 did not restart"), "{message}");
    assert_eq!(incarnation(&client, ServerId(1)), before);
    let refused = restart(&cluster, &["7"]);
    assert_eq!(refused.status.code(), Some(5), "there is no such server: {refused:?}");
}

#[test]
fn a_restart_with_an_invalid_file_is_refused() {
    let cluster = TestCluster::start(&ClusterSpec { spawn: false, ..ClusterSpec::default() });
    let options = ClientOptions::from_config(cluster.config(), ADMIN).expect("it is listed");
    let admin = Client::connect(options).expect("a client");
    let servers = until_healthy(&admin).servers;
    let ask = |request| block_on(admin.request(request, RECOVERY_TIMEOUT)).expect("a response");
    let path = cluster.config().path();
    let valid = fs::read_to_string(path).expect("the file is readable");
    fs::write(path, format!("{valid}\n[acces]\n")).expect("the file is readable");

    let member = Member { server: servers[0].id, incarnation: servers[0].incarnation };
    assert_eq!(ask(ClusterRequest::Restart { member }), ClusterAnswer::Noted);
    let running = ask(ClusterRequest::RestartSelf { run: None });
    let ClusterAnswer::Runs { run } = running else { panic!("{running:?}") };
    let refused = ask(ClusterRequest::RestartSelf { run: Some(run) });
    assert_eq!(refused, ClusterAnswer::Refused(ClusterRefusal::NoProgram));
    for name in ["meta".to_owned(), format!("server-{}", member.server.0)] {
        let log = cluster.directory().join(format!("logs/{name}.log"));
        wait::until("the cause in the log", RECOVERY_TIMEOUT, || {
            let text = fs::read_to_string(&log).map_err(|error| error.to_string())?;
            let is_cause = |it: &str| it.contains("restart refused") && it.contains("acces:");
            if text.lines().any(is_cause) { Ok(()) } else { Err(text) }
        });
    }
    assert_eq!(incarnation(&admin, member.server), Ok(member.incarnation));
    assert_eq!(ask(ClusterRequest::RestartSelf { run: None }), running);
}
