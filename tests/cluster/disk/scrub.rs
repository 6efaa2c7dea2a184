//! Scrubs, and what operators and clients see of damaged keys.
//!
//! Goal: a scrub repairs damage on one replica. Keys that are damaged on all replicas fail loudly,
//! everything else keeps working, and an administrator can discard them.
//! Method: two servers with one key set. A bit is flipped in the table blocks with chosen values.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::FileExt as _;
use std::process::{Command, Output};

use serde_json::Value;
use tandem::client::{ErrorKind, Operation, Session, block_on};
use tandem_local::{ADMIN, CLIENT, ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::background::Background;
use crate::cluster::harness::metrics::{self, metric};
use crate::cluster::harness::sidecar::Sidecar;
use crate::cluster::harness::{
    BINARY, RECOVERY_TIMEOUT, TestCluster, client, path_text, run_batch, unspawned, until_healthy,
    wait,
};

const KEYS: usize = 200;
const VICTIM: &str = "key-100";

/// Only the value of `VICTIM`, and one element of the list, contain these.
const IN_VICTIM: &str = "QWERTYUIOP";
const IN_LIST: &str = "ASDFGHJKLZ";

fn plan(setting: &str) -> ClusterSpec {
    unspawned(2, 1, &["checkpoint_log = \"1MiB\"", setting])
}

/// About 400 bytes that do not compress.
fn noise(seed: usize) -> String {
    let mix = |it: usize| ((seed * 25 + it + 1) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (0..25).map(|it| format!("{:x}", mix(it))).collect::<Vec<_>>().concat()
}

/// Stores the keys and a list of many pages, and waits until only the tables have them.
fn fill(cluster: &TestCluster, session: &Session) {
    put_keys(session);
    let elements = (0..400).map(|it| noise(it) + if it == 200 { IN_LIST } else { "" });
    block_on(session.list("list").push_back(elements.collect::<Vec<_>>())).expect("it is stored");
    until_in_tables(cluster, session);
}

fn put_keys(session: &Session) {
    let put = |number| {
        let key = format!("key-{number:03}");
        let value = noise(number) + if key == VICTIM { IN_VICTIM } else { "" };
        Operation::Put { key: key.into(), value: value.into() }
    };
    run_batch(session, (0..KEYS).map(put).collect());
}

fn until_in_tables(cluster: &TestCluster, session: &Session) {
    // A checkpoint starts only when the previous one is durable.
    for marker in ["MNBVCX", "POLKIJ"] {
        wait::until("a checkpoint", RECOVERY_TIMEOUT, || {
            block_on(session.put("zz", marker.repeat(40_000))).expect("it is stored");
            let is_stored =
                [1, 2].iter().all(|server| !cluster.tables_with(*server, marker).is_empty());
            is_stored.then_some(()).ok_or_else(|| format!("{marker} is in no table"))
        });
    }
}

fn flip_bit(cluster: &TestCluster, server: u16, marker: &str) {
    for (path, at) in cluster.tables_with(server, marker) {
        // A compaction may have removed the table.
        if let Ok(file) = File::options().write(true).open(path) {
            file.write_all_at(&[marker.as_bytes()[0] ^ 1], at as u64).expect("it is writable");
        }
    }
}

fn run(cluster: &TestCluster, name: &str, line: &str, code: i32) -> String {
    run_as(cluster, cluster.client(name), line, code)
}

/// Runs a command, checks its exit code, and returns its output and its errors.
fn run_as(cluster: &TestCluster, mut command: Command, line: &str, code: i32) -> String {
    command.current_dir(cluster.directory()).args(line.split(' '));
    let Output { status, stdout, stderr } = command.output().expect("the binary runs");
    let text = String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned();
    assert_eq!(status.code(), Some(code), "{line}: {text}");
    text
}

fn until_status(cluster: &TestCluster, what: &str, is_met: impl Fn(&Value) -> bool) -> Value {
    wait::until(what, RECOVERY_TIMEOUT, || {
        let text = run(cluster, ADMIN, "status -o json", 0);
        serde_json::from_str(&text).ok().filter(&is_met).ok_or(text)
    })
}

#[test]
fn a_scrub_repairs_one_replica_and_is_remembered() {
    let (mut cluster, port) = metrics::start(plan(""));
    let client = client(&cluster);
    until_healthy(&client);
    fill(&cluster, &client.session());
    assert!(run(&cluster, ADMIN, "status", 0).contains("last scrub: none; repaired: nothing"));
    // Each server in turn, so that a primary and a secondary are repaired.
    for server in [1, 2] {
        wait::until("a repair", RECOVERY_TIMEOUT, || {
            flip_bit(&cluster, server, IN_VICTIM);
            let text = run(&cluster, ADMIN, "admin scrub", 0);
            assert!(text.ends_with("no damage remains\n"), "{text}");
            let series = format!("tandem_repairs_total{{server=\"{server}\",of=\"range\"}}");
            (metric(port, &series)? > 0.0).then_some(()).ok_or(text)
        });
    }
    assert!(run(&cluster, CLIENT, &format!("get {VICTIM}"), 0).contains(IN_VICTIM));
    let scrubbed: Value = serde_json::from_str(&run(&cluster, ADMIN, "admin scrub -o json", 0))
        .expect("the output is JSON");
    let compared = |server: usize| scrubbed["servers"][server]["compared_bytes"].as_u64();
    assert!(compared(0).max(compared(1)) > Some(400 * KEYS as u64), "{scrubbed}");

    let before = until_status(&cluster, "a scrub", |status| status["last_scrub"].is_string());
    cluster.kill_all().expect("all are killed");
    cluster.start_all().expect("all start");
    until_healthy(&client);
    until_status(&cluster, "the stored scrubs", |status| {
        ["last_scrub", "repairs"].iter().all(|field| status[field] == before[field])
    });
}

#[test]
fn an_offline_export_prefers_the_intact_one_of_two_equal_replicas() {
    let (mut cluster, client) = TestCluster::start_with_client(&plan(""));
    fill(&cluster, &client.session());
    cluster.kill_all().expect("all are killed");
    flip_bit(&cluster, 2, IN_VICTIM);
    let export = |servers: &[u16], code| {
        let states = servers.iter().map(|id| format!(" --state state/server-{id}"));
        let line = format!("--role server export -o json{}", String::from_iter(states));
        run_as(&cluster, Command::new(BINARY), &line, code).contains(IN_VICTIM)
    };
    assert!(!export(&[2], 5));
    assert!(export(&[1, 2], 0) && export(&[2, 1], 0));
}

#[test]
fn the_in_memory_engine_is_scrubbed_periodically() {
    let plan =
        ClusterSpec { durable: false, workers: 2, key_sets: 4, ..plan("scrub_interval = \"1s\"") };
    let cluster = TestCluster::start_healthy(&plan);
    let first = until_status(&cluster, "a scrub", |status| status["last_scrub"].is_string());
    until_status(&cluster, "another scrub", |it| it["last_scrub"] != first["last_scrub"]);
}

#[test]
fn the_status_does_not_wait_for_a_running_server_that_has_lost_writes() {
    let mut cluster = TestCluster::start_healthy(&plan(""));
    run(&cluster, CLIENT, "put key value", 0);
    cluster.kill_all().expect("all are killed");
    std::fs::remove_dir_all(cluster.directory().join("state/server-1/worker-0"))
        .expect("it exists");
    cluster.start_meta().expect("it starts");
    cluster.start_server(ServerId(1)).expect("it starts");
    let line = "server 1: 1 key set unavailable until another replica returns";
    wait::until_contains(line, || cluster.run(ADMIN, &["status"]).stdout);
}

#[test]
fn damage_that_a_start_finds_in_the_log_counts_as_a_repair() {
    let mut cluster = TestCluster::start_healthy(&plan(""));
    run(&cluster, CLIENT, "put key value", 0);
    cluster.kill_all().expect("all are killed");
    let logs = std::fs::read_dir(cluster.directory().join("state/server-1/worker-0/log"));
    for path in logs.expect("it exists").flatten().map(|entry| entry.path()) {
        let mut bytes = std::fs::read(&path).expect("a file");
        let last = bytes.iter().rposition(|&it| it != 0);
        if let Some(last) = last.filter(|_| path.extension().is_some_and(|it| it == "log")) {
            bytes[last / 2] ^= 1;
            std::fs::write(&path, bytes).expect("it is writable");
        }
    }
    cluster.start_all().expect("all start");
    until_status(&cluster, "the count", |it| it["repairs"]["files"].as_u64() >= Some(1));
}

#[test]
fn a_scrub_without_a_server_is_incomplete() {
    let mut cluster = TestCluster::start_healthy(&plan(""));
    cluster.kill(Role::Server(ServerId(2))).expect("it is killed");
    until_status(&cluster, "the removal of the server", |status| {
        ["primary_of", "secondary_of"].iter().all(|field| status["servers"][1][field] == 0)
    });
    assert!(run(&cluster, ADMIN, "admin scrub", 3).contains("server 2: NOT SCRUBBED"));
}

/// Damages `VICTIM` and the list on both servers, and lets a scrub find that.
fn damage_every_replica(cluster: &mut TestCluster) {
    cluster.kill_all().expect("all are killed");
    for server in [1, 2] {
        flip_bit(cluster, server, IN_VICTIM);
        flip_bit(cluster, server, IN_LIST);
    }
    cluster.start_until_healthy();
    assert!(run(cluster, ADMIN, "admin scrub", 7).contains("DAMAGED on every replica"));
}

#[test]
fn the_recovery_steps_restore_only_the_damaged_keys() {
    let (mut cluster, client) = TestCluster::start_with_client(&plan(""));
    fill(&cluster, &client.session());
    run(&cluster, ADMIN, "admin backup earlier", 0);
    run(&cluster, CLIENT, "put key-000 newer", 0);
    run(&cluster, CLIENT, "delete key-199", 0);
    damage_every_replica(&mut cluster);

    let restore = "admin restore earlier --omitted-by damaged";
    run(&cluster, ADMIN, "admin backup damaged", 5);
    run(&cluster, ADMIN, "admin scrub --discard-damaged --accept-loss", 0);
    run(&cluster, ADMIN, "admin restore earlier --omitted-by earlier", 2);
    assert!(run(&cluster, ADMIN, restore, 0).contains("skipped list: it exists"));
    assert!(run(&cluster, CLIENT, &format!("get {VICTIM}"), 0).contains(IN_VICTIM));
    run(&cluster, CLIENT, "delete list", 0);
    run(&cluster, CLIENT, &format!("put {VICTIM} rewritten"), 0);
    assert!(run(&cluster, ADMIN, restore, 0).starts_with("1 key restored"));

    assert!(run(&cluster, CLIENT, "lists get list", 0).contains(IN_LIST));
    assert_eq!(run(&cluster, CLIENT, &format!("get {VICTIM}"), 0), "rewritten");
    assert_eq!(run(&cluster, CLIENT, "get key-000", 0), "newer");
    assert_eq!(run(&cluster, CLIENT, "count key-", 0), format!("{}\n", KEYS - 1));
}

#[test]
fn keys_that_are_damaged_on_every_replica_fail_until_they_are_discarded() {
    let (mut cluster, port) = metrics::start(plan(""));
    let client = client(&cluster);
    until_healthy(&client);
    let session = client.session();
    fill(&cluster, &session);
    damage_every_replica(&mut cluster);

    assert!(run(&cluster, CLIENT, "wait --ready", 0).contains("DAMAGED"));
    run(&cluster, CLIENT, "wait --ready --exit-code", 7);
    wait::until("a damaged key set in the console", RECOVERY_TIMEOUT, || {
        let (_, console) = metrics::http(port, "GET", "/console.json")?;
        console.contains("\"sets\":[[\"damaged\",").then_some(()).ok_or(console)
    });
    let status = run(&cluster, ADMIN, "status --exit-code", 7);
    assert!(status.contains("the keys after \"key-0") && !status.contains("revive"), "{status}");
    let status = run(&cluster, CLIENT, "status --exit-code", 7);
    assert!(status.contains("DAMAGED") && !status.contains("key-"), "{status}");
    let error = block_on(session.get(VICTIM)).expect_err("the key is damaged");
    assert!(error.kind() == ErrorKind::DataLost && error.had_no_effect(), "{error}");
    assert!(run(&cluster, CLIENT, &format!("get {VICTIM}"), 5).contains("damaged"));
    check_sidecar(&cluster);

    let exported = run(&cluster, CLIENT, "export -o json", 5);
    check_omissions(&exported, "export");
    assert!(exported.contains("\"key-000\"") && exported.contains("\"key-199\""));
    check_omissions(&run(&cluster, ADMIN, "admin backup saved", 5), "backup");
    check_omissions(&run(&cluster, ADMIN, "admin verify-backup saved", 5), "backup");
    check_omissions(&run(&cluster, ADMIN, "export --rdb dump.rdb --backup saved", 5), "export");
    check_last_copies(&cluster);
    check_archiver(&cluster);

    run(&cluster, ADMIN, "admin scrub --discard-damaged --accept-loss", 0);
    run(&cluster, ADMIN, "status --exit-code", 0);
    run(&cluster, CLIENT, &format!("get {VICTIM}"), 1);
    assert!(block_on(session.list("list").range(0, -1)).is_err(), "the list lacks a page");
    assert!(run(&cluster, CLIENT, "export -o json", 5).contains("omits the key list"));
    assert!(run(&cluster, ADMIN, "admin backup second", 5).contains("omits the key list"));
    run(&cluster, CLIENT, "delete list", 0);
    run(&cluster, ADMIN, "admin backup third", 0);
    run(&cluster, CLIENT, "delete key-199", 0);
    check_omissions(&run(&cluster, ADMIN, "admin restore --over saved", 5), "backup");
    run(&cluster, CLIENT, "get key-199", 0);
    run(&cluster, ADMIN, "admin scrub", 0);

    cluster.kill_all().expect("all are killed");
    flip_bit(&cluster, 1, &noise(20)[..24]);
    let offline =
        run_as(&cluster, Command::new(BINARY), "--role server export --state state/server-1", 5);
    assert!(offline.contains("omits the damaged keys") && offline.contains("key-199\t"));
}

/// A damaged key fails only its own command, with an error that nobody retries.
fn check_sidecar(cluster: &TestCluster) {
    let sidecar = Sidecar::start(cluster, &[]);
    let mut redis = sidecar.connect();
    let (get, append, pop) =
        (format!("GET {VICTIM}"), format!("APPEND {VICTIM} a"), format!("BLPOP {VICTIM} 0"));
    let commands = ["SET za 1", &get, "INCR za", &append, &pop, "LRANGE list 0 -1", "INCR za"];
    let replies = redis.pipeline(&commands).into_iter().map(|reply| format!("{reply:?}"));
    let replies = Vec::from_iter(replies);
    for failed in [1, 3, 4, 5].map(|index| &replies[index]) {
        assert!(failed.starts_with("Error(\"ERR ") && failed.contains("damaged"), "{failed}");
    }
    assert_eq!(replies[6], "Integer(3)");
    wait::until_contains("db0:keys=", || redis.ask_text(&["INFO", "keyspace"]));
    redis.send(&["SYNC"]);
    let mut lines = BufReader::new(redis.stream()).lines().map_while(Result::ok);
    let reply = lines.find(|line| !line.is_empty()).expect("the sidecar replies");
    assert!(reply.starts_with("-ERR") && reply.contains("export --rdb"), "{reply}");
}

/// An incomplete export replaces neither a file nor the keys of a server, and no cutover stops one.
fn check_last_copies(cluster: &TestCluster) {
    let path = cluster.directory().join("earlier.rdb");
    std::fs::write(&path, "earlier").expect("it is writable");
    assert!(run(cluster, ADMIN, "export --rdb earlier.rdb", 5).contains("nothing was exported"));
    assert_eq!(std::fs::read(&path).expect("it exists"), b"earlier");

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port is free");
    let address = listener.local_addr().expect("it is bound");
    // A Redis with a key, which disconnects at `FLUSHALL`.
    std::thread::spawn(move || {
        const INFO: &str = "role:master\r\n# Keyspace\r\ndb0:keys=1\r\n";
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                for line in lines.take_while(|line| line != "FLUSHALL") {
                    let _ = match line.as_str() {
                        "PING" => write!(&stream, "+PONG\r\n"),
                        "INFO" => write!(&stream, "${}\r\n{INFO}\r\n", INFO.len()),
                        _ => Ok(()),
                    };
                }
            });
        }
    });
    let failure = run(cluster, ADMIN, &format!("export --to redis://{address} --replace"), 5);
    assert!(failure.contains("--replace could delete their last copy"), "{failure}");
    let cutover = cluster.run(ADMIN, &["cutover", &format!("redis://{address}")]);
    assert!(!cutover.is_success() && cutover.stderr.contains("keys are damaged"), "{cutover:?}");
}

fn check_archiver(cluster: &TestCluster) {
    let archive = cluster.directory().join("archive");
    let mut archiver =
        Background::start(cluster.client(ADMIN).args(["admin", "archive"]).arg(&archive));
    archiver.stderr.until("the base backup is incomplete");
    let verify = ["admin", "verify-backup", path_text(&archive)];
    wait::until_contains("omits the key list", || {
        cluster.run(ADMIN, &verify).assert_code(5).stderr
    });
}

fn check_omissions(text: &str, what: &str) {
    let messages = Vec::from_iter(text.lines().filter(|line| line.starts_with("tandem:")));
    for phrase in
        ["omits the damaged keys of key set 0 after key-0", "omits the key list", "is incomplete"]
    {
        let phrase = format!("the {what} {phrase}");
        assert!(messages.iter().any(|line| line.contains(&phrase)), "{phrase}: {messages:#?}");
    }
}
