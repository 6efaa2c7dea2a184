//! Leases.
//!
//! Goal: a lease renews and deletes exactly the keys that it still owns, a renewal is one write,
//! and a rejected request changes nothing.
//! Method: leases have long TTLs.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tandem::client::{AttachAnswer, Error, KeySet, Only, Ttl, WatchEvent, WatchFrom, block_on};
use tandem_local::{ADMIN, CLIENT, ClusterSpec, key_in};

use super::{
    HOUR, TIMEOUT, attach, entries, find, grant, keys, revision, start, ttl, until_absent,
};
use crate::cluster::harness::{
    TestCluster, client, one_server, served, small_cluster, stored_value, wait,
};

const TTL: Duration = Duration::from_secs(1);

#[test]
fn a_lease_leaves_keys_alone_that_it_no_longer_owns() {
    let (_made, session) = start();
    let taken = ["moved", "with ttl", "lock", "recreated"];
    for renews_first in [false, true] {
        let (mut old, mut new) = (grant(&session, "old"), grant(&session, "new"));
        taken.iter().chain(&["own", "deleted"]).for_each(|key| attach(&mut old, key));
        attach(&mut new, "moved");
        served(session.put_for("with ttl", "same", 2 * HOUR));
        for key in ["lock", "recreated", "deleted"] {
            served(session.delete(key));
        }
        served(session.try_lock("lock", "same", HOUR)).expect("it is free");
        served(session.put_for("recreated", "same", HOUR));
        let before = taken.map(|key| revision(&session, key));
        let listed = served(session.leases());
        assert!(keys(&listed[1]).contains(&"own".to_owned()));
        assert!(!keys(&listed[1]).contains(&"deleted".to_owned()));
        if renews_first {
            let own = revision(&session, "own");
            assert_eq!(block_on(old.keep_alive()), Ok(true));
            assert_eq!(revision(&session, "own"), own);
            assert_eq!(keys(&find(&session, "old")), ["own"]);
        }
        served(find(&session, "old").revoke());
        assert_eq!(taken.map(|key| revision(&session, key)), before);
        assert_eq!(revision(&session, "own"), None);
        served(new.revoke());
        assert_eq!(revision(&session, "moved"), None);
    }
}

#[test]
fn a_handle_does_not_act_on_a_later_lease_of_the_same_name() {
    let (_made, session) = start();
    let mut former = grant(&session, "web");
    served(find(&session, "web").revoke());
    attach(&mut grant(&session, "web"), "key");
    let state = || ["lease/web", "key"].map(|key| revision(&session, key));
    let before = state();
    assert_eq!(block_on(former.keep_alive()), Ok(false));
    assert_eq!(block_on(former.put("key", "stale")), Ok(false));
    served(former.revoke());
    assert_eq!(state(), before);
}

#[test]
fn rejected_requests_change_nothing() {
    let (mut cluster, session) = start();
    let mut foreign = grant(&session, "app/foreign");
    attach(&mut foreign, "app/shared");
    attach(&mut foreign, "other/secret");
    grant(&session, "other");
    let before = cluster.config_text();
    let rules = "{ write = [\"app/\", \"lease/app/\"], read = [\"lease/\"] }";
    cluster.rewrite(&format!("{before}\n[access]\n{CLIENT} = {rules}\n")).expect("valid");
    wait::until("the rules", TIMEOUT, || match block_on(session.get("other/secret")) {
        Err(error) if error.is_forbidden() => Ok(()),
        other => Err(format!("{other:?}")),
    });

    let mut lease = grant(&session, "app/web");
    attach(&mut lease, "app/web");
    for key in ["ap/typo".to_owned(), format!("app/{}", "k".repeat(1_100))] {
        assert!(block_on(lease.put(key, "x")).is_err_and(|it| it.is_surely_not_done()));
    }
    assert_eq!(block_on(lease.keep_alive()), Ok(true));
    assert_eq!(keys(&lease), ["app/web"]);
    let mut read_only = find(&session, "other");
    assert!(block_on(read_only.put("app/new", "x")).is_err_and(|it| it.is_forbidden()));
    assert_eq!(revision(&session, "app/new"), None);

    let listed = "app/foreign\t1h\tapp/shared\napp/web\t1h\tapp/web\nother\t1h\n";
    assert_eq!(cluster.run_ok(CLIENT, &["lease", "list"]), listed);
    let state = || ["lease/app/foreign", "app/shared"].map(|key| revision(&session, key));
    let before = state();
    cluster.run(CLIENT, &["lease", "revoke", "app/foreign"]).assert_code(5);
    assert_eq!(state(), before);

    cluster.run(ADMIN, &["lease", "revoke", "app/foreign"]).assert_code(0);
    let deleted = cluster.run(ADMIN, &["get", "app/shared", "other/secret"]);
    assert_eq!(deleted.assert_code(1).stdout, "");
}

