//! `DUMP`, `RESTORE`, `SYNC`, and exports for Redis.
//!
//! Goal: every type keeps its content, database and TTL on each way out of a cluster, and an
//! invalid payload changes nothing.
//! Method: copy keys of all types, and compare what Redis commands read from the copies.
//! `tools/interop redis-export` does the same with Redis and Valkey.

use std::fs::Permissions;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::process::Stdio;

use redis_protocol::resp2::types::OwnedFrame;
use rustix::process::{Pid, Signal, kill_process};
use tandem_local::{ADMIN, CLIENT};

use super::{assert_error, start_connected, start_sidecar, text};
use crate::cluster::harness::sidecar::{Redis, ok};
use crate::cluster::harness::{RECOVERY_TIMEOUT, wait};

const KEYS: [&str; 6] = ["string", "list", "hash", "set", "zset", "stream"];

fn fill(redis: &mut Redis) {
    let elements = Vec::from_iter((0..3_000).map(|number| format!("element-{number}"))).join(" ");
    let replies = redis.pipeline(&[
        "SET string value EX 5000",
        &format!("RPUSH list {elements}"),
        "EXPIRE list 5000",
        "HSET hash a 1 b 2",
        "SADD set a b",
        "ZADD zset 0.1 a -inf b",
        "XADD stream 1-1 a 1",
        "XADD stream 2-0 b 2 c 3",
        "XGROUP CREATE stream group 0",
        "XREADGROUP GROUP group consumer COUNT 1 STREAMS stream >",
    ]);
    assert!(!replies.iter().any(|reply| matches!(reply, OwnedFrame::Error(_))), "{replies:?}");
}

fn contents(redis: &mut Redis) -> Vec<OwnedFrame> {
    for key in KEYS {
        let OwnedFrame::Integer(ttl) = redis.ask(&["TTL", key]) else { panic!("no TTL") };
        let expected = if ["string", "list"].contains(&key) { 4_000..=5_000 } else { -1..=-1 };
        assert!(expected.contains(&ttl), "{key} has the TTL {ttl}");
    }
    redis.pipeline(&[
        "GET string",
        "LRANGE list 0 -1",
        "HGETALL hash",
        "SMEMBERS set",
        "ZRANGE zset 0 -1 WITHSCORES",
        "XRANGE stream - +",
        "XINFO GROUPS stream",
        "XPENDING stream group",
    ])
}

fn dump(redis: &mut Redis, key: &str) -> Vec<u8> {
    let OwnedFrame::BulkString(payload) = redis.ask(&["DUMP", key]) else { panic!("no payload") };
    payload
}

pub(super) fn restore(
    redis: &mut Redis,
    key: &str,
    ttl: &str,
    payload: &[u8],
    options: &[&str],
) -> OwnedFrame {
    let first = [&b"RESTORE"[..], key.as_bytes(), ttl.as_bytes(), payload];
    let args = first.into_iter().chain(options.iter().map(|option| option.as_bytes()));
    let mut request = format!("*{}\r\n", first.len() + options.len()).into_bytes();
    for arg in args {
        request.extend([format!("${}\r\n", arg.len()).as_bytes(), arg, b"\r\n"].concat());
    }
    redis.stream().write_all(&request).expect("the sidecar reads");
    redis.receive()
}

#[test]
fn every_type_is_restored_from_its_dump() {
    let (_cluster, sidecar) = start_sidecar(4, &[]);
    let (mut source, mut target) = (sidecar.connect(), sidecar.connect());
    fill(&mut source);
    assert_eq!(target.pipeline(&["SELECT 1", "SET list old"]), [ok(), ok()]);
    for key in KEYS {
        let ttl = if ["string", "list"].contains(&key) { "5000000" } else { "0" };
        assert_eq!(restore(&mut target, key, ttl, &dump(&mut source, key), &["REPLACE"]), ok());
    }
    assert_eq!(contents(&mut target), contents(&mut source));
    assert_eq!(source.ask(&["DUMP", "absent"]), OwnedFrame::Null);

    let payload = dump(&mut source, "set");
    for (ttl, payload, options, error) in [
        ("0", &payload[..], &[][..], "BUSYKEY"),
        ("0", &payload[1..], &["REPLACE"], "ERR DUMP payload"),
        ("-1", &payload, &["REPLACE"], "ERR Invalid TTL"),
        ("0", &payload, &["REPLACE", "FREQ", "1", "IDLETIME", "1"], "ERR syntax"),
    ] {
        assert_error(&restore(&mut target, "string", ttl, payload, options), error);
        assert_eq!(target.ask(&["GET", "string"]), text("value"));
    }
    assert_eq!(restore(&mut target, "string", "1", &payload, &["REPLACE", "ABSTTL"]), ok());
    assert_eq!(target.ask(&["EXISTS", "string"]), OwnedFrame::Integer(0));
}

