//! Processes that inherit an unusual environment from their parent.
//!
//! Goal: the metaserver, servers and clients either work with their inherited environment (signal
//! dispositions, streams, umask, limits, user, working directory, variables), or fail with a cause
//! and a remedy. SIGTERM stops each of them gracefully.
//! Method: a wrapper script changes one property and executes the binary. In one cluster the
//! metaserver spawns the servers; in another the script starts every process.

use std::fs;
use std::process::Command;
use std::time::Duration;

use tandem_local::{CLIENT, ClusterSpec, Process, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{BINARY, RECOVERY_TIMEOUT, TestCluster, served, until_healthy, wait};

/// The delay before SIGTERM is sent again to a client that missed it.
const SIGNAL_RETRY: Duration = Duration::from_millis(200);

/// Installs the wrapper script that starts all later processes. The script runs the lines `before`,
/// and then the binary, preceded by a launcher command and followed by `after`.
pub fn install_wrapper(cluster: &mut TestCluster, before: &str, launcher: &str, after: &str) {
    let path = cluster.directory().join("starter");
    // After `exec`, the binary inherits the shell's child.
    let script =
        format!("#!/bin/sh\nsleep 0 &\n{before}\nexec {launcher} '{BINARY}' \"$@\" {after}\n");
    // Another process writes the executable. A child that another test is starting would inherit
    // this process's descriptor, and executing the script would then fail with ETXTBSY.
    let source = path.with_extension("source");
    fs::write(&source, script).expect("the directory is writable");
    let installed = Command::new("install").args(["-m", "755"]).arg(&source).arg(&path).status();
    assert!(installed.expect("install runs").success(), "{}", path.display());
    cluster.set_binary(&path);
}

/// Log lines must appear only in log files. The risk is that a data file reuses the descriptor of a
/// closed standard stream.
fn check_files(cluster: &TestCluster) {
    let state = cluster.directory().join("state");
    let found = Command::new("grep").args(["-rlaF", " INFO "]).arg(state).output();
    let found = String::from_utf8(found.expect("grep runs").stdout).expect("valid UTF-8");
    let strange: Vec<&str> = found.lines().filter(|it| !it.ends_with("/server.log")).collect();
    assert!(strange.is_empty(), "these hold logs: {strange:?}");
}

/// Waits until all zombies are reaped, including inherited children.
fn until_reaped(cluster: &TestCluster) {
    let ours = cluster.processes().expect("a list");
    wait::until("all zombies to be reaped", RECOVERY_TIMEOUT, || {
        for entry in fs::read_dir("/proc").expect("a list").flatten() {
            let stat = fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
            let fields: Vec<&str> =
                stat.rsplit(')').next().unwrap_or_default().split(' ').collect();
            if let [_, "Z", parent, ..] = fields[..]
                && ours.iter().any(|it| it.pid.to_string() == parent)
            {
                return Err(stat);
            }
        }
        Ok(())
    });
}

fn assert_clean_exit(cluster: &mut TestCluster, role: Role) {
    cluster.terminate(role, RECOVERY_TIMEOUT).expect("SIGTERM stops the process");
    let status = cluster.until_exited(role);
    assert!(status.success(), "{role:?} exited with {status}");
}

/// SIGTERM stops a waiting client, even if its parent ignored or blocked the signal.
fn assert_client_stops(cluster: &TestCluster) {
    let mut waiting = cluster.client(CLIENT);
    waiting.args(["--timeout", "10m", "wait", "--ready"]);
    let mut waiting = waiting.spawn().expect("the script runs");
    wait::until("the client's exit", RECOVERY_TIMEOUT, || {
        let clients = Process::all(cluster.config().path()).expect("a list");
        for client in clients.iter().filter(|it| it.role == Role::Client) {
            // Retry, because the first signal may arrive before the process has started.
            let _ = client.terminate(cluster.config().path(), SIGNAL_RETRY);
        }
        let ended = waiting.try_wait().expect("a child");
        ended.map(|it| assert!(!it.success())).ok_or_else(|| format!("{clients:?}"))
    });
}

fn assert_works(before: &str, launcher: &str, after: &str) {
    for spawn in [true, false] {
        let plan = ClusterSpec { servers: 2, key_sets: 4, spawn, ..ClusterSpec::default() };
        let mut cluster = TestCluster::create(&plan);
        install_wrapper(&mut cluster, before, launcher, after);
        let client = cluster.start_until_healthy();
        served(client.session().put("key", "value"));
        for arguments in [["get", "key"], ["get", "none"], ["status", "--sets"]] {
            let expected = if arguments[1] == "none" { 1 } else { 0 };
            cluster.run(CLIENT, &arguments).assert_code(expected);
        }
        let server = Role::Server(ServerId(1));
        if spawn {
            cluster.kill(server).expect("a running server");
            until_healthy(&client);
        } else {
            assert_clean_exit(&mut cluster, server);
        }
        until_reaped(&cluster);
        assert_clean_exit(&mut cluster, Role::Meta);
        assert_client_stops(&cluster);
        check_files(&cluster);
    }
}

#[test]
fn signals_may_be_ignored() {
    assert_works("", "env --ignore-signal=CHLD,TERM,INT,HUP,PIPE,XFSZ,USR1", "");
}

#[test]
fn signals_may_be_blocked() {
    assert_works("", "env --block-signal=CHLD,TERM,INT,HUP,PIPE,XFSZ,USR1", "");
}

#[test]
fn streams_may_be_closed() {
    assert_works("", "", "<&- >&- 2>&-");
    assert_works("", "", "2>&-");
}

#[test]
fn standard_error_may_be_a_broken_pipe() {
    assert_works("", "", "2>/dev/full");
    // A pipe whose reader is closed.
    assert_works("mkfifo $0.$$ && exec 3<>$0.$$ 4>$0.$$ 3<&-", "", "2>&4");
}

#[test]
fn standard_error_may_be_a_full_pipe() {
    // A full pipe whose reader has stopped.
    assert_works("mkfifo $0.$$ && exec 3<>$0.$$ && head -c 65536 /dev/zero >&3", "", "2>&3");
}

#[test]
fn the_user_may_be_unprivileged() {
    assert_works("", "unshare --user", "");
}

#[test]
fn a_process_may_be_pid_1_of_a_container() {
    // The environment passes the arguments, so that `unshare` is not mistaken for the product.
    let namespaces = "--user --map-root-user --pid --fork --kill-child --mount-proc";
    let within = "sh -c 'sleep 0 & exec \"$0\" $ARGUMENTS'";
    assert_works("export ARGUMENTS=\"$*\"; set --", &format!("unshare {namespaces} {within}"), "");
}

#[test]
fn limits_may_be_low() {
    assert_works("ulimit -c 0; ulimit -S -f 100000", "", "");
    let plan = ClusterSpec { servers: 1, replicas: 1, spawn: false, ..ClusterSpec::default() };
    let mut cluster = TestCluster::create(&plan);
    install_wrapper(&mut cluster, "ulimit -f 100000", "", "");
    for role in [Role::Meta, Role::Server(ServerId(1))] {
        match role {
            Role::Server(id) => cluster.start_server(id).expect("the script runs"),
            _ => cluster.start_meta().expect("the script runs"),
        }
        let status = cluster.until_exited(role);
        assert_eq!(status.code(), Some(3), "{role:?}");
    }
    for process in ["meta", "server-1"] {
        let printed = cluster.log(process);
        assert!(printed.contains("ulimit -f unlimited"), "{process}: {printed}");
    }
}

#[test]
fn permissions_may_be_masked() {
    assert_works("umask 000", "", "");
    assert_works("umask 777", "", "");
}

#[test]
fn the_working_directory_and_the_environment_may_be_missing() {
    assert_works("cd \"$(mktemp -d)\" && rmdir \"$PWD\"", "env -i", "");
}
