//! Metaservers that commit by majority.
//!
//! Goal: three hosts survive the loss of any one without an operator, a journal and etcd migrate
//! online, and an outdated metaserver gets no server.
//! Method: host N runs server N and metaserver N, under a load that verifies what it reads.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tandem::client::Client;
use tandem_local::{ADMIN, ClusterSpec, Load, Role, ports};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::background::Background;
use crate::cluster::harness::etcd::Etcd;
use crate::cluster::harness::{
    BINARY, Finished, RECOVERY_TIMEOUT, TestCluster, client, finish_without_failures, meta_role,
    path_text, start_load, until_healthy, until_progress, wait,
};

const MAJORITY: &str = "store = \"majority\"\n";
const HOSTS: [u16; 3] = [1, 2, 3];

fn plan() -> ClusterSpec {
    ClusterSpec { spawn: false, standbys: 2, ..ClusterSpec::default() }
}

/// The same file with only metaserver 1, and a journal.
fn with_journal(text: &str) -> String {
    let (start, end) = (text.find("\n[[standby]]"), text.find("\n[[client]]"));
    let (start, end) = start.zip(end).expect("both sections exist");
    [&text[..start], &text[end..]].concat().replace(MAJORITY, "")
}

fn start_host(cluster: &mut TestCluster, host: u16) {
    cluster.start_metaserver(host, None).expect("the process starts");
    cluster.start_server(ServerId(host)).expect("the process starts");
}

fn start_metaservers(cluster: &mut TestCluster, ids: &[u16]) {
    for &id in ids {
        cluster.start_metaserver(id, None).expect("the process starts");
    }
}

fn restart_metaserver(cluster: &mut TestCluster, id: u16) {
    cluster.terminate(meta_role(id), RECOVERY_TIMEOUT).expect("it stops gracefully");
    cluster.start_metaserver(id, None).expect("the process starts");
}

fn state_directory(cluster: &TestCluster, id: u16) -> std::path::PathBuf {
    let standby = cluster.config().standbys().iter().find(|standby| standby.id == id);
    standby.map_or(cluster.config().meta(), |standby| &standby.config).state.clone()
}

fn status(cluster: &TestCluster) -> Result<Value, String> {
    let output = cluster.run(ADMIN, &["status", "-o", "json"]);
    let status: Value = serde_json::from_str(&output.stdout).map_err(|it| it.to_string())?;
    if status["error"].is_null() { Ok(status) } else { Err(output.stderr) }
}

/// Waits until the hosts' metaservers are the voters and up to date, and returns the active one.
fn until_all_vote(cluster: &TestCluster) -> u16 {
    wait::until("three voters", RECOVERY_TIMEOUT, || {
        let status = status(cluster)?;
        let all = status["metaservers"].as_array().cloned().unwrap_or_default();
        let with = |state: &'static str| all.iter().filter(move |it| it["state"] == state);
        let is_complete = with("standby").count() == 2 && status["voters"] == Value::from(HOSTS);
        let active = with("active").find_map(|it| it["metaserver"].as_u64());
        active.filter(|_| is_complete).map(|id| id as u16).ok_or(format!("{all:?}"))
    })
}

/// Waits until the cluster is healthy, and starts a load on a new client.
fn start_load_when_healthy(cluster: &TestCluster) -> (Client, Load) {
    let client = client(cluster);
    until_healthy(&client);
    let load = start_load(&client, 4, 100);
    (client, load)
}

/// Destroys the host with the active metaserver, and replaces it by one with empty disks.
fn replace_active_host(cluster: &mut TestCluster, client: &Client, load: &Load) -> u16 {
    until_healthy(client);
    let host = until_all_vote(cluster);
    let is_on_host = |it| it == meta_role(host) || it == Role::Server(ServerId(host));
    cluster.kill_matching(is_on_host).expect("the processes run");
    until_progress(load, 100);
    let server = cluster.config().server(ServerId(host)).expect("it is listed").state.clone();
    for directory in [server, state_directory(cluster, host)] {
        fs::remove_dir_all(directory).expect("it exists");
    }
    start_host(cluster, host);
    until_healthy(client);
    until_all_vote(cluster)
}