#[test]
fn concurrent_puts_and_renewals_lose_no_key() {
    let (_made, session) = start();
    grant(&session, "web");
    let is_done = AtomicBool::new(false);
    let name = |writer: usize, number: usize| format!("key/{writer}/{}", number % 10);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let mut lease = find(&session, "web");
                while !is_done.load(Ordering::Relaxed) {
                    assert_eq!(block_on(lease.keep_alive()), Ok(true));
                }
            });
        }
        let writers = [0, 1, 2].map(|writer| {
            let mut lease = find(&session, "web");
            scope
                .spawn(move || (0..15).for_each(|number| attach(&mut lease, &name(writer, number))))
        });
        let results = writers.map(|it| it.join());
        is_done.store(true, Ordering::Relaxed);
        assert!(results.iter().all(Result::is_ok));
    });
    let mut lease = find(&session, "web");
    assert_eq!(block_on(lease.keep_alive()), Ok(true));
    let attached = keys(&lease);
    assert_eq!(attached.len(), 30, "{attached:?}");
    served(lease.revoke());
    assert!(attached.iter().all(|key| revision(&session, key).is_none()));
}

#[test]
fn a_renewal_is_one_write_and_wakes_no_watcher() {
    let (_made, session) = start();
    let mut lease = grant(&session, "web");
    let names: Vec<String> = (0..200).map(|number| format!("key/{number:03}")).collect();
    assert_eq!(block_on(lease.put_all(names.iter().map(|key| (key.clone(), "1")))), Ok(true));
    // Reading a key waits for the resolution of its intent.
    assert!(names.iter().all(|key| ttl(&session, key) > HOUR / 2));
    let revisions = || names.iter().map(|key| revision(&session, key)).collect::<Vec<_>>();
    let (mut watch, before) = (session.watch("", WatchFrom::Now), revisions());
    served(watch.ready());
    // The deletion of the transaction's record may be one of the entries.
    wait::until("renewals without other entries", TIMEOUT, || {
        let first = entries(&session, "lease/web");
        (0..10).for_each(|_| assert_eq!(block_on(lease.keep_alive()), Ok(true)));
        let count = entries(&session, "lease/web") - first;
        if count == 10 { Ok(()) } else { Err(format!("{count} entries")) }
    });
    assert_eq!(revisions(), before);
    assert_eq!(keys(&find(&session, "web")), names);

    served(lease.revoke());
    assert!(revisions().iter().all(Option::is_none));
    for _ in 0..=names.len() {
        let event = served(watch.next());
        assert!(matches!(event, WatchEvent::Changed { value: None, .. }), "{event:?}");
    }
}

/// With one key set, the keys fill several pages.
#[test]
fn a_large_lease_is_listed_and_revoked_completely() {
    let cluster = TestCluster::start(&one_server(1));
    let session = client(&cluster).session().with_timeout(TIMEOUT);
    let mut lease = grant(&session, "large");
    let names: Vec<String> = (0..5_000).map(|number| format!("key/{number:04}")).collect();
    assert_eq!(block_on(lease.put_all(names.iter().map(|key| (key.clone(), "1")))), Ok(true));
    // Neither a lock nor an attached key under the prefix is a lease.
    let _lock = served(session.lock("lease/lock", "me", HOUR));
    attach(&mut grant(&session, "small"), "lease/key");
    let listed = served(session.leases());
    assert_eq!(listed.iter().map(keys).collect::<Vec<_>>(), [names, vec!["lease/key".to_owned()]]);
    for name in ["lock", "key"] {
        assert!(served(session.lease(name)).is_none());
    }
    served(lease.revoke());
    assert_eq!(block_on(session.scan("key/", Default::default()).next()), Ok(None));
}

#[test]
fn an_attach_may_exceed_a_batch() {
    let (_made, session) = start();
    let mut lease = grant(&session, "web");
    let key = |index| key_in(KeySet(1), ClusterSpec::default().key_sets, &format!("key/{index}"));
    let items = (0..10).map(|index| (key(index), vec![b'v'; 1 << 20]));
    assert_eq!(block_on(lease.put_all(items)), Ok(true));
    assert_eq!(keys(&find(&session, "web")).len(), 10);
}

