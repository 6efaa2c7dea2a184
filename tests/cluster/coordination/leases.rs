//! Leases.
//!
//! Goal: a lease renews and deletes exactly the keys that it still owns, a rejected request changes
//! nothing, and leases in the format of earlier versions stay usable.
//! Method: leases have long TTLs, and a renewal shows as a new revision of the key.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tandem::client::{Action, Lease, Lifetime, Only, Operation, Session, Update, When, block_on};
use tandem_local::{ADMIN, CLIENT, ClusterSpec, Role};
use tandem_protocol::types::{Revision, ServerId};

use crate::cluster::harness::{TestCluster, client, until_healthy, wait};

const TIMEOUT: Duration = Duration::from_secs(60);
const TTL: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

fn start(servers: u16) -> (TestCluster, Session) {
    let cluster =
        TestCluster::start(&ClusterSpec { servers, replicas: 1, ..ClusterSpec::default() });
    let client = client(&cluster);
    until_healthy(&client);
    (cluster, client.session().with_timeout(TIMEOUT))
}

fn grant(session: &Session, name: &'static str) -> Lease {
    block_on(session.grant_lease(name, HOUR)).expect("the cluster serves").expect("a new name")
}

fn find(session: &Session, name: &'static str) -> Lease {
    block_on(session.lease(name)).expect("the cluster serves").expect("it is alive")
}

fn attach(lease: &mut Lease, key: &str) {
    assert_eq!(block_on(lease.put(key.to_owned(), "same")), Ok(true), "{key}");
}

fn revision(session: &Session, key: &str) -> Option<Revision> {
    block_on(session.get(key.to_owned())).expect("the cluster serves").item.map(|it| it.revision)
}

fn ttl(session: &Session, key: &'static str) -> Duration {
    block_on(session.measure(key)).expect("the cluster serves").expires_in.expect("it has a TTL")
}

fn keys(lease: &Lease) -> Vec<String> {
    lease.keys().map(|it| String::from_utf8_lossy(it).into_owned()).collect()
}

#[test]
fn a_lease_leaves_keys_alone_that_it_no_longer_owns() {
    let (_made, session) = start(1);
    let taken = ["moved", "with ttl", "lock", "recreated"];
    for renews_first in [false, true] {
        let (mut old, mut new) = (grant(&session, "old"), grant(&session, "new"));
        taken.iter().chain(&["own", "deleted"]).for_each(|key| attach(&mut old, key));
        attach(&mut new, "moved");
        block_on(session.put_for("with ttl", "same", 2 * HOUR)).expect("the cluster serves");
        for key in ["lock", "recreated", "deleted"] {
            block_on(session.delete(key)).expect("the cluster serves");
        }
        block_on(session.try_lock("lock", "same", HOUR))
            .expect("the cluster serves")
            .expect("it is free");
        block_on(session.put_for("recreated", "same", HOUR)).expect("the cluster serves");
        let before = taken.map(|key| revision(&session, key));
        let listed = block_on(session.leases()).expect("the cluster serves");
        assert!(keys(&listed[1]).contains(&"own".to_owned()));
        assert!(!keys(&listed[1]).contains(&"deleted".to_owned()));
        if renews_first {
            let own = revision(&session, "own");
            assert_eq!(block_on(old.keep_alive()), Ok(true));
            assert!(revision(&session, "own") > own);
            assert_eq!(keys(&find(&session, "old")), ["own"]);
        }
        block_on(find(&session, "old").revoke()).expect("the cluster serves");
        assert_eq!(taken.map(|key| revision(&session, key)), before);
        assert_eq!(revision(&session, "own"), None);
        block_on(new.revoke()).expect("the cluster serves");
        assert_eq!(revision(&session, "moved"), None);
    }
}

#[test]
fn a_handle_does_not_act_on_a_later_lease_of_the_same_name() {
    let (_made, session) = start(1);
    let mut former = grant(&session, "web");
    block_on(find(&session, "web").revoke()).expect("the cluster serves");
    attach(&mut grant(&session, "web"), "key");
    let state = || ["lease/web", "key"].map(|key| revision(&session, key));
    let before = state();
    assert_eq!(block_on(former.keep_alive()), Ok(false));
    assert_eq!(block_on(former.put("key", "stale")), Ok(false));
    block_on(former.revoke()).expect("the cluster serves");
    assert_eq!(state(), before);
}

#[test]
fn a_key_that_is_attached_late_expires_with_the_lease() {
    let (_made, session) = start(1);
    let mut lease = grant(&session, "web");
    let action = Action::Expire(Lifetime::Milliseconds(600_000), When::Always);
    let age = Update { only: Only::Present, action };
    block_on(session.update("lease/web", &age, "")).expect("the cluster serves");
    attach(&mut lease, "late");
    assert!(ttl(&session, "late") <= HOUR / 6);
    assert_eq!(block_on(lease.keep_alive()), Ok(true));
    assert!(ttl(&session, "late") > HOUR / 2);
}

