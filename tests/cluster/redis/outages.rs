//! Goal: during an outage, the clients of healthy key sets keep working (rules 44 and 58), commands
//! do not outlive their clients (rule 55), and a delivery is dated when it is made (rule 53).
//! Method: two servers without replicas. The one with the highest key set is paused.

use std::io::Read;
use std::net::Shutdown;

use redis_protocol::resp2::types::OwnedFrame::{Array, Integer};
use tandem_local::key_in;
use tandem_protocol::types::{KeySet, ServerId};

use super::blocking::until_blocked;
use super::*;
use crate::cluster::harness::pause;

const KEY_SETS: u16 = 8;
const STALLED: KeySet = KeySet(KEY_SETS - 1);

struct Outage {
    cluster: TestCluster,
    server: ServerId,
    healthy: Vec<KeySet>,
}

impl Outage {
    fn prepare() -> Outage {
        let (servers, replicas, key_sets) = (2, 1, KEY_SETS);
        let plan = ClusterSpec { servers, replicas, key_sets, spawn: false, ..Default::default() };
        let (cluster, client) = TestCluster::start_with_client(&plan);
        let view = tandem_client::block_on(client.view(TIMEOUT)).expect("a view");
        let primary = |set| view.configuration(set).expect("it is healthy").primary.server;
        let server = primary(STALLED);
        let healthy = (0..KEY_SETS).map(KeySet).filter(|&set| primary(set) != server).collect();
        Outage { cluster, server, healthy }
    }

    /// A sidecar that knows the format, and has a connection to each server.
    fn sidecar(&self, timeout: &str) -> Sidecar {
        let sidecar = Sidecar::start_named(&self.cluster, timeout, &["--timeout", timeout]);
        let pairs = (0..KEY_SETS).map(|set| format!(" {} 1", key_in(KeySet(set), KEY_SETS, "up")));
        sidecar.connect().until_ok(&format!("MSET{}", String::from_iter(pairs)));
        sidecar
    }

    fn healthy_key(&self, index: usize, name: &str) -> String {
        key_in(self.healthy[index], KEY_SETS, name)
    }

    fn start(&self) {
        let process = self.cluster.process(Role::Server(self.server)).expect("it runs");
        pause(process, self.cluster.config().path());
    }

    fn end(&self) {
        let process = self.cluster.process(Role::Server(self.server)).expect("it runs");
        process.resume(self.cluster.config().path()).expect("it may continue");
    }
}

fn stalled_key(name: &str) -> String {
    key_in(STALLED, KEY_SETS, name)
}

/// Ends the client's input, and waits until the sidecar closes the connection without a reply.
fn leave(mut redis: Redis) {
    redis.stream().shutdown(Shutdown::Write).expect("it is open");
    let mut reply = String::new();
    redis.stream().read_to_string(&mut reply).expect("the sidecar closes the connection");
    assert_eq!(reply, "");
}

#[test]
fn a_pipeline_that_uses_an_unavailable_key_set_leaves_no_locks() {
    let outage = Outage::prepare();
    let sidecar = outage.sidecar("2s");
    let keys = [outage.healthy_key(0, "a"), outage.healthy_key(1, "b"), stalled_key("c")];
    outage.start();
    let commands = keys.each_ref().map(|key| format!("INCR {key}"));
    let replies = sidecar.connect().pipeline(&commands.each_ref().map(String::as_str));
    assert_eq!(replies[..2], [Integer(1), Integer(1)]);
    assert_eq!(sidecar.connect().ask(&["GET", &keys[0]]), text("1"));
    outage.end();
}

#[test]
fn a_move_to_an_unavailable_key_set_does_not_hold_up_its_source() {
    let outage = Outage::prepare();
    // The sidecar's timeout exceeds that of the test's connections.
    let sidecar = outage.sidecar("1h");
    let (queue, own) = (outage.healthy_key(0, "queue"), outage.healthy_key(1, "own"));
    let [mut stuck, mut worker, mut producer] = [(); 3].map(|()| sidecar.connect());
    stuck.send(&["BLMOVE", &queue, &stalled_key("own"), "RIGHT", "LEFT", "0"]);
    until_blocked(&mut producer, 1);
    worker.send(&["BLMOVE", &queue, &own, "RIGHT", "LEFT", "0"]);
    until_blocked(&mut producer, 2);
    outage.start();
    assert_eq!(producer.ask(&["LPUSH", &queue, "first"]), Integer(1));
    assert_eq!(worker.receive(), text("first"));
    assert_eq!(producer.ask(&["LPUSH", &queue, "second"]), Integer(1));
    leave(stuck);
    outage.end();
    assert_eq!(producer.ask(&["LLEN", &stalled_key("own")]), Integer(0));
    assert_eq!(producer.ask(&["RPOP", &queue]), text("second"));
}

#[test]
fn scripts_do_not_depend_on_the_key_sets_of_other_connections() {
    const SCRIPT: &str = "redis.call('incr', ARGV[1]) return redis.call('incr', KEYS[1])";
    let outage = Outage::prepare();
    let sidecar = outage.sidecar("1h");
    let (shared, own) = (outage.healthy_key(0, "shared"), outage.healthy_key(0, "own"));
    let mut connections = [(); 12].map(|()| sidecar.connect());
    outage.start();
    // The key is not declared, so the sidecar cannot tell which scripts will stall.
    let second_keys = [own.clone(), own, stalled_key("own")];
    for (redis, key) in connections.iter_mut().zip(second_keys.iter().cycle()) {
        redis.send(&["EVAL", SCRIPT, "1", &shared, key]);
    }
    let (stuck, healthy): (Vec<_>, Vec<_>) =
        connections.iter_mut().enumerate().partition(|(index, _)| index % 3 == 2);
    let receive = |(_, redis): (_, &mut Redis)| assert!(matches!(redis.receive(), Integer(_)));
    healthy.into_iter().for_each(receive);
    outage.end();
    stuck.into_iter().for_each(receive);
    assert_eq!(connections[0].ask(&["GET", &shared]), text("12"));
}

