//! Goal: pipelined commands take effect once and in order, even after errors, and a pipeline of any
//! length either gets its replies or has its connection closed.
//! Method: pause or kill servers for longer than the sidecar's timeout.

use std::io::{Read, Write};

use redis_protocol::resp2::types::OwnedFrame::{Array, Integer, Null};
use redis_protocol::resp2::types::Resp2Frame;
use tandem_local::{ClusterSpec, Role, keys_led_by};
use tandem_protocol::types::ServerId;

use super::{Sidecar, assert_error, ok, start_connected, start_sidecar, text};
use crate::cluster::harness::{TestCluster, busiest, client, pause, small_cluster, until_healthy};

#[test]
fn an_increment_with_an_unknown_outcome_is_not_sent_again() {
    let (cluster, client) = TestCluster::start_with_client(&ClusterSpec {
        servers: 2,
        key_sets: 1,
        ..ClusterSpec::default()
    });
    let sidecar = Sidecar::start(&cluster, &["--timeout", "1s"]);
    let mut redis = sidecar.connect();
    redis.until_ok("SET counter 0");
    let secondary = ServerId(3 - busiest(&until_healthy(&client)).0);
    let config = cluster.config().path();
    let stalled = [Role::Meta, Role::Server(secondary)];
    let stalled = stalled.map(|role| cluster.process(role).expect("the process runs"));
    for process in stalled {
        pause(process, config);
    }
    // `CLIENT` ends the transaction of the commands before it.
    let replies = redis.pipeline(&["INCR counter", "INCR counter", "CLIENT ID", "SET later 1"]);
    stalled.iter().for_each(|it| it.resume(config).expect("it may continue"));
    assert_error(&replies[0], "UNCERTAIN");
    assert_error(&replies[1], "UNCERTAIN");
    assert_error(&replies[3], "TRYAGAIN not executed");
    redis.until_ok("SET barrier 1");
    let state = redis.pipeline(&["GET counter", "GET later"]);
    assert!(state == [text("2"), Null] || state == [text("0"), Null], "{state:?}");
}

#[test]
fn merged_increments_overflow_where_single_ones_do() {
    let (_cluster, _sidecar, mut redis) = start_connected(1, &["--resp-unordered"]);
    let almost = format!("SET n {}", i64::MAX - 1);
    for increments in [["INCR n", "INCR n", "DECR n"], ["INCR n", "INCRBY n 5", "INCRBY n -1"]] {
        let replies = redis.pipeline(&[&[almost.as_str()], &increments[..]].concat());
        assert_eq!((&replies[1], &replies[3]), (&Integer(i64::MAX), &Integer(i64::MAX - 1)));
        assert_error(&replies[2], "ERR increment or decrement would overflow");
    }
}

#[test]
fn a_pipelined_time_is_read_after_the_earlier_commands() {
    let (_cluster, sidecar) = start_sidecar(1, &[]);
    let script = r#"EVAL "return redis.call('TIME')" 0"#;
    let replies = sidecar.connect().pipeline(&["SET a 1", script, "TIME", "MULTI", "TIME"]);
    let [earlier, later] = [&replies[1], &replies[2]].map(|reply| {
        let Array(parts) = reply else { panic!("{reply:?}") };
        let numbers = parts.iter().map(|part| part.as_str()?.parse().ok());
        numbers.collect::<Option<Vec<u64>>>().expect("seconds and microseconds")
    });
    assert!(earlier <= later, "{replies:?}");
    assert_eq!(replies[4].as_str(), Some("QUEUED"));
}

