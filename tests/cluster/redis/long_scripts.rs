//! Scripts that run for long, or list keys (rules 58 and 62).
//!
//! Goal: such a script delays no other client, can be killed, and commits under any contention.
//! Method: real processes. The contention comes from a second sidecar.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use redis_protocol::resp2::types::OwnedFrame::{self, Array, Integer, Null};
use tandem_local::{ADMIN, CLIENT};

use super::{
    Redis, Sidecar, assert_error, ok, start_connected, start_sidecar, start_with_spec, text, texts,
};
use crate::cluster::harness::{StopOnDrop, one_server};

const OPTIONS: &[&str] =
    &["--timeout", "60s", "--resp-script-time", "1h", "--resp-threads", "1", "--resp-flush"];

const ENDLESS: &str = "redis.call('set', KEYS[1], 'lost') while true do end";

#[test]
fn an_endless_script_delays_nobody_and_can_be_killed() {
    let (_cluster, sidecar) = start_sidecar(1, OPTIONS);
    let (mut busy, mut other) = (sidecar.connect(), sidecar.connect());
    busy.send(&["EVAL", ENDLESS, "1", "key"]);
    for count in 1..=20 {
        assert_eq!(other.ask(&["EVAL", "return redis.call('incr', 'n')", "0"]), Integer(count));
    }
    other.until_ok("SCRIPT KILL");
    assert_error(&busy.receive(), "ERR Script killed by user");
    assert_error(&other.ask(&["SCRIPT", "KILL"]), "NOTBUSY");

    // It fails a whole MULTI, but not the scripts that only share its commit.
    assert_eq!(busy.pipeline(&["MULTI", "SET key queued"]).len(), 2);
    busy.ask(&["EVAL", ENDLESS, "1", "key"]);
    busy.send(&["EXEC"]);
    other.until_ok("SCRIPT KILL");
    assert_error(&busy.receive(), "ERR Script killed by user");
    assert_eq!(busy.ask(&["GET", "key"]), Null);
    let increment = ["EVAL", "return redis.call('incr', KEYS[1])", "1", "key"];
    for command in [&increment, &["EVAL", ENDLESS, "1", "key"], &increment] {
        busy.send(command);
    }
    other.until_ok("SCRIPT KILL");
    assert_eq!(busy.receive(), Integer(1));
    assert_error(&busy.receive(), "ERR Script killed by user");
    assert_eq!(busy.receive(), Integer(2));
}

#[test]
fn a_listing_includes_the_writes_of_its_transaction() {
    let (_cluster, sidecar) = start_sidecar(3, OPTIONS);
    for database in ["1", "0"] {
        let mut redis = sidecar.connect();
        assert_eq!(redis.ask(&["SELECT", database]), ok());
        assert_eq!(redis.ask(&["MSET", "a1", "", "a2", "", "a3", "", "b", ""]), ok());
        let script = "redis.call('del', 'a1') redis.call('set', 'a2', 1) \
                      redis.call('rpush', 'a4', 1) \
                      local cursor, scanned = '0', {} repeat \
                        local page = redis.call('scan', cursor, 'match', 'a*', 'count', 1) \
                        cursor = page[1] \
                        for _, key in ipairs(page[2]) do table.insert(scanned, key) end \
                      until cursor == '0' table.sort(scanned) \
                      return {redis.call('keys', 'a*'), scanned, redis.call('dbsize'), \
                              redis.call('info', 'server'):match('redis_mode:(%a+)')}";
        let listed = texts(&["a2", "a3", "a4"]);
        assert_eq!(
            redis.ask(&["EVAL", script, "0"]),
            Array(vec![listed.clone(), listed, Integer(4), text("standalone")])
        );
        let replies = redis.pipeline(&[
            "MULTI",
            "FLUSHDB",
            "SET c 1",
            "KEYS *",
            "RANDOMKEY",
            "DBSIZE",
            "EXEC",
        ]);
        assert_eq!(replies[6], Array(vec![ok(), ok(), texts(&["c"]), text("c"), Integer(1)]));
        assert_eq!(redis.ask(&["KEYS", "*"]), texts(&["c"]));
    }
}

