//! Goal: blocked clients are served in FIFO order, keep waiting through a failover without an
//! error, and receive each element exactly once (rule 55).
//! Method: clients of one sidecar block, and the test waits for `blocked_clients` before it pushes.

use std::io::{Read, Write};
use std::net::Shutdown;

use rustix::process::{Pid, Signal, kill_process};
use tandem_protocol::placement::key_set;

use super::*;

pub(super) fn until_blocked(redis: &mut Redis, count: usize) {
    until_clients_info(redis, &format!("blocked_clients:{count}"));
}

#[test]
fn blocked_clients_are_served_as_in_redis() {
    let (_cluster, sidecar) = start_sidecar(4, &["--timeout", "30s"]);
    let [mut redis, mut first, mut second, mut gone] = [(); 4].map(|()| sidecar.connect());
    for connection in [&mut redis, &mut first, &mut second, &mut gone] {
        assert_eq!(connection.ask(&["SELECT", "1"]), ok());
    }
    assert_eq!(redis.ask(&["SET", "string", "1"]), ok());
    assert_error(&redis.ask(&["BLPOP", "a", "string", "0"]), "WRONGTYPE");
    assert_eq!(redis.ask_raw(&["BLPOP", "a", "b", "0.01"]), b"*-1\r\n");
    let replies = redis.pipeline(&["MULTI", "BLPOP a b 0", "BLMOVE a b LEFT LEFT 0", "EXEC"]);
    assert_eq!(replies[3], OwnedFrame::Array(vec![OwnedFrame::Null; 2]));

    // The oldest client that is still connected goes first, and its pipeline waits.
    gone.send(&["BLPOP", "a", "0"]);
    until_blocked(&mut redis, 1);
    first.send(&["BLPOP", "b", "a", "0"]);
    first.send(&["LLEN", "moved"]);
    until_blocked(&mut redis, 2);
    second.send(&["BLMOVE", "a", "moved", "LEFT", "RIGHT", "0"]);
    until_blocked(&mut redis, 3);
    drop(gone);
    until_blocked(&mut redis, 2);
    assert_eq!(redis.ask(&["SET", "a", "another type"]), ok());
    redis.pipeline(&["DEL a", "RPUSH a 1"]);
    assert_eq!([first.receive(), first.receive()], [texts(&["a", "1"]), OwnedFrame::Integer(0)]);
    redis.ask(&["RPUSH", "a", "2", "3", "4"]);
    assert_eq!(second.receive(), text("2"));
    assert_eq!(redis.ask(&["LRANGE", "moved", "0", "-1"]), texts(&["2"]));
    assert_eq!(
        redis.ask(&["BLMPOP", "0", "2", "b", "a", "RIGHT", "COUNT", "9"]),
        OwnedFrame::Array(vec![text("a"), texts(&["4", "3"])])
    );

    let id = client_id(&mut first);
    first.send(&["BRPOP", "a", "0"]);
    until_blocked(&mut redis, 1);
    assert_eq!(redis.ask(&["CLIENT", "UNBLOCK", &id.to_string(), "ERROR"]), OwnedFrame::Integer(1));
    assert_error(&first.receive(), "UNBLOCKED");
}

#[test]
fn no_element_is_lost_when_a_client_or_the_sidecar_stops() {
    let (cluster, mut sidecar) = start_sidecar(1, &["--timeout", "30s"]);
    let [mut redis, mut half_closed, mut gone] = [(); 3].map(|()| sidecar.connect());
    redis.pipeline(&["RPUSH a 1 2", "EXPIRE a 1000"]);

    half_closed
        .stream()
        .write_all(b"INCR n\r\nBLPOP a 0\r\nINCR n\r\n")
        .expect("the sidecar reads");
    half_closed.stream().shutdown(Shutdown::Write).expect("the stream is open");
    let replies = [(); 3].map(|()| half_closed.receive());
    assert_eq!(replies, [OwnedFrame::Integer(1), texts(&["a", "1"]), OwnedFrame::Integer(2)]);

    // The pop deletes the key, and its reply cannot be written.
    let id = client_id(&mut gone);
    gone.stream().shutdown(Shutdown::Read).expect("the stream is open");
    gone.send(&["BLPOP", "a", "0"]);
    until_reply(&mut redis, &format!("CLIENT LIST ID {id}"), &text(""));
    assert_eq!(redis.ask(&["LRANGE", "a", "0", "-1"]), texts(&["2"]));
    assert!(matches!(redis.ask(&["TTL", "a"]), OwnedFrame::Integer(1..)));

    // SIGTERM arrives while one client waits and four have pops in flight.
    let mut consumers = [(); 5].map(|()| sidecar.connect());
    consumers[0].send(&["BLPOP", "empty", "0"]);
    until_blocked(&mut redis, 1);
    redis.pipeline(&[&format!("RPUSH queue{}", " x".repeat(400))]);
    for stream in consumers[1..].iter_mut().map(Redis::stream) {
        stream.write_all(&b"BLPOP queue 0\r\n".repeat(100)).expect("the sidecar reads");
        stream.read_exact(&mut [0]).expect("the sidecar replies");
    }
    kill_process(Pid::from_child(&sidecar.process), Signal::TERM).expect("the process runs");
    let mut replies = Vec::new();
    for stream in consumers.iter_mut().map(Redis::stream) {
        stream.read_to_end(&mut replies).expect("the sidecar closes the connection");
    }
    assert!(sidecar.process.wait().expect("it is a child").success());
    let popped = String::from_utf8_lossy(&replies).matches("\nx\r\n").count() as i64;
    let next = Sidecar::start_named(&cluster, "next", &["--timeout", "30s"]);
    assert_eq!(next.connect().ask(&["LLEN", "queue"]), OwnedFrame::Integer(400 - popped));
}

