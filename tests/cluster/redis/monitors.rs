//! Goal: `MONITOR` shows the commands of all threads as one line each, without passwords.
//! Method: two connections, which are on different threads.

use redis_protocol::resp2::types::OwnedFrame;

use super::start_sidecar;
use crate::cluster::harness::sidecar::ok;

#[test]
fn commands_are_shown_escaped_and_without_passwords() {
    let (_cluster, sidecar) = start_sidecar(1, &[]);
    let (mut monitor, mut redis) = (sidecar.connect(), sidecar.connect());
    assert_eq!(monitor.ask(&["MONITOR"]), ok());
    let cases: [(&[&str], &str); 3] = [
        (&["SET", "key", "a\r\n\"b"], r#"] "SET" "key" "a\r\n\"b""#),
        (&["AUTH", "secret"], r#"] "AUTH" "(redacted)""#),
        (&["ECHO", &"x".repeat(5_000)], r#"x... (904 more bytes)""#),
    ];
    for (command, end) in cases {
        redis.ask(command);
        let OwnedFrame::SimpleString(line) = monitor.receive() else { panic!("no line") };
        let line = String::from_utf8_lossy(&line);
        assert!(line.contains(" [0 unix:") && line.ends_with(end), "{line}");
    }
}