#[test]
fn lost_hosts_are_replaced_and_the_cluster_stops_with_its_standbys() {
    let mut cluster = TestCluster::create(&plan());
    let text = cluster.config_text().replace("id = 3\nlisten", "id = 3\nwitness = true\nlisten");
    cluster.rewrite(&text).expect("a valid configuration");
    HOSTS.into_iter().for_each(|host| start_host(&mut cluster, host));
    let (client, load) = start_load_when_healthy(&cluster);
    for _ in 0..2 {
        assert_ne!(replace_active_host(&mut cluster, &client, &load), 3, "a witness is active");
    }
    load.finish(&client).expect("no guarantee is violated");

    cluster.run_ok(ADMIN, &["admin", "stop-cluster"]);
    wait::until("the exit of all metaservers", RECOVERY_TIMEOUT, || {
        let running = HOSTS.into_iter().find(|&host| !cluster.has_exited(meta_role(host)));
        running.map_or(Ok(()), |host| Err(format!("metaserver {host} runs")))
    });
    HOSTS.into_iter().for_each(|host| start_host(&mut cluster, host));
    until_healthy(&client);
}

#[test]
fn a_journal_migrates_online_and_its_copy_gets_no_server() {
    let mut cluster = TestCluster::create(&plan());
    let text = cluster.config_text();
    cluster.rewrite(&with_journal(&text)).expect("a valid configuration");
    cluster.start_all().expect("the processes start");
    let (client, load) = start_load_when_healthy(&cluster);
    let before = until_healthy(&client).cluster;

    cluster.rewrite(&text).expect("a valid configuration");
    cluster.terminate(Role::Meta, RECOVERY_TIMEOUT).expect("it stops gracefully");
    let directory = state_directory(&cluster, 1);
    let journal = fs::read(directory.join("meta.redb")).expect("it exists");
    start_metaservers(&mut cluster, &HOSTS);
    until_all_vote(&cluster);
    assert_eq!(until_healthy(&client).cluster, before);
    until_progress(&load, 100);

    cluster.kill_matching(|it| HOSTS.map(meta_role).contains(&it)).expect("the processes run");
    cluster.rewrite(&with_journal(&text)).expect("a valid configuration");
    cluster.start_meta().expect("the process starts");
    cluster.until_logged("meta", &["the metaserver's state is in the majority store"]);
    fs::remove_dir_all(&directory).expect("it exists");
    fs::create_dir(&directory).expect("it can be created");
    fs::write(directory.join("meta.redb"), journal).expect("it can be written");
    cluster.until_exited(Role::Meta);
    cluster.start_meta().expect("the process starts");
    cluster.until_logged("meta", &["the server has followed a later majority"]);

    cluster.rewrite(&text).expect("a valid configuration");
    start_metaservers(&mut cluster, &[2, 3]);
    restart_metaserver(&mut cluster, 1);
    until_all_vote(&cluster);
    until_healthy(&client);
    finish_without_failures(load, &client);
}

#[test]
fn etcd_migrates_online_and_is_then_not_needed() {
    let etcd = Etcd::start();
    let mut cluster = TestCluster::create(&ClusterSpec { etcd: etcd.endpoints.clone(), ..plan() });
    cluster.add_etcd_user();
    let text = cluster.config_text();
    HOSTS.into_iter().for_each(|host| start_host(&mut cluster, host));
    let (client, load) = start_load_when_healthy(&cluster);
    let before = until_healthy(&client).cluster;

    let text = text.replace("store = \"etcd\"\n", MAJORITY);
    cluster.rewrite(&text).expect("a valid configuration");
    for id in [3, 1, 2] {
        restart_metaserver(&mut cluster, id);
        until_healthy(&client);
    }
    until_all_vote(&cluster);
    etcd.check_history("local");
    let (start, end) = text.find("\n[etcd]").zip(text.find("\n[[client]]")).expect("both exist");
    cluster.rewrite(&[&text[..start], &text[end..]].concat()).expect("a valid configuration");
    for id in HOSTS {
        restart_metaserver(&mut cluster, id);
        until_all_vote(&cluster);
    }
    assert_eq!(until_healthy(&client).cluster, before);
    finish_without_failures(load, &client);
}

