//! The processes of a cluster under parents that leave them an unusual environment.
//!
//! Goal: metaserver, servers and clients work with whatever they inherit (signals, streams,
//! permissions, limits, user, folder, environment), or are refused with cause and remedy. SIGTERM
//! ends each of them in order.
//! Method: a shell script takes the binary's place, sets one thing, and executes the binary. In one
//! cluster the metaserver starts the servers; in another the script starts all processes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Output};
use std::time::Duration;

use tandem::client::block_on;
use tandem_local::{CLIENT, Plan, Process, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{BINARY, TestCluster, WHOLE, client, until_whole, wait};

/// Pause before a client that missed SIGTERM gets another one.
const AGAIN: Duration = Duration::from_millis(200);

/// Creates the script that starts all later processes of the cluster. `before` are its lines;
/// `words` come before the binary, and `after` follows its arguments.
pub fn start_by(made: &mut TestCluster, before: &str, words: &str, after: &str) {
    let path = made.folder.join("starter");
    // After `exec` the shell's child is a child of the binary, which did not start it.
    let script =
        format!("#!/bin/sh\nsleep 0 &\n{before}\nexec {words} '{BINARY}' \"$@\" {after}\n");
    fs::write(&path, script).expect("the folder is ours");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("the file is ours");
    made.cluster.become_binary(&path);
}

fn run(made: &TestCluster, name: &str, words: &[&str]) -> Output {
    made.cluster.client(name).args(words).output().expect("the script runs")
}

/// Log lines must be in log files only: the next file that opens gets a closed stream's number.
fn check_files(made: &TestCluster) {
    let state = made.folder.join("state");
    let found = Command::new("grep").args(["-rlaF", " INFO "]).arg(state).output();
    let found = String::from_utf8(found.expect("grep runs").stdout).expect("text");
    let strange: Vec<&str> = found.lines().filter(|it| !it.ends_with("/server.log")).collect();
    assert!(strange.is_empty(), "these hold logs: {strange:?}");
}

/// No process leaves zombies, not even of children that it inherited.
fn until_cleared(made: &TestCluster) {
    let ours = made.cluster.processes().expect("a list");
    wait::until("the end of all zombies", WHOLE, || {
        for entry in fs::read_dir("/proc").expect("a list").flatten() {
            let stat = fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
            let words: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split(' ').collect();
            if let [_, "Z", parent, ..] = words[..]
                && ours.iter().any(|it| it.pid.to_string() == parent)
            {
                return Err(stat);
            }
        }
        Ok(())
    });
}

fn ends_well(made: &mut TestCluster, role: Role) {
    made.cluster.terminate(role, WHOLE).expect("SIGTERM ends it");
    let status = wait::until("the end of a child", WHOLE, || {
        made.cluster.exit_of(role).ok_or_else(|| format!("{role:?} runs"))
    });
    assert!(status.success(), "{role:?} ended with {status}");
}

/// SIGTERM ends a client that waits, even if its parent ignored or blocked the signal.
fn a_client_ends(made: &TestCluster) {
    let mut waiting = made.cluster.client(CLIENT);
    waiting.args(["--timeout", "10m", "wait", "--ready"]);
    let mut waiting = waiting.spawn().expect("the script runs");
    wait::until("the end of a client", WHOLE, || {
        let clients = Process::all(made.cluster.config().path()).expect("a list");
        for client in clients.iter().filter(|it| it.role == Role::Client) {
            // Repeated, because the first signal may come before the process has begun.
            let _ = client.terminate(made.cluster.config().path(), AGAIN);
        }
        let ended = waiting.try_wait().expect("a child");
        ended.map(|it| assert!(!it.success())).ok_or_else(|| format!("{clients:?}"))
    });
}

fn works(before: &str, words: &str, after: &str) {
    for spawn in [true, false] {
        let plan = Plan { servers: 2, key_sets: 4, durable: true, spawn, ..Plan::default() };
        let mut made = TestCluster::create(&plan);
        start_by(&mut made, before, words, after);
        made.cluster.start_all().expect("the script runs");
        let client = client(&made);
        until_whole(&client);
        block_on(client.session().put("key", "value")).expect("it serves");
        for words in [["get", "key"], ["get", "none"], ["status", "--sets"]] {
            let run = run(&made, CLIENT, &words);
            let expected = if words[1] == "none" { 1 } else { 0 };
            let said = String::from_utf8_lossy(&run.stderr).into_owned();
            assert_eq!(run.status.code(), Some(expected), "{words:?}: {said}");
        }
        let server = Role::Server(ServerId(1));
        if spawn {
            made.cluster.kill(server).expect("a running server");
            until_whole(&client);
        } else {
            ends_well(&mut made, server);
        }
        until_cleared(&made);
        ends_well(&mut made, Role::Meta);
        a_client_ends(&made);
        check_files(&made);
    }
}

#[test]
fn signals_may_be_ignored() {
    works("", "env --ignore-signal=CHLD,TERM,INT,HUP,PIPE,XFSZ,USR1", "");
}

#[test]
fn signals_may_be_blocked() {
    works("", "env --block-signal=CHLD,TERM,INT,HUP,PIPE,XFSZ,USR1", "");
}

#[test]
fn streams_may_be_closed() {
    works("", "", "<&- >&- 2>&-");
    works("", "", "2>&-");
}

#[test]
fn standard_error_may_be_a_broken_pipe() {
    works("", "", "2>/dev/full");
    // A pipe whose reader is closed.
    works("mkfifo $0.$$ && exec 3<>$0.$$ 4>$0.$$ 3<&-", "", "2>&4");
}

#[test]
fn standard_error_may_be_a_full_pipe() {
    // A full pipe whose reader has stopped.
    works("mkfifo $0.$$ && exec 3<>$0.$$ && head -c 65536 /dev/zero >&3", "", "2>&3");
}

#[test]
fn the_user_may_have_no_rights() {
    works("", "unshare --user", "");
}

#[test]
fn it_may_be_the_first_process_of_a_container() {
    // The environment passes the arguments, so that `unshare` is not mistaken for the product.
    let namespaces = "--user --map-root-user --pid --fork --kill-child --mount-proc";
    let within = "sh -c 'sleep 0 & exec \"$0\" $ARGUMENTS'";
    works("export ARGUMENTS=\"$*\"; set --", &format!("unshare {namespaces} {within}"), "");
}

#[test]
fn limits_may_be_low() {
    works("ulimit -c 0; ulimit -S -f 100000", "", "");
    let plan = Plan { servers: 1, replicas: 1, spawn: false, ..Plan::default() };
    let mut made = TestCluster::create(&plan);
    start_by(&mut made, "ulimit -f 100000", "", "");
    for role in [Role::Meta, Role::Server(ServerId(1))] {
        match role {
            Role::Server(id) => made.cluster.start_server(id).expect("the script runs"),
            _ => made.cluster.start_meta().expect("the script runs"),
        }
        let status = wait::until("a refusal", WHOLE, || {
            made.cluster.exit_of(role).ok_or_else(|| format!("{role:?} runs"))
        });
        assert_eq!(status.code(), Some(3), "{role:?}");
    }
    for log in ["meta.log", "server-1.log"].map(|it| made.folder.join("logs").join(it)) {
        let said = fs::read_to_string(&log).expect("text");
        assert!(said.contains("ulimit -f unlimited"), "{}: {said}", log.display());
    }
}

#[test]
fn permissions_may_be_masked() {
    works("umask 000", "", "");
    works("umask 777", "", "");
}

#[test]
fn the_folder_and_the_environment_may_be_gone() {
    works("cd \"$(mktemp -d)\" && rmdir \"$PWD\"", "env -i", "");
}
