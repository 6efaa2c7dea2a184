//! Cluster settings: stored with a version, and never undone by a stale file.
//!
//! Goal: a withdrawn permission stays withdrawn after a takeover, a restore of the metaserver's
//! state and a rebuild; `admin config` and `status` show what is in effect.
//! Method: real processes. Each later metaserver starts with the file from before the change.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use tandem::client::block_on;
use tandem_local::{ADMIN, CLIENT, Plan, Role};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{TestCluster, WHOLE, client, until_whole, wait};
use crate::cluster::harness::etcd::{Etcd, PASSWORD, USER};

/// Runs a command as the administrator; returns its exit code and all its output.
fn run(made: &TestCluster, arguments: &[&str]) -> (Option<i32>, String) {
    let output = made.cluster.client(ADMIN).args(arguments).output().expect("the binary starts");
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&text).into_owned())
}

fn shown(made: &TestCluster) -> Value {
    serde_json::from_str(&run(made, &["-o", "json", "admin", "config", "show"]).1)
        .unwrap_or_default()
}

fn until_shown(made: &TestCluster, field: &str, expected: &Value) {
    wait::until(field, WHOLE, || match shown(made).pointer(field) {
        Some(found) if found == expected => Ok(()),
        found => Err(format!("{found:?}")),
    });
}

fn file(made: &TestCluster) -> String {
    fs::read_to_string(made.cluster.config().path()).expect("the file")
}

fn with_access(file: &str, prefix: &str) -> String {
    format!("{file}\n[access]\n{CLIENT} = {{ write = [\"{prefix}\"] }}\n")
}

/// Waits until every server has stored `version`, and checks that only `allowed/` can be written.
fn assert_enforced(made: &TestCluster, version: u64) {
    until_shown(made, "/version", &json!(version));
    for server in made.cluster.config().servers() {
        let log = made.cluster.directory().join(format!("logs/server-{}.log", server.id.0));
        wait::until("the stored settings", WHOLE, || {
            let log = fs::read_to_string(&log).map_err(|error| error.to_string())?;
            let is_stored = log.contains(&format!("cluster settings stored version={version}"));
            if is_stored { Ok(()) } else { Err(log) }
        });
    }
    let client = client(made);
    until_whole(&client);
    let session = client.session();
    for number in 0..20 {
        block_on(session.put(format!("allowed/{number}"), "1")).expect("the rules allow it");
        let refused = block_on(session.put(format!("other/{number}"), "1"));
        assert!(refused.is_err_and(|it| it.is_forbidden()), "other/{number} was not refused");
    }
}

fn started() -> TestCluster {
    let made = TestCluster::start(&Plan { spawn: false, durable: true, ..Plan::default() });
    until_whole(&client(&made));
    made
}

#[test]
fn a_standby_with_a_stale_file_keeps_large_settings() {
    let etcd = Etcd::start();
    let plan = Plan { spawn: false, standbys: 1, etcd: etcd.endpoints.clone(), ..Plan::default() };
    let mut made = TestCluster::create(&plan);
    let user = format!("[etcd]\nuser = \"{USER}\"\npassword_file = \"password\"\n");
    let stale = file(&made).replace("[etcd]\n", &user);
    fs::write(made.folder.join("password"), PASSWORD).expect("it is written");
    made.cluster.rewrite(&stale).expect("a good file");
    made.cluster.start_all().expect("they start");
    until_whole(&client(&made));
    // Larger than one etcd request may be. The second version goes into the other slot.
    for (version, filler) in [(2, "a"), (3, "b")] {
        let large = format!("\"*\" = {{ read = [\"{}\"] }}\n", filler.repeat(1_700_000));
        made.cluster.rewrite(&(with_access(&stale, "allowed/") + &large)).expect("a good file");
        until_shown(&made, "/version", &json!(version));
    }
    let before = shown(&made)["access"].clone();
    // Without the servers' copies, the settings can only come from etcd.
    made.cluster.kill_all().expect("they run");
    made.cluster.rewrite(&stale).expect("a good file");
    made.cluster.start_metaserver(2, None).expect("it starts");
    until_shown(&made, "/version", &json!(3));
    assert!(shown(&made)["access"] == before, "the rules differ");
    assert!(run(&made, &["status"]).1.contains("cluster.toml differs from version 3"));
}