#[test]
fn the_state_is_rebuilt_after_the_loss_of_all_metaservers() {
    let mut cluster = TestCluster::create(&plan());
    HOSTS.into_iter().for_each(|host| start_host(&mut cluster, host));
    let (client, load) = start_load_when_healthy(&cluster);
    cluster.kill_matching(|it| HOSTS.map(meta_role).contains(&it)).expect("the processes run");
    let rebuild = |cluster: &TestCluster| Finished::run(&mut cluster.rebuild(&[]));
    let refusal = rebuild(&cluster).stderr;
    assert!(refusal.contains("empty their state directories"), "{refusal}");
    for id in HOSTS {
        fs::remove_dir_all(state_directory(&cluster, id)).expect("it exists");
    }
    rebuild(&cluster).assert_code(0);
    start_metaservers(&mut cluster, &HOSTS);
    replace_active_host(&mut cluster, &client, &load);
    load.finish(&client).expect("no guarantee is violated");
}

/// Starts host N in the zone `zones[N - 1]`.
fn start_in_zones(cluster: &mut TestCluster, zones: [&str; 3]) {
    for (host, zone) in HOSTS.into_iter().zip(zones) {
        let variables = [("TANDEM_HOST", format!("host-{host}")), ("TANDEM_ZONE", zone.to_owned())];
        cluster.set_environment(variables.map(|(name, it)| (name.into(), it.into())).into());
        start_host(cluster, host);
    }
}

fn until_tolerance(cluster: &TestCluster, tolerated: &Value, risks: &[&str]) {
    cluster.until_json_status(ADMIN, "the tolerated failures and the risks", |status| {
        let found = status["risks"].as_array().into_iter().flatten().map(|it| &it["risk"]);
        status["tolerated_failures"] == *tolerated && found.eq(risks)
    });
}

#[test]
fn reported_zones_separate_the_replicas_and_status_counts_the_tolerated_failures() {
    let mut cluster = TestCluster::create(&plan());
    start_in_zones(&mut cluster, ["a", "a", "b"]);
    // Every key set has a replica in zone b, so only the metaservers share a zone.
    let risks = ["metaservers-share-zone", "no-backup"];
    until_tolerance(&cluster, &json!({ "hosts": 1, "zones": 0 }), &risks);

    cluster.kill_matching(|_| true).expect("the processes run");
    start_in_zones(&mut cluster, ["a", "b", "c"]);
    until_tolerance(&cluster, &json!({ "hosts": 1, "zones": 1 }), &["no-backup"]);

    cluster.kill(meta_role(until_all_vote(&cluster))).expect("it runs");
    until_tolerance(&cluster, &json!({ "hosts": 0, "zones": 0 }), &["no-backup"]);
    let refusal = cluster.run(ADMIN, &["admin", "restart", "--rolling"]).stderr;
    assert!(refusal.contains("only 2 of 3 metaservers can vote"), "{refusal}");
}

#[test]
fn a_rolling_restart_includes_the_standbys_and_fails_no_request() {
    let mut cluster = TestCluster::create(&plan());
    HOSTS.into_iter().for_each(|host| start_host(&mut cluster, host));
    let (client, load) = start_load_when_healthy(&cluster);
    until_all_vote(&cluster);
    cluster.run_ok(ADMIN, &["admin", "restart", "--rolling"]);
    for process in ["meta", "meta-2", "meta-3"] {
        cluster.until_logged(process, &["restart requested"]);
    }
    until_all_vote(&cluster);
    finish_without_failures(load, &client);
}

