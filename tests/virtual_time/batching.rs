//! A client with many operations in flight on a congested network.
//!
//! Goal: its requests share packets, although the responses arrive one at a time.
//! Method: run a closed loop of reads, and count the client's packets.

use tandem::client::{Operation, Pipeline};
use tandem_protocol::time::Span;
use tandem_sim::{ClientId, Node};

use super::network::{LinkProfile, host};
use super::until_healthy;
use super::world::{Settings, World, run};

const IN_FLIGHT: usize = 16;
const READS: u64 = 4_000;

/// Performs `READS` reads, starting a new read whenever one completes.
async fn read(pipeline: &mut Pipeline) {
    let mut ended = Vec::new();
    for number in 0..READS {
        if pipeline.in_flight() == IN_FLIGHT {
            pipeline.next_batch(&mut ended).await;
            ended.drain(..).for_each(|(_, result)| drop(result.expect("the cluster is healthy")));
        }
        pipeline.submit(Operation::Get { key: format!("key-{number}").into() }, number);
    }
}

fn packets_sent(world: &World) -> u64 {
    let packets = world.net.trace().kept.expect("the trace is kept");
    packets.iter().filter(|it| it.from.ip() == host(Node::Client(ClientId(0)))).count() as u64
}

#[test]
fn requests_share_packets_under_congestion() {
    run(Settings { keep_trace: true, ..Settings::new(23) }, async |world| {
        let client = world.client(0);
        until_healthy(&client).await;
        let mut pipeline = client.session().pipeline();
        read(&mut pipeline).await;
        let (delay_min, delay_max) = (Span::from_millis(3), Span::from_millis(6));
        world.net.set_link_profile(LinkProfile { delay_min, delay_max, ..LinkProfile::RELIABLE });
        let before = packets_sent(&world);
        read(&mut pipeline).await;
        // Each server receives a third of the requests in flight.
        let packets = packets_sent(&world) - before;
        assert!(packets < READS / 4, "{packets} packets for {READS} reads");
    });
}