#[test]
fn every_export_has_all_databases_and_types() {
    let (cluster, sidecar, mut redis) = start_connected(4, &["--resp-flush"]);
    let mut in_each_database = |action: fn(&mut Redis) -> Vec<OwnedFrame>| {
        ["3", "0"].map(|database| {
            assert_eq!(redis.ask(&["SELECT", database]), ok());
            action(&mut redis)
        })
    };
    let expected = in_each_database(|redis| {
        fill(redis);
        contents(redis)
    });

    let path = |name: &str| cluster.directory().join(name).display().to_string();
    cluster.run_ok(CLIENT, &["export", "--rdb", &path("cluster.rdb")]);
    cluster.run_ok(ADMIN, &["admin", "backup", &path("backup")]);
    cluster.run_ok(CLIENT, &["export", "--backup", &path("backup"), "--rdb", &path("backup.rdb")]);
    let (mut replica, mut received) = (sidecar.connect(), Vec::new());
    replica.send(&["SYNC"]);
    replica.stream().read_to_end(&mut received).expect("the sidecar closes the connection");
    let start = received.windows(2).position(|bytes| bytes == b"\r\n").expect("a length") + 2;
    let length = format!("${}", received.len() - start);
    assert_eq!(received[..start].trim_ascii(), length.as_bytes());
    std::fs::write(path("sync.rdb"), &received[start..]).expect("the directory is writable");

    for file in ["cluster.rdb", "backup.rdb", "sync.rdb"] {
        assert_eq!(sidecar.connect().ask(&["FLUSHALL"]), ok());
        cluster.run_ok(CLIENT, &["import", &path(file)]);
        assert!(in_each_database(contents) == expected, "{file}");
    }
}

#[test]
fn a_signal_ends_an_export_that_nobody_reads() {
    let (cluster, _sidecar, mut redis) = start_connected(1, &[]);
    // One key that is larger than a pipe's buffer.
    let value = String::from_iter((0..100_000).map(|number| number.to_string()));
    assert_eq!(redis.ask(&["SET", "key", &value]), ok());
    let temporary = cluster.directory().join("temporary");
    std::fs::create_dir(&temporary).expect("the directory is writable");
    let mut command = cluster.client(CLIENT);
    command.args(["export", "--rdb", "-"]).env("TMPDIR", &temporary).stdout(Stdio::piped());
    let mut export = command.spawn().expect("the binary runs");
    let mut output = export.stdout.take().expect("it is a pipe");
    output.read_exact(&mut [0; 1_000]).expect("the value has begun");
    kill_process(Pid::from_child(&export), Signal::TERM).expect("the export is running");
    let status = wait::until("the exit", RECOVERY_TIMEOUT, || {
        export.try_wait().expect("it is a child").ok_or_else(|| "it runs".to_owned())
    });
    assert_eq!(status.code(), Some(143));
    assert_eq!(temporary.read_dir().expect("it exists").count(), 0, "the snapshot is deleted");
}

#[test]
fn an_export_is_the_only_output_and_fails_without_a_reader() {
    let (cluster, _sidecar, mut redis) = start_connected(1, &[]);
    assert_eq!(redis.ask(&["SET", "key", "value"]), ok());
    let export = |path: &str, output: Stdio| {
        let mut command = cluster.client(CLIENT);
        command.args(["export", "--rdb", path]).stdout(output).output().expect("the binary runs")
    };
    let symlink = |target: &str, name: &str| {
        let path = cluster.directory().join(name);
        std::os::unix::fs::symlink(target, &path).expect("the directory is writable");
        path.display().to_string()
    };
    assert_eq!(export(&symlink("cycle", "cycle"), Stdio::null()).status.code(), Some(2));
    symlink("file", "inner");
    assert!(export(&symlink("inner", "link"), Stdio::null()).status.success());
    let file = cluster.directory().join("file");
    let expected = std::fs::read(&file).expect("the link's target has been created");
    let mode = || file.metadata().expect("it exists").mode() & 0o777;
    assert_eq!(mode(), 0o600);
    std::fs::set_permissions(&file, Permissions::from_mode(0o640)).expect("it is this user's");
    assert!(export(&symlink("file", "again"), Stdio::null()).status.success());
    assert_eq!(mode(), 0o640, "a replaced file keeps its permissions");
    for path in ["-", "/dev/stdout"] {
        assert_eq!(export(path, Stdio::piped()).stdout.len(), expected.len(), "{path}");
        // Unlike a closed pipe, this socket is broken even if another child has inherited it.
        let (socket, _peer) = UnixStream::pair().expect("a socket pair");
        socket.shutdown(Shutdown::Write).expect("it is connected");
        assert_eq!(export(path, OwnedFd::from(socket).into()).status.code(), Some(2), "{path}");
    }
}