#[test]
fn settings_survive_a_restored_state_and_a_rebuild() {
    let mut made = started();
    let (stale, state) = (file(&made), made.cluster.directory().join("state/meta"));
    let old = state.with_extension("old");
    made.cluster.terminate(Role::Meta, WHOLE).expect("it stops");
    assert!(Command::new("cp").arg("-a").args([&state, &old]).status().expect("cp").success());
    // An edit while the metaserver is stopped applies when it starts.
    made.cluster.rewrite(&with_access(&stale, "allowed/")).expect("a good file");
    made.cluster.start_meta().expect("it starts");
    assert_enforced(&made, 2);

    made.cluster.kill(Role::Meta).expect("it runs");
    made.cluster.rewrite(&stale).expect("a good file");
    fs::remove_dir_all(&state).and_then(|()| fs::rename(&old, &state)).expect("the old state");
    made.cluster.start_meta().expect("it starts");
    assert_enforced(&made, 2);

    // Now only the servers' disks have the settings.
    made.cluster.kill_all().expect("they run");
    fs::remove_dir_all(&state).expect("the state");
    let servers: Vec<ServerId> = made.cluster.config().servers().iter().map(|it| it.id).collect();
    servers.into_iter().for_each(|it| made.cluster.start_server(it).expect("it starts"));
    let rebuilt = made.cluster.rebuild(&[]).output().expect("the binary starts");
    assert!(rebuilt.status.success(), "{rebuilt:?}");
    made.cluster.start_meta().expect("it starts");
    assert_enforced(&made, 2);
}

#[test]
fn diff_and_apply_change_the_settings_and_status_reports_the_file() {
    let mut made = started();
    let (plain, new) = (file(&made), made.folder.join("new.toml"));
    let config = |made: &TestCluster, command: &[&str]| {
        run(made, &[&["admin", "config"], command, &[new.to_str().expect("UTF-8")]].concat())
    };
    fs::write(&new, with_access(&plain, "allowed/")).expect("it is written");
    let (code, text) = config(&made, &["diff"]);
    assert!(code == Some(1) && text.contains(&format!("+ access.{CLIENT}.write = \"allowed/\"")));
    let (code, text) = config(&made, &["apply", "--if-version", "7"]);
    assert!(code != Some(0) && text.contains("now at version 1"), "{text}");
    assert_eq!(config(&made, &["apply", "--if-version", "1"]).0, Some(0));
    assert_eq!(config(&made, &["diff"]).0, Some(0));
    assert_enforced(&made, 2);
    let as_client = made.cluster.client(CLIENT).args(["admin", "config", "show"]).output();
    assert!(!as_client.expect("the binary starts").status.success());
    let own = made.cluster.config().client_or_admin(CLIENT).expect("it is listed");
    let certificate = made.cluster.config().credential_files(&own).certificate;
    let aside = certificate.with_extension("aside");
    fs::rename(&certificate, &aside).expect("it exists");
    let missing = made.cluster.client(CLIENT).arg("status").output().expect("the binary starts");
    let hint = format!("this machine has certificates for: {ADMIN}");
    assert!(String::from_utf8_lossy(&missing.stderr).contains(&hint), "{missing:?}");
    fs::rename(&aside, &certificate).expect("it exists");
    fs::write(&new, plain.replace(&format!("\"{ADMIN}\""), "\"other\"")).expect("it is written");
    assert!(config(&made, &["apply"]).1.contains("lock you out"));

    // The command line cannot load the broken file, so a connected client asks.
    let (path, asking) = (made.cluster.config().path().to_owned(), client(&made));
    fs::write(&path, with_access(&plain, "x").replace("write =", "wirte ="))
        .expect("it is written");
    wait::until("the rejection", WHOLE, || {
        let answer = block_on(asking.request(ClusterRequest::Overview, WHOLE));
        let Ok(ClusterAnswer::Overview(overview)) = answer else {
            return Err(format!("{answer:?}"));
        };
        let error = overview.settings.and_then(|it| it.file_error).unwrap_or_default();
        if error.contains("wirte") { Ok(()) } else { Err(error) }
    });
    made.cluster.rewrite(&with_access(&plain, "allowed/")).expect("a good file");
    until_shown(&made, "/metaserver_file", &json!({ "differences": 0, "error": null }));
    assert!(!run(&made, &["status"]).1.contains("WARNING"));
    assert_eq!(shown(&made)["version"], 2);
}

#[test]
fn a_change_that_keeps_the_length_and_time_of_the_file_is_applied_and_logged() {
    let made = started();
    let (plain, path) = (file(&made), made.cluster.config().path());
    for (version, prefix) in [(2, "blocked/"), (3, "allowed/")] {
        fs::write(path, with_access(&plain, prefix)).expect("it is written");
        let opened = fs::File::options().write(true).open(path);
        let written = opened.and_then(|it| it.set_modified(std::time::UNIX_EPOCH));
        written.expect("its time can be set");
        until_shown(&made, "/version", &json!(version));
    }
    assert_enforced(&made, 3);
    fs::write(path, plain).expect("it is written");
    until_shown(&made, "/access", &Value::Null);
    let log = fs::read_to_string(made.cluster.directory().join("logs/meta.log")).expect("a log");
    assert!(log.contains(&format!("- access.{CLIENT}.write = \"blocked/\"")), "{log}");
    wait::until("the warning", WHOLE, || {
        let log = fs::read_to_string(made.cluster.directory().join("logs/meta.log"));
        let log = log.map_err(|error| error.to_string())?;
        if log.contains("[access] was removed") { Ok(()) } else { Err(log) }
    });
}