#[test]
fn rejected_requests_change_nothing() {
    let (mut cluster, session) = start(1);
    let run = |cluster: &TestCluster, name: &str, arguments: &[&str]| {
        let output = cluster.client(name).args(arguments).output().expect("the process runs");
        (output.status.code(), String::from_utf8(output.stdout).expect("valid UTF-8"))
    };
    let mut foreign = grant(&session, "app/foreign");
    attach(&mut foreign, "app/shared");
    attach(&mut foreign, "other/secret");
    grant(&session, "other");
    let before = std::fs::read_to_string(cluster.config().path()).expect("the file is readable");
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
    assert_eq!(run(&cluster, CLIENT, &["lease", "list"]), (Some(0), listed.to_owned()));
    let state = || ["lease/app/foreign", "app/shared"].map(|key| revision(&session, key));
    let before = state();
    assert_eq!(run(&cluster, CLIENT, &["lease", "revoke", "app/foreign"]).0, Some(5));
    assert_eq!(state(), before);

    // A key that cannot be renewed is reported, and stays attached like the others.
    assert!(block_on(foreign.keep_alive()).is_err_and(|it| it.is_forbidden()));
    assert!(revision(&session, "app/shared") > before[1]);
    assert_eq!(run(&cluster, ADMIN, &["lease", "revoke", "app/foreign"]).0, Some(0));
    assert_eq!(
        run(&cluster, ADMIN, &["get", "app/shared", "other/secret"]),
        (Some(1), String::new())
    );
}

#[test]
fn concurrent_puts_and_renewals_lose_no_key() {
    let (_made, session) = start(1);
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
    block_on(lease.revoke()).expect("the cluster serves");
    assert!(attached.iter().all(|key| revision(&session, key).is_none()));
}

/// The lease record is written directly, because attaching this many keys one by one is slow.
#[test]
fn a_lease_may_have_more_keys_than_requests_in_flight() {
    let (_made, session) = start(1);
    let names: Vec<String> = (0..1_100).map(|number| format!("key/{number:04}")).collect();
    let put = |key: &String| Operation::PutFor {
        key: key.clone().into(),
        value: "1".into(),
        lifetime_ms: 600_000,
    };
    let results = block_on(session.batch(names.iter().map(put).collect()));
    let mut record = "lease 1 3600000".to_owned();
    for (key, result) in names.iter().zip(results) {
        let position = result.expect("the cluster serves").position().expect("it was written");
        record += &format!("\n{}.{} {key}", position.loss_epoch.0, position.op.0);
    }
    block_on(session.put_for("lease/large", record, HOUR)).expect("the cluster serves");
    assert_eq!(block_on(find(&session, "large").keep_alive()), Ok(true));
    assert!(ttl(&session, "key/0000").min(ttl(&session, "key/1099")) > HOUR / 2);
    assert_eq!(keys(&block_on(session.leases()).expect("the cluster serves")[0]), names);
    block_on(find(&session, "large").revoke()).expect("the cluster serves");
    assert_eq!(block_on(session.scan("", Default::default()).next()), Ok(None));
}

/// The lease record is on one server. The other server is paused, so it applies the renewals of its
/// keys after they have timed out.
#[test]
fn a_renewal_with_an_unknown_outcome_does_not_detach_a_key() {
    let (cluster, session) = start(2);
    let mut lease = grant(&session, "web");
    let names: Vec<String> = (0..16).map(|number| format!("key/{number:02}")).collect();
    names.iter().for_each(|key| attach(&mut lease, key));
    let view = block_on(client(&cluster).view(TIMEOUT)).expect("a view");
    let server_of = |key: &str| {
        let configuration = view.configuration(view.spread().key_set(key.as_bytes()));
        configuration.expect("it is served").primary.server
    };
    let other = ServerId(3 - server_of("lease/web").0);
    let (far, near): (Vec<_>, Vec<_>) = names.iter().partition(|key| server_of(key) == other);
    let hasty = session.with_timeout(Duration::from_millis(200));
    let mut lease = wait::until("the lease", TIMEOUT, || {
        block_on(hasty.lease("web")).map_err(|it| it.to_string())
    })
    .expect("it is alive");

    let before = (revision(&session, far[0]), revision(&session, near[0]));
    let config = cluster.config().path();
    let server = cluster.process(Role::Server(other)).expect("the process runs");
    server.pause(config).expect("the process runs");
    wait::until("a renewal of the keys that are served", TIMEOUT, || {
        let error = block_on(lease.keep_alive()).expect_err("a server is paused");
        if revision(&session, near[0]) > before.1 { Ok(()) } else { Err(error.to_string()) }
    });
    server.resume(config).expect("it is paused");
    wait::until("the late renewal", TIMEOUT, || {
        if revision(&session, far[0]) > before.0 { Ok(()) } else { Err("not yet".to_owned()) }
    });
    assert!(wait::until("a renewal", TIMEOUT, || block_on(lease.keep_alive())
        .map_err(|it| it.to_string())));
    assert_eq!(keys(&find(&session, "web")), names);
    block_on(find(&session, "web").revoke()).expect("the cluster serves");
    assert!(names.iter().all(|key| revision(&session, key).is_none()));
}