#[test]
fn a_reader_sees_pipelined_writes_in_order() {
    const ROUNDS: i64 = 300;
    let cluster = TestCluster::start(&ClusterSpec::default());
    let status = until_healthy(&client(&cluster));
    let key = |server: usize| keys_led_by(&status.servers[server], &status, "k", 1).expect("keys");
    let (first, second) = (key(0).remove(0), key(1).remove(0));
    let sidecar = Sidecar::start(&cluster, &["--timeout", "30s"]);
    let (mut writer, mut reader) = (sidecar.connect(), sidecar.connect());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let round = [format!("INCR {first}"), format!("INCR {second}")];
            let commands = round.iter().map(String::as_str).cycle().take(2 * ROUNDS as usize);
            writer.pipeline(&commands.collect::<Vec<_>>());
        });
        let reads = [&second, &first, &second].map(|key| format!("INCRBY {key} 0"));
        loop {
            let replies = reader.pipeline(&reads.each_ref().map(String::as_str));
            let [Integer(before), Integer(first), Integer(after)] = replies[..] else {
                panic!("{replies:?}");
            };
            assert!(before <= first && first <= after + 1, "{replies:?}");
            if after == ROUNDS {
                break;
            }
        }
    });
}

#[test]
fn nothing_overtakes_a_failed_write() {
    let plan = ClusterSpec {
        servers: 2,
        replicas: 1,
        key_sets: 2,
        spawn: false,
        ..ClusterSpec::default()
    };
    let mut cluster = TestCluster::start(&plan);
    let status = until_healthy(&client(&cluster));
    let key = |server: usize| keys_led_by(&status.servers[server], &status, "k", 1).expect("keys");
    let (live, dead) = (key(0).remove(0), key(1).remove(0));
    cluster.kill(Role::Server(status.servers[1].id)).expect("the process runs");
    let (set_dead, get_dead) = (format!("SET {dead} 1"), format!("GET {dead}"));
    let (set_live, del_live) = (format!("SET {live} 1"), format!("DEL {live}"));

    let sidecar = Sidecar::start(&cluster, &["--timeout", "1s"]);
    let mut redis = sidecar.connect();
    redis.until_ok(&set_live);
    let replies = redis.pipeline(&[&set_dead, &del_live, "MULTI", &del_live, "EXEC", "PING"]);
    assert_error(&replies[1], "TRYAGAIN not executed");
    assert_error(&replies[4], "TRYAGAIN not executed");
    // A failed read cancels only the commands for its key set.
    let replies = redis.pipeline(&[&get_dead, &get_dead.replace("GET", "TTL"), &del_live]);
    assert_error(&replies[1], "TRYAGAIN not executed");
    assert_eq!(replies[2], Integer(1));
    // A cancelled write is a failed write too.
    assert_error(&redis.pipeline(&[&get_dead, &set_dead, &set_live])[2], "TRYAGAIN not executed");
    assert_error(&redis.ask(&["MSET", &dead, "2", &live, "2"]), "TRYAGAIN");
    assert_eq!(redis.ask(&["GET", &live]), Null);
    // A transaction does not run without the WATCH that failed.
    assert_error(&redis.ask(&["WATCH", &dead]), "TRYAGAIN");
    assert_eq!(redis.pipeline(&["MULTI", &set_live, "EXEC"])[2], Null);
    drop(sidecar);

    let unordered = Sidecar::start(&cluster, &["--timeout", "1s", "--resp-unordered"]);
    let mut redis = unordered.connect();
    redis.until_ok(&set_live);
    assert_eq!(redis.pipeline(&[&set_dead, &del_live])[1], Integer(1));
}

#[test]
fn a_pipeline_does_not_wait_for_each_key_set_of_a_dead_server() {
    let plan = ClusterSpec {
        servers: 2,
        replicas: 1,
        key_sets: 16,
        spawn: false,
        ..ClusterSpec::default()
    };
    let mut cluster = TestCluster::start(&plan);
    let status = until_healthy(&client(&cluster));
    let keys = |server: usize| keys_led_by(&status.servers[server], &status, "k", 8).expect("keys");
    cluster.kill(Role::Server(status.servers[1].id)).expect("the process runs");
    let sidecar = Sidecar::start(&cluster, &["--timeout", "1s"]);
    let mut redis = sidecar.connect();
    let set_live = format!("SET {} 1", keys(0)[0]);
    redis.until_ok(&set_live);

    let gets = Vec::from_iter(keys(1).iter().map(|key| format!("GET {key}")));
    let replies = redis.pipeline(&Vec::from_iter(gets.iter().map(String::as_str)));
    replies.iter().for_each(|reply| assert_error(reply, "TRYAGAIN"));
    let timed_out = replies.iter().filter_map(|reply| reply.as_str());
    assert_eq!(timed_out.filter(|error| !error.contains("not executed")).count(), 2, "{replies:?}");
    // `CLIENT` ends a batch, so the second `MGET` is in the backlog when the first fails.
    let mget = format!("MGET {0} {0}", keys(1)[0]);
    assert_error(&redis.pipeline(&[&mget, "CLIENT ID", &mget])[2], "TRYAGAIN not executed");
    redis.until_ok(&set_live);
}

