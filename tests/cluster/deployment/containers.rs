//! A metaserver that cannot see the processes of its servers, as from within another container.
//!
//! Goal: the metaserver declares no living server dead, whatever /proc shows, and even without
//! access to the servers' state directories. With access to them it still notices a later death,
//! and starts the server again.
//! Method: a cluster keeps everything in memory, so that a false proof of death would lose a key.
//! Its metaserver is killed, and started again in namespaces of its own.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tandem::client::{Client, block_on};
use tandem_local::{Plan, Role, status};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{BINARY, TestCluster, WHOLE, client, until_whole, wait};

/// Options of `unshare` for a PID namespace of its own. What /proc shows is up to each test.
const OTHER_NUMBERS: &str = "--pid --fork --kill-child";

fn script(path: PathBuf, text: &str) -> PathBuf {
    fs::write(&path, format!("#!/bin/sh\n{text}\n")).expect("the folder is ours");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("the file is ours");
    path
}

fn log(made: &TestCluster) -> String {
    fs::read_to_string(made.folder.join("logs/meta.log")).unwrap_or_default()
}

fn is_kept(client: &Client) {
    let read = block_on(client.session().get("key")).expect("it serves");
    assert_eq!(read.item.expect("the key is there").value, "value");
}

/// Restarts the metaserver in new namespaces: `unshare` gets `flags`, and the shell lines `before`
/// run first.
fn start_elsewhere(made: &mut TestCluster, flags: &str, before: &str) {
    made.cluster.kill(Role::Meta).expect("a running metaserver");
    let config = made.cluster.config().path().display();
    // The arguments are in a file, so that `unshare` is not mistaken for the metaserver.
    let within = format!("{before}\nexec '{BINARY}' --role meta --config '{config}'");
    let within = script(made.folder.join("within"), &within);
    let around = format!("exec unshare --user --map-root-user {flags} {}", within.display());
    let around = script(made.folder.join("around"), &around);
    made.cluster.become_binary(&around);
    made.cluster.start_meta().expect("the script runs");
    made.cluster.become_binary(Path::new(BINARY));
}

fn start() -> (TestCluster, Client) {
    let plan = Plan { servers: 2, key_sets: 4, ..Plan::default() };
    let made = TestCluster::start(&plan);
    let client = client(&made);
    until_whole(&client);
    block_on(client.session().put("key", "value")).expect("it serves");
    (made, client)
}

/// Waits until the new metaserver has logged `words` for each of the two servers.
fn until_settled(made: &TestCluster, words: &str) {
    wait::until(words, WHOLE, || {
        let log = log(made);
        if log.matches(words).count() >= 2 { Ok(()) } else { Err(log) }
    });
}

fn lives_on(flags: &str, before: &str) {
    let (mut made, client) = start();
    let adopted = log(&made).matches("adopted a running server").count();
    assert_eq!(adopted, 0, "nothing ran before");
    start_elsewhere(&mut made, flags, before);
    until_settled(&made, "adopted a running server");
    until_whole(&client);
    is_kept(&client);
    assert!(!log(&made).contains("confirmed dead"), "{}", log(&made));
    made.cluster.kill(Role::Server(ServerId(1))).expect("a running server");
    wait::until("the proof of a death", WHOLE, || {
        let log = log(&made);
        if log.contains("confirmed dead") { Ok(()) } else { Err(log) }
    });
    until_whole(&client);
    is_kept(&client);
}

#[test]
fn a_metaserver_in_its_own_pid_namespace_adopts_its_servers() {
    lives_on(&format!("{OTHER_NUMBERS} --mount-proc"), "");
}

#[test]
fn a_metaserver_with_proc_of_another_namespace_adopts_its_servers() {
    lives_on(OTHER_NUMBERS, "");
}

#[test]
fn a_metaserver_with_an_empty_proc_adopts_its_servers() {
    lives_on("--mount", "mount -t tmpfs none /proc");
}

#[test]
fn a_metaserver_without_the_state_directories_declares_no_server_dead() {
    let (mut made, client) = start();
    let folders = made.cluster.config().servers().iter().map(|it| it.state.display().to_string());
    let hide: Vec<String> = folders.map(|it| format!("mount -t tmpfs none '{it}'")).collect();
    start_elsewhere(&mut made, &format!("{OTHER_NUMBERS} --mount-proc"), &hide.join("\n"));
    until_settled(&made, "neither declares it dead");
    wait::until("the servers' heartbeats", WHOLE, || {
        let status = block_on(status::ask(&client)).map_err(|error| format!("{error:#}"))?;
        if status::is_whole(&status) { Ok(()) } else { Err(format!("{status:?}")) }
    });
    is_kept(&client);
    assert!(!log(&made).contains("confirmed dead"), "{}", log(&made));
}