#[test]
fn a_stream_read_ends_with_its_client_and_is_dated_at_its_delivery() {
    let outage = Outage::prepare();
    let (patient, hasty) = (outage.sidecar("1h"), outage.sidecar("2s"));
    let (stream, mut late) = (stalled_key("stream"), patient.connect());
    assert_eq!(late.ask(&["XGROUP", "CREATE", &stream, "group", "0", "MKSTREAM"]), ok());
    for id in ["1-0", "2-0"] {
        assert_eq!(late.ask(&["XADD", &stream, id, "job", "1"]), text(id));
    }
    let read = |consumer, options: &[&'static str]| {
        let start = ["XREADGROUP", "GROUP", "group", consumer, "COUNT", "1"];
        [&start[..], options, &["STREAMS", &stream, ">"]].concat()
    };
    outage.start();
    late.send(&read("late", &[]));
    let mut gone = patient.connect();
    gone.send(&read("gone", &["BLOCK", "0"]));
    leave(gone);
    assert_error(&hasty.connect().ask(&read("hasty", &["BLOCK", "100"])), "TRYAGAIN");
    let Array(time) = patient.connect().ask(&["TIME"]) else { panic!("TIME returns an array") };
    outage.end();
    assert!(matches!(late.receive(), Array(_)));

    let info =
        String::from_utf8(late.ask_raw(&["XINFO", "STREAM", &stream, "FULL"])).expect("text");
    assert!(!info.contains("gone") && !info.contains("hasty"), "{info}");
    // The first pending entry is listed as its ID, its consumer and its delivery time.
    let delivered_ms = info.split("late\r\n:").nth(1).and_then(|it| it.lines().next());
    let OwnedFrame::BulkString(seconds) = &time[0] else { panic!("{time:?}") };
    let number = |text: &str| text.parse::<u64>().expect("a number");
    let ended_ms = 1_000 * number(&String::from_utf8_lossy(seconds));
    assert!(number(delivered_ms.expect("an entry is pending")) >= ended_ms, "{info}");
}

/// The timeout of a plain write, which is sent last, proves that those of the removals have passed.
#[test]
fn a_removal_that_was_sent_returns_its_data_after_the_timeout() {
    let outage = Outage::prepare();
    let sidecar = outage.sidecar("2s");
    let [list, taken, replaced, counter] =
        ["list", "taken", "replaced", "counter"].map(stalled_key);
    let mut plain = sidecar.connect();
    plain.until_ok(&format!("MSET {taken} job {replaced} job"));
    assert_eq!(plain.ask(&["LPUSH", &list, "job", "job"]), Integer(2));
    outage.start();
    let commands: [&[&str]; 4] =
        [&["RPOP", &list], &["RPOP", &list], &["GETDEL", &taken], &["GETSET", &replaced, "x"]];
    let consumers = commands.map(|command| {
        let mut consumer = sidecar.connect();
        consumer.send(command);
        consumer
    });
    for _ in 0..2 {
        assert!(matches!(plain.ask(&["INCR", &counter]), OwnedFrame::Error(_)));
    }
    outage.end();
    for (mut consumer, command) in consumers.into_iter().zip(commands) {
        let mut reply = consumer.receive();
        // The server may refuse a command when it wakes up, which has no effect.
        while matches!(&reply, OwnedFrame::Error(error) if error.starts_with("TRYAGAIN")) {
            reply = consumer.ask(command);
        }
        assert_eq!(reply, text("job"), "{command:?}");
    }
}

/// The sidecar cannot tell a half-closed client from one that has left, and still replies to it.
#[test]
fn a_removal_is_not_retried_for_a_client_that_has_left() {
    let outage = Outage::prepare();
    let sidecar = outage.sidecar("2s");
    let (list, mut consumer) = (stalled_key("list"), sidecar.connect());
    assert_eq!(consumer.ask(&["LPUSH", &list, "job"]), Integer(1));
    outage.start();
    consumer.send(&["RPOP", &list]);
    consumer.stream().shutdown(Shutdown::Write).expect("it is open");
    assert_error(&consumer.receive(), "UNCERTAIN");
    outage.end();
}

#[test]
fn a_script_does_not_depend_on_a_key_that_only_the_cache_names() {
    let outage = Outage::prepare();
    let sidecar = outage.sidecar("10s");
    let (name, count) = (outage.healthy_key(0, "name"), outage.healthy_key(1, "count"));
    let script = "return redis.call('incr', redis.call('get', KEYS[1]))";
    let mut redis = sidecar.connect();
    assert_eq!(redis.ask(&["SET", &name, &stalled_key("count")]), ok());
    assert_eq!(redis.ask(&["EVAL", script, "2", &name, &count]), Integer(1));
    assert_eq!(redis.ask(&["MSET", &name, &count, &count, "7"]), ok());
    assert_eq!(redis.ask(&["EXISTS", &name, &count]), Integer(2));
    outage.start();
    assert_eq!(redis.ask(&["EVAL", script, "2", &name, &count]), Integer(8));
    outage.end();
}
