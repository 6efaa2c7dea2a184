//! Servers that are added to `cluster.toml` and removed from it while the cluster serves.
//!
//! Goal: the metaserver notices a changed file without a restart. A new server gets its share of
//! the key sets, one that is not listed any more gives its copies away, and no request fails.
//! Method: the file of a running cluster under load gets a further server, and loses it again.

use tandem::client::{Client, block_on};
use tandem_local::{ADMIN, Load, Plan, ports, status};
use tandem_protocol::status::Status;
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{TestCluster, WHOLE, client, until_progress, until_whole, wait};

const NEW: ServerId = ServerId(4);

/// Waits until the new server has as many copies as `wanted` demands.
fn until_it_holds(client: &Client, wanted: impl Fn(usize) -> bool) {
    wait::until("the new server's share", WHOLE, || {
        let status = block_on(status::ask(client)).map_err(|error| format!("{error:#}"))?;
        let held = held(&status);
        if wanted(held) && status::is_whole(&status) { Ok(()) } else { Err(format!("{held}")) }
    });
}

fn held(status: &Status) -> usize {
    let named = |it: &&tandem_protocol::status::SetStatus| {
        it.configuration.iter().flat_map(|it| it.members()).any(|it| it.server == NEW)
    };
    status.sets.iter().filter(named).count()
}

fn section(spawn: bool) -> String {
    let port = ports::free(1).expect("a free port")[0];
    format!("\n[[server]]\nid = {}\nworkers = ['127.0.0.1:{port}']\nspawn = {spawn}\n", NEW.0)
}

#[test]
fn a_server_joins_with_its_certificate_and_is_removed_by_command() {
    let made = TestCluster::start(&Plan::default());
    let client = client(&made);
    until_whole(&client);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    let _new = made.cluster.start_unlisted(NEW, &section(false)).expect("it starts");
    until_it_holds(&client, |count| count > 0);
    let admin = |words: &str| {
        let output = made.cluster.client(ADMIN).arg("admin").args(words.split(' ')).output();
        let output = output.expect("it runs");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    };
    for (command, expected) in [
        ("remove 4", "`tandem admin drain 4` first"),
        ("servers forbid 4 --dry-run", "key set "),
        ("servers forbid 4", "server 4 is forbidden"),
        ("servers allow 4 -o json", "\"allowed\":4"),
        ("drain 4", "is drained"),
        ("remove 4", "server 4 is removed"),
    ] {
        until_progress(&load, 100);
        let said = admin(command);
        assert!(said.contains(expected), "{command}: {said}");
    }
    assert_eq!(until_whole(&client).servers.len(), 3);
    let tally = load.finish(&client).expect("no promise is broken");
    assert_eq!((tally.not_done, tally.unknown), (0, 0), "a request failed: {tally:?}");
}

#[test]
fn servers_join_and_leave_when_the_file_changes() {
    let mut made = TestCluster::start(&Plan::default());
    let client = client(&made);
    until_whole(&client);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    until_progress(&load, 100);
    let before = std::fs::read_to_string(made.cluster.config().path()).expect("the file");
    made.cluster.rewrite(&(before.clone() + &section(true))).expect("a good file");
    until_it_holds(&client, |count| count > 0);
    until_progress(&load, 100);
    made.cluster.rewrite(&before).expect("a good file");
    until_it_holds(&client, |count| count == 0);
    until_progress(&load, 100);
    let tally = load.finish(&client).expect("no promise is broken");
    assert_eq!((tally.not_done, tally.unknown), (0, 0), "a request failed: {tally:?}");
}
