//! A metaserver with a full disk.
//!
//! Goal: the metaserver still replaces a dead server, using its reserved space. Without any space,
//! healthy key sets keep serving, the metaserver announces no decision that is not durable, the log
//! and `status` name the problem, and the recovery resumes once there is space.
//! Method: the metaserver's state is on a small tmpfs in a private mount namespace, which a filler
//! file fills. A server is killed under load.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};
use serde_json::Value;
use tandem::client::{Client, block_on};
use tandem_disk::journal::Journal;
use tandem_local::{ADMIN, CLIENT, ClusterSpec, Load, Role, status};
use tandem_protocol::placement;
use tandem_protocol::records::MetaRecord;
use tandem_protocol::status::Status;
use tandem_protocol::types::{Epoch, ServerId};

use crate::cluster::harness::disk::Disk;
use crate::cluster::harness::network::isolated;
use crate::cluster::harness::{
    Finished, TestCluster, busiest, client, fetch_status, finish_without_failures, key_sets_of,
    pause, start_load, until_progress, wait,
};

/// Enough key sets that a failover needs more pages than the journal can reuse.
const KEY_SETS: u16 = 1024;

/// With so many key sets, a busy machine misses the default deadlines. Each false suspicion causes
/// a large transaction, whose pages the journal can reuse later.
const TIMING: [&str; 3] = ["lease = \"1s\"", "grace = \"1500ms\"", "suspect = \"2s\""];

/// The timeout of every wait: on a busy machine, transferring all key sets takes about 30 s.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Attempts to leave the journal without space. Most succeed.
const ATTEMPTS_MAX: usize = 10;

/// The metaserver's log messages when a commit starts and stops waiting for space.
const WAITS: &str = "is full: free some space; failovers and configuration changes are blocked";
const CONTINUES: &str = "can write its state again";

/// A durable cluster whose metaserver's state is on a small disk.
fn start() -> (TestCluster, Disk, Client) {
    crate::cluster::harness::network::run("ip", "link set lo up");
    let settings = TIMING.map(str::to_owned).to_vec();
    let plan = ClusterSpec { spawn: false, key_sets: KEY_SETS, settings, ..ClusterSpec::default() };
    let mut cluster = TestCluster::create(&plan);
    let disk = Disk::mount(&cluster.config().meta().state, "16m");
    cluster.start_all().expect("the binary starts");
    let client = client(&cluster);
    until_healthy(&client);
    (cluster, disk, client)
}

/// Compacts the journal of a metaserver that is not running.
fn compact(state: &Path) {
    let mut journal = redb::Database::open(state.join("meta.redb")).expect("no process has it");
    while journal.compact(redb::CompactionMode::Balanced).expect("there is still free space") {}
}

/// Turns the journal's unused pages into holes, so that its preallocated space is gone. A
/// copy-on-write file system may do the same.
fn dig_holes(state: &Path) {
    const PAGE: usize = 4096;
    let path = state.join("meta.redb");
    let file = File::options().write(true).open(&path).expect("the journal exists");
    let bytes = std::fs::read(&path).expect("it can be read");
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    for (page, content) in bytes.as_chunks::<PAGE>().0.iter().enumerate() {
        if content.iter().all(|&byte| byte == 0) {
            let offset = (page * PAGE) as u64;
            fallocate(&file, flags, offset, PAGE as u64).expect("tmpfs has holes");
        }
    }
}

/// Fills the disk completely.
fn fill(cluster: &TestCluster, disk: &mut Disk) {
    disk.take(100);
    let state = &cluster.config().meta().state;
    let probe = File::create(state.join("probe")).and_then(|it| it.write_all_at(&[1], 0));
    assert!(probe.is_err(), "the disk is not full");
}

fn run(cluster: &TestCluster, name: &str, arguments: &[&str]) -> Finished {
    cluster.run(name, &[&["--timeout", "1m"], arguments].concat())
}

fn shown(cluster: &TestCluster) -> Value {
    run(cluster, CLIENT, &["-o", "json", "status"]).assert_code(0).json()
}

/// A key whose key set has no replica on `server`.
fn healthy_key(status: &Status, server: ServerId) -> String {
    let count = u16::try_from(status.sets.len()).expect("few key sets");
    let healthy = |key: &String| {
        let set = usize::from(placement::key_set(key.as_bytes(), count).0);
        let configuration = status.sets[set].configuration.as_ref();
        configuration.is_some_and(|it| it.members().all(|member| member.server != server))
    };
    (0..).map(|it: u32| it.to_string()).find(healthy).expect("three servers, two replicas")
}

fn status_of(client: &Client) -> Status {
    wait::until("the status", TIMEOUT, || fetch_status(client))
}

fn until_healthy(client: &Client) -> Status {
    wait::until("all replicas of all key sets", TIMEOUT, || {
        let status = status_of(client);
        let lacking = status.sets.iter().filter(|it| !(it.open && it.redundant)).count();
        if status::is_healthy(&status) {
            Ok(status)
        } else {
            Err(format!("{lacking} key sets lack"))
        }
    })
}

/// Runs `work` while the metaserver is paused.
fn while_paused<T>(cluster: &TestCluster, work: impl FnOnce() -> T) -> T {
    let meta = cluster.process(Role::Meta).expect("the process runs");
    pause(meta, cluster.config().path());
    let result = work();
    meta.resume(cluster.config().path()).expect("it may continue");
    result
}

