//! Programs that speak Redis's protocol, through the side-car.
//!
//! Goal: a client sees no failure of a server, transactions and scripts happen as a whole, and the
//! port is open to others only with a password.
//! Method: real processes; the clients of the test write commands as libraries do, on a socket in
//! the cluster's folder.

mod pipelines;
mod revocation;
mod scan;
mod scripts;
mod transactions;

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use redis_protocol::resp2::{decode::decode, types::OwnedFrame};
use tandem_local::{Plan, Role};

use crate::cluster::harness::{TestCluster, busiest, client, until_whole, wait};

const PATIENCE: Duration = Duration::from_secs(30);

/// A side-car, which ends with the test.
struct SideCar {
    process: Child,
    socket: PathBuf,
}

impl Drop for SideCar {
    fn drop(&mut self) {
        // It may have ended by itself, and the test has failed then.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl SideCar {
    fn start(made: &TestCluster, options: &[&str]) -> SideCar {
        let socket = made.folder.join("redis.sock");
        let mut command: Command = made.cluster.client("app");
        command.arg("--resp").arg(format!("unix:{}", socket.display())).args(options);
        let log = File::create(socket.with_extension("log")).expect("the folder is ours");
        let process = command.stderr(log).spawn().expect("the binary starts");
        let side_car = SideCar { process, socket };
        wait::until("the side-car", PATIENCE, || {
            UnixStream::connect(&side_car.socket).map(drop).map_err(|error| error.to_string())
        });
        side_car
    }

    fn until_logged(&self, text: &str) {
        wait::until("a line in the sidecar's log", PATIENCE, || {
            let log = std::fs::read_to_string(self.socket.with_extension("log")).expect("the log");
            if log.contains(text) { Ok(()) } else { Err(log) }
        });
    }

    fn connect(&self) -> Redis {
        let stream = UnixStream::connect(&self.socket).expect("it listens");
        stream.set_read_timeout(Some(PATIENCE)).expect("the stream is open");
        stream.set_write_timeout(Some(PATIENCE)).expect("the stream is open");
        Redis { stream, received: Vec::new() }
    }
}

/// A client's connection.
struct Redis {
    stream: UnixStream,
    received: Vec<u8>,
}

impl Redis {
    fn send(&mut self, words: &[&str]) {
        let word = |it: &&str| format!("${}\r\n{it}\r\n", it.len());
        let words: String = words.iter().map(word).collect::<Vec<_>>().concat();
        let count = words.matches("\r\n").count() / 2;
        write!(self.stream, "*{count}\r\n{words}").expect("the side-car reads");
    }

    fn receive(&mut self) -> OwnedFrame {
        loop {
            if let Some((frame, length)) = decode(&self.received).expect("it is well formed") {
                self.received.drain(..length);
                return frame;
            }
            let mut more = [0; 4_096];
            let count = self.stream.read(&mut more).expect("the side-car answers");
            assert!(count > 0, "the side-car has closed the connection");
            self.received.extend_from_slice(&more[..count]);
        }
    }

    fn ask(&mut self, words: &[&str]) -> OwnedFrame {
        self.send(words);
        self.receive()
    }

    /// Sends inline commands in one write, and returns their replies.
    fn pipeline(&mut self, commands: &[&str]) -> Vec<OwnedFrame> {
        let lines = commands.join("\r\n") + "\r\n";
        self.stream.write_all(lines.as_bytes()).expect("the sidecar reads");
        commands.iter().map(|_| self.receive()).collect()
    }

