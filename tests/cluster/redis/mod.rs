//! Redis clients, through the sidecar.
//!
//! Goal: a server failure is invisible to clients, transactions and scripts are atomic, and a
//! non-loopback listener requires a password.
//! Method: send commands as client libraries do, over a Unix socket in the cluster's directory.

mod blocking;
mod caching;
mod channels;
mod costs;
mod databases;
mod dumps;
mod eviction;
mod executors;
mod field_ttls;
mod functions;
mod groups;
mod import;
mod large;
mod leases;
mod limits;
mod long_scripts;
mod memory;
mod monitors;
mod namespaces;
mod outages;
mod paged_values;
mod pipelines;
mod procedures;
mod revocation;
mod round_trips;
mod scan;
mod scripts;
mod sidecars;
mod slowlog;
mod threads;
mod tools;
mod transactions;
mod users;
mod watches;

use redis_protocol::resp2::types::OwnedFrame;
use tandem_local::{CLIENT, ClusterSpec, Role};

use crate::cluster::harness::sidecar::{Redis, Sidecar, TIMEOUT, ok};
use crate::cluster::harness::{TestCluster, busiest, client, one_server, until_healthy, wait};
use crate::cluster::monitoring::start_monitored;

/// A healthy cluster, and a sidecar with `options`.
fn start_with_spec(spec: &ClusterSpec, options: &[&str]) -> (TestCluster, Sidecar) {
    let cluster = TestCluster::start_healthy(spec);
    let sidecar = Sidecar::start(&cluster, options);
    (cluster, sidecar)
}

/// A cluster with one server, and a sidecar with `options`.
fn start_sidecar(key_sets: u16, options: &[&str]) -> (TestCluster, Sidecar) {
    start_with_spec(&one_server(key_sets), options)
}

/// Like `start_sidecar`, and also returns a connection.
fn start_connected(key_sets: u16, options: &[&str]) -> (TestCluster, Sidecar, Redis) {
    let (cluster, sidecar) = start_sidecar(key_sets, options);
    let redis = sidecar.connect();
    (cluster, sidecar, redis)
}

/// Like `start_with_spec`, and also returns the metrics port of the first server.
fn start_with_metrics(spec: ClusterSpec, options: &[&str]) -> (TestCluster, Sidecar, u16) {
    let (cluster, _, port) = start_monitored(spec);
    let sidecar = Sidecar::start(&cluster, options);
    (cluster, sidecar, port + 1)
}

/// Repeats an inline command until it gets the reply `expected`.
fn until_reply(redis: &mut Redis, command: &str, expected: &OwnedFrame) {
    wait::until(command, TIMEOUT, || match redis.pipeline(&[command]).remove(0) {
        reply if reply == *expected => Ok(()),
        reply => Err(format!("{reply:?}")),
    });
}

/// Repeats a command until its error begins with `start`, and returns the error.
fn until_error(redis: &mut Redis, line: &str, start: &str) -> String {
    wait::until(start, TIMEOUT, || match redis.ask_line(line) {
        OwnedFrame::Error(message) if message.starts_with(start) => Ok(message),
        other => Err(format!("{other:?}")),
    })
}

/// Waits until `INFO clients` has this line.
fn until_clients_info(redis: &mut Redis, line: &str) {
    wait::until(line, TIMEOUT, || {
        let info = redis.ask_text(&["INFO", "clients"]);
        if info.contains(&format!("\n{line}\r")) { Ok(()) } else { Err(info) }
    });
}

fn client_id(redis: &mut Redis) -> i64 {
    let OwnedFrame::Integer(id) = redis.ask(&["CLIENT", "ID"]) else { panic!("no ID") };
    id
}

/// The reply to a change of the subscriptions.
fn confirmation(kind: &str, name: &str, count: i64) -> OwnedFrame {
    OwnedFrame::Array(vec![text(kind), text(name), OwnedFrame::Integer(count)])
}

#[track_caller]
fn assert_error(reply: &OwnedFrame, start: &str) {
    assert!(matches!(reply, OwnedFrame::Error(it) if it.starts_with(start)), "{reply:?}");
}

