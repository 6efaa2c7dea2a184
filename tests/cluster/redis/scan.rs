//! Goal: a complete `SCAN` returns every key, also across a restart of the sidecar, and needs
//! access only to the prefix of its pattern. No page that the servers read is discarded.
//! Method: real processes, and the servers' request counts.

use std::collections::BTreeSet;

use redis_protocol::resp2::types::OwnedFrame::{Array, BulkString};
use redis_protocol::resp2::types::Resp2Frame;
use tandem_local::CLIENT;

use super::{Redis, Sidecar, start_sidecar, start_with_metrics, until_error};
use crate::cluster::harness::{metrics, one_server};

/// Adds a page to `keys`, and returns the next cursor.
pub fn page(
    redis: &mut Redis,
    cursor: &str,
    options: &str,
    keys: &mut BTreeSet<Vec<u8>>,
) -> String {
    let reply = redis.pipeline(&[&format!("SCAN {cursor} {options}")]).remove(0);
    let Array(parts) = &reply else { panic!("{reply:?}") };
    let [BulkString(next), Array(found)] = &parts[..] else { panic!("{reply:?}") };
    keys.extend(found.iter().filter_map(|it| Some(it.as_bytes()?.to_vec())));
    String::from_utf8_lossy(next).into_owned()
}

#[test]
fn a_scan_continues_after_a_restart_and_within_an_allowed_prefix() {
    let (mut cluster, sidecar) = start_sidecar(1, &[]);
    let pairs: String = (0..300).map(|it| format!(" app/{it} 1 other/{it} 1")).collect();
    let (mut redis, mut keys) = (sidecar.connect(), BTreeSet::new());
    redis.until_ok(&format!("MSET{pairs}"));
    let mut cursor = page(&mut redis, "0", "MATCH app/* COUNT 10", &mut keys);
    drop(sidecar);

    let rules = format!("[access]\n{CLIENT} = {{ read = [\"app/\"] }}");
    cluster.append_config(&rules);
    let sidecar = Sidecar::start(&cluster, &[]);
    let mut redis = sidecar.connect();
    until_error(&mut redis, "GET other/0", "NOPERM");
    // Another scan takes the first bookmark of the new process.
    page(&mut redis, "0", "MATCH app/* COUNT 200", &mut BTreeSet::new());
    while cursor != "0" {
        cursor = page(&mut redis, &cursor, "MATCH app/* COUNT 50", &mut keys);
    }
    assert_eq!(keys.len(), 300);
}

#[test]
fn a_scan_reads_each_page_once() {
    const KEY_SETS: u16 = 64;
    let (_cluster, sidecar, port) = start_with_metrics(one_server(KEY_SETS), &["--timeout", "30s"]);
    let mut redis = sidecar.connect();
    let requests = || {
        let count = metrics::metric(port, "tandem_requests_total{operation=\"scan\"}");
        count.expect("the server exports every label") as usize
    };
    // Returns the numbers of keys and calls.
    let scan_all = |redis: &mut Redis| {
        let mut keys = BTreeSet::new();
        let (mut cursor, mut calls) = (page(redis, "0", "COUNT 10", &mut keys), 1);
        while cursor != "0" {
            (cursor, calls) = (page(redis, &cursor, "COUNT 10", &mut keys), calls + 1);
        }
        (keys.len(), calls)
    };
    let fill = |redis: &mut Redis, tag: &str, count: usize| {
        let pairs: String = (0..count).map(|it| format!(" {tag}{it} 1")).collect();
        redis.until_ok(&format!("MSET{pairs}"));
    };
    assert_eq!(scan_all(&mut redis), (0, 1));
    fill(&mut redis, "sparse", 5);
    assert_eq!(scan_all(&mut redis), (5, 1));
    assert!(matches!(redis.ask(&["RANDOMKEY"]), BulkString(_)));

    fill(&mut redis, "dense", 2_000);
    let before = requests();
    assert_eq!(scan_all(&mut redis).0, 2_005);
    let pages = requests() - before;
    assert!((200..=200 + 2 * usize::from(KEY_SETS)).contains(&pages), "{pages} pages");

    let before = requests();
    for _ in 0..10 {
        assert!(matches!(redis.ask(&["RANDOMKEY"]), BulkString(_)));
    }
    assert!(requests() - before < 20);
}

#[test]
fn repeated_calls_of_randomkey_sample_the_whole_database() {
    let (_cluster, sidecar) = start_sidecar(4, &["--timeout", "30s"]);
    let mut redis = sidecar.connect();
    let pairs: String = (0..1_000).map(|index| format!(" {index:03} 1")).collect();
    for database in ["SELECT 1", "SELECT 2"] {
        redis.until_ok(database);
        redis.until_ok(&format!("MSET{pairs}"));
    }
    // Sampling another database in between does not reset the position.
    let replies = redis.pipeline(&["SELECT 1", "RANDOMKEY", "SELECT 2", "RANDOMKEY"].repeat(25));
    let keys = replies.iter().skip(1).step_by(4);
    let first_digits = keys.map(|key| key.as_str().expect("a key").chars().next());
    assert_eq!(first_digits.collect::<BTreeSet<_>>().len(), 10);
}
