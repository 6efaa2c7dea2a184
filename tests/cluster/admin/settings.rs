//! Cluster settings: stored with a version, and never undone by a stale file.
//!
//! Goal: a withdrawn permission stays withdrawn after a takeover, a restore of the metaserver's
//! state and a rebuild; `admin config` and `status` show the effective settings.
//! Method: real processes. Each later metaserver starts with the file from before the change.
//! A new cluster is at version 2, which has set its format.

use std::fs;

use serde_json::{Value, json};
use tandem::client::block_on;
use tandem_local::{ADMIN, CLIENT, ClusterSpec, Role};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};

use crate::cluster::harness::etcd::Etcd;
use crate::cluster::harness::{
    Finished, RECOVERY_TIMEOUT, TestCluster, client, copy_directory, path_text, unspawned,
    until_healthy, wait,
};

fn shown(cluster: &TestCluster) -> Value {
    cluster.run_json(&["admin", "config", "show"]).json()
}

fn until_shown(cluster: &TestCluster, field: &str, expected: &Value) {
    wait::until(field, RECOVERY_TIMEOUT, || match shown(cluster).pointer(field) {
        Some(found) if found == expected => Ok(()),
        found => Err(format!("{found:?}")),
    });
}

fn with_access(file: &str, prefix: &str) -> String {
    format!("{file}\n[access]\n{CLIENT} = {{ write = [\"{prefix}\"] }}\n")
}

/// Waits until every server has stored `version`, and checks that only `allowed/` can be written.
fn assert_enforced(cluster: &TestCluster, version: u64) {
    until_shown(cluster, "/version", &json!(version));
    for server in cluster.config().servers() {
        let message = format!("cluster settings stored version={version}");
        cluster.until_logged(&format!("server-{}", server.id.0), &[&message]);
    }
    let client = client(cluster);
    until_healthy(&client);
    let session = client.session();
    for number in 0..20 {
        block_on(session.put(format!("allowed/{number}"), "1")).expect("the rules allow it");
        let refused = block_on(session.put(format!("other/{number}"), "1"));
        assert!(refused.is_err_and(|it| it.is_forbidden()), "other/{number} was not refused");
    }
}

fn started() -> TestCluster {
    TestCluster::start_healthy(&ClusterSpec { spawn: false, ..ClusterSpec::default() })
}

#[test]
fn a_standby_with_a_stale_file_keeps_large_settings() {
    let etcd = Etcd::start();
    let plan = ClusterSpec { standbys: 1, etcd: etcd.endpoints.clone(), ..unspawned(3, 16, &[]) };
    let mut cluster = TestCluster::create(&plan);
    cluster.add_etcd_user();
    let stale = cluster.config_text();
    cluster.start_until_healthy();
    // The settings exceed etcd's request size limit. The second version uses the other slot.
    for (version, filler) in [(3, "a"), (4, "b")] {
        let large = format!("\"*\" = {{ read = [\"{}\"] }}\n", filler.repeat(1_700_000));
        cluster
            .rewrite(&(with_access(&stale, "allowed/") + &large))
            .expect("a valid configuration");
        until_shown(&cluster, "/version", &json!(version));
    }
    let before = shown(&cluster)["access"].clone();
    // Without the servers' copies, the settings can only come from etcd.
    cluster.kill_all().expect("the processes run");
    cluster.rewrite(&stale).expect("a valid configuration");
    cluster.start_metaserver(2, None).expect("the process starts");
    until_shown(&cluster, "/version", &json!(4));
    assert!(shown(&cluster)["access"] == before, "the rules differ");
    assert!(cluster.run(ADMIN, &["status"]).text().contains("cluster.toml differs from version 4"));
}

#[test]
fn settings_survive_a_restored_state_and_a_rebuild() {
    let mut cluster = started();
    let (stale, state) = (cluster.config_text(), cluster.directory().join("state/meta"));
    let old = state.with_extension("old");
    cluster.terminate(Role::Meta, RECOVERY_TIMEOUT).expect("the process stops");
    copy_directory(&state, &old);
    // An edit while the metaserver is stopped applies when it starts.
    cluster.rewrite(&with_access(&stale, "allowed/")).expect("a valid configuration");
    cluster.start_meta().expect("the process starts");
    assert_enforced(&cluster, 3);

    cluster.kill(Role::Meta).expect("the process runs");
    cluster.rewrite(&stale).expect("a valid configuration");
    fs::remove_dir_all(&state).and_then(|()| fs::rename(&old, &state)).expect("the old state");
    cluster.start_meta().expect("the process starts");
    assert_enforced(&cluster, 3);

    // Now the settings exist only on the servers' disks.
    cluster.kill_all().expect("the processes run");
    fs::remove_dir_all(&state).expect("the state");
    cluster.start_each_server(1..=3);
    Finished::run(&mut cluster.rebuild(&[])).assert_code(0);
    cluster.start_meta().expect("the process starts");
    assert_enforced(&cluster, 3);
}

