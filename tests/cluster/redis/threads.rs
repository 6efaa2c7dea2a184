//! Goal: to its clients, a sidecar with several threads is one Redis server.
//! Method: three consecutive connections, which the sidecar assigns to its three threads.

use std::collections::BTreeSet;
use std::io::{Read, Write};

use redis_protocol::resp2::types::OwnedFrame::{self, Array, BulkString, Integer};
use rustix::process::{Pid, Signal, kill_process};
use tandem_local::{Role, ports};

use super::scan::page;
use super::{Redis, Sidecar, TIMEOUT, assert_error, client_id, ok, start_sidecar, text, texts};
use crate::cluster::harness::metrics::metric;
use crate::cluster::harness::{client, small_cluster, until_healthy, wait};
use crate::cluster::monitoring::until_probe;

const OPTIONS: &[&str] = &["--resp-threads", "3", "--timeout", "30s"];

fn one_per_thread(sidecar: &Sidecar) -> [Redis; 3] {
    [(); 3].map(|()| sidecar.connect())
}

fn ask(redis: &mut Redis, command: &str) -> OwnedFrame {
    redis.pipeline(&[command]).remove(0)
}

fn ask_text(redis: &mut Redis, command: &str) -> String {
    redis.ask_text(&Vec::from_iter(command.split(' ')))
}

fn until_info(redis: &mut Redis, line: &str) {
    wait::until("a line of INFO", TIMEOUT, || {
        let info = ask_text(redis, "INFO");
        if info.contains(&format!("\n{line}\r")) { Ok(()) } else { Err(info) }
    });
}

#[test]
fn clients_statistics_and_settings_span_all_threads() {
    let cluster = small_cluster(1);
    let port = ports::consecutive(1).expect("a free port");
    let options = ["--resp-metrics", &port.to_string(), "--resp-slowlog", "off"];
    let sidecar = Sidecar::start(&cluster, &[OPTIONS, &options[..]].concat());
    let mut all = one_per_thread(&sidecar);
    let ids = all.each_mut().map(client_id);
    assert_eq!(BTreeSet::from(ids).len(), 3);
    until_info(&mut all[0], "connected_clients:3");
    for (number, redis) in all.iter_mut().enumerate() {
        assert_eq!(ask(redis, &format!("CLIENT SETNAME c{number}")), ok());
        assert_eq!(ask(redis, &format!("SET k{number} v")), ok());
        assert_eq!(ask(redis, "GET k0"), text("v"));
        assert_error(&ask(redis, "INCR k0"), "ERR");
    }
    let mut run_ids = BTreeSet::new();
    for redis in &mut all {
        let list = ask_text(redis, "CLIENT LIST");
        assert!((0..3).all(|it| list.contains(&format!(" name=c{it} "))), "{list}");
        until_info(redis, "db0:keys=3,expires=0,avg_ttl=0");
        let info = ask_text(redis, "INFO all");
        for line in ["keyspace_hits:3\r", "errorstat_ERR:count=3\r", "cmdstat_set:calls=3,"] {
            assert!(info.contains(line), "{line} in {info}");
        }
        run_ids.extend(info.lines().filter(|it| it.starts_with("run_id:")).map(str::to_owned));
    }
    assert_eq!(run_ids.len(), 1);
    until_probe(port, "/readyz", 200);
    for name in ["commands_total", "command_seconds_count"] {
        assert_eq!(metric(port, &format!("tandem_sidecar_{name}{{command=\"get\"}}")), Ok(3.0));
    }
    assert_eq!(metric(port, "tandem_sidecar_connections"), Ok(3.0));

    let [mut first, mut second, mut third] = all;
    assert_eq!(ask(&mut first, "CONFIG RESETSTAT"), ok());
    assert!(ask_text(&mut second, "INFO stats").contains("keyspace_hits:0\r"));
    assert_eq!(ask(&mut first, "CONFIG SET hz 7 slowlog-log-slower-than 0"), ok());
    assert_eq!(ask(&mut second, "CONFIG GET hz"), texts(&["hz", "7"]));
    assert_eq!(ask(&mut third, "SLOWLOG LEN"), Integer(2));

    assert_eq!(ask(&mut first, &format!("CLIENT KILL ID {}", ids[1])), Integer(1));
    assert!(!ask_text(&mut third, "CLIENT LIST").contains(" name=c1 "));
    assert_eq!(second.stream().read(&mut [0]).ok(), Some(0));
}

#[test]
fn the_connection_limit_applies_to_all_threads_together() {
    let (_cluster, sidecar) = start_sidecar(1, &[OPTIONS, &["--resp-clients", "2"][..]].concat());
    // The probe of `Sidecar::start` may still count.
    let _admitted = [(); 2].map(|()| {
        wait::until("a connection", TIMEOUT, || {
            let (mut redis, mut reply) = (sidecar.connect(), [0; 7]);
            redis.stream().write_all(b"PING\r\n").map_err(|error| error.to_string())?;
            redis.stream().read_exact(&mut reply).map_err(|error| error.to_string())?;
            if &reply == b"+PONG\r\n" { Ok(redis) } else { Err(format!("{reply:?}")) }
        })
    });
    for mut redis in one_per_thread(&sidecar) {
        assert_error(&redis.receive(), "ERR max number of clients reached");
    }
}