#[test]
fn a_rolling_restart_names_the_metaservers_that_it_restarts_and_skips() {
    let mut cluster = TestCluster::create(&ClusterSpec { standbys: 4, ..plan() });
    HOSTS.into_iter().for_each(|host| start_host(&mut cluster, host));
    start_metaservers(&mut cluster, &[4, 5]);
    until_healthy(&client(&cluster));
    let until_standbys = |cluster: &TestCluster, count| {
        wait::until("the standbys", RECOVERY_TIMEOUT, || {
            let status = status(cluster)?;
            let all = status["metaservers"].as_array().into_iter().flatten();
            let standbys = all.filter(|it| it["state"] == "standby");
            let ids = Vec::from_iter(standbys.filter_map(|it| it["metaserver"].as_u64()));
            let is_complete = ids.len() == count && status["voters"] == json!([1, 2, 3, 4, 5]);
            if is_complete { Ok(ids) } else { Err(status["metaservers"].to_string()) }
        })
    };
    let down = until_standbys(&cluster, 4)[0];
    cluster.kill(meta_role(down as u16)).expect("it runs");
    until_standbys(&cluster, 3);

    let output = cluster.run(ADMIN, &["admin", "restart", "--rolling"]).assert_code(0);
    let Finished { stdout: result, stderr: notes, .. } = output;
    assert!(notes.contains(&format!("skipping metaserver {down}: ")), "{notes}");
    for id in 1..=5 {
        assert_eq!(result.contains(&format!("metaserver {id}")), id != down, "{result}");
    }
}

fn start_hosts() -> (TestCluster, Client) {
    let mut cluster = TestCluster::create(&plan());
    HOSTS.into_iter().for_each(|host| start_host(&mut cluster, host));
    let client = client(&cluster);
    until_healthy(&client);
    until_all_vote(&cluster);
    (cluster, client)
}

fn restart_metaservers(cluster: &mut TestCluster, meanwhile: impl Fn(&Path)) {
    cluster.kill_matching(|it| HOSTS.map(meta_role).contains(&it)).expect("the processes run");
    for id in HOSTS {
        meanwhile(&state_directory(cluster, id));
        cluster.start_metaserver(id, None).expect("the process starts");
    }
}

#[test]
fn metaservers_that_start_once_without_their_volumes_fence_no_server() {
    let (mut cluster, client) = start_hosts();
    let before = until_healthy(&client).cluster;
    let aside = |directory: &Path| directory.with_extension("aside");
    restart_metaservers(&mut cluster, |it| fs::rename(it, aside(it)).expect("it exists"));
    wait::until("the refusal of the servers", RECOVERY_TIMEOUT, || {
        let text = cluster.run(ADMIN, &["status"]).stdout;
        text.contains("its servers have data").then_some(()).ok_or(text)
    });
    restart_metaservers(&mut cluster, |directory| {
        fs::remove_dir_all(directory).expect("it exists");
        fs::rename(aside(directory), directory).expect("it exists");
    });
    assert_eq!(until_healthy(&client).cluster, before);
}

#[test]
fn a_copied_or_damaged_state_directory_votes_again_under_a_new_disk_id() {
    let (mut cluster, client) = start_hosts();
    let [original, copy] = [2, 3].map(|id| state_directory(&cluster, id));
    cluster
        .kill_matching(|it| it == meta_role(2) || it == meta_role(3))
        .expect("the processes run");
    for entry in fs::read_dir(&original).expect("it exists") {
        let name = entry.expect("it can be read").file_name();
        fs::copy(original.join(&name), copy.join(&name)).expect("it can be copied");
    }
    start_metaservers(&mut cluster, &[2, 3]);
    cluster.until_logged("meta-3", &["taking a new disk ID"]);
    until_all_vote(&cluster);

    cluster.kill(meta_role(2)).expect("it runs");
    for entry in fs::read_dir(&original).expect("it exists") {
        fs::write(entry.expect("it can be read").path(), [0; 512]).expect("it can be written");
    }
    cluster.start_metaserver(2, None).expect("the process starts");
    cluster.until_logged("meta-2", &["is corrupt"]);
    until_all_vote(&cluster);
    until_healthy(&client);
    let status = status(&cluster).expect("a status");
    assert!(status["servers"][0]["clock_skew_ms"].is_number(), "{status}");
}

