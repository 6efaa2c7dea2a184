//! Goal: the TTLs of hash fields work on every route, and survive a failover and a copy (rule 86).
//! Method: TTLs of a millisecond and of an hour, so that no reply depends on timing.

use std::fs;
use std::net::TcpStream;

use redis_protocol::resp2::types::OwnedFrame::{self, Array, BulkString, Integer};
use tandem::client::block_on;
use tandem_local::{ADMIN, ClusterSpec, Role, ports};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest, SettingsRequest};

use super::namespaces::{assert_closed, create, log_in};
use super::{start_connected, start_with_spec, text, texts, until_reply};
use crate::cluster::harness::sidecar::{Redis, TIMEOUT, ok};
use crate::cluster::harness::{
    busiest, client, one_server, path_text, preload, until_healthy, wait,
};

fn integers(numbers: &[i64]) -> OwnedFrame {
    Array(numbers.iter().copied().map(Integer).collect())
}

/// Whether each of the fields `a` and `b` has a TTL of about an hour.
fn lasts_an_hour(redis: &mut Redis, key: &str) -> Vec<bool> {
    let reply = redis.ask(&["HTTL", key, "FIELDS", "2", "a", "b"]);
    let Array(ttls) = reply else { panic!("{reply:?}") };
    ttls.iter().map(|ttl| matches!(ttl, Integer(3_000..=3_600))).collect()
}

#[test]
fn fields_expire_with_events_on_every_route() {
    let (_cluster, sidecar, mut redis) = start_connected(8, &[]);
    let (mut events, channel) = (sidecar.connect(), "__keyspace@0__:user");
    events.ask(&["SUBSCRIBE", channel]);
    let replies = redis.pipeline(&["HSET user a 1 b 2", "HPEXPIRE user 1 FIELDS 2 a absent"]);
    assert_eq!(replies, [Integer(2), integers(&[1, -2])]);
    for event in ["hset", "hexpire", "hexpired"] {
        assert_eq!(events.receive(), texts(&["message", channel, event]));
    }
    assert_eq!(redis.ask(&["HGETALL", "user"]), texts(&["b", "2"]));

    // At a primary, and in the sidecar.
    let script = "for _, key in ipairs(KEYS) do \
                  redis.call('hsetex', key, 'px', 1, 'fields', 1, 'a', 1) \
                  redis.call('hsetex', key, 'ex', 3600, 'fields', 1, 'b', 1) \
                  end return redis.call('hget', KEYS[1], 'a')";
    for keys in [&["1", "one"][..], &["4", "two", "three", "four", "five"]] {
        assert_eq!(redis.ask(&[&["EVAL", script], keys].concat()), text("1"));
        until_reply(&mut redis, &format!("HLEN {}", keys[1]), &Integer(1));
        assert_eq!(lasts_an_hour(&mut redis, keys[1]), [false, true]);
    }
    assert_eq!(redis.ask_line("HGETEX user PX 1 FIELDS 1 b"), texts(&["2"]));
    until_reply(&mut redis, "EXISTS user", &Integer(0));
}

#[test]
fn ttls_of_fields_survive_copies_and_a_failover() {
    let (mut cluster, sidecar) = start_with_spec(&ClusterSpec::default(), &["--timeout", "60s"]);
    let mut redis = sidecar.connect();
    redis.pipeline(&["HSET user a 1 b 2", "HEXPIRE user 3600 FIELDS 1 a", "COPY user copied"]);
    assert_eq!(redis.pipeline(&["COPY user old", "RENAME old renamed"])[1], ok());
    assert!(matches!(redis.ask(&["DUMP", "user"]), BulkString(_)));
    let restore = "return redis.call('restore', KEYS[2], 0, redis.call('dump', KEYS[1]))";
    assert_eq!(redis.ask(&["EVAL", restore, "2", "user", "restored"]), ok());
    let brief = Vec::from_iter((0..20).map(|key| format!("HSETEX {key} PX 500 FIELDS 1 a 1")));
    redis.pipeline(&Vec::from_iter(brief.iter().map(String::as_str)));

    cluster
        .kill(Role::Server(busiest(&until_healthy(&client(&cluster)))))
        .expect("a running server");
    until_healthy(&client(&cluster));
    until_reply(&mut redis, "DBSIZE", &Integer(4));
    for key in ["user", "copied", "renamed", "restored"] {
        assert_eq!(lasts_an_hour(&mut redis, key), [true, false], "{key}");
    }
}