/// Runs `test` while the clients of another sidecar repeat `commands`.
fn under_contention(commands: &[&[&str]], test: impl FnOnce(&mut Redis)) {
    let (cluster, sidecar) = start_sidecar(4, OPTIONS);
    let rival = Sidecar::start_named(&cluster, "rival", OPTIONS);
    let is_over = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        for command in commands {
            let mut redis = rival.connect();
            redis.ask(command);
            scope.spawn(move || {
                while !is_over.load(Relaxed) {
                    let reply = redis.ask(command);
                    assert!(!matches!(reply, OwnedFrame::Error(_)), "{command:?}: {reply:?}");
                }
            });
        }
        let _stop = StopOnDrop(is_over);
        test(&mut sidecar.connect());
    });
}

#[test]
fn a_slow_script_commits_although_its_keys_keep_changing() {
    let rivals: [&[&str]; 4] = [
        &["INCR", "a"],
        &["MSET", "b", "1", "c", "1", "d", "1"],
        &["EVAL", "return redis.call('incr', 'a') + redis.call('incr', 'e')", "0"],
        &["RPUSH", "list", "element"],
    ];
    under_contention(&rivals, |redis| {
        // It outlasts the timeout of a reservation, and only reads the contended keys.
        let slow = "local before = redis.call('mget', 'a', 'b', 'c', 'd', 'e') \
                    local length = #redis.call('lrange', 'list', 0, -1) \
                    local started = os.clock() while os.clock() - started < 1.2 do end \
                    return redis.call('incr', KEYS[1])";
        assert_eq!(redis.ask(&["EVAL", slow, "1", "own"]), Integer(1));
        // Without a write, an absent key in another key set is validated in two phases.
        let reading = "redis.call('mget', 'a', 'b', 'x', 'y', 'z') \
                       local started = os.clock() while os.clock() - started < 0.1 do end";
        assert_eq!(redis.ask(&["EVAL", reading, "0"]), Null);
        for count in 2..30 {
            let quick = "redis.call('mget', 'a', 'b', 'e') return redis.call('incr', KEYS[1])";
            assert_eq!(redis.ask(&["EVAL", quick, "1", "own"]), Integer(count));
        }
    });
}

#[test]
fn a_script_commits_although_its_keys_keep_expiring() {
    let (_cluster, _sidecar, mut redis) = start_connected(2, OPTIONS);
    // One key expires every 50 ms, for longer than the test may run.
    let fill = "for i = 1, 4000 do redis.call('set', 'entry' .. i, 1, 'px', 50 * i) end";
    assert_eq!(redis.ask(&["EVAL", fill, "0"]), Null);
    let invalidate = "local keys = redis.call('keys', 'entry*') \
                      local deleted = redis.call('del', unpack(keys)) \
                      local started = os.clock() \
                      while os.clock() - started < 0.2 do end return deleted";
    let deleted = redis.ask(&["EVAL", invalidate, "0"]);
    assert!(matches!(deleted, Integer(1..)), "{deleted:?}");
    assert_eq!(redis.ask(&["KEYS", "*"]), Array(Vec::new()));
}

#[test]
fn undeclared_keys_are_read_as_they_are() {
    let (_cluster, _sidecar, mut redis) = start_connected(2, OPTIONS);
    let mut run = |script: &str| redis.ask(&["EVAL", script, "0"]);
    assert_eq!(run("for i = 1, 300 do redis.call('set', 'k' .. i, 'k' .. i + 1) end"), Null);
    // Each key names the next, so every guess is wrong.
    let chain =
        "local key, n = 'k1', 0 while key do key, n = redis.call('get', key), n + 1 end return n";
    assert_eq!(run(chain), Integer(301));
    // A wrong guess leads to an error, to an endless loop, to endless guesses, or to a write.
    for wrong in [
        "error('no')",
        "while true do end",
        "for i = 1, 1e9 do redis.call('get', 'x' .. i) end",
        "redis.call('set', 'x', 1)",
    ] {
        let script = format!(
            "if not redis.call('get', 'k1') then {wrong} end return redis.call('exists', 'x')"
        );
        assert_eq!(run(&script), Integer(0), "{wrong}");
    }
}