fn text(it: &str) -> OwnedFrame {
    OwnedFrame::BulkString(it.into())
}

fn texts(all: &[&str]) -> OwnedFrame {
    OwnedFrame::Array(all.iter().copied().map(text).collect())
}

#[test]
fn a_counter_survives_a_killed_server() {
    const CLIENTS: i64 = 8;
    const TIMES: i64 = 400;
    let mut cluster = TestCluster::start(&ClusterSpec::default());
    let victim = busiest(&until_healthy(&client(&cluster)));
    let sidecar = Sidecar::start(&cluster, &["--timeout", "30s"]);
    std::thread::scope(|scope| {
        for number in 0..CLIENTS {
            let mut redis = sidecar.connect();
            scope.spawn(move || {
                let own = format!("own-{number}");
                for count in 1..=TIMES {
                    // Pipeline both commands.
                    redis.send(&["INCR", &own]);
                    redis.send(&["INCR", "all"]);
                    assert_eq!(redis.receive(), OwnedFrame::Integer(count));
                    assert!(matches!(redis.receive(), OwnedFrame::Integer(_)));
                }
            });
        }
        cluster.kill(Role::Server(victim)).expect("a running server");
    });
    let all = sidecar.connect().ask(&["GET", "all"]);
    assert_eq!(all, text(&(CLIENTS * TIMES).to_string()));
}

#[test]
fn transactions_and_scripts_are_atomic() {
    let (_cluster, sidecar) =
        start_with_spec(&ClusterSpec::default(), &["--resp-script-time", "400ms"]);
    let (mut one, mut other) = (sidecar.connect(), sidecar.connect());
    assert_eq!(one.ask(&["MSET", "a", "1", "b", "2"]), ok());

    // Nothing is applied before EXEC, and then everything at once.
    assert_eq!(one.ask(&["MULTI"]), ok());
    one.ask(&["INCR", "a"]);
    one.ask(&["RENAME", "b", "c"]);
    assert_eq!(other.ask(&["MGET", "a", "b"]), OwnedFrame::Array(vec![text("1"), text("2")]));
    assert_eq!(one.ask(&["EXEC"]), OwnedFrame::Array(vec![OwnedFrame::Integer(2), ok()]));
    let all = OwnedFrame::Array(vec![text("2"), OwnedFrame::Null, text("2")]);
    assert_eq!(other.ask(&["MGET", "a", "b", "c"]), all);

    // A key that is created and deleted in one transaction does not exist afterwards.
    assert_eq!(one.ask(&["MULTI"]), ok());
    one.ask(&["SET", "new", "1"]);
    one.ask(&["DEL", "new"]);
    assert_eq!(one.ask(&["EXEC"]), OwnedFrame::Array(vec![ok(), OwnedFrame::Integer(1)]));
    assert_eq!(one.ask(&["GET", "new"]), OwnedFrame::Null);

    // Another client changes a watched key.
    assert_eq!(one.ask(&["WATCH", "a"]), ok());
    assert_eq!(other.ask(&["SET", "a", "7"]), ok());
    one.ask(&["MULTI"]);
    one.ask(&["SET", "a", "8"]);
    assert_eq!(one.ask(&["EXEC"]), OwnedFrame::Null);

    // The usual script for releasing a lock, and a script that fails halfway.
    let release = "if redis.call('get', KEYS[1]) == ARGV[1] then \
                   return redis.call('del', KEYS[1]) else return 0 end";
    assert_eq!(one.ask(&["SET", "lock", "me", "NX", "PX", "30000"]), ok());
    assert_eq!(other.ask(&["EVAL", release, "1", "lock", "you"]), OwnedFrame::Integer(0));
    assert_eq!(one.ask(&["EVAL", release, "1", "lock", "me"]), OwnedFrame::Integer(1));
    let fails = "redis.call('set', KEYS[1], 'half'); return redis.call('incr', KEYS[1])";
    assert!(matches!(one.ask(&["EVAL", fails, "1", "a"]), OwnedFrame::Error(_)));
    assert_eq!(one.ask(&["GET", "a"]), text("half"));
    let endless = one.ask(&["EVAL", "while true do end", "0"]);
    assert!(matches!(&endless, OwnedFrame::Error(it) if it.contains("too long")), "{endless:?}");
}