/// Gives a hash too many fields for one read, and lets one expire in each millisecond of a minute.
fn start_continuous_expiry(redis: &mut Redis) {
    let script = "for field = ARGV[2], 60000, 20 do \
                  redis.call('hsetex', KEYS[1], 'px', field, 'fields', 1, field, ARGV[1]) end";
    for first in 1..=20 {
        let (value, first) = ("x".repeat(64), first.to_string());
        assert_eq!(redis.ask(&["EVAL", script, "1", "user", &value, &first]), OwnedFrame::Null);
    }
    redis.pipeline(&["HSET user a 1 b 2", "HEXPIRE user 3600 FIELDS 1 a"]);
}

#[test]
fn a_hash_is_exported_restored_and_resharded_while_its_fields_expire() {
    let (cluster, sidecar) = start_with_spec(&one_server(2), &["--timeout", "60s"]);
    let password = create(&cluster, "shop");
    let mut redis = log_in(&sidecar, &password);
    start_continuous_expiry(&mut redis);
    let run = |line: &str| cluster.run_ok(ADMIN, &Vec::from_iter(line.split(' ')));
    let exported = run("--namespace shop --timeout 30s -o json export");
    assert!(exported.contains(r#"["b","2"]"#) && exported.contains(r#"["a","1",3"#));
    let backup = cluster.directory().join("backup");
    run(&format!("--timeout 30s admin backup {}", path_text(&backup)));
    for mode in ["--over", "--replace"] {
        redis.ask_line("HSET user b changed");
        run(&format!("--timeout 30s --namespace shop admin restore {} {mode}", path_text(&backup)));
        assert_eq!(redis.ask_line("HGET user b"), text("2"), "{mode}");
    }
    run("--timeout 30s namespace reshard shop --sharded on --disconnect");
    assert_closed(&mut redis);
    assert_eq!(lasts_an_hour(&mut log_in(&sidecar, &password), "user"), [true, false]);
}

#[test]
fn a_restore_gives_fields_their_remaining_ttls() {
    let (cluster, _sidecar, mut redis) = start_connected(1, &[]);
    let deadline = |redis: &mut Redis| match redis.ask_line("HPEXPIRETIME user FIELDS 1 a") {
        Array(times) if let [Integer(time)] = times[..] => time,
        other => panic!("{other:?}"),
    };
    redis.pipeline(&["HSET user a 1 b 2", "HEXPIRE user 3600 FIELDS 1 a"]);
    let (saved, backup) = (deadline(&mut redis), cluster.directory().join("backup"));
    cluster.run_ok(ADMIN, &["admin", "backup", path_text(&backup)]);
    redis.ask_line("HSETEX user PX 500 FIELDS 2 a 1 b 2");
    until_reply(&mut redis, "EXISTS user", &Integer(0));
    cluster.run_ok(ADMIN, &["admin", "restore", path_text(&backup)]);
    assert!(deadline(&mut redis) >= saved + 400);
    assert_eq!(lasts_an_hour(&mut redis, "user"), [true, false]);
    assert_eq!(redis.pipeline(&["SET string 1", "TOUCH user string absent"])[1], Integer(2));
}

#[test]
fn a_wrong_clock_of_the_command_line_changes_no_ttl_of_a_field() {
    let (cluster, sidecar, mut redis) = start_connected(1, &[]);
    let [shift, lines, backup] =
        ["shift", "lines", "backup"].map(|it| cluster.directory().join(it));
    let library = preload::library(cluster.directory(), "clock");
    fs::write(&shift, "7200 7200").expect("it is writable");
    let run = |arguments: &[&str]| {
        let mut command = cluster.client(ADMIN);
        let output = command.env("LD_PRELOAD", &library).env("CLOCK_FILE", &shift).args(arguments);
        let output = output.output().expect("it starts");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    redis.pipeline(&["HSET user a 1 b 2", "HEXPIRE user 3600 FIELDS 1 a"]);
    run(&["admin", "backup", path_text(&backup)]);
    let exported = run(&["export", "-o", "json"]);
    assert!(exported.contains(r#"["a","1",3"#), "{exported}");
    fs::write(&lines, exported).expect("it is writable");
    for load in [&["import", path_text(&lines)][..], &["admin", "restore", path_text(&backup)]] {
        redis.ask_line("DEL user");
        run(load);
        assert_eq!(lasts_an_hour(&mut redis, "user"), [true, false], "{load:?}");
    }

    // This sidecar is a Redis server whose clock is right.
    let address = format!("127.0.0.1:{}", ports::consecutive(1).expect("a free port"));
    let process = cluster.client("app").args(["--resp", &address]).spawn().expect("it starts");
    let _server = tandem_local::Sidecar { process, socket: Default::default() };
    wait::until("the sidecar", TIMEOUT, || {
        TcpStream::connect(&address).map_err(|error| error.to_string())
    });
    let (url, password) = (format!("redis://{address}"), create(&cluster, "shop"));
    let mut copy = log_in(&sidecar, &password);
    let target = format!("redis://:{password}@{address}");
    run(&["export", "--backup", path_text(&backup), "--to", &target]);
    assert_eq!(lasts_an_hour(&mut copy, "user"), [true, false]);
    for method in [&[][..], &["--scan"]] {
        copy.ask_line("DEL user");
        run(&[&["--namespace", "shop", "import", &url], method].concat());
        assert_eq!(lasts_an_hour(&mut copy, "user"), [true, false], "{method:?}");
    }

    // An RDB file has the times of the machine that writes it.
    run(&["export", "--rdb", path_text(&lines), "--rdb-version", "12"]);
    redis.ask_line("DEL user");
    run(&["import", path_text(&lines)]);
    assert_eq!(lasts_an_hour(&mut redis, "user"), [true, false]);
}

#[test]
fn replace_deletes_hashes_whose_last_expiring_fields_expire_meanwhile() {
    let (cluster, sidecar) = start_with_spec(&one_server(2), &["--timeout", "60s"]);
    let mut redis = log_in(&sidecar, &create(&cluster, "shop"));
    redis.ask_line("SET saved 1");
    let backup = cluster.directory().join("backup");
    cluster.run_ok(ADMIN, &["admin", "backup", path_text(&backup)]);
    // One field expires in each millisecond of three seconds.
    for command in ["HSET KEY a 1 b 2", "HPEXPIRE KEY KEY FIELDS 1 a"] {
        let lines = Vec::from_iter((1..=3_000).map(|key| command.replace("KEY", &key.to_string())));
        for lines in lines.chunks(500) {
            redis.pipeline(&Vec::from_iter(lines.iter().map(String::as_str)));
        }
    }
    let restore = ["--namespace", "shop", "admin", "restore", path_text(&backup), "--replace"];
    let output = cluster.run_ok(ADMIN, &restore);
    assert!(output.contains("deleted first: 3001 keys"), "{output}");
    assert_eq!(redis.ask_line("DBSIZE"), Integer(1));
}

#[test]
fn a_rate_limit_shortens_no_ttl_of_a_field() {
    let (cluster, _sidecar, mut redis) = start_connected(1, &[]);
    // The hash needs four writes, and the last one waits six seconds for the others' bytes.
    let value = "x".repeat(100_000);
    for field in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        redis.ask(&["HSET", "user", field, &value]);
    }
    redis.ask_line("HEXPIRE user 3600 FIELDS 1 a");
    let backup = cluster.directory().join("backup");
    cluster.run_ok(ADMIN, &["admin", "backup", path_text(&backup)]);
    let number = |redis: &mut Redis, line: &str| match redis.ask_line(line) {
        Array(numbers) if let [Integer(number)] = numbers[..] => number,
        other => panic!("{other:?}"),
    };
    let saved = number(&mut redis, "HPEXPIRETIME user FIELDS 1 a");
    cluster.run_ok(ADMIN, &["admin", "restore", path_text(&backup), "--over", "--rate", "100000"]);
    assert!(number(&mut redis, "HPEXPIRETIME user FIELDS 1 a") >= saved + 5_000);
}

#[test]
fn the_first_ttl_of_a_field_is_recorded_for_older_versions() {
    let (cluster, _sidecar, mut redis) = start_connected(1, &[]);
    let is_recorded = || {
        let request = ClusterRequest::Settings(SettingsRequest::Show);
        match block_on(cluster.connect_as_admin().request(request, TIMEOUT)) {
            Ok(ClusterAnswer::Settings(report)) => report.current.namespaces.exclude_0_2_0(),
            other => panic!("{other:?}"),
        }
    };
    redis.ask_line("HSET user a 1");
    assert!(!is_recorded());
    redis.ask_line("HEXPIRE user 3600 FIELDS 1 a");
    wait::until("the record", TIMEOUT, || is_recorded().then_some(()).ok_or("none".into()));
}
