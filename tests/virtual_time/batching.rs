//! A program with many operations in flight, on a network whose packets queue.
//!
//! Goal: its requests share packets, although the servers' answers come one after the other.
//! Method: a closed loop of reads; the packets that the client sends are counted.

use tandem::client::{Operation, Pipeline};
use tandem_protocol::time::Span;
use tandem_sim::{ClientId, Node};

use super::network::{Weather, host};
use super::until_whole;
use super::world::{Settings, World, run};

const IN_FLIGHT: usize = 16;
const READS: u64 = 4_000;

/// Reads `READS` times, and begins a read whenever one ends.
async fn read(pipeline: &mut Pipeline) {
    let mut ended = Vec::new();
    for number in 0..READS {
        if pipeline.in_flight() == IN_FLIGHT {
            pipeline.next_batch(&mut ended).await;
            ended.drain(..).for_each(|(_, result)| drop(result.expect("all is well")));
        }
        pipeline.submit(Operation::Get { key: format!("key-{number}").into() }, number);
    }
}

fn packets_sent(world: &World) -> u64 {
    let packets = world.net.trace().kept.expect("the trace is kept");
    packets.iter().filter(|it| it.from.ip() == host(Node::Client(ClientId(0)))).count() as u64
}

#[test]
fn requests_share_packets_where_packets_queue() {
    run(Settings { keep_trace: true, ..Settings::new(23) }, async |world| {
        let client = world.client(0);
        until_whole(&client).await;
        let mut pipeline = client.session().pipeline();
        read(&mut pipeline).await;
        let (delay_min, delay_max) = (Span::from_millis(3), Span::from_millis(6));
        world.net.set_weather(Weather { delay_min, delay_max, ..Weather::FAIR });
        let before = packets_sent(&world);
        read(&mut pipeline).await;
        // A third of those in flight goes to each server.
        let packets = packets_sent(&world) - before;
        assert!(packets < READS / 4, "{packets} packets for {READS} reads");
    });
}
