//! A rolling restart under load: every server in turn, then the metaserver.
//!
//! Goal: no request fails or has an unknown outcome, and no acknowledged write is lost.
//! Method: stop each process with SIGTERM and restart it on its data, or restart all processes into
//! a new binary with `admin restart --rolling`. A ledger checks the clients' reads throughout.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use tandem::client::{Client, block_on};
use tandem_local::{ADMIN, ClusterSpec, Role};
use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, ClusterRequest};
use tandem_protocol::status::ServerState;
use tandem_protocol::types::{Incarnation, Member, ServerId};

use crate::cluster::harness::{
    BINARY, RECOVERY_TIMEOUT, TestCluster, fetch_status, finish_without_failures, start_load,
    until_healthy, until_progress, wait,
};

fn incarnation(client: &Client, server: ServerId) -> Result<Incarnation, String> {
    let status = fetch_status(client)?;
    let found = status.servers.iter().find(|it| it.id == server).ok_or("it is not listed")?;
    if found.state == ServerState::Up { Ok(found.incarnation) } else { Err(format!("{found:?}")) }
}

fn check_rolling_restart(plan: &ClusterSpec) {
    let (mut cluster, client) = TestCluster::start_with_client(plan);
    let load = start_load(&client, 4, 200);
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

/// Starts a cluster from its own copy of the binary, and also returns the path of that copy.
fn start_from_copy(plan: &ClusterSpec) -> (TestCluster, Client, PathBuf) {
    let mut cluster = TestCluster::create(plan);
    let program = cluster.directory().join("tandem");
    install(&program);
    cluster.set_binary(&program);
    let client = cluster.start_until_healthy();
    (cluster, client, program)
}

/// The executable path of each process.
fn executables(cluster: &TestCluster) -> Vec<(Role, String)> {
    let processes = cluster.processes().expect("the processes are listed");
    let program = |pid| fs::read_link(format!("/proc/{pid}/exe")).expect("the process runs");
    processes.iter().map(|it| (it.role, program(it.pid).display().to_string())).collect()
}

fn one_command_restarts_all(plan: &ClusterSpec) {
    let (cluster, client, program) = start_from_copy(plan);
    let load = start_load(&client, 4, 200);
    let before = cluster.processes().expect("the processes are listed");

    install(&program);
    let all_run_old = || executables(&cluster).iter().all(|(_, it)| it.ends_with("(deleted)"));
    assert!(all_run_old(), "the old ones run");
    cluster.run_ok(ADMIN, &["admin", "restart", "--rolling", "--dry-run"]);
    assert!(all_run_old(), "nothing happened");

    let reported = cluster.run_json(&["admin", "restart", "--rolling"]).assert_code(0).json();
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
    let (mut cluster, client, program) = start_from_copy(&plan);
    let before = incarnation(&client, ServerId(1));
    fs::remove_file(&program).expect("it exists");
    fs::write(&program, "half a file").expect("there is free space");
    cluster.set_binary(Path::new(BINARY));

    let message = cluster.run(ADMIN, &["admin", "restart", "1"]).assert_code(3).stderr;
    assert!(message.contains("server 1 did not restart"), "{message}");
    assert_eq!(incarnation(&client, ServerId(1)), before);
    let refused = cluster.run(ADMIN, &["admin", "restart", "7"]);
    assert_eq!(refused.code, Some(5), "there is no such server: {refused:?}");
}

/// Responds as the released binary of `version` does, with a file that it accepts or rejects.
fn install_release(path: &Path, version: &str) {
    let script = format!(
        "#!/bin/sh\ncase \"$*\" in\n*--version) echo 'tandem {version} (abc1234)' ;;\n\
         *) grep scrub_interval \"$6\" || echo \"$6 does not list server $4\" ;;\nesac\n"
    );
    let next = path.with_extension("next");
    fs::write(&next, script).expect("there is free space");
    fs::set_permissions(&next, fs::Permissions::from_mode(0o755)).expect("the file exists");
    fs::rename(&next, path).expect("the same directory");
}

#[test]
fn a_restart_into_a_version_that_could_not_start_is_refused() {
    let settings = vec!["scrub_interval = \"2days\"".to_owned()];
    let plan = ClusterSpec { spawn: false, settings, ..ClusterSpec::default() };
    let (mut cluster, client, program) = start_from_copy(&plan);
    cluster.set_binary(Path::new(BINARY));
    let admin = cluster.connect_as_admin();
    let before = incarnation(&client, ServerId(1));
    for (version, cause) in [("0.1.2", "versions before 0.2.0"), ("0.2.0", "scrub_interval")] {
        install_release(&program, version);
        let message = cluster.run(ADMIN, &["admin", "restart", "1"]).assert_code(3).stderr;
        assert!(message.contains("server 1 did not restart"), "{message}");
        assert_metaserver_refuses_restart(&admin);
        for name in ["meta", "server-1"] {
            cluster.until_logged(name, &["restart refused", cause]);
        }
        assert_eq!(incarnation(&client, ServerId(1)), before);
    }
}

pub(super) fn ask(admin: &Client, request: ClusterRequest) -> ClusterAnswer {
    block_on(admin.request(request, RECOVERY_TIMEOUT)).expect("a response")
}

/// Returns the answer that identifies the metaserver's current run.
pub(super) fn assert_metaserver_refuses_restart(admin: &Client) -> ClusterAnswer {
    let running = ask(admin, ClusterRequest::RestartSelf { run: None });
    let ClusterAnswer::Runs { run } = running else { panic!("{running:?}") };
    let refused = ask(admin, ClusterRequest::RestartSelf { run: Some(run) });
    assert_eq!(refused, ClusterAnswer::Refused(ClusterRefusal::NoProgram));
    running
}

#[test]
fn a_restart_with_an_invalid_file_is_refused() {
    let cluster = TestCluster::start(&ClusterSpec { spawn: false, ..ClusterSpec::default() });
    let admin = cluster.connect_as_admin();
    let servers = until_healthy(&admin).servers;
    cluster.overwrite_config(&format!("{}\n[acces]\n", cluster.config_text()));

    let member = Member { server: servers[0].id, incarnation: servers[0].incarnation };
    assert_eq!(ask(&admin, ClusterRequest::Restart { member }), ClusterAnswer::Noted);
    let running = assert_metaserver_refuses_restart(&admin);
    for name in ["meta".to_owned(), format!("server-{}", member.server.0)] {
        cluster.until_logged(&name, &["restart refused", "acces:"]);
    }
    assert_eq!(incarnation(&admin, member.server), Ok(member.incarnation));
    assert_eq!(ask(&admin, ClusterRequest::RestartSelf { run: None }), running);
}
