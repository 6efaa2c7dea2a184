//! Goal: a size limit fails a whole `MULTI` or script, and a quota refuses only scripts that add
//! data.
//! Method: transactions that pop a job and store too much, and scripts of a client over its quota.

use std::time::Duration;

use redis_protocol::resp2::types::OwnedFrame::{self, Array, Integer};
use tandem_local::CLIENT;

use super::{assert_error, ok, start_connected};
use crate::cluster::harness::wait;

#[test]
fn a_size_limit_fails_the_whole_transaction() {
    const TOO_LARGE: &str = "ERR string exceeds maximum allowed size";
    let (_cluster, _sidecar, mut redis) = start_connected(4, &["--timeout", "30s"]);
    let (job, long_key) = ("x".repeat(600_000), "k".repeat(2_000));
    assert_eq!(redis.ask(&["LPUSH", "from", &job]), Integer(1));
    assert_eq!(redis.ask(&["SET", "half", &job]), ok());
    let push = "return redis.call('LPUSH', 'to', ARGV[1] .. ARGV[1])";
    let evaluated_by_sidecar: &[&str] = &["INCRBYFLOAT", "cost", "0.5"];
    let stores: [(&[&str], &str); 6] = [
        (&["XADD", "to", "*", "input", &job, "output", &job], TOO_LARGE),
        (&["SETRANGE", "to", "600000", &job], TOO_LARGE),
        (&["APPEND", "half", &job], TOO_LARGE),
        (&["SETBIT", "to", "100000000", "1"], TOO_LARGE),
        (&["EVAL", push, "0", &job], TOO_LARGE),
        (&["SET", &long_key, "1"], "EXECABORT"),
    ];
    for (store, error) in stores {
        for other in [&["PING"], evaluated_by_sidecar] {
            for command in [&["MULTI"], &["RPOP", "from"][..], store, other] {
                redis.ask(command);
            }
            let reply = redis.ask(&["EXEC"]);
            assert!(redis.ask(&["LLEN", "from"]) == Integer(1), "{} lost the job", store[0]);
            assert_error(&reply, error);
        }
    }
    for store in [
        "redis.call('LPUSH', 'to', job .. job)",
        "redis.pcall('HSET', 'to', 'field', job .. job)",
        "pcall(redis.call, 'APPEND', 'half', job)",
    ] {
        // The scripts around it may share its commit, and are not affected.
        let script = format!("local job = redis.call('RPOP', 'from') {store} return 1");
        let neighbour = "return redis.call('SET', 'neighbour', 1)";
        for script in [neighbour, &script, neighbour] {
            redis.send(&["EVAL", script, "1", "from"]);
        }
        assert_eq!(redis.receive(), ok());
        assert_error(&redis.receive(), TOO_LARGE);
        assert_eq!(redis.receive(), ok());
        assert_eq!(redis.ask(&["LLEN", "from"]), Integer(1), "{store}");
    }
    assert_eq!(redis.ask(&["EXISTS", "to", "cost"]), Integer(0));

    // In a pipeline, only the command itself fails.
    let replies = redis.pipeline(&["APPEND s a", "SETRANGE s 2000000 b", "APPEND s c"]);
    assert_error(&replies[1], TOO_LARGE);
    assert_eq!([&replies[0], &replies[2]], [&Integer(1), &Integer(2)]);
}

#[test]
fn a_script_changes_a_ttl_at_the_quota() {
    let (mut cluster, _sidecar, mut redis) = start_connected(1, &["--timeout", "30s"]);
    assert_eq!(redis.ask(&["SET", "lock", "me", "PX", "500000"]), ok());
    for key in ["a", "b", "c"] {
        assert_eq!(redis.ask(&["SET", key, &"x".repeat(600_000)]), ok());
    }
    let rules = format!("[access]\n{CLIENT} = {{ write = [\"\"], stored = \"1MiB\" }}");
    cluster.append_config(&rules);
    wait::until("the quota", Duration::from_secs(60), || match redis.ask(&["SET", "new", "1"]) {
        OwnedFrame::Error(error) if error.starts_with("OOM") => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let mut with_lock = |command: &str| {
        let script = format!("if redis.call('GET', KEYS[1]) == 'me' then return {command} end");
        redis.ask(&["EVAL", &script, "1", "lock"])
    };
    assert_eq!(with_lock("redis.call('PEXPIRE', KEYS[1], 9000000)"), Integer(1));
    assert_eq!(with_lock("redis.call('PTTL', KEYS[1]) > 500000"), Integer(1));
    let persist = "{redis.call('PERSIST', KEYS[1]), redis.call('DEL', 'new')}";
    assert!(matches!(with_lock(persist), Array(replies) if replies[0] == Integer(1)));
    assert_eq!(with_lock("redis.call('PTTL', KEYS[1])"), Integer(-1));
    assert_error(&with_lock("redis.call('SET', KEYS[1], 'longer')"), "OOM");
}
