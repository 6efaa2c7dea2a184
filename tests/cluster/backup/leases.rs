//! Leases and locks in backups.
//!
//! Goal: a restore recreates named leases with their keys in a cluster of any size, omits locks and
//! revoked leases, and never leaves a leased key without an expiration.
//! Method: restore one backup into several clusters, and use the restored leases.

use std::time::Duration;

use serde_json::json;
use tandem::client::{Session, block_on};
use tandem_local::{ADMIN, CLIENT, ClusterSpec};

use super::archive::{archiving_until, stop_cleanly};
use super::full_backups::done;
use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, client, one_server, path_text, served, small_cluster,
    until_healthy,
};

const HOUR: Duration = Duration::from_secs(3_600);
const KEYS: usize = 12;

fn session(cluster: &TestCluster) -> Session {
    let client = client(cluster);
    until_healthy(&client);
    client.session().with_timeout(RECOVERY_TIMEOUT)
}

/// Grants the lease `name`, and attaches keys with the prefix `name/`.
fn grant(session: &Session, name: &str, ttl: Duration) -> tandem::client::Lease {
    let lease = served(session.grant_lease(name.to_owned(), ttl));
    let mut lease = lease.expect("the name is free");
    for number in 0..KEYS {
        let is_held = block_on(lease.put(format!("{name}/{number}"), "value"));
        assert!(is_held.expect("the cluster serves"));
    }
    lease
}

fn count(cluster: &TestCluster, prefix: &str) -> usize {
    done(cluster, &["count", prefix])["keys"].as_u64().expect("a number") as usize
}

/// Checks that the lease `name` has all of its keys, by revoking it.
fn revoke(cluster: &TestCluster, name: &str) {
    assert_eq!(count(cluster, &format!("{name}/")), KEYS);
    done(cluster, &["lease", "revoke", name]);
    assert_eq!(count(cluster, &format!("{name}/")), 0);
}

#[test]
fn named_leases_are_restored_with_their_keys() {
    let source = small_cluster(4);
    let (here, archive) = (session(&source), source.directory().join("archive"));
    let _early = grant(&here, "early", HOUR);
    let archiver = archiving_until(&source, &archive, "000001");
    let _late = grant(&here, "late", HOUR);
    let _revoked = grant(&here, "revoked", HOUR);
    revoke(&source, "revoked");
    let lock = served(here.try_lock("lock", "holder", HOUR));
    assert!(lock.is_some());
    let backup = source.directory().join("backup");
    done(&source, &["admin", "backup", path_text(&backup)]);
    stop_cleanly(archiver);
    let keys = 2 * (KEYS + 1);
    assert_eq!(done(&source, &["admin", "verify-backup", path_text(&backup)])["keys"], keys);

    let target = TestCluster::start(&one_server(7));
    let there = session(&target);
    for directory in [&backup, &archive] {
        let restore = ["admin", "restore", path_text(directory), "--over"];
        let dry_run = done(&target, &[&restore[..], &["--dry-run"]].concat());
        assert_eq!((&dry_run["created"]["keys"], count(&target, "")), (&json!(keys), 0));
        assert_eq!(done(&target, &restore)["created"]["keys"], keys);
        assert_eq!(done(&target, &restore)["unchanged"]["keys"], keys);
        ["early", "late"].iter().for_each(|name| revoke(&target, name));
        assert_eq!(count(&target, ""), 0);
    }

    // The name is taken, so the keys get a TTL, and the other lease does not own them.
    done(&target, &["lease", "grant", "early", "--ttl", "1m"]);
    let counts = done(&target, &["admin", "restore", path_text(&backup), "--over"]);
    assert_eq!(counts["skipped_keys"], json!([{ "key": "lease/early", "reason": "name_taken" }]));
    done(&target, &["lease", "revoke", "early"]);
    let has_ttl = |session: &Session| {
        let found = served(session.look("early/0"));
        assert!(found.expires_in.is_some_and(|it| it > HOUR / 2), "{found:?}");
    };
    has_ttl(&there);

    // The lease is not selected, but still exists.
    done(&target, &["delete", "--prefix", "late/"]);
    done(&target, &["admin", "restore", path_text(&backup), "--prefix", "late/"]);
    revoke(&target, "late");
}

#[test]
fn a_lease_outlives_a_restore_that_takes_longer_than_its_ttl() {
    let source = small_cluster(4);
    let (here, backup) = (session(&source), source.directory().join("backup"));
    let _lease = grant(&here, "short", Duration::from_secs(3));
    done(&source, &["admin", "backup", path_text(&backup)]);
    let target = small_cluster(4);
    // Three keys per second.
    let counts = done(&target, &["admin", "restore", path_text(&backup), "--rate", "3KiB"]);
    assert_eq!((&counts["keys"], &counts["skipped_keys"]), (&json!(KEYS + 1), &json!([])));
}

#[test]
fn a_restricted_client_restores_the_keys_of_a_lease_that_it_cannot_use() {
    let access = format!("\n[access]\n{CLIENT} = {{ write = [\"shop/\"], read = [\"lease/\"] }}");
    let plan =
        ClusterSpec { servers: 1, replicas: 1, settings: vec![access], ..ClusterSpec::default() };
    let cluster = TestCluster::start(&plan);
    let (restricted, backup) = (session(&cluster), cluster.directory().join("backup"));
    let run_as = |name, arguments: &[&str]| done(&cluster, &[arguments, &["--as", name]].concat());
    run_as(ADMIN, &["lease", "grant", "web", "--ttl", "1h"]);
    run_as(ADMIN, &["put", "shop/a", "value", "--lease", "web"]);
    run_as(ADMIN, &["admin", "backup", path_text(&backup)]);
    run_as(ADMIN, &["delete", "shop/a"]);

    let report = run_as(CLIENT, &["admin", "restore", path_text(&backup), "--prefix", "shop/"]);
    assert_eq!((&report["keys"], &report["revisions_above_backup"]), (&json!(1), &json!(true)));
    let found = served(restricted.stat("shop/a"));
    assert!(found.expires_in.is_some_and(|it| it > HOUR / 2), "{found:?}");
}
