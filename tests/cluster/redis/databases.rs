//! Goal: no command, transaction or script sees or changes the keys of another database.
//! Method: the same names in three databases of a cluster without hash tags.

use redis_protocol::resp2::types::OwnedFrame;

use super::{assert_error, start_sidecar, text};
use crate::cluster::harness::sidecar::ok;

#[test]
fn databases_are_isolated() {
    let (_cluster, sidecar) = start_sidecar(4, &["--resp-flush", "--timeout", "30s"]);
    let (mut redis, mut other) = (sidecar.connect(), sidecar.connect());
    let (number, list) = (OwnedFrame::Integer, OwnedFrame::Array);
    let writes = ["SET k 0", "SELECT 1", "MSET k 1 only 1", "SELECT 10", "SET k 10", "SELECT 0"];
    assert!(redis.pipeline(&writes).iter().all(|it| *it == ok()));
    assert_eq!(
        redis.pipeline(&["GET k", "DBSIZE", "KEYS *", "RANDOMKEY"]),
        [text("0"), number(1), list(vec![text("k")]), text("k")]
    );
    assert_error(&redis.ask(&["GET", "\0tandem{db1}/k"]), "ERR keys that start with");
    let script = "return redis.call('get', ARGV[1])";
    assert_error(&redis.ask(&["EVAL", script, "0", "\0tandem{db1}/k"]), "ERR keys that start with");

    // SELECT lasts beyond a transaction, but not beyond a script.
    let replies =
        redis.pipeline(&["MULTI", "GET k", "SELECT 1", "GET k", "EXEC", "SCAN 0 MATCH o*"]);
    assert_eq!(replies[4], list(vec![text("0"), ok(), text("1")]));
    assert_eq!(replies[5], list(vec![text("0"), list(vec![text("only")])]));
    let script = "local own = redis.call('get', KEYS[1]) redis.call('select', 10) \
                  return {KEYS[1], own, redis.call('get', 'k')}";
    assert_eq!(
        redis.ask(&["EVAL", script, "1", "k"]),
        list(vec![text("k"), text("1"), text("10")])
    );

    // A watched key stays in its database.
    assert_eq!(redis.pipeline(&["WATCH k", "SELECT 0"]), [ok(), ok()]);
    assert_eq!(other.pipeline(&["SELECT 1", "INCRBYFLOAT k 1"]), [ok(), text("2")]);
    assert_eq!(redis.pipeline(&["MULTI", "PING", "EXEC"])[2], OwnedFrame::Null);

    let transfers =
        ["MOVE k 0", "MOVE only 0", "MOVE only 0", "COPY k k DB 2", "FLUSHDB", "DBSIZE"];
    assert_eq!(
        other.pipeline(&transfers),
        [number(0), number(1), number(0), number(1), ok(), number(0)]
    );
    assert_eq!(other.pipeline(&["SELECT 2", "GET k", "RESET", "GET only"])[1], text("2"));
    assert_eq!(other.pipeline(&["GET only", "FLUSHDB", "SELECT 10", "GET k"])[3], text("10"));
    assert_eq!(other.pipeline(&["SELECT 0", "FLUSHALL", "SELECT 10", "DBSIZE"])[3], number(0));

    // A blocking command waits for the stored key, and returns its name.
    other.send(&["BLPOP", "queue", "0"]);
    assert_eq!(redis.pipeline(&["RPUSH queue 0", "SELECT 10", "RPUSH queue 10"])[2], number(1));
    assert_eq!(other.receive(), list(vec![text("queue"), text("10")]));
}