/// Earlier versions list a key even if its put was refused, and renew without recording revisions.
#[test]
fn a_lease_of_an_earlier_version_stays_usable_for_both_versions() {
    let (_made, session) = start(1);
    let record = format!("3600000\na\nlonger\nno ttl\n{}", "k".repeat(1_100));
    block_on(async {
        session.put_for("lease/web", record.clone(), HOUR / 6).await?;
        session.put_for("a", "1", HOUR / 6).await?;
        session.put_for("longer", "1", 3 * HOUR).await?;
        session.put("no ttl", "1").await
    })
    .expect("the cluster serves");
    let mut lease = find(&session, "web");
    attach(&mut lease, "b");
    attach(&mut lease, "b");
    block_on(session.put_for("b", "renewed by an earlier version", HOUR / 6))
        .expect("the cluster serves");
    assert_eq!(block_on(lease.keep_alive()), Ok(true));
    assert!(["lease/web", "a", "b"].iter().all(|key| ttl(&session, key) > HOUR / 2));
    assert!(ttl(&session, "longer") > 2 * HOUR);
    let stored =
        block_on(session.get("lease/web")).expect("the cluster serves").item.expect("it is alive");
    assert_eq!(stored.value, format!("{record}\nb"));
    block_on(lease.revoke()).expect("the cluster serves");
    let exists = ["lease/web", "a", "b", "no ttl"].map(|key| revision(&session, key).is_some());
    assert_eq!(exists, [false, false, false, true]);
}

#[test]
fn keys_expire_with_their_lease() {
    let cluster =
        TestCluster::start(&ClusterSpec { servers: 1, replicas: 1, ..ClusterSpec::default() });
    until_healthy(&client(&cluster));
    let command = |arguments: &[&str]| {
        let mut command = cluster.client(CLIENT);
        command.args(arguments);
        command
    };
    let run = |arguments: &[&str]| {
        let output = command(arguments).output().expect("the process runs");
        (output.status.code(), String::from_utf8(output.stdout).expect("valid UTF-8"))
    };
    assert_eq!(run(&["lease", "grant", "web", "--ttl", "1h"]).0, Some(0));
    assert_eq!(run(&["lease", "grant", "web"]).0, Some(1));
    assert_eq!(run(&["put", "a key", "1", "--lease", "web"]).0, Some(0));
    assert_eq!(run(&["put", "a key", "2", "--lease", "web"]).0, Some(0));
    assert_eq!(run(&["put", "b", "1", "--lease", "other"]).0, Some(1));
    assert_eq!(run(&["lease", "list"]), (Some(0), "web\t1h\ta key\n".to_owned()));
    assert_eq!(run(&["lease", "revoke", "web"]).0, Some(0));

    // On a slow machine a short lease may expire before its keep-alive starts, so this is retried.
    let session = client(&cluster).session();
    let mut attempt = 0;
    let name = wait::until("a lease that is kept alive", 2 * TIMEOUT, || {
        attempt += 1;
        let name = format!("short-{attempt}");
        let lease =
            block_on(session.grant_lease(name.clone(), 2 * TTL)).expect("the cluster serves");
        block_on(lease.expect("a new name").put(name.clone(), "1")).expect("the cluster serves");
        let mut keeping =
            command(&["lease", "keep-alive", &name]).spawn().expect("the process runs");
        let (mut renewals, mut last) = (0, Duration::MAX);
        // Observe the lease for three TTLs.
        let is_alive = wait::until("renewals", TIMEOUT, || {
            let left =
                block_on(session.measure(name.clone())).expect("the cluster serves").expires_in;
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
    assert_eq!(run(&["put", "a", "1", "--lease", "web"]).0, Some(0));
    assert_eq!(run(&["put", "b", "1", "--lease", "web"]).0, Some(0));
    assert_eq!(run(&["put", "b", "no ttl"]).0, Some(0));
    assert_eq!(run(&["lease", "revoke", "web"]).0, Some(0));
    assert_eq!(run(&["get", "a", "b"]), (Some(1), "b\tno ttl\n".to_owned()));
}