#[test]
fn the_command_line_has_transactions() {
    let plan = ClusterSpec { key_sets: 1, ..ClusterSpec::default() };
    let cluster = TestCluster::start_healthy(&plan);
    let ask = |steps: &[&str]| {
        let output = cluster.run(CLIENT, &[&["txn"], steps].concat());
        (output.code, output.stdout)
    };
    assert_eq!(ask(&["absent a", "put a 'b c'", "incr n"]), (Some(0), "1\ncommitted\n".to_owned()));
    let (code, message) = ask(&["incr n", "expect a other", "delete a"]);
    assert_eq!((code, message.contains("step 2")), (Some(1), true), "{message}");
    assert_eq!(ask(&["get a", "get n"]), (Some(0), "b c\n1\ncommitted\n".to_owned()));
}

#[test]
fn remote_clients_need_a_password() {
    let plan = ClusterSpec { key_sets: 1, ..ClusterSpec::default() };
    let cluster = TestCluster::start_healthy(&plan);
    let open = cluster.run(CLIENT, &["--resp", "0.0.0.0:0"]);
    assert!(!open.is_success() && open.stderr.contains("--resp-password-file"), "{open:?}");

    let file = cluster.directory().join("password");
    std::fs::write(&file, "secret\r\n").expect("the directory is writable");
    let file = file.display().to_string();
    let sidecar = Sidecar::start(&cluster, &["--resp-password-file", &file]);
    let mut redis = sidecar.connect();
    assert_error(&redis.ask(&["GET", "a"]), "NOAUTH");
    assert_error(&redis.ask(&["AUTH", "guess"]), "WRONGPASS");
    assert_eq!(redis.ask(&["AUTH", "default", "secret"]), ok());
    assert_eq!(redis.ask(&["SET", "a", "1"]), ok());
}

#[test]
fn a_subscriber_receives_every_change_across_a_failover() {
    let mut cluster = TestCluster::start(&ClusterSpec::default());
    let victim = busiest(&until_healthy(&client(&cluster)));
    let sidecar = Sidecar::start(&cluster, &["--timeout", "30s"]);
    let (mut writer, mut keys, mut deletes) =
        (sidecar.connect(), sidecar.connect(), sidecar.connect());
    let is_refused = |it: OwnedFrame, why| matches!(it, OwnedFrame::Error(it) if it.contains(why));
    let (pattern, channel) = ("__keyspace@0__:job-*-state", "__keyevent@0__:del");
    assert_eq!(keys.ask(&["PSUBSCRIBE", pattern]), confirmation("psubscribe", pattern, 1));
    assert_eq!(deletes.ask(&["SUBSCRIBE", channel]), confirmation("subscribe", channel, 1));
    for number in 0..100 {
        if number == 50 {
            cluster.kill(Role::Server(victim)).expect("a running server");
        }
        let key = format!("job-{number}-state");
        assert_eq!(writer.ask(&["SET", &format!("job-{number}-other"), "1"]), ok());
        assert_eq!(writer.ask(&["SET", &key, "1"]), ok());
        assert_eq!(writer.ask(&["DEL", &key]), OwnedFrame::Integer(1));
        for event in ["set", "del"] {
            let own = format!("__keyspace@0__:{key}");
            assert_eq!(keys.receive(), texts(&["pmessage", pattern, &own, event]));
        }
        assert_eq!(deletes.receive(), texts(&["message", channel, &key]));
    }
    assert_eq!(keys.ask(&["PING"]), texts(&["pong", ""]));
    assert!(is_refused(keys.ask(&["GET", "job-0-other"]), "allowed in this context"));
    assert_eq!(keys.ask(&["PUNSUBSCRIBE"]), confirmation("punsubscribe", pattern, 0));
    assert_eq!(keys.ask(&["GET", "job-0-other"]), text("1"));
}
