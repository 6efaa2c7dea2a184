//! Goal: a complete `SCAN` returns every key, also across a restart of the sidecar, and needs
//! access only to the prefix of its pattern.
//! Method: real processes.

use std::collections::BTreeSet;

use redis_protocol::resp2::types::OwnedFrame::{Array, BulkString, Error};
use redis_protocol::resp2::types::Resp2Frame;
use tandem_local::CLIENT;

use super::{Redis, Sidecar, TIMEOUT, small_cluster};
use crate::cluster::harness::wait;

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
    let mut cluster = small_cluster(1);
    let sidecar = Sidecar::start(&cluster, &[]);
    let pairs: String = (0..300).map(|it| format!(" app/{it} 1 other/{it} 1")).collect();
    let (mut redis, mut keys) = (sidecar.connect(), BTreeSet::new());
    redis.until_ok(&format!("MSET{pairs}"));
    let mut cursor = page(&mut redis, "0", "MATCH app/* COUNT 10", &mut keys);
    drop(sidecar);

    let rules = format!("[access]\n{CLIENT} = {{ read = [\"app/\"] }}");
    let before = std::fs::read_to_string(cluster.config().path()).expect("the file is readable");
    cluster.rewrite(&format!("{before}\n{rules}\n")).expect("a valid configuration");
    let sidecar = Sidecar::start(&cluster, &[]);
    let mut redis = sidecar.connect();
    wait::until("the access rules", TIMEOUT, || match redis.ask(&["SCAN", "0"]) {
        Error(message) if message.starts_with("NOPERM") => Ok(()),
        other => Err(format!("{other:?}")),
    });
    // Another scan takes the first bookmark of the new process.
    page(&mut redis, "0", "MATCH app/* COUNT 200", &mut BTreeSet::new());
    while cursor != "0" {
        cursor = page(&mut redis, &cursor, "MATCH app/* COUNT 50", &mut keys);
    }
    assert_eq!(keys.len(), 300);
}