#[test]
fn a_second_process_with_an_id_is_ignored() {
    let (cluster, _) = start_hosts();
    let standby = &cluster.config().standbys()[1].config;
    let mut text = cluster.config_text().replace("id = 3\nlisten", "id = 3\nstate = 'old'\nlisten");
    let ports = ports::free(2).expect("free ports");
    for (address, port) in [standby.listen, standby.client_listen].into_iter().zip(ports) {
        text = text.replace(&format!("{address}\""), &format!("127.0.0.1:{port}\""));
    }
    let file = cluster.directory().join("old.toml");
    fs::write(&file, text).expect("it can be written");
    let mut command = Command::new(BINARY);
    let _old =
        Background::start(command.args(["--role", "meta", "--id", "3", "--config"]).arg(file));
    for process in ["meta", "meta-2"] {
        cluster.until_logged(process, &["ignoring a second metaserver 3"]);
    }
    until_all_vote(&cluster);
    let status = status(&cluster).expect("a status");
    let third = cluster.process(meta_role(3)).expect("it runs");
    assert_eq!(status["metaservers"][2]["process"], third.pid);
    assert!(status["metaservers"][2]["certificate"]["days_left"].is_number(), "{status}");
}

#[test]
fn servers_find_an_active_metaserver_that_their_file_lacks() {
    let (mut cluster, client) = start_hosts();
    let text = cluster.config_text();
    let port = ports::free(1).expect("a free port")[0];
    let old = format!("{}\"", cluster.config().meta().listen);
    cluster.kill(Role::Meta).expect("it runs");
    let file = cluster.directory().join("moved.toml");
    fs::write(&file, text.replace(&old, &format!("127.0.0.1:{port}\"")))
        .expect("it can be written");
    let _moved =
        Background::start(Command::new(BINARY).args(["--role", "meta", "--config"]).arg(file));
    wait::until("the takeover of the moved metaserver", RECOVERY_TIMEOUT, || match until_all_vote(
        &cluster,
    ) {
        1 => Ok(()),
        active => {
            restart_metaserver(&mut cluster, active);
            Err(format!("metaserver {active} was active"))
        }
    });
    until_healthy(&client);
}

#[test]
fn a_metaserver_with_a_revoked_certificate_gets_no_vote() {
    let (mut cluster, client) = start_hosts();
    let old = cluster.directory().join("old");
    fs::create_dir_all(old.join("certs")).expect("it can be created");
    for name in ["cluster.toml", "certs/ca.pem", "certs/meta.pem", "certs/meta.key"] {
        fs::copy(cluster.directory().join(name), old.join(name)).expect("it exists");
    }
    cluster.renew(&cluster.config().meta_identity(), Duration::from_hours(1)).expect("a CA");
    cluster.kill_matching(|it| HOSTS.map(meta_role).contains(&it)).expect("the processes run");
    start_metaservers(&mut cluster, &[1, 3]);
    until_healthy(&client);
    cluster.run_ok(ADMIN, &["admin", "revoke", path_text(&old.join("certs/meta.pem"))]);
    let mut command = Command::new(BINARY);
    command.args(["--role", "meta", "--id", "2", "--config"]).arg(old.join("cluster.toml"));
    let process = Background::start(command.arg("--state").arg(state_directory(&cluster, 2)));
    wait::until(
        "the refusal of the active metaserver and of the standby",
        RECOVERY_TIMEOUT,
        || {
            let log = process.stderr.text();
            let has_refused = |id| {
                let name = format!("metaserver {id} ");
                log.lines().any(|line| line.contains(&name) && line.contains("revoked"))
            };
            (has_refused(1) && has_refused(3)).then_some(()).ok_or(log.clone())
        },
    );
    until_healthy(&client);
}