#[test]
fn diff_and_apply_change_the_settings_and_status_reports_the_file() {
    let mut cluster = started();
    let (plain, new) = (cluster.config_text(), cluster.directory().join("new.toml"));
    let config = |cluster: &TestCluster, command: &[&str]| {
        cluster.run(ADMIN, &[&["admin", "config"], command, &[path_text(&new)]].concat())
    };
    fs::write(&new, with_access(&plain, "allowed/")).expect("the write succeeds");
    let text = config(&cluster, &["diff"]).assert_code(1).text();
    assert!(text.contains(&format!("+ access.{CLIENT}.write = \"allowed/\"")));
    let stale = config(&cluster, &["apply", "--if-version", "7"]);
    assert!(!stale.is_success() && stale.text().contains("now at version 2"), "{stale:?}");
    config(&cluster, &["apply", "--if-version", "2"]).assert_code(0);
    config(&cluster, &["diff"]).assert_code(0);
    assert_enforced(&cluster, 3);
    assert!(!cluster.run(CLIENT, &["admin", "config", "show"]).is_success());
    let own = cluster.config().client_or_admin(CLIENT).expect("it is listed");
    let certificate = cluster.config().credential_files(&own).certificate;
    let aside = certificate.with_extension("aside");
    fs::rename(&certificate, &aside).expect("it exists");
    let missing = cluster.run(CLIENT, &["status"]);
    let hint = format!("this machine has certificates for: {ADMIN}");
    assert!(missing.stderr.contains(&hint), "{missing:?}");
    fs::rename(&aside, &certificate).expect("it exists");
    fs::write(&new, plain.replace(&format!("\"{ADMIN}\""), "\"other\""))
        .expect("the write succeeds");
    assert!(config(&cluster, &["apply"]).text().contains("lock you out"));

    // The command line cannot load the broken file, so use a client that is already connected.
    let asking = client(&cluster);
    cluster.overwrite_config(&with_access(&plain, "x").replace("write =", "wirte ="));
    wait::until("the rejection", RECOVERY_TIMEOUT, || {
        let answer = block_on(asking.request(ClusterRequest::Overview, RECOVERY_TIMEOUT));
        let Ok(ClusterAnswer::Overview(overview)) = answer else {
            return Err(format!("{answer:?}"));
        };
        let error = overview.settings.and_then(|it| it.file_error).unwrap_or_default();
        if error.contains("wirte") { Ok(()) } else { Err(error) }
    });
    cluster.rewrite(&with_access(&plain, "allowed/")).expect("a valid configuration");
    until_shown(&cluster, "/metaserver_file", &json!({ "differences": 0, "error": null }));
    assert!(!cluster.run(ADMIN, &["status"]).text().contains("WARNING"));
    assert_eq!(shown(&cluster)["version"], 3);
}

#[test]
fn a_change_that_keeps_the_file_size_and_mtime_is_applied_and_logged() {
    let cluster = started();
    let (plain, path) = (cluster.config_text(), cluster.config().path());
    for (version, prefix) in [(3, "blocked/"), (4, "allowed/")] {
        fs::write(path, with_access(&plain, prefix)).expect("the write succeeds");
        let opened = fs::File::options().write(true).open(path);
        let written = opened.and_then(|it| it.set_modified(std::time::UNIX_EPOCH));
        written.expect("its time can be set");
        until_shown(&cluster, "/version", &json!(version));
    }
    assert_enforced(&cluster, 4);
    fs::write(path, plain).expect("the write succeeds");
    until_shown(&cluster, "/access", &Value::Null);
    let log = cluster.log("meta");
    assert!(log.contains(&format!("- access.{CLIENT}.write = \"blocked/\"")), "{log}");
    cluster.until_logged("meta", &["[access] was removed"]);
}