#[test]
fn discarded_deletes_report_only_the_keys_that_existed() {
    let (_cluster, sidecar) = super::start_sidecar(4, &["--timeout", "60s"]);
    let (mut redis, mut watcher) = (sidecar.connect(), sidecar.connect());
    watcher.ask(&["SUBSCRIBE", "__keyevent@0__:del"]);
    // With an argument, the script uses two keys again that it has deleted without reading them.
    let script = "for index = 1, 300 do redis.call('del', 'k' .. index) end
        return ARGV[1] and {redis.call('incr', 'k200'), redis.call('incr', 'k201')}";
    for arguments in [&[][..], &["again"]] {
        redis.pipeline(&["SET k200 7", "DEL k201"]);
        let reply = redis.ask(&[&["EVAL", script, "0"], arguments].concat());
        assert_eq!(reply == Array(vec![Integer(1), Integer(1)]), !arguments.is_empty());
        let Array(message) = watcher.receive() else { panic!("a message is an array") };
        assert_eq!(message[2], super::text("k200"));
        assert_eq!(redis.ask(&["DBSIZE"]), Integer(2 * arguments.len() as i64));
    }
}

#[test]
fn the_many_pops_of_a_script_leave_the_other_elements() {
    let (_cluster, sidecar) = super::start_sidecar(1, &["--timeout", "60s"]);
    let (mut redis, mut watcher) = (sidecar.connect(), sidecar.connect());
    // Without declared keys, it runs in the sidecar.
    let script = "for index = 1, 3000 do redis.call('rpush', 'list', index) end
        for index = 1, 1000 do assert(redis.call('lpop', 'list') == tostring(index)) end
        redis.call('rpush', 'list', 'last')
        for index = 1, 1000 do redis.call('rpop', 'list') end
        for index = 1, 998 do redis.call('lpop', 'list') end";
    redis.ask(&["EVAL", script, "0"]);
    watcher.ask(&["SUBSCRIBE", "__keyspace@0__:list"]);
    let popped = redis.ask(&["EVAL", "return redis.call('rpop', 'list', 9)", "0"]);
    assert_eq!(popped, super::texts(&["2001", "2000", "1999"]));
    assert_eq!(watcher.receive(), super::texts(&["message", "__keyspace@0__:list", "rpop"]));
}

#[test]
fn a_script_may_expire_and_delete_more_than_it_could_read() {
    let (_cluster, _sidecar, mut redis) =
        start_connected(1, &["--timeout", "60s", "--resp-transaction-size", "40MiB"]);
    let value = "v".repeat(30_000);
    let fill = "for i = ARGV[1], ARGV[1] + 999 do redis.call('set', 'k' .. i, ARGV[2]) end";
    for first in ["1", "1001", "2001"] {
        assert_eq!(redis.ask(&["EVAL", fill, "0", first, &value]), Null);
    }
    let expire = "for i = 1, 3000 do redis.call('expire', 'k' .. i, 1000) end \
                  return {redis.call('strlen', 'k2998'), #redis.call('get', 'k2999'), \
                          redis.call('append', 'k2997', 'v')}";
    let lengths = [30_000, 30_000, 30_001].map(Integer);
    assert_eq!(redis.ask(&["EVAL", expire, "0"]), Array(lengths.into()));
    for key in ["k1", "k2997", "k2999", "k3000"] {
        assert!(matches!(redis.ask(&["TTL", key]), Integer(1..)), "{key}");
        assert_eq!(redis.ask(&["GETRANGE", key, "0", "29999"]), text(&value));
    }
    let delete = "local n = 0 for i = 1, 3000 do \
                  if i % 100 == 0 then n = n + #redis.call('get', 'k' .. i) end \
                  n = n + redis.call('del', 'k' .. i) end return n";
    assert_eq!(redis.ask(&["EVAL", delete, "0"]), Integer(30 * 30_000 + 3_000));
}

