//! The leases and locks that clients of earlier versions keep in ordinary keys.
//!
//! Goal: such a lease keeps its keys, and stays usable for both versions. Old and new locks exclude
//! each other, with ordered fencing tokens.
//! Method: the test writes what those clients wrote. A renewal shows as a new revision of the key.

use std::time::Duration;

use tandem::client::{
    Action, CasAnswer, Expect, Lease, Lifetime, Only, Operation, Session, Update, When, block_on,
};
use tandem_local::Role;
use tandem_protocol::token::fencing_token;
use tandem_protocol::types::ServerId;

use super::{HOUR, TIMEOUT, attach, find, keys, revision, start, start_servers, ttl};
use crate::cluster::harness::{client, pause, served, wait};

/// The lease `web`, as version 0.1.2 granted it at format 1.
fn grant_old(session: &Session) -> Lease {
    served(session.put_for("lease/web", "lease 1 3600000", HOUR));
    assert!(served(session.grant_lease("web", HOUR)).is_none());
    find(session, "web")
}

#[test]
fn a_key_that_is_attached_late_expires_with_the_lease() {
    let (_made, session) = start();
    let mut lease = grant_old(&session);
    let action = Action::Expire(Lifetime::Milliseconds(600_000), When::Always);
    let age = Update { only: Only::Present, action };
    served(session.update("lease/web", &age, ""));
    attach(&mut lease, "late");
    assert!(ttl(&session, "late") <= HOUR / 6);
    assert_eq!(block_on(lease.keep_alive()), Ok(true));
    assert!(ttl(&session, "late") > HOUR / 2);
}

/// The lease record is written directly, because attaching this many keys one by one is slow.
#[test]
fn a_lease_may_have_more_keys_than_requests_in_flight() {
    let (_made, session) = start();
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
    served(session.put_for("lease/large", record, HOUR));
    assert_eq!(block_on(find(&session, "large").keep_alive()), Ok(true));
    assert!(ttl(&session, "key/0000").min(ttl(&session, "key/1099")) > HOUR / 2);
    assert_eq!(keys(&served(session.leases())[0]), names);
    served(find(&session, "large").revoke());
    assert_eq!(block_on(session.scan("", Default::default()).next()), Ok(None));
}

/// The lease record is on one server. The other server is paused, so it applies the renewals of its
/// keys after they have timed out.
#[test]
fn a_renewal_with_an_unknown_outcome_does_not_detach_a_key() {
    let (cluster, session) = start_servers(2);
    let mut lease = grant_old(&session);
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
    pause(server, config);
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
    served(find(&session, "web").revoke());
    assert!(names.iter().all(|key| revision(&session, key).is_none()));
}

/// Earlier versions list a key even if its put was refused, and renew without recording revisions.
#[test]
fn a_lease_of_an_earlier_version_stays_usable_for_both_versions() {
    let (_made, session) = start();
    let record = format!("3600000\na\nlonger\nno ttl\n{}", "k".repeat(1_100));
    served(async {
        session.put_for("lease/web", record.clone(), HOUR / 6).await?;
        session.put_for("a", "1", HOUR / 6).await?;
        session.put_for("longer", "1", 3 * HOUR).await?;
        session.put("no ttl", "1").await
    });
    let mut lease = find(&session, "web");
    attach(&mut lease, "b");
    attach(&mut lease, "b");
    served(session.put_for("b", "renewed by an earlier version", HOUR / 6));
    assert_eq!(block_on(lease.keep_alive()), Ok(true));
    assert!(["lease/web", "a", "b"].iter().all(|key| ttl(&session, key) > HOUR / 2));
    assert!(ttl(&session, "longer") > 2 * HOUR);
    let stored = served(session.get("lease/web")).item.expect("it is alive");
    assert_eq!(stored.value, format!("{record}\nb"));
    served(lease.revoke());
    let exists = ["lease/web", "a", "b", "no ttl"].map(|key| revision(&session, key).is_some());
    assert_eq!(exists, [false, false, false, true]);
}

/// The lock of an earlier client is a conditional put with a TTL.
#[test]
fn old_and_new_locks_exclude_each_other() {
    let (_cluster, session) = start();
    let try_new = || served(session.try_lock("job", "new", HOUR));
    let try_old = || match block_on(session.cas_with_ttl("job", Expect::Absent, "older", HOUR)) {
        Ok(CasAnswer::Swapped { position }) => fencing_token(position.revision()),
        other => other.map(|_| None).expect("the cluster serves"),
    };
    let mut tokens = vec![try_old().expect("the lock is free")];
    assert!(try_new().is_none());
    let waiter = session.clone();
    let waiter = std::thread::spawn(move || block_on(waiter.lock("job", "waiter", HOUR)));
    served(session.delete("job"));
    let lock = waiter.join().expect("it does not panic").expect("the cluster serves");
    assert_eq!(try_old(), None);
    tokens.push(lock.token());
    served(lock.release());
    tokens.push(try_old().expect("the lock is free"));
    assert!(tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
}
