//! Revisions and fencing tokens after a restore or a rebuild.
//!
//! Goal: both increase monotonically, and raising them neither loses a write nor reports a loss
//! (rules 31 and 32).
//! Method: restore into a cluster with different key sets, under load.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tandem::client::{CasAnswer, Client, Expect, block_on};
use tandem_local::{ClusterSpec, Role};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::token::LOSS_EPOCH_JUMP;
use tandem_protocol::types::{Revision, ServerId};

use crate::cluster::harness::{
    Finished, RECOVERY_TIMEOUT, TestCluster, copy_directory, path_text, small_cluster, start_load,
    until_healthy, until_progress,
};

fn token(client: &Client) -> u64 {
    let lock = block_on(client.session().lock("job", "me", Duration::from_secs(60)));
    let lock = lock.expect("the lock");
    let token = lock.token();
    block_on(lock.release()).expect("it is released");
    token
}

fn revision(client: &Client, key: &'static str) -> Revision {
    block_on(client.session().get(key)).expect("a read").item.expect("the key").revision
}

/// Runs an `admin` command on `directory`; returns its JSON output and its standard error.
fn admin(cluster: &TestCluster, arguments: &[&str], directory: &Path) -> (Value, String) {
    let output = cluster.run_json(&[&["admin"], arguments, &[path_text(directory)]].concat());
    let output = output.assert_code(0);
    (serde_json::from_str(&output.stdout).expect("JSON"), output.stderr)
}

fn loss_epochs(client: &Client) -> Vec<u32> {
    let sets = until_healthy(client).sets;
    sets.iter().filter_map(|it| Some(it.configuration.as_ref()?.loss_epoch.0)).collect()
}

#[test]
fn a_restore_into_a_cluster_that_was_rolled_back_raises_revisions() {
    let mut cluster = small_cluster(1);
    let [state, snapshot, backup] =
        ["state", "snapshot", "backup"].map(|it| cluster.directory().join(it));
    cluster.kill_all().expect("the processes run");
    copy_directory(&state, &snapshot);
    let before = cluster.start_until_healthy();
    for _ in 0..3 {
        block_on(before.session().put("balance", "5")).expect("a put");
    }
    let backed_up = revision(&before, "balance");
    admin(&cluster, &["backup"], &backup);

    cluster.kill_all().expect("the processes run");
    std::fs::remove_dir_all(&state).expect("it exists");
    std::fs::rename(&snapshot, &state).expect("it exists");
    let after = cluster.start_until_healthy();
    admin(&cluster, &["restore"], &backup);
    assert!(revision(&after, "balance") > backed_up);
}

#[test]
fn a_restore_into_another_cluster_raises_revisions_and_tokens() {
    let plan = ClusterSpec { key_sets: 1, servers: 2, ..ClusterSpec::default() };
    let (old, old_client) = TestCluster::start_with_client(&plan);
    block_on(old_client.session().put("balance", "100")).expect("a put");
    let stale = revision(&old_client, "balance");
    block_on(old_client.session().put("balance", "5")).expect("a put");
    let backup = old.directory().join("backup");
    admin(&old, &["backup"], &backup);
    admin(&old, &["restore", "--over"], &backup);
    assert_eq!(loss_epochs(&old_client), [0], "the same cluster is left alone");
    let (old_revision, old_token) = (revision(&old_client, "balance"), token(&old_client));

    let plan = ClusterSpec { spawn: false, workers: 2, key_sets: 6, ..ClusterSpec::default() };
    let (mut new, new_client) = TestCluster::start_with_client(&plan);
    let load = start_load(&new_client, 4, 100);
    for _ in 0..2 {
        let (report, errors) = admin(&new, &["restore", "--over"], &backup);
        assert_eq!(report["revisions_above_backup"], true, "{errors}");
        assert_eq!(loss_epochs(&new_client), [16; 6]);
    }
    until_progress(&load, 100);
    new.kill_all().expect("the processes run");
    new.start_all().expect("the binary starts");
    until_healthy(&new_client);
    load.finish(&new_client).expect("no acknowledged write is lost");
    assert!(revision(&new_client, "balance") > old_revision);
    assert!(token(&new_client) > old_token);
    let cas = block_on(new_client.session().cas("balance", Expect::Revision(stale), None));
    assert!(matches!(cas, Ok(CasAnswer::Mismatch { .. })), "{cas:?}");
    let losses = block_on(new_client.request(ClusterRequest::Losses, RECOVERY_TIMEOUT));
    assert_eq!(losses, Ok(ClusterAnswer::Losses(Vec::new())));

    new.kill(Role::Meta).expect("a running metaserver");
    let (report, errors) = admin(&new, &["restore", "--over", "--timeout", "3s"], &backup);
    assert_eq!(report["revisions_above_backup"], false);
    assert!(errors.contains("revisions were not raised"), "{errors}");
}

#[test]
fn a_rebuild_without_a_server_uses_few_loss_epochs() {
    let plan = ClusterSpec { spawn: false, servers: 2, key_sets: 1, ..ClusterSpec::default() };
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    let before = token(&client);
    cluster.kill_all().expect("the processes run");
    for lost in ["state/meta", "state/server-2"] {
        std::fs::remove_dir_all(cluster.directory().join(lost))
            .expect("the state directory exists");
    }
    cluster.start_server(ServerId(1)).expect("the binary starts");
    Finished::run(&mut cluster.rebuild(&["--without", "2"])).assert_code(0);
    cluster.start_meta().expect("the binary starts");
    cluster.start_server(ServerId(2)).expect("the binary starts");
    let recover = ["admin", "recover", "--all", "--from", "1", "--accept-loss"];
    cluster.until_success("the replica of server 1", &recover);
    assert!(loss_epochs(&client).iter().all(|&it| (1..=2 * LOSS_EPOCH_JUMP).contains(&it)));
    assert!(token(&client) > before);
}
