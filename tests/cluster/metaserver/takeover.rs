//! Takeover by a standby metaserver.
//!
//! Goal: a recovery resumes at its current step, a paused metaserver changes nothing when it
//! resumes, and no request fails.
//! Method: the metaservers store their rows in etcd, whose history is checked at the end.
//! `tools/interop metaservers` runs these tests on a real etcd, with more rounds.

use std::time::Duration;

use tandem::client::Client;
use tandem_local::testbed::member;
use tandem_local::{ADMIN, ClusterSpec, Load, Role, status};
use tandem_os::clock;
use tandem_protocol::records::{Recovery, RecoveryStep};

use crate::cluster::harness::etcd::{Etcd, PASSWORD};
use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, busiest, client, fetch_status, finish_without_failures,
    meta_role, pause, start_load, until_healthy, until_progress, until_status, wait,
};

/// Longer than every lease and timeout, including those of a real etcd.
const PAUSE: Duration = Duration::from_secs(10);

const STEPS: [&str; 4] = ["invalidate", "copy-primary", "copy-secondary", "resume"];

/// How often each step is interrupted.
fn rounds() -> usize {
    let request = std::env::var("TANDEM_TEST_ROUNDS").ok();
    request.map_or(1, |it| it.parse().expect("TANDEM_TEST_ROUNDS is a number"))
}

/// Creates a cluster with three metaservers, none of them running, and its etcd.
fn create_cluster() -> (TestCluster, Etcd) {
    let etcd = Etcd::start();
    let plan = ClusterSpec {
        spawn: false,
        standbys: 2,
        etcd: etcd.endpoints.clone(),
        ..ClusterSpec::default()
    };
    let mut cluster = TestCluster::create(&plan);
    cluster.add_etcd_user();
    // A password file may end with a newline.
    std::fs::write(cluster.directory().join("password"), format!("{PASSWORD}\n"))
        .expect("the write succeeds");
    for server in 1..=plan.servers {
        cluster.start_server(tandem_protocol::types::ServerId(server)).expect("the process starts");
    }
    (cluster, etcd)
}

fn is_metaserver(role: Role) -> bool {
    matches!(role, Role::Meta | Role::Standby(_))
}

/// Starts all metaservers. The first becomes active, and exits in `step` once its hook is armed.
fn start_metaservers(cluster: &mut TestCluster, client: &Client, step: Option<&str>) {
    cluster
        .terminate_matching(is_metaserver, RECOVERY_TIMEOUT)
        .expect("the processes stop gracefully");
    cluster.start_metaserver(1, step).expect("the process starts");
    until_healthy(client);
    cluster.start_metaserver(2, None).expect("the process starts");
    cluster.start_metaserver(3, None).expect("the process starts");
}

/// Waits until a metaserver responds, and returns the elapsed time.
fn until_responsive(client: &Client) -> Duration {
    let begun = clock::now();
    wait::until("another metaserver", RECOVERY_TIMEOUT, || fetch_status(client));
    clock::now().since(begun).into()
}

fn print_waits(what: &str, mut waits: Vec<Duration>) {
    waits.sort_unstable();
    if let (Some(median), Some(worst)) = (waits.get(waits.len() / 2), waits.last()) {
        println!("{what}: {} times, median {median:.1?}, worst {worst:.1?}", waits.len());
    }
}

