//! A rolling restart under load: every server in turn, then the metaserver.
//!
//! Goal: no request fails or has an unknown outcome, and every acknowledged write is there.
//! Method: the processes of a durable cluster get SIGTERM one by one, and start again with their
//! data; or one command restarts all of them as another program. Clients write and read all the
//! time, under a ledger.

use std::fs;
use std::path::Path;
use std::process::Output;

use tandem::client::{Client, ClientOptions, block_on};
use tandem_local::{ADMIN, Load, Plan, Role, status};
use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, ClusterRequest};
use tandem_protocol::status::ServerState;
use tandem_protocol::types::{Incarnation, Member, ServerId};

use crate::cluster::harness::{BINARY, TestCluster, WHOLE, client, until_progress, until_whole, wait};

fn incarnation(client: &Client, server: ServerId) -> Result<Incarnation, String> {
    let status = block_on(status::ask(client)).map_err(|error| format!("{error:#}"))?;
    let found = status.servers.iter().find(|it| it.id == server).ok_or("it is not listed")?;
    if found.state == ServerState::Up { Ok(found.incarnation) } else { Err(format!("{found:?}")) }
}

fn rolls(plan: &Plan) {
    let mut made = TestCluster::start(plan);
    let client = client(&made);
    until_whole(&client);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    until_progress(&load, 200);
    for server in (1..=plan.servers).map(ServerId) {
        let before = incarnation(&client, server).expect("the cluster is whole");
        made.cluster.terminate(Role::Server(server), WHOLE).expect("it stops in order");
        if !plan.spawn {
            let status = made.cluster.exit_of(Role::Server(server));
            assert!(status.is_some_and(|it| it.success()), "it ended with {status:?}");
            made.cluster.start_server(server).expect("the binary starts");
        }
        wait::until("the server's next incarnation", WHOLE, || {
            match incarnation(&client, server) {
                Ok(after) if after > before => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        until_whole(&client);
        until_progress(&load, 100);
    }
    made.cluster.terminate(Role::Meta, WHOLE).expect("it stops in order");
    until_progress(&load, 100);
    made.cluster.start_meta().expect("the binary starts");
    until_whole(&client);
    until_progress(&load, 100);
    let failure = load.first_failure();
    let tally = load.finish(&client).expect("no promise is broken");
    assert_eq!((tally.not_done, tally.unknown), (0, 0), "{tally:?}; the first: {failure:?}");
}

#[test]
fn a_rolling_restart_fails_no_request() {
    rolls(&Plan { durable: true, spawn: false, ..Plan::default() });
}

#[test]
fn a_rolling_restart_of_spawned_servers_fails_no_request() {
    rolls(&Plan { durable: true, workers: 2, ..Plan::default() });
}

/// Puts a copy of the program at `path`, in the place of what is there.
fn install(path: &Path) {
    let next = path.with_extension("next");
    fs::copy(BINARY, &next).expect("there is room");
    fs::rename(&next, path).expect("the same folder");
}

fn restart(made: &TestCluster, words: &[&str]) -> Output {
    let mut command = made.cluster.client(ADMIN);
    command.args(["admin", "restart"]).args(words).output().expect("the binary runs")
}

/// Where the program of each process was read from.
fn programs(made: &TestCluster) -> Vec<(Role, String)> {
    let processes = made.cluster.processes().expect("the processes are listed");
    let program = |pid| fs::read_link(format!("/proc/{pid}/exe")).expect("it runs");
    processes.iter().map(|it| (it.role, program(it.pid).display().to_string())).collect()
}

fn one_command_restarts_all(plan: &Plan) {
    let mut made = TestCluster::create(plan);
    let program = made.cluster.directory().join("tandem");
    install(&program);
    made.cluster.become_binary(&program);
    made.cluster.start_all().expect("the cluster starts");
    let client = client(&made);
    until_whole(&client);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    until_progress(&load, 200);
    let before = made.cluster.processes().expect("the processes are listed");

    install(&program);
    assert!(programs(&made).iter().all(|(_, it)| it.ends_with("(deleted)")), "the old ones run");
    let plain = restart(&made, &["--rolling", "--dry-run"]);
    assert!(plain.status.success(), "{plain:?}");
    assert!(programs(&made).iter().all(|(_, it)| it.ends_with("(deleted)")), "nothing happened");

    let restarted = restart(&made, &["--rolling", "-o", "json"]);
    assert!(restarted.status.success(), "{restarted:?}");
    let told: serde_json::Value = serde_json::from_slice(&restarted.stdout).expect("JSON");
    assert_eq!(told, serde_json::json!({ "restarted": [1, 2, 3], "metaserver": true }));
    let expected = program.display().to_string();
    let runs_new = |(_, it): &(Role, String)| *it == expected;
    assert!(programs(&made).iter().all(runs_new), "{:?}", programs(&made));
    let after = made.cluster.processes().expect("the processes are listed");
    assert_eq!(before, after, "a service manager sees the same processes");
    until_progress(&load, 100);
    let failure = load.first_failure();
    let tally = load.finish(&client).expect("no promise is broken");
    assert_eq!((tally.not_done, tally.unknown), (0, 0), "{tally:?}; the first: {failure:?}");
}

#[test]
fn one_command_restarts_a_cluster_as_the_new_program() {
    one_command_restarts_all(&Plan { durable: true, spawn: false, ..Plan::default() });
}

#[test]
fn one_command_restarts_spawned_servers_without_a_disk() {
    one_command_restarts_all(&Plan::default());
}

#[test]
fn a_server_whose_next_program_does_not_run_goes_on() {
    let plan = Plan { durable: true, spawn: false, ..Plan::default() };
    let mut made = TestCluster::create(&plan);
    let program = made.cluster.directory().join("tandem");
    install(&program);
    made.cluster.become_binary(&program);
    made.cluster.start_all().expect("the cluster starts");
    let client = client(&made);
    until_whole(&client);
    let before = incarnation(&client, ServerId(1));
    fs::remove_file(&program).expect("it is there");
    fs::write(&program, "half a file").expect("there is room");
    made.cluster.become_binary(Path::new(BINARY));

    let refused = restart(&made, &["1"]);
    let words = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.status.code(), Some(3), "{words}");
    assert!(words.contains("server 1 did not restart"), "{words}");
    assert_eq!(incarnation(&client, ServerId(1)), before);
    let refused = restart(&made, &["7"]);
    assert_eq!(refused.status.code(), Some(5), "there is no such server: {refused:?}");
}

#[test]
fn a_restart_with_an_invalid_file_is_refused() {
    let made = TestCluster::start(&Plan { spawn: false, ..Plan::default() });
    let options = ClientOptions::from_config(made.cluster.config(), ADMIN).expect("it is listed");
    let admin = Client::connect(options).expect("a client");
    let servers = until_whole(&admin).servers;
    let ask = |request| block_on(admin.request(request, WHOLE)).expect("a response");
    let path = made.cluster.config().path();
    let valid = fs::read_to_string(path).expect("the file");
    fs::write(path, format!("{valid}\n[acces]\n")).expect("the file");

    let member = Member { server: servers[0].id, incarnation: servers[0].incarnation };
    assert_eq!(ask(ClusterRequest::Restart { member }), ClusterAnswer::Noted);
    let running = ask(ClusterRequest::RestartSelf { run: None });
    let ClusterAnswer::Runs { run } = running else { panic!("{running:?}") };
    let refused = ask(ClusterRequest::RestartSelf { run: Some(run) });
    assert_eq!(refused, ClusterAnswer::Refused(ClusterRefusal::NoProgram));
    for name in ["meta".to_owned(), format!("server-{}", member.server.0)] {
        let log = made.cluster.directory().join(format!("logs/{name}.log"));
        wait::until("the cause in the log", WHOLE, || {
            let text = fs::read_to_string(&log).map_err(|error| error.to_string())?;
            let is_cause = |it: &str| it.contains("restart refused") && it.contains("acces:");
            if text.lines().any(is_cause) { Ok(()) } else { Err(text) }
        });
    }
    assert_eq!(incarnation(&admin, member.server), Ok(member.incarnation));
    assert_eq!(ask(ClusterRequest::RestartSelf { run: None }), running);
}
