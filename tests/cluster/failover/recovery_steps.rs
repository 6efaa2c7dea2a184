//! A metaserver crash in each of the four steps of a recovery.
//!
//! Goal: every step is durable, so the restarted metaserver completes the recovery.
//! Method: kill a server under load. A test hook makes the metaserver exit abruptly in the chosen
//! step, and a new metaserver takes over.

use tandem_local::testbed::member;
use tandem_local::{ClusterSpec, Role, status};
use tandem_protocol::records::RecoveryStep;

use crate::cluster::harness::{
    TestCluster, busiest, client, finish_without_failures, start_load, until_healthy,
    until_progress, until_status,
};

fn survives_death_in(step: &str) {
    if !cfg!(feature = "hooks") {
        panic!(
            "the metaserver has no hooks in this build: run tools/test, or use --features hooks"
        );
    }
    let mut cluster = TestCluster::create(&ClusterSpec::default());
    cluster.start_meta_with_failpoint(step).expect("the binary starts");
    let client = client(&cluster);
    let status = until_healthy(&client);
    let server = busiest(&status);
    let victim = member(status.servers.iter().find(|it| it.id == server).expect("listed"));
    let load = start_load(&client, 4, 100);
    cluster.arm_meta_failpoint().expect("a mark for the metaserver");
    cluster.kill(Role::Server(server)).expect("a running server");
    cluster.until_exited(Role::Meta);
    cluster.start_meta().expect("the binary starts");
    until_status(&client, "the end of the recovery", |status| {
        let recovery = status.recoveries.iter().find(|it| it.failed == victim);
        let over = recovery.is_some_and(|it| it.step == RecoveryStep::Done);
        over && status::is_healthy(status)
    });
    until_progress(&load, 100);
    finish_without_failures(load, &client);
}

#[test]
fn meta_dies_in_invalidate() {
    survives_death_in("invalidate");
}

#[test]
fn meta_dies_in_copy_primary() {
    survives_death_in("copy-primary");
}

#[test]
fn meta_dies_in_copy_secondary() {
    survives_death_in("copy-secondary");
}

#[test]
fn meta_dies_in_resume() {
    survives_death_in("resume");
}