#[test]
fn a_standby_completes_an_interrupted_recovery() {
    let (mut cluster, etcd) = create_cluster();
    let client = client(&cluster);
    start_metaservers(&mut cluster, &client, None);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    let mut waits = Vec::new();
    for step in STEPS.iter().cycle().take(rounds() * STEPS.len()) {
        start_metaservers(&mut cluster, &client, Some(step));
        until_progress(&load, 100);
        // An earlier recovery would trigger the failpoint.
        let status = wait::until("the end of earlier recoveries", RECOVERY_TIMEOUT, || {
            let status = until_healthy(&client);
            let is_over = status.recoveries.iter().all(|it| it.step == RecoveryStep::Done);
            if is_over { Ok(status) } else { Err(format!("{:?}", status.recoveries)) }
        });
        let server = busiest(&status);
        let victim = member(status.servers.iter().find(|it| it.id == server).expect("listed"));
        // The restart of the metaserver may have caused an earlier recovery of the same process.
        let earlier = status.recoveries.last().map(|it| it.id);
        let is_expected = |it: &&Recovery| it.failed == victim && Some(it.id) > earlier;
        cluster.arm_meta_failpoint().expect("a mark for the metaserver");
        cluster.kill(Role::Server(server)).expect("a running server");
        // A server that returns with its disk before it is suspected needs no recovery steps.
        wait::until("the start of the recovery", RECOVERY_TIMEOUT, || {
            if cluster.has_exited(meta_role(1)) {
                return Ok(());
            }
            let status = fetch_status(&client)?;
            let has_started = status.recoveries.iter().any(|it| is_expected(&it));
            if has_started { Ok(()) } else { Err(format!("{status:?}")) }
        });
        cluster.start_server(server).expect("the process starts");
        cluster.until_exited(meta_role(1));
        cluster.disarm_meta_failpoint().expect("the marker exists");
        waits.push(until_responsive(&client));
        until_status(&client, "the end of the recovery", |status| {
            let recovery = status.recoveries.iter().find(is_expected);
            let over = recovery.is_some_and(|it| it.step == RecoveryStep::Done);
            over && status::is_healthy(status)
        });
    }
    finish_without_failures(load, &client);
    let (terms, batches) = etcd.check_history("local");
    assert!(terms > waits.len() && batches > terms, "{terms} terms, {batches} batches");
    println!("{batches} batches in {terms} terms, each by the metaserver that was active");
    print_waits("another metaserver answers after a kill", waits);
}

#[test]
fn a_paused_metaserver_changes_nothing_when_it_resumes() {
    let (mut cluster, mut etcd) = create_cluster();
    let client = client(&cluster);
    start_metaservers(&mut cluster, &client, None);
    let load = start_load(&client, 4, 100);
    let paused = cluster.process(meta_role(1)).expect("the process runs");
    let config = cluster.config().path().to_owned();
    pause(paused, &config);
    let begun = clock::now();
    print_waits("another metaserver answers after a pause", vec![until_responsive(&client)]);
    let status = until_healthy(&client);
    let server = busiest(&status);
    cluster.kill(Role::Server(server)).expect("a running server");
    cluster.start_server(server).expect("the process starts");
    until_healthy(&client);
    etcd.kill_one();
    wait::until("the pause's length", RECOVERY_TIMEOUT, || {
        let paused = Duration::from(clock::now().since(begun));
        if !etcd.is_real || paused > PAUSE { Ok(()) } else { Err(format!("{paused:?}")) }
    });
    paused.resume(&config).expect("it is paused");
    wait::until("the paused metaserver to stand by", RECOVERY_TIMEOUT, || {
        let text = cluster.log("meta");
        let late = text.split_once("restarting as a standby").map(|it| it.1).unwrap_or_default();
        if late.contains("standing by") { Ok(()) } else { Err(text) }
    });
    until_healthy(&client);
    until_progress(&load, 100);
    finish_without_failures(load, &client);
    etcd.check_history("local");
}

#[test]
fn the_state_moves_to_etcd_and_back() {
    let (mut cluster, _etcd) = create_cluster();
    let text = cluster.config_text();
    let in_files = text.replace("store = \"etcd\"\n", "");
    let (in_files, _) = in_files.split_once("\n[[standby]]").expect("one exists");
    let etcd = &text[text.find("\n[etcd]").expect("one exists")..];
    let in_files = format!("{in_files}{etcd}");
    cluster.rewrite(&in_files).expect("a valid configuration");
    cluster.start_meta().expect("the process starts");
    let client = client(&cluster);
    until_healthy(&client);
    let before = until_healthy(&client).cluster;
    let migrate = |cluster: &TestCluster, to: &str| {
        let output = cluster.run(ADMIN, &["admin", "meta", "migrate", "--to", to]);
        (output.code, output.stderr)
    };
    let (code, message) = migrate(&cluster, "etcd");
    assert!(code == Some(5) && message.contains("in use"), "{code:?}: {message}");
    for (to, file) in [("etcd", &text), ("file", &in_files)] {
        cluster
            .terminate_matching(is_metaserver, RECOVERY_TIMEOUT)
            .expect("the process stops gracefully");
        assert_eq!(migrate(&cluster, to), (Some(0), String::new()), "to {to}");
        // With the previous setting, the metaserver must not start without its state.
        cluster.start_meta().expect("the process starts");
        cluster.until_exited(Role::Meta);
        cluster.rewrite(file).expect("a valid configuration");
        cluster.start_meta().expect("the process starts");
        assert_eq!(until_healthy(&client).cluster, before, "to {to}");
    }
}
