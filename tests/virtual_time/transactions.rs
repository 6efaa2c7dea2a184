//! Transactions that their client does not finish, and transactions on a hot key.
//!
//! Goal: a dropped future and a closed client release their locks without recovery. Recovery
//! releases those of a client that is cut off, over connections that are reused and closed when
//! idle. Contenders for a hot key take turns.
//! Method: with a fixed network delay, end a transaction while its prepares are in flight; count
//! the attempts of 100 sessions.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use tandem::client::{Action, Client, Error, Only, Session, Ttl, Update, Value};
use tandem_os::clock;
use tandem_protocol::limits::INTENT_TIMEOUT_MIN;
use tandem_protocol::message::{Batch, Step};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, ServerId};
use tandem_sim::{ClientId, Node};

use super::network::LinkProfile;
use super::world::{SERVERS, Settings, World, run};
use super::{until_healthy, wait};

/// The one-way delay of every packet.
const DELAY: Span = Span::from_millis(4);

fn keys() -> impl Iterator<Item = Key> {
    (0..100).map(|number| format!("key-{number}").into())
}

fn increments() -> Batch {
    let update = Update { only: Only::Always, action: Action::Increment(1) };
    let steps = keys().map(|key| Step::update(key, update.clone(), Value::new())).collect();
    Batch { conditions: Vec::new(), steps }
}

/// A client that is connected to all workers.
async fn connected(world: &World, number: u16) -> (Client, Session) {
    let client = world.client(number);
    until_healthy(&client).await;
    let session = client.session().with_timeout(Duration::from_secs(30));
    session.get_many(keys()).await.expect("the cluster is healthy");
    (client, session)
}

/// Returns how long a read waits for the locks of an aborted transaction.
async fn lock_wait(reader: &Session) -> Span {
    wait::pause(DELAY.scaled(3, 1)).await;
    let start = clock::now();
    let items = reader.get_many(keys()).await.expect("the locks are released");
    assert!(items.iter().all(Option::is_none), "{items:?}");
    clock::now().since(start)
}

#[test]
fn unfinished_transactions_release_their_locks() {
    let link_profile = LinkProfile { delay_min: DELAY, delay_max: DELAY, ..LinkProfile::RELIABLE };
    run(Settings { link_profile, workers: 2, ..Settings::new(46) }, async |world| {
        let (_client, reader) = connected(&world, 0).await;
        let without_recovery = INTENT_TIMEOUT_MIN.scaled(1, 5);

        let (client, session) = connected(&world, 1).await;
        let dropped = session.engine().execute_batch(increments());
        wait::pause(DELAY).await;
        drop((dropped, session));
        assert!(lock_wait(&reader).await < without_recovery);

        let session = client.session();
        session.get_many(keys()).await.expect("the cluster is healthy");
        let interrupted = session.engine().execute_batch(increments());
        wait::pause(DELAY).await;
        client.close().await;
        interrupted.await.expect_err("the client is closed");
        assert!(lock_wait(&reader).await < without_recovery);

        // Returns whether recovery has opened a connection.
        let abandon = async |number| {
            let (_client, session) = connected(&world, number).await;
            let _abandoned = session.engine().execute_batch(increments());
            let servers = (1..=SERVERS).map(|id| Node::Server(ServerId(id)));
            wait::pause(DELAY).await;
            servers.for_each(|server| world.net.cut(Node::Client(ClientId(number)), server));
            let handshakes = world.net.handshake_packets();
            let waited = lock_wait(&reader).await;
            assert!(without_recovery < waited && waited < Span::from_millis(1_500), "{waited:?}");
            world.net.handshake_packets() > handshakes
        };
        assert!(abandon(2).await, "the servers dial on demand");
        assert!(!abandon(3).await, "they reuse their connections");
        wait::pause(Span::from_millis(10_000)).await;
        assert!(abandon(4).await, "they have closed the idle connections");
    });
}

/// Increments both keys, and returns the number of attempts.
async fn increment(session: &Session, keys: &[Key; 2]) -> u32 {
    let attempts = Cell::new(0);
    let increment = session.transact(async |transaction| {
        attempts.set(attempts.get() + 1);
        for key in keys {
            let count = transaction.get(key.clone()).await?.map_or(0, |it| it.len());
            transaction.put(key.clone(), vec![b'+'; count + 1], Ttl::Endless).await?;
        }
        Ok::<_, Error>(())
    });
    increment.await.expect("no contender starves");
    attempts.get()
}

#[test]
fn a_hundred_clients_take_turns_at_a_hot_key() {
    const CLIENTS: u32 = 100;
    const ROUNDS: u32 = 3;
    run(Settings::new(47), async |world| {
        let (client, session) = connected(&world, 0).await;
        let contend = async |number| {
            let (session, keys) =
                (client.session(), ["hot".into(), format!("own-{number}").into()]);
            let mut attempts = Vec::new();
            for _ in 0..ROUNDS {
                attempts.push(increment(&session, &keys).await);
            }
            attempts
        };
        let attempts = join_all((0..CLIENTS).map(contend)).await.concat();
        // The second attempt is queued, and new transactions rarely overtake it.
        assert!(attempts.iter().all(|it| *it <= 3), "{attempts:?}");
        let hot = session.get("hot").await.expect("the cluster is healthy").item;
        assert_eq!(hot.map(|it| it.value.len()), Some(attempts.len()));
    });
}
