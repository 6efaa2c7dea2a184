//! The metaserver's CPU cost of a server failure and of a join, as the number of servers grows.
//!
//! The production state machine runs among fake servers, and only its own time counts. The constant
//! cost of heartbeats is reported as "idle", and is excluded from the other two results.

use std::time::Duration;

use tandem_metaserver::harness::{MetaHarness, settings};
use tandem_os::clock;
use tandem_protocol::message::ClusterRequest;
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;

/// Numbers of servers.
const SERVERS: [u16; 5] = [3, 10, 30, 100, 300];

/// The most key sets that a cluster can have.
const KEY_SETS: u16 = 4_096;

const COPIES: u16 = 2;

/// Prints a line for each number of servers.
pub fn print() {
    println!("  CPU time of the metaserver, with {KEY_SETS} key sets of {COPIES} replicas:");
    for servers in SERVERS {
        let mut cluster = MetaHarness::initialized(settings(servers + 1, KEY_SETS, COPIES));
        cluster.clock = Some(clock::now);
        cluster.run(Span::from_millis(5_000));
        cluster.spent = Span::ZERO;
        cluster.run(Span::from_millis(1_000));
        let idle = cluster.take_spent();
        cluster.counts_heartbeats = false;
        let member = cluster.member(1);
        cluster.fake(1).up = false;
        cluster.ask(ClusterRequest::FenceAlive { member });
        cluster.step();
        cluster.ask(ClusterRequest::Replace { server: member.server });
        run_until_replicated(&mut cluster);
        let death = cluster.take_spent();
        cluster.start(ServerId(1));
        run_until_replicated(&mut cluster);
        let join = cluster.take_spent();
        let ms = |span: Span| Duration::from(span).as_secs_f64() * 1e3;
        println!(
            "    {servers:>4} servers: idle {:.1} ms/s, failure {:.0} ms, join {:.0} ms",
            ms(idle),
            ms(death),
            ms(join)
        );
    }
}

/// Runs until every key set has been available and fully replicated for a second.
fn run_until_replicated(cluster: &mut MetaHarness) {
    let mut calm = 0;
    while calm < 40 {
        cluster.step();
        let spent = cluster.spent;
        let is_replicated = cluster.status().sets.iter().all(|it| it.open && it.redundant);
        // The status request does not count.
        cluster.spent = spent;
        calm = if is_replicated { calm + 1 } else { 0 };
    }
}