/// The epochs that the metaserver would find after a crash.
fn durable_epochs(cluster: &TestCluster) -> Vec<Epoch> {
    let copy = tempfile::tempdir().expect("a temporary directory");
    let journal = cluster.config().meta().state.join("meta.redb");
    while_paused(cluster, || std::fs::copy(journal, copy.path().join("meta.redb")))
        .expect("a copy");
    let (_, records) = Journal::open(copy.path()).expect("an intact journal");
    let epoch = |record: &MetaRecord| match record {
        MetaRecord::Set(row) => row.configuration.as_ref().map(|it| it.epoch),
        _ => None,
    };
    records.iter().filter_map(epoch).collect()
}

/// The cluster's reports while a recovery waited for space.
struct Reports {
    status: Status,
    durable_epochs: Vec<Epoch>,
    json: Value,
    table: Finished,
    fence: Finished,
}

/// Takes all space from the metaserver, kills `victim`, and uses a healthy key set. Returns none
/// if the journal found unused pages for the recovery, which depends on its earlier transactions.
fn kill_without_space(
    cluster: &mut TestCluster,
    disk: &mut Disk,
    client: &Client,
    victim: ServerId,
) -> Option<Reports> {
    let state = cluster.config().meta().state.clone();
    cluster.kill(Role::Meta).expect("a running metaserver");
    compact(&state);
    cluster.start_meta().expect("the binary starts");
    until_healthy(client);
    let log_start = cluster.log("meta").len();
    // A running metaserver would reserve the space again.
    while_paused(cluster, || {
        std::fs::remove_file(state.join("meta.reserve")).expect("space is reserved");
        dig_holes(&state);
        fill(cluster, disk);
    });
    cluster.kill(Role::Server(victim)).expect("a running server");
    let waits = |cluster: &TestCluster| {
        let log = cluster.log("meta").split_off(log_start);
        log.matches(WAITS).count() > log.matches(CONTINUES).count()
    };
    wait::until("a full journal, or the removal of the dead server", TIMEOUT, || {
        let is_decided = waits(cluster) || key_sets_of(&status_of(client), victim).is_empty();
        is_decided.then_some(()).ok_or_else(|| "the server still has replicas".to_owned())
    });
    let resumed = cluster.log("meta").matches(CONTINUES).count();
    if !waits(cluster) {
        return None;
    }
    let (session, key) = (client.session(), healthy_key(&status_of(client), victim));
    for number in 0..200 {
        block_on(session.put(key.clone(), number.to_string())).expect("writes continue");
        let read = block_on(session.get(key.clone())).expect("reads continue");
        assert!(read.item.is_some_and(|it| it.value == number.to_string()));
    }
    let reports = Reports {
        json: shown(cluster),
        table: run(cluster, CLIENT, &["status"]),
        fence: run(cluster, ADMIN, &["admin", "fence", "s1.1"]),
        status: status_of(client),
        durable_epochs: durable_epochs(cluster),
    };
    (cluster.log("meta").matches(CONTINUES).count() == resumed).then_some(reports)
}

#[test]
fn a_full_metaserver_disk_does_not_block_a_recovery() {
    isolated(|| {
        let (mut cluster, mut disk, client) = start();
        let victim = busiest(&until_healthy(&client));
        let load = start_load(&client, 4, 50);
        fill(&cluster, &mut disk);
        cluster.kill(Role::Server(victim)).expect("a running server");
        wait::until("the removal of the dead server", TIMEOUT, || {
            let left = key_sets_of(&fetch_status(&client)?, victim).len();
            if left == 0 { Ok(()) } else { Err(format!("{left} key sets name it")) }
        });
        cluster.start_server(victim).expect("the binary starts");
        until_healthy(&client);
        assert_eq!(shown(&cluster)["metaserver"]["space"]["level"], "hard");
        // A new process finds the reserved space, and the decisions that were made.
        cluster.kill(Role::Meta).expect("a running metaserver");
        cluster.start_meta().expect("the binary starts");
        until_healthy(&client);
        finish_without_failures(load, &client);
    });
}

#[test]
fn without_any_space_healthy_key_sets_serve_and_recoveries_wait() {
    isolated(|| {
        let (mut cluster, mut disk, client) = start();
        let victim = busiest(&until_healthy(&client));
        let mut load = Load::new();
        load.join(&client, "a", 4);
        let reports = (0..ATTEMPTS_MAX).find_map(|_| {
            until_progress(&load, 50);
            let reports = kill_without_space(&mut cluster, &mut disk, &client, victim);
            disk.give(u64::MAX);
            until_progress(&load, 50);
            cluster.start_server(victim).expect("the binary starts");
            until_healthy(&client);
            reports
        });
        let Reports { status, durable_epochs, json, table, fence } =
            reports.expect("the journal found space in every attempt");
        let state = cluster.config().meta().state.display().to_string();
        assert_eq!(json["metaserver"]["waits_for_room"], true, "{json}");
        assert_eq!(json["metaserver"]["directory"], state, "{json}");
        let table = table.stdout;
        assert!(
            table.contains("metaserver: disk is FULL") && table.contains("/state/meta"),
            "{table}"
        );
        fence.assert_code(5);
        let announced = status.sets.iter().filter_map(|it| Some(it.configuration.as_ref()?.epoch));
        assert!(announced.eq(durable_epochs), "a decision was announced that is not durable");
        assert_eq!(shown(&cluster)["metaserver"]["waits_for_room"], false);
        assert!(cluster.log("meta").contains(CONTINUES));
        load.finish(&client).expect("no guarantee is violated");
    });
}