#[test]
fn updates_in_place_keep_a_key_attached_and_the_name_key_ends_the_lease() {
    let (_made, session) = start();
    let mut lease = grant(&session, "web");
    let names = ["counted", "kept", "overwritten", "z"];
    assert_eq!(block_on(lease.put_all(names.map(|key| (key, "1")))), Ok(true));
    served(session.incr("counted", 1));
    served(session.transact(async |transaction| {
        transaction.put("kept", "2", Ttl::Unchanged).await?;
        transaction.put("overwritten", "2", Ttl::Endless).await?;
        Ok::<_, Error>(())
    }));
    assert_eq!(block_on(lease.refresh_keys()), Ok(true));
    assert_eq!(keys(&lease), ["counted", "kept", "z"]);

    served(session.delete("lease/web"));
    assert_eq!(block_on(lease.keep_alive()), Ok(false));
    assert_eq!(block_on(lease.put("late", "1")), Ok(false));
    ["counted", "kept", "z", "late"].iter().for_each(|key| until_absent(&session, key));
    assert!(revision(&session, "overwritten").is_some());
}

#[test]
fn only_one_lease_claims_an_absent_key() {
    let (_made, session) = start();
    let (mut first, mut second) = (grant(&session, "first"), grant(&session, "second"));
    let claim = |lease: &mut tandem::client::Lease| {
        let name = lease.name().clone();
        served(lease.put_if("slot", Only::Absent, name))
    };
    assert_eq!(claim(&mut first), AttachAnswer::Attached);
    assert_eq!(claim(&mut second), AttachAnswer::Unmet);
    assert_eq!(keys(&second), [""; 0]);
    served(find(&session, "first").revoke());
    assert_eq!(claim(&mut first), AttachAnswer::LeaseEnded);
    assert_eq!(claim(&mut second), AttachAnswer::Attached);
    assert_eq!(stored_value(&session, "slot").expect("it is claimed"), "second");
}

#[test]
fn keys_expire_with_their_lease() {
    let cluster = small_cluster(16);
    let run = |arguments: &[&str]| {
        let output = cluster.run(CLIENT, arguments);
        (output.code, output.stdout)
    };
    assert_eq!(run(&["lease", "grant", "web", "--ttl", "1h"]).0, Some(0));
    assert_eq!(run(&["lease", "grant", "web"]).0, Some(1));
    assert_eq!(run(&["put", "a key", "1", "--lease", "web"]).0, Some(0));
    assert_eq!(run(&["put", "a key", "2", "--lease", "web"]).0, Some(0));
    assert_eq!(run(&["put", "a key", "3", "--lease", "web", "--if-absent"]).0, Some(1));
    assert_eq!(run(&["get", "a key"]), (Some(0), "2".to_owned()));
    assert_eq!(run(&["put", "b", "1", "--lease", "other"]).0, Some(1));
    assert_eq!(run(&["lease", "list"]), (Some(0), "web\t1h\ta key\n".to_owned()));
    assert_eq!(run(&["lease", "revoke", "web"]).0, Some(0));

    // On a slow machine a short lease may expire before its keep-alive starts, so this is retried.
    let session = client(&cluster).session();
    let mut attempt = 0;
    let name = wait::until("a lease that is kept alive", 2 * TIMEOUT, || {
        attempt += 1;
        let name = format!("short-{attempt}");
        let lease = served(session.grant_lease(name.clone(), 2 * TTL));
        served(lease.expect("a new name").put(name.clone(), "1"));
        let mut command = cluster.client(CLIENT);
        let mut keeping = command.args(["lease", "keep-alive", &name]).spawn().expect("it runs");
        let (mut renewals, mut last) = (0, Duration::MAX);
        // Observe the lease for three TTLs.
        let is_alive = wait::until("renewals", TIMEOUT, || {
            let left = served(session.measure(name.clone())).expires_in;
            let Some(left) = left else { return Ok(false) };
            renewals += u32::from(left > last);
            last = left;
            if renewals >= 12 { Ok(true) } else { Err(format!("{renewals}")) }
        });
        keeping.kill().expect("it may be killed");
        keeping.wait().expect("the process exits");
        is_alive.then_some(name).ok_or_else(|| format!("it expired after {renewals} renewals"))
    });
    wait::until("its end", TIMEOUT, || match run(&["get", &name]).0 {
        Some(1) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(run(&["lease", "keep-alive", &name, "--once"]).0, Some(1));

    assert_eq!(run(&["lease", "grant", "web", "--ttl", "1h"]).0, Some(0));
    assert_eq!(run(&["put", "a", "1", "--lease", "web", "--if-absent"]).0, Some(0));
    assert_eq!(run(&["put", "b", "1", "--lease", "web"]).0, Some(0));
    assert_eq!(run(&["put", "b", "no ttl"]).0, Some(0));
    assert_eq!(run(&["lease", "revoke", "web"]).0, Some(0));
    assert_eq!(run(&["get", "a", "b"]), (Some(1), "b\tno ttl\n".to_owned()));
}
