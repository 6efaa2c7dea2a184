//! Renewals in the background, and the signal of a loss.
//!
//! Goal: a lease or a lock outlives its TTL without the application's help, and its holder learns
//! of a loss before anyone else can hold it.
//! Method: a key with the same TTL marks the passing of that TTL. The server is paused for an
//! outage.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tandem::client::{Client, Session, block_on};
use tandem_local::{CLIENT, Role};
use tandem_protocol::types::ServerId;

use super::{HOUR, TIMEOUT, attach, revision, start, until_absent};
use crate::cluster::harness::{pause, served};

const TTL: Duration = Duration::from_secs(3);

async fn outlast_ttl(session: &Session) {
    let mut watch = session.watch_key("marker", tandem::client::WatchFrom::Now);
    watch.ready().await.expect("the cluster serves");
    session.put_with_ttl("marker", "", TTL).await.expect("the cluster serves");
    for _ in ["put", "expiry"] {
        watch.next().await.expect("the cluster serves");
    }
}

#[test]
fn handles_are_renewed_until_they_are_lost() {
    let (cluster, session) = start();
    let lock = |key: &'static str, ttl| {
        let mut lock = served(session.lock(key, "me", ttl));
        assert_eq!(block_on(lock.auto_renew()), Ok(true));
        lock
    };
    let granted = served(session.grant_lease("web", TTL));
    let mut lease = granted.expect("a new name");
    assert_eq!(block_on(lease.auto_renew()), Ok(true));
    attach(&mut lease, "service");
    let (mut deleted, cut_off) = (lock("deleted", TTL), lock("cut off", TTL));
    block_on(outlast_ttl(&session));
    assert!(["service", "deleted", "cut off"].iter().all(|key| revision(&session, key).is_some()));
    assert!(lease.lost().now_or_never().is_none() && deleted.is_held() && cut_off.is_held());

    let dropped = lock("dropped", HOUR);
    let lost = dropped.lost();
    drop(dropped);
    assert!(lost.now_or_never().is_some());
    until_absent(&session, "dropped");

    served(session.delete("deleted"));
    block_on(deleted.lost());
    assert!(!deleted.is_held() && block_on(deleted.auto_renew()) == Ok(false));

    let config = cluster.config().path();
    let server = cluster.process(Role::Server(ServerId(1))).expect("the process runs");
    pause(server, config);
    block_on(cut_off.lost());
    block_on(lease.lost());
    server.resume(config).expect("it is paused");
    // The renewals have stopped, although the handles still exist.
    ["cut off", "service"].iter().for_each(|key| until_absent(&session, key));
    assert!(!cut_off.is_held());
}

/// The application may have only four operations in flight.
#[test]
fn many_leases_are_renewed_on_the_runtime_of_the_caller() {
    let (cluster, _) = start();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let test = async {
        let builder = Client::builder(cluster.config(), CLIENT).expect("the client is listed");
        let (client, event_loop) =
            builder.outstanding_max(4).timeout(TIMEOUT).connect_local().expect("it starts");
        tokio::task::spawn_local(event_loop);
        let (session, mut leases) = (client.session(), Vec::new());
        for number in 0..200 {
            let granted = session.grant_lease(number.to_string(), TTL).await;
            let mut lease = granted.expect("the cluster serves").expect("a new name");
            assert_eq!(lease.auto_renew().await, Ok(true));
            leases.push(lease);
        }
        outlast_ttl(&session).await;
        assert!(leases.iter().all(|lease| lease.lost().now_or_never().is_none()));
        assert_eq!(session.leases().await.expect("the cluster serves").len(), leases.len());
        let losses = join_all(leases.iter().map(|lease| lease.lost()));
        client.close().await;
        losses.await;
    };
    tokio::task::LocalSet::new().block_on(&runtime.expect("a runtime"), test);
}