#[test]
fn scripts_and_cursors_work_on_every_thread() {
    let (_cluster, sidecar) = start_sidecar(1, OPTIONS);
    let mut all = one_per_thread(&sidecar);
    let source = "redis.call('incr', KEYS[1]) return tostring(math.random())";
    let BulkString(digest) = all[0].ask(&["SCRIPT", "LOAD", source]) else { panic!("no digest") };
    let call = format!("EVALSHA {} 1 n", String::from_utf8_lossy(&digest));

    // Scripts on one key share commits across threads, and each still runs once.
    let run = |redis: &mut Redis| Vec::from_iter((0..50).map(|_| ask_text(redis, &call)));
    let numbers: BTreeSet<String> = std::thread::scope(|scope| {
        let threads = all.each_mut().map(|redis| scope.spawn(|| run(redis)));
        threads.into_iter().flat_map(|it| it.join().expect("it gets its replies")).collect()
    });
    assert!(numbers.len() > 140, "threads repeat random numbers: {numbers:?}");
    assert_eq!(ask(&mut all[0], "GETDEL n"), text("150"));
    assert_eq!(ask(&mut all[1], "SCRIPT FLUSH"), ok());
    for redis in &mut all {
        assert_error(&ask(redis, &call), "NOSCRIPT");
        assert_error(&ask(redis, "SCRIPT KILL"), "NOTBUSY");
    }

    // A thread that did not know a cursor would return the first keys again.
    let pairs: String = (0..100).map(|it| format!(" k{it} 1")).collect();
    assert_eq!(ask(&mut all[0], &format!("MSET{pairs}")), ok());
    let (mut cursor, mut keys) = ("0".to_owned(), BTreeSet::new());
    for turn in 0.. {
        let mut found = BTreeSet::new();
        cursor = page(&mut all[turn % 3], &cursor, "COUNT 10", &mut found);
        assert!(found.is_disjoint(&keys), "page {turn} repeats keys");
        keys.extend(found);
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(keys.len(), 100);
}

#[test]
fn subscribers_of_all_threads_are_counted() {
    let (_cluster, sidecar) = start_sidecar(2, OPTIONS);
    let [mut publisher, mut second, mut third] = one_per_thread(&sidecar);
    ask(&mut second, "SUBSCRIBE news");
    ask(&mut third, "SUBSCRIBE news");
    assert_eq!(ask(&mut publisher, "PUBSUB CHANNELS"), texts(&["news"]));
    assert_eq!(ask(&mut publisher, "PUBSUB NUMSUB news"), Array(vec![text("news"), Integer(2)]));
    assert_eq!(ask(&mut publisher, "PUBLISH news hello"), Integer(2));
    for redis in [&mut second, &mut third] {
        assert_eq!(redis.receive(), texts(&["message", "news", "hello"]));
    }
    ask(&mut third, "UNSUBSCRIBE");
    assert_eq!(ask(&mut third, "PUBLISH news again"), Integer(1));
}

#[test]
fn blocked_clients_form_one_queue_until_the_sidecar_drains() {
    let (_cluster, mut sidecar) = start_sidecar(1, OPTIONS);
    let mut redis = sidecar.connect();
    let mut consumers = [(); 8].map(|()| sidecar.connect());
    let unblocked = client_id(&mut consumers[0]);
    for (number, consumer) in consumers.iter_mut().enumerate() {
        consumer.send(&["BLPOP", "jobs", "0"]);
        until_info(&mut redis, &format!("blocked_clients:{}", number + 1));
    }
    assert_eq!(ask(&mut redis, &format!("CLIENT UNBLOCK {unblocked} ERROR")), Integer(1));
    assert_error(&consumers[0].receive(), "UNBLOCKED");
    for (number, consumer) in consumers[1..5].iter_mut().enumerate() {
        assert_eq!(ask(&mut redis, &format!("RPUSH jobs {number}")), Integer(1));
        assert_eq!(consumer.receive(), texts(&["jobs", &number.to_string()]));
    }

    // Every thread still has a blocked client.
    kill_process(Pid::from_child(&sidecar.process), Signal::TERM).expect("the process runs");
    for consumer in &mut consumers {
        assert_eq!(consumer.stream().read(&mut [0]).ok(), Some(0));
    }
    assert!(sidecar.process.wait().expect("it is a child").success());
    assert!(!sidecar.socket.exists());
}

#[test]
fn the_failure_of_one_thread_stops_the_sidecar() {
    let (mut cluster, mut sidecar) = start_sidecar(1, OPTIONS);
    let mut redis = sidecar.connect();
    assert_eq!(ask(&mut redis, "SET key 1"), ok());

    cluster.kill_matching(|role| role != Role::Client).expect("the processes run");
    let config = cluster.config();
    let states = config.servers().iter().map(|it| &it.state).chain([&config.meta().state]);
    states.for_each(|state| std::fs::remove_dir_all(state).expect("it exists"));
    cluster.start_all().expect("the processes start");
    until_healthy(&client(&cluster));
    let status = wait::until("the exit of the sidecar", TIMEOUT, || {
        // The write fails once the sidecar has exited.
        let _ = redis.stream().write_all(b"GET key\r\n");
        sidecar.process.try_wait().expect("it is a child").ok_or_else(|| "it runs".to_owned())
    });
    assert_eq!(status.code(), Some(3));
    sidecar.until_logged("re-created");
}
