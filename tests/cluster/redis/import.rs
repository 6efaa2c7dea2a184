//! Goal: the key of a replicated command that has failed stays stale, even if the importer ends
//! directly after the commit (rule 69).
//! Method: the test feeds a stream to the importer's applier, and decides when that runs.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use bytes::Bytes;
use tandem::client::{Client, block_on};
use tandem_redis::follow::{
    FollowCheckpoint, FollowOptions, FollowScope, ReplicationStream, ShardPosition, StreamApplier,
    StreamPosition,
};

use super::{TIMEOUT, client};
use crate::cluster::harness::small_cluster;

fn checkpoint(client: &Client) -> Option<FollowCheckpoint> {
    // The futures of another thread do not use up the budget of this thread's task.
    let read = || block_on(FollowCheckpoint::read(&client.session(), Default::default()));
    let read = std::thread::scope(|scope| scope.spawn(read).join());
    read.expect("it does not panic").expect("the cluster is available")
}

async fn take_over(client: &Client) -> StreamApplier {
    let scope = FollowScope { source: String::new(), database: None, keyspace: Default::default() };
    let options =
        FollowOptions { scope, timeout: TIMEOUT, skips_unsupported: false, warn: Box::new(|_| {}) };
    let found = checkpoint(client);
    StreamApplier::take_over(client.clone(), options, found.as_ref()).await.expect("it is alone")
}

async fn follow(client: &Client) {
    let mut applier = take_over(client).await;
    let applied = StreamPosition { offset: 0, database: 0 };
    let position = ShardPosition { slots: None, replication_id: "id".to_owned(), applied };
    applier.discard_positions(&[]).await.expect("it is alone");
    applier.set_positions(vec![position]).await.expect("it is alone");
    let mut stream = ReplicationStream::new(applied);
    stream.feed(b"RPUSH list element\n", 0).expect("it is a command");
    applier.apply(0, &|_| true, &mut stream).await.expect("the command succeeds");
    applier.confirm().await.expect("it is alone");

    // Only Tandem has this key, so that the next command fails.
    client.session().put("string", "value").await.expect("the cluster is available");
    stream.feed(b"RPUSH string element\n", 0).expect("it is a command");
    let before = checkpoint(client);
    let mut apply = pin!(applier.apply(0, &|_| true, &mut stream));
    let until_commit = poll_fn(|context| {
        if checkpoint(client) == before {
            apply.as_mut().poll(context).map(drop)
        } else {
            Poll::Ready(())
        }
    });
    until_commit.await;

    let mut successor = take_over(client).await;
    successor.confirm().await.expect("it has taken over");
    assert_eq!(Vec::from_iter(successor.stale_keys()), [&Bytes::from("string")]);
    assert_eq!(checkpoint(client).map(|it| it.stale_keys), Some(1), "a cutover has to wait");
}

#[test]
fn a_failed_command_is_not_forgotten_if_the_importer_ends() {
    let cluster = small_cluster(1);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let (runtime, client) = (runtime.expect("a runtime"), client(&cluster));
    tokio::task::LocalSet::new().block_on(&runtime, follow(&client));
}