/// Pops until it receives "stop", and returns the other elements.
fn consume(mut redis: Redis, command: &[&str]) -> Vec<usize> {
    let next = || {
        let element = match redis.ask(command) {
            OwnedFrame::Array(mut pair) if pair.len() == 2 => pair.remove(1),
            element => element,
        };
        let OwnedFrame::BulkString(element) = element else { panic!("{element:?}") };
        String::from_utf8_lossy(&element).parse().ok()
    };
    std::iter::from_fn(next).collect()
}

#[test]
fn consumers_receive_each_element_once_across_failovers() {
    const QUEUES: usize = 8;
    const ELEMENTS: usize = 240;
    let mut cluster = TestCluster::start(&ClusterSpec::default());
    let status = until_healthy(&client(&cluster));
    let victim = busiest(&status);
    // Every queue loses its primary.
    let is_at_victim = |name: &String| {
        let set = &status.sets[usize::from(key_set(name.as_bytes(), status.sets.len() as u16).0)];
        set.configuration.as_ref().is_some_and(|it| it.primary.server == victim)
    };
    let queues: Vec<String> =
        (0..).map(|it| format!("queue-{it}")).filter(is_at_victim).take(QUEUES).collect();
    let sidecar = Sidecar::start(&cluster, &["--timeout", "30s"]);
    let mut redis = sidecar.connect();
    let mut received: Vec<usize> = std::thread::scope(|scope| {
        let mut consumers = Vec::new();
        for queue in &queues {
            for command in
                [vec!["BLPOP", queue, "0"], vec!["BLMOVE", queue, "done", "LEFT", "LEFT", "0"]]
            {
                let redis = sidecar.connect();
                consumers.push(scope.spawn(move || consume(redis, &command)));
            }
        }
        until_blocked(&mut redis, 2 * QUEUES);
        for number in 0..ELEMENTS {
            // At the kill, half of the queues are busy, and the consumers of the others are idle.
            let queue = &queues[number % if number < ELEMENTS / 2 { QUEUES / 2 } else { QUEUES }];
            let length = redis.ask(&["RPUSH", queue, &number.to_string()]);
            assert!(matches!(length, OwnedFrame::Integer(_)), "{length:?}");
            if number == ELEMENTS / 4 {
                cluster.kill(Role::Server(victim)).expect("a running server");
            }
        }
        queues.iter().for_each(|queue| drop(redis.ask(&["RPUSH", queue, "stop", "stop"])));
        consumers.into_iter().flat_map(|it| it.join().expect("it sees no error")).collect()
    });
    received.sort_unstable();
    assert_eq!(received, Vec::from_iter(0..ELEMENTS));
}

#[test]
fn the_idle_timeout_spares_a_blocked_client() {
    let (_cluster, sidecar, mut blocked) = super::start_connected(1, &[]);
    assert_eq!(blocked.ask_line("CONFIG SET timeout 1"), super::ok());
    blocked.send(&["BLPOP", "jobs", "0"]);
    let mut idle = sidecar.connect();
    assert_eq!(idle.ask_line("PING"), OwnedFrame::SimpleString(b"PONG".into()));
    assert_eq!(std::io::Read::read(&mut idle.stream(), &mut [0]).ok(), Some(0));
    sidecar.connect().ask_line("RPUSH jobs one");
    assert_eq!(blocked.receive(), super::texts(&["jobs", "one"]));
}