/// Writes `count` commands that each have a reply of about a kilobyte, without reading.
fn write_long_pipeline(stream: &mut impl Write, count: usize) -> std::io::Result<()> {
    let command = format!("ECHO {}\r\n", "v".repeat(1_000));
    (0..count).try_for_each(|_| stream.write_all(command.as_bytes()))
}

#[test]
fn a_client_may_write_a_long_pipeline_before_it_reads() {
    const COUNT: usize = 10_000;
    let (_cluster, _sidecar, mut redis) = start_connected(1, &[]);
    write_long_pipeline(redis.stream(), COUNT).expect("the sidecar keeps reading");
    redis.stream().shutdown(std::net::Shutdown::Write).expect("the stream is open");
    let mut replies = Vec::new();
    redis.stream().read_to_end(&mut replies).expect("the sidecar answers");
    assert_eq!(replies.len(), COUNT * "$1000\r\n\r\n".len() + COUNT * 1_000);
}

#[test]
fn a_client_that_does_not_read_is_disconnected_at_the_limit() {
    let (_cluster, sidecar) =
        start_sidecar(1, &["--resp-reply-buffer", "64KiB", "--timeout", "1s"]);
    let error = write_long_pipeline(sidecar.connect().stream(), 1_000_000).expect_err("limit");
    assert_ne!(error.kind(), std::io::ErrorKind::WouldBlock, "the connection is closed");
    sidecar.until_logged("--resp-reply-buffer");
    // A client that reads may receive any amount.
    let mut redis = sidecar.connect();
    let value = "v".repeat(50_000);
    redis.until_ok(&format!("SET k {value}"));
    assert!(redis.pipeline(&["GET k"; 100]).iter().all(|it| *it == text(&value)));
}

#[test]
fn a_client_without_the_password_gets_no_large_buffer() {
    let cluster = small_cluster(1);
    let file = cluster.directory().join("password");
    std::fs::write(&file, "secret").expect("the directory is writable");
    let options = ["--resp-password-file", &file.display().to_string(), "--timeout", "1s"];
    let sidecar = Sidecar::start(&cluster, &options);
    let mut stream = sidecar.connect().stream().try_clone().expect("the stream is open");
    let error = stream.write_all(&b"GET a\r\n".repeat(1_000_000)).expect_err("the limit");
    assert_ne!(error.kind(), std::io::ErrorKind::WouldBlock, "the connection is closed");
}

#[test]
fn the_body_of_an_http_request_is_not_executed() {
    let (_cluster, sidecar) = start_sidecar(1, &[]);
    assert_eq!(sidecar.connect().ask(&["SET", "k", "before"]), ok());
    for head in ["POST / HTTP/1.0\r\n", "PUT / HTTP/1.1\r\nhost: localhost\r\n"] {
        let mut stream = sidecar.connect().stream().try_clone().expect("the stream is open");
        stream.write_all(format!("{head}\r\nSET k after\r\n").as_bytes()).expect("it reads");
        let mut replies = String::new();
        stream.read_to_string(&mut replies).expect("the sidecar closes the connection");
        assert!(!replies.contains("OK"), "{replies}");
    }
    assert_eq!(sidecar.connect().ask(&["GET", "k"]), text("before"));
    sidecar.until_logged("HTTP request");
}
