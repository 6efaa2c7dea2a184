//! Reconnect storms at servers for which each handshake costs CPU time.
//!
//! Goal: every client is served in a time proportional to the number of clients, and no server is
//! declared dead. A short partition causes no new handshakes.
//! Method: all clients write simultaneously: first without connections, then when a partition
//! heals. `TANDEM_VIRTUAL_CLIENTS` sets the number of clients.

use std::time::Duration;

use tandem::client::Client;
use tandem_os::clock;
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;
use tandem_sim::{ClientId, Node};
use tokio::task::JoinSet;

use super::world::{SERVERS, Settings, World, run};
use super::{until_healthy, wait};

/// Enough to fill each server's admission queue for new clients, so that the others have to wait.
const CLIENTS: u16 = 500;

/// The CPU cost of half a handshake.
const PACKET: Span = Span::from_millis(1);

/// Writes once from every client, and returns the time from the end of `meanwhile` to the last
/// acknowledgement.
async fn all_write(clients: &[Client], meanwhile: impl Future<Output = ()>) -> Span {
    let mut writes = JoinSet::new();
    for (number, client) in clients.iter().enumerate() {
        let session = client.session().with_timeout(Duration::from_secs(30));
        writes.spawn_local(async move { session.put(format!("key-{number}"), "value").await });
    }
    meanwhile.await;
    let begun = clock::now();
    for outcome in writes.join_all().await {
        outcome.expect("the operation completes before its timeout");
    }
    clock::now().since(begun)
}

/// Partitions clients 1 to `count` from the cluster.
fn cut_off(world: &World, count: u16) {
    for node in (1..=SERVERS).map(|id| Node::Server(ServerId(id))).chain([Node::Meta]) {
        for client in (1..=count).map(|number| Node::Client(ClientId(number))) {
            world.net.cut(client, node);
            world.net.cut(node, client);
        }
    }
}

#[test]
fn connections_survive_a_short_partition() {
    run(Settings::new(20), async |world| {
        let client = world.client(1);
        until_healthy(&client).await;
        for number in 0..50 {
            client
                .session()
                .put(format!("key-{number}"), "value")
                .await
                .expect("the cluster is healthy");
        }
        let handshakes = world.net.handshake_packets();
        cut_off(&world, 1);
        let heal = async {
            wait::pause(Span::from_millis(17_000)).await;
            world.net.heal_all();
        };
        let back = all_write(&[client], heal).await;
        assert!(back < Span::from_millis(3_000), "{back:?}");
        assert_eq!(world.net.handshake_packets(), handshakes);
    });
}

#[test]
fn a_connection_that_cannot_send_probes_is_closed() {
    run(Settings::new(22), async |world| {
        let client = world.client(1);
        until_healthy(&client).await;
        let session = client.session().with_timeout(Duration::from_secs(30));
        session.put("key", "value").await.expect("the cluster is healthy");
        cut_off(&world, 1);
        let heal = async {
            wait::pause(Span::from_millis(17_000)).await;
            world.net.heal_all();
            clock::now()
        };
        // The values fill the stream's flow control window, so no ping gets past them.
        let put = || session.put("key", vec![7; 500_000]);
        let puts = async { tokio::try_join!(put(), put(), put(), put(), put(), put()) };
        let (puts, healed) = tokio::join!(puts, heal);
        puts.expect("the operations complete before their timeout");
        let back = clock::now().since(healed);
        assert!(back < Span::from_millis(3_000), "{back:?}");
    });
}

#[test]
fn a_connection_with_a_full_congestion_window_resumes_with_its_path() {
    run(Settings::new(24), async |world| {
        let client = world.client(1);
        until_healthy(&client).await;
        let session = client.session();
        session.put("key", "value").await.expect("the cluster is healthy");
        cut_off(&world, 1);
        let heal = async {
            wait::pause(Span::from_millis(2_000)).await;
            world.net.heal_all();
            clock::now()
        };
        // QUIC alone would retransmit more than a second after the partition has healed.
        let (put, healed) = tokio::join!(session.put("key", vec![7; 100_000]), heal);
        put.expect("the operation completes before its timeout");
        let back = clock::now().since(healed);
        assert!(back < Span::from_millis(600), "{back:?}");
    });
}

#[test]
fn a_reconnect_storm_is_served_and_causes_no_failover() {
    let count = std::env::var("TANDEM_VIRTUAL_CLIENTS");
    let count = count.map_or(CLIENTS, |it| it.parse().expect("a number of clients"));
    run(Settings::new(18), async |world| {
        let observer = world.client(0);
        until_healthy(&observer).await;
        world.net.charge_handshakes(PACKET);
        let clients: Vec<Client> = (1..=count).map(|number| world.client(number)).collect();
        let gathered = all_write(&clients, async {}).await;
        cut_off(&world, count);
        // All connections time out.
        wait::pause(Span::from_millis(51_000)).await;
        let heal = async {
            wait::pause(Span::from_millis(500)).await;
            world.net.heal_all();
        };
        let back = all_write(&clients, heal).await;
        println!("{count} clients: gathered after {gathered:?}, back after {back:?}");
        let most = Span::from_millis(500 + 3 * u64::from(count));
        assert!(gathered < most && back < most, "more than {most:?}");
        assert_eq!(until_healthy(&observer).await.recoveries, []);
    });
}