    /// Repeats an idempotent command until it succeeds.
    fn until_ok(&mut self, command: &str) {
        wait::until("a successful command", PATIENCE, || match self.pipeline(&[command]) {
            replies if replies == [ok()] => Ok(()),
            replies => Err(format!("{replies:?}")),
        });
    }
}

fn small_cluster(key_sets: u16) -> TestCluster {
    let made = TestCluster::start(&Plan { servers: 1, replicas: 1, key_sets, ..Plan::default() });
    until_whole(&client(&made));
    made
}

#[track_caller]
fn assert_error(reply: &OwnedFrame, start: &str) {
    assert!(matches!(reply, OwnedFrame::Error(it) if it.starts_with(start)), "{reply:?}");
}

fn text(it: &str) -> OwnedFrame {
    OwnedFrame::BulkString(it.into())
}

fn ok() -> OwnedFrame {
    OwnedFrame::SimpleString("OK".into())
}

#[test]
fn a_counter_survives_a_killed_server() {
    const CLIENTS: i64 = 8;
    const TIMES: i64 = 400;
    let mut made = TestCluster::start(&Plan { durable: false, ..Plan::default() });
    let victim = busiest(&until_whole(&client(&made)));
    let side_car = SideCar::start(&made, &["--timeout", "30s"]);
    std::thread::scope(|scope| {
        for number in 0..CLIENTS {
            let mut redis = side_car.connect();
            scope.spawn(move || {
                let own = format!("own-{number}");
                for count in 1..=TIMES {
                    // Both leave together, as with a library's pipeline.
                    redis.send(&["INCR", &own]);
                    redis.send(&["INCR", "all"]);
                    assert_eq!(redis.receive(), OwnedFrame::Integer(count));
                    assert!(matches!(redis.receive(), OwnedFrame::Integer(_)));
                }
            });
        }
        made.cluster.kill(Role::Server(victim)).expect("a running server");
    });
    let all = side_car.connect().ask(&["GET", "all"]);
    assert_eq!(all, text(&(CLIENTS * TIMES).to_string()));
}

#[test]
fn transactions_and_scripts_happen_as_a_whole() {
    let plan = Plan { key_sets: 1, durable: false, ..Plan::default() };
    let made = TestCluster::start(&plan);
    until_whole(&client(&made));
    let side_car = SideCar::start(&made, &[]);
    let (mut one, mut other) = (side_car.connect(), side_car.connect());
    assert_eq!(one.ask(&["MSET", "a", "1", "b", "2"]), ok());

    // Nothing happens before EXEC, and all of it then.
    assert_eq!(one.ask(&["MULTI"]), ok());
    one.ask(&["INCR", "a"]);
    one.ask(&["RENAME", "b", "c"]);
    assert_eq!(other.ask(&["MGET", "a", "b"]), OwnedFrame::Array(vec![text("1"), text("2")]));
    assert_eq!(one.ask(&["EXEC"]), OwnedFrame::Array(vec![OwnedFrame::Integer(2), ok()]));
    let all = OwnedFrame::Array(vec![text("2"), OwnedFrame::Null, text("2")]);
    assert_eq!(other.ask(&["MGET", "a", "b", "c"]), all);

    // What it stores and deletes again leaves nothing.
    assert_eq!(one.ask(&["MULTI"]), ok());
    one.ask(&["SET", "new", "1"]);
    one.ask(&["DEL", "new"]);
    assert_eq!(one.ask(&["EXEC"]), OwnedFrame::Array(vec![ok(), OwnedFrame::Integer(1)]));
    assert_eq!(one.ask(&["GET", "new"]), OwnedFrame::Null);

    // Another client got ahead.
    assert_eq!(one.ask(&["WATCH", "a"]), ok());
    assert_eq!(other.ask(&["SET", "a", "7"]), ok());
    one.ask(&["MULTI"]);
    one.ask(&["SET", "a", "8"]);
    assert_eq!(one.ask(&["EXEC"]), OwnedFrame::Null);

    // The usual end of a lock, and a script that fails halfway.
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
    let plan = Plan { key_sets: 1, durable: false, ..Plan::default() };
    let made = TestCluster::start(&plan);
    until_whole(&client(&made));
    let ask = |steps: &[&str]| {
        let done = made.cluster.client("app").arg("txn").args(steps).output();
        let done = done.expect("the binary starts");
        (done.status.code(), String::from_utf8_lossy(&done.stdout).into_owned())
    };
    assert_eq!(ask(&["absent a", "put a 'b c'", "incr n"]), (Some(0), "1\ncommitted\n".to_owned()));
    let (code, words) = ask(&["incr n", "expect a other", "delete a"]);
    assert_eq!((code, words.contains("step 2")), (Some(1), true), "{words}");
    assert_eq!(ask(&["get a", "get n"]), (Some(0), "b c\n1\ncommitted\n".to_owned()));
}

#[test]
fn others_need_a_password() {
    let plan = Plan { key_sets: 1, durable: false, ..Plan::default() };
    let made = TestCluster::start(&plan);
    until_whole(&client(&made));
    let open = made.cluster.client("app").args(["--resp", "0.0.0.0:0"]).output();
    let open = open.expect("the binary starts");
    let words = String::from_utf8_lossy(&open.stderr);
    assert!(!open.status.success() && words.contains("--resp-password-file"), "{words}");

    let file = made.folder.join("password");
    std::fs::write(&file, "secret\r\n").expect("the folder is ours");
    let file = file.display().to_string();
    let side_car = SideCar::start(&made, &["--resp-password-file", &file]);
    let mut redis = side_car.connect();
    let refused =
        |it: OwnedFrame, kind| matches!(it, OwnedFrame::Error(it) if it.starts_with(kind));
    assert!(refused(redis.ask(&["GET", "a"]), "NOAUTH"));
    assert!(refused(redis.ask(&["AUTH", "guess"]), "WRONGPASS"));
    assert_eq!(redis.ask(&["AUTH", "default", "secret"]), ok());
    assert_eq!(redis.ask(&["SET", "a", "1"]), ok());
}

#[test]
fn a_subscriber_is_told_every_change_across_a_failover() {
    let mut made = TestCluster::start(&Plan::default());
    let victim = busiest(&until_whole(&client(&made)));
    let side_car = SideCar::start(&made, &["--timeout", "30s"]);
    let (mut writer, mut keys, mut deletes) =
        (side_car.connect(), side_car.connect(), side_car.connect());
    let list = |words: &[&str]| OwnedFrame::Array(words.iter().copied().map(text).collect());
    let counted = |word, name, count| {
        OwnedFrame::Array(vec![text(word), text(name), OwnedFrame::Integer(count)])
    };
    let is_refused = |it: OwnedFrame, why| matches!(it, OwnedFrame::Error(it) if it.contains(why));
    let (pattern, channel) = ("__keyspace@0__:job-*-state", "__keyevent@0__:del");
    assert!(is_refused(keys.ask(&["SUBSCRIBE", "news"]), "unsupported channel"));
    assert_eq!(keys.ask(&["PSUBSCRIBE", pattern]), counted("psubscribe", pattern, 1));
    assert_eq!(deletes.ask(&["SUBSCRIBE", channel]), counted("subscribe", channel, 1));
    for number in 0..100 {
        if number == 50 {
            made.cluster.kill(Role::Server(victim)).expect("a running server");
        }
        let key = format!("job-{number}-state");
        assert_eq!(writer.ask(&["SET", &format!("job-{number}-other"), "1"]), ok());
        assert_eq!(writer.ask(&["SET", &key, "1"]), ok());
        assert_eq!(writer.ask(&["DEL", &key]), OwnedFrame::Integer(1));
        for event in ["set", "del"] {
            let own = format!("__keyspace@0__:{key}");
            assert_eq!(keys.receive(), list(&["pmessage", pattern, &own, event]));
        }
        assert_eq!(deletes.receive(), list(&["message", channel, &key]));
    }
    assert_eq!(keys.ask(&["PING"]), list(&["pong", ""]));
    assert!(is_refused(keys.ask(&["GET", "job-0-other"]), "allowed in this context"));
    assert_eq!(keys.ask(&["PUNSUBSCRIBE"]), counted("punsubscribe", pattern, 0));
    assert_eq!(keys.ask(&["GET", "job-0-other"]), text("1"));
}
