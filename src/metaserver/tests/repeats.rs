//! Goal: a process that registers again keeps its incarnation, and no new cluster loses a key set
//! to a repeated registration (rule 11).
//! Method: two fake servers that register on several links, with a slow disk or a takeover between.

use super::*;

fn register(cluster: &mut MetaHarness, id: u16, process: u32) -> Member {
    let registration = cluster.registration(ServerId(id), 1);
    cluster.start_reporting(ServerId(id), process, 0, ToMeta::Register(registration));
    cluster.member(id)
}

fn register_both(cluster: &mut MetaHarness) {
    register(cluster, 1, 1);
    register(cluster, 2, 2);
}

#[test]
fn registrations_that_time_out_get_the_first_incarnation_once_it_is_durable() {
    let mut cluster = MetaHarness::empty(settings(2, 1, 2));
    cluster.slow_disk = true;
    (0..3).for_each(|_| register_both(&mut cluster));
    assert!(!cluster.member(1).is_registered());
    cluster.slow_disk = false;
    cluster.finish_writing();
    assert_eq!([1, 2].map(|id| cluster.member(id).incarnation.0), [1, 2]);
    cluster.until_open();
}

#[test]
fn a_takeover_before_the_replies_loses_no_key_set() {
    let mut cluster = MetaHarness::empty(settings(2, 1, 2));
    register_both(&mut cluster);
    cluster.servers.clear();
    cluster.restart_meta();
    cluster.step();
    register_both(&mut cluster);
    cluster.until_open();
}

#[test]
fn another_process_or_a_restored_machine_gets_a_new_incarnation() {
    let mut cluster = MetaHarness::empty(settings(2, 1, 2));
    let first = register(&mut cluster, 1, 1);
    let second = register(&mut cluster, 1, 2);
    assert!(second > first, "the process ID is the same, but the nonce is not");
    cluster.step();
    assert!(register(&mut cluster, 1, 2) > second, "the incarnation has sent a heartbeat");
}
