//! Goal: a server that is nearly full gets nothing new, and a full one nothing at all, until it
//! reports that it has room again; the status shows how full servers are.
//! Method: an idle server that is nearly full while a member stays away; a full server that comes
//! back.

use tandem_protocol::message::{ClusterAnswer, ClusterRequest, ToMeta};
use tandem_protocol::space::{Level, Space};
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;

use super::cluster::{Cluster, settings};

fn space(level: Level) -> Space {
    Space { level, capacity: 1_000, ..Space::default() }
}

fn says(cluster: &mut Cluster, server: u16, level: Level) {
    cluster.say(server, ToMeta::Space(space(level)));
}

fn all_whole(cluster: &mut Cluster) -> bool {
    cluster.status().sets.iter().all(|set| set.redundant)
}

fn kill(cluster: &mut Cluster, server: u16) {
    let member = cluster.member(server);
    cluster.fake(server).up = false;
    cluster.ask(ClusterRequest::FenceAlive { member });
}

#[test]
fn nothing_new_is_placed_on_a_server_that_is_nearly_full() {
    let mut cluster = Cluster::empty(settings(3, 4, 2));
    cluster.start(ServerId(1));
    cluster.start(ServerId(2));
    cluster.until("born on two servers", |it| it.status().sets[0].configuration.is_some());
    cluster.start(ServerId(3));
    says(&mut cluster, 3, Level::High);
    cluster.until("served", |it| it.status().sets.iter().all(|set| set.open));
    kill(&mut cluster, 2);
    cluster.run(Span::from_millis(20_000));
    for set in 0..4 {
        assert!(!cluster.configuration(set).contains(cluster.member(3)), "it is nearly full");
    }
    says(&mut cluster, 3, Level::Soft);
    cluster.until("the third server has joined", all_whole);
}

#[test]
fn a_full_server_is_sent_no_copies_until_it_has_room() {
    let mut cluster = Cluster::born(settings(2, 4, 2));
    kill(&mut cluster, 1);
    cluster.run(Span::from_millis(500));
    // Copy orders are ignored until the server has reported how full it is.
    cluster.fake(2).obeys = false;
    cluster.start(ServerId(1));
    says(&mut cluster, 1, Level::Hard);
    cluster.run(Span::from_millis(100));
    cluster.fake(2).obeys = true;
    cluster.run(Span::from_millis(5_000));
    assert!(!all_whole(&mut cluster), "it is full");
    says(&mut cluster, 1, Level::High);
    cluster.until("what is placed on it comes back", all_whole);
}

#[test]
fn the_space_of_a_server_is_what_it_said_last() {
    let mut cluster = Cluster::born(settings(2, 1, 2));
    assert_eq!(cluster.ask(ClusterRequest::Space), ClusterAnswer::Space(Vec::new()));
    for level in [Level::Hard, Level::Ok] {
        says(&mut cluster, 2, level);
        let expected = vec![(ServerId(2), space(level))];
        assert_eq!(cluster.ask(ClusterRequest::Space), ClusterAnswer::Space(expected));
    }
}
