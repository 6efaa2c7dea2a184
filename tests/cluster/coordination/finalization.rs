//! Locks and leases across `admin finalize-format`.
//!
//! Goal: what was acquired at format 1 stays usable, and both formats exclude each other with
//! ordered fencing tokens.
//! Method: handles and a waiter are kept across the finalization. Afterwards a conditional put with
//! a TTL stands for the lock of an older client.

use tandem::client::{CasAnswer, Expect, block_on};
use tandem_protocol::row::FormatVersion::V1;
use tandem_protocol::token::fencing_token;

use super::{HOUR, attach, find, grant, keys, revision, start};
use crate::cluster::harness::finalize_format;

#[test]
fn locks_and_leases_of_format_1_outlast_the_finalization() {
    let (cluster, session) = start(1, V1);
    let mut old_lease = grant(&session, "old");
    attach(&mut old_lease, "before");
    let mut old_lock = block_on(session.lock("job", "old", HOUR)).expect("the cluster serves");
    let waiter = session.clone();
    let waiter = std::thread::spawn(move || block_on(waiter.lock("job", "waiter", HOUR)));
    finalize_format(&cluster);

    assert!(block_on(session.grant_lease("old", HOUR)).expect("the cluster serves").is_none());
    attach(&mut old_lease, "after");
    attach(&mut grant(&session, "new"), "other");
    let before = ["before", "other"].map(|key| revision(&session, key));
    for mut lease in block_on(session.leases()).expect("the cluster serves") {
        assert_eq!(block_on(lease.keep_alive()), Ok(true));
    }
    assert!(revision(&session, "before") > before[0] && revision(&session, "other") == before[1]);
    assert_eq!(keys(&find(&session, "old")), ["after", "before"]);
    block_on(old_lease.revoke()).expect("the cluster serves");
    let exists = ["before", "after", "other"].map(|key| revision(&session, key).is_some());
    assert_eq!(exists, [false, false, true]);

    let try_new = || block_on(session.try_lock("job", "new", HOUR)).expect("the cluster serves");
    let try_old = || match block_on(session.cas_with_ttl("job", Expect::Absent, "older", HOUR)) {
        Ok(CasAnswer::Swapped { position }) => fencing_token(position.revision()),
        other => other.map(|_| None).expect("the cluster serves"),
    };
    assert!(try_new().is_none() && block_on(old_lock.renew()) == Ok(true));
    let mut tokens = vec![old_lock.token()];
    block_on(old_lock.release()).expect("the cluster serves");
    let lock = waiter.join().expect("it does not panic").expect("the cluster serves");
    assert_eq!(try_old(), None);
    tokens.push(lock.token());
    block_on(lock.release()).expect("the cluster serves");
    tokens.push(try_old().expect("the lock is free"));
    assert!(try_new().is_none());
    block_on(session.delete("job")).expect("the cluster serves");
    tokens.push(try_new().expect("the lock is free").token());
    assert!(tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
}
