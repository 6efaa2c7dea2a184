//! `SLOWLOG`.
//!
//! Goal: entries have the form of Valkey's, and contain no passwords.
//! Method: a threshold of zero, at which every command is logged.

use redis_protocol::resp2::types::OwnedFrame;
use tandem_os::clock;

use super::{Redis, ok, start_sidecar, text, until_clients_info};

fn items(frame: &OwnedFrame) -> &[OwnedFrame] {
    let OwnedFrame::Array(items) = frame else { panic!("{frame:?} is not an array") };
    items
}

fn command_of(entry: &OwnedFrame) -> String {
    let word = |it: &OwnedFrame| match it {
        OwnedFrame::BulkString(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        other => panic!("{other:?} is not a string"),
    };
    Vec::from_iter(items(&items(entry)[3]).iter().map(word)).join(" ")
}

/// The entries that `commands` add, oldest first.
fn logged(redis: &mut Redis, commands: &[&str]) -> Vec<String> {
    redis.ask(&["SLOWLOG", "RESET"]);
    redis.pipeline(commands);
    items(&redis.ask(&["SLOWLOG", "GET", "-1"])).iter().rev().skip(1).map(command_of).collect()
}

#[test]
fn slow_commands_are_logged_as_in_valkey() {
    let (_cluster, sidecar) = start_sidecar(1, &["--timeout", "30s", "--resp-slowlog", "0s"]);
    let (mut redis, mut worker) = (sidecar.connect(), sidecar.connect());

    let plain = ["set a 1", "GET a", "EVAL return(1) 0"];
    assert_eq!(logged(&mut redis, &plain), plain);
    assert_eq!(logged(&mut redis, &["NOSUCH a", "GET", "PING"]), ["PING"]);
    let (most, long) = (format!("SADD s{}", " m".repeat(29)), "v".repeat(128));
    let commands = [format!("{most} m"), format!("{most} m m"), format!("SET a {long}v")];
    assert_eq!(
        logged(&mut redis, &commands.each_ref().map(String::as_str)),
        [
            format!("{most} m"),
            format!("{most} ... (2 more arguments)"),
            format!("SET a {long}... (1 more bytes)")
        ]
    );
    assert_eq!(
        logged(
            &mut redis,
            &["auth pw", "HELLO 2 AUTH u pw SETNAME n", "CONFIG SET requirepass pw"]
        ),
        [
            "auth (redacted)",
            "HELLO 2 AUTH (redacted) (redacted) SETNAME n",
            "CONFIG SET requirepass (redacted)"
        ]
    );
    let transactions = ["MULTI", "DEL a", "DISCARD", "MULTI", "DEL b", "GET b", "EXEC", "PING"];
    assert_eq!(
        logged(&mut redis, &transactions),
        ["MULTI", "DISCARD", "MULTI", "DEL b", "GET b", "PING"]
    );
    assert_eq!(logged(&mut redis, &["MULTI", "DEL a", "NOSUCH", "EXEC"]), ["MULTI"]);

    // The duration of a blocking command excludes the wait.
    worker.ask(&["CLIENT", "SETNAME", "worker"]);
    worker.send(&["BLPOP", "jobs", "0"]);
    until_clients_info(&mut redis, "total_blocking_keys:1");
    redis.ask(&["SET", "a", "1"]);
    let pushed = clock::now();
    redis.ask(&["RPUSH", "jobs", "1"]);
    worker.receive();
    let elapsed = (clock::now().since(pushed).0 / 1_000) as i64;
    let entries = redis.ask(&["SLOWLOG", "GET", "2"]);
    let entry = items(&entries).iter().find(|it| command_of(it) == "BLPOP jobs 0");
    let entry = items(entry.expect("the command is logged"));
    assert!(matches!(entry[2], OwnedFrame::Integer(it) if it <= elapsed), "{entry:?} {elapsed}");
    assert_eq!(entry[5], text("worker"));

    let replies = redis.pipeline(&[
        "CONFIG SET slowlog-max-len 2",
        "SLOWLOG LEN",
        "CONFIG SET slowlog-log-slower-than -1",
        "SLOWLOG RESET",
        "SLOWLOG LEN",
    ]);
    assert_eq!(replies, [ok(), OwnedFrame::Integer(2), ok(), ok(), OwnedFrame::Integer(0)]);
    assert!(!items(&redis.ask(&["SLOWLOG", "HELP"])).is_empty());
}