#[test]
fn a_script_may_draw_and_delete_every_key_and_change_types() {
    let (_cluster, _sidecar, mut redis) = start_connected(2, OPTIONS);
    let mut run = |script: &str| redis.ask(&["EVAL", script, "0"]);
    assert_eq!(run("for i = 1, 500 do redis.call('set', 'k' .. i, 1) end"), Null);
    let retype = "redis.call('del', 'k1') redis.call('rpush', 'k1', 1) \
                  return redis.call('scan', 0, 'count', 1000, 'type', 'list')[2]";
    assert_eq!(run(retype), texts(&["k1"]));
    let drain = "local n, key = 0, redis.call('randomkey') \
                 while key do n, key = n + redis.call('del', key), redis.call('randomkey') end \
                 return n";
    assert_eq!(run(drain), Integer(500));
}

#[test]
fn a_rename_does_not_hide_the_size_of_a_transaction() {
    let (_cluster, sidecar) =
        start_sidecar(1, &["--timeout", "60s", "--resp-transaction-size", "1MiB"]);
    let script = "for i = 1, 100 do redis.call('rpush', 'a', ARGV[1]) \
                  redis.call('rename', 'a', 'b') redis.call('del', 'b') end";
    let reply = sidecar.connect().ask(&["EVAL", script, "0", &"x".repeat(100_000)]);
    assert_error(&reply, "ERR the transaction was not applied: its reads or its writes exceed");
}

#[test]
fn a_client_that_may_only_read_does_not_starve() {
    let mut spec = one_server(4);
    spec.settings.push(format!("[access]\n{CLIENT} = {{ read = [\"\"] }}"));
    let (cluster, sidecar) = start_with_spec(&spec, OPTIONS);
    let mut rival = cluster.client(ADMIN);
    let rival = Sidecar::spawn(rival.args(OPTIONS), cluster.directory().join("rival.sock"));
    let (mut reader, mut writer) = (sidecar.connect(), rival.connect());
    let fill = "for i = 1, 2000 do redis.call('hset', 'hash', i, i) end";
    assert_eq!(writer.ask(&["EVAL", fill, "1", "hash"]), Null);
    // Each script outlasts the first check of its reads (rule 58).
    let compute = "local started = os.clock() while os.clock() - started < 0.3 do end";
    let cases: [(&str, &[&str]); 2] =
        [("", &["INCR", "a"]), ("redis.call('hget', 'hash', 1)", &["HINCRBY", "hash", "1", "1"])];
    for (read, write) in cases {
        let slow = format!("redis.call('mget', 'a', 'b', 'c', 'd', 'hash') {compute} {read}");
        std::thread::scope(|scope| {
            let reading = scope.spawn(|| reader.ask(&["EVAL_RO", &slow, "0"]));
            while !reading.is_finished() {
                assert!(matches!(writer.ask(write), Integer(_)));
            }
            assert_eq!(reading.join().expect("it does not panic"), Null, "{slow}");
        });
    }
}

#[test]
fn a_script_that_only_reads_commits_while_its_keys_expire() {
    let (_cluster, _sidecar, mut redis) = super::start_connected(4, &["--timeout", "30s"]);
    // The last keys outlive the test, so a wait for them would be a timeout.
    let sets =
        Vec::from_iter((1..=4_000).map(|key| format!("SET {key} 1 PX {}", key * key / 100 + 1)));
    redis.pipeline(&Vec::from_iter(sets.iter().map(String::as_str)));
    let count = "local count = 0 for key = 1, 4000 do \
                 count = count + redis.call('exists', key) end return count > 0";
    assert_eq!(redis.ask(&["EVAL", count, "0"]), redis.ask(&["EXISTS", "4000"]));
}
