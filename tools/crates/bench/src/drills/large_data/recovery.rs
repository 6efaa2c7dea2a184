//! The steps that reload or move the data: a restart, a drain and a failover.

use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use futures_util::future::try_join_all;
use tandem_client::block_on;
use tandem_local::stats::ms;
use tandem_local::testbed::member;
use tandem_local::{Role, status, throughput, wait};
use tandem_os::clock;
use tandem_protocol::placement;
use tandem_protocol::status::{ServerStatus, Status};
use tandem_protocol::types::ServerId;

use super::cluster::{KEY_SETS, LoadedCluster, REQUEST_TIMEOUT};
use super::step_timeout;
use crate::drills::failures::shrink::has_replica_on;
use crate::harness::fixture::{busiest_server, run_admin};
use crate::harness::timing::timed;

const DRAINED_SERVER: ServerId = ServerId(3);

/// The difference between the replica counts of servers that still counts as balanced.
const IMBALANCE_MAX: u16 = 4;

/// The metaserver waits this long before it replaces the killed server. The other steps keep the
/// default, so that a server that restarts slowly is not replaced.
const REPLACE_AFTER: &str = "replace_after = \"1s\"";

/// A step can take minutes, and frequent status requests would slow it down.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Stops all processes gracefully. Measures from their start until every key set is available and
/// fully replicated.
pub fn restart(cluster: &mut LoadedCluster) -> Result<()> {
    let before = until_healthy(cluster, |_| true)?;
    cluster.testbed.cluster.terminate_matching(|_| true, step_timeout(cluster.data.keys))?;
    let begun = clock::now();
    cluster.testbed.cluster.start_all()?;
    // The old client would add its backoff to the measurement.
    cluster.testbed.client = cluster.testbed.connect()?;
    let is_new =
        |server: &ServerStatus| before.servers.iter().all(|old| member(old) != member(server));
    until_healthy(cluster, |status| status.servers.iter().all(is_new))?;
    cluster.record_seconds("restart", "Restart of all processes", clock::now().since(begun));
    Ok(())
}

/// Measures `tandem admin drain`.
pub fn drain(cluster: &mut LoadedCluster) -> Result<()> {
    cluster.until_quiet()?;
    let took = timed(|| admin(cluster, "drain"))?;
    cluster.record_seconds("drain", "Drain of a server", took);
    Ok(())
}

/// Undoes the drain, and waits until the server has about its share of the replicas again.
pub fn undrain(cluster: &LoadedCluster) -> Result<()> {
    admin(cluster, "undrain")?;
    let is_balanced = |status: &Status| {
        let replicas = || status.servers.iter().map(|it| it.primary_of + it.secondary_of);
        let is_moving = status.servers.iter().any(|it| it.learner_of > 0);
        !is_moving && replicas().min().map(|it| it + IMBALANCE_MAX) >= replicas().max()
    };
    until_healthy(cluster, is_balanced).map(drop)
}

fn admin(cluster: &LoadedCluster, command: &str) -> Result<()> {
    let timeout = format!("--timeout={}s", step_timeout(cluster.data.keys).as_secs());
    run_admin(&cluster.testbed, &[command, &DRAINED_SERVER.0.to_string(), &timeout])?;
    until_healthy(cluster, |_| true).map(drop)
}

/// Kills a server. Measures until each of its key sets has acknowledged a write, and until the
/// other servers hold all replicas.
pub fn fail_over(cluster: &mut LoadedCluster) -> Result<()> {
    shorten_replacement(cluster)?;
    cluster.until_quiet()?;
    let status = until_healthy(cluster, |_| true)?;
    let victim = busiest_server(&status)?;
    let numbers = keys_led_by(victim, &status, cluster.data.keys)?;
    let session = cluster.testbed.client.session().with_timeout(REQUEST_TIMEOUT);
    // The writes do not change the data set.
    let write = || {
        let value = |number| Bytes::copy_from_slice(cluster.data.value(number));
        let puts = numbers.iter().map(|&it| session.put(throughput::key(it), value(it)));
        block_on(try_join_all(puts))
    };
    write().context("a write before the kill")?;
    let begun = clock::now();
    cluster.testbed.kill(victim)?;
    write().context("a write after the kill")?;
    let writable = clock::now().since(begun);
    until_healthy(cluster, |status| !has_replica_on(status, victim.id))?;
    let redundant = clock::now().since(begun);
    cluster.record("failover_ms", "Failover, until writes succeed (ms)", ms(writable));
    cluster.record_seconds("redundancy", "Failover, until fully replicated", redundant);
    Ok(())
}

/// Restarts the metaserver with `REPLACE_AFTER`.
fn shorten_replacement(cluster: &mut LoadedCluster) -> Result<()> {
    let testbed = &mut cluster.testbed;
    let text = std::fs::read_to_string(testbed.cluster.config().path())?;
    let text = text.replacen("[cluster]\n", &format!("[cluster]\n{REPLACE_AFTER}\n"), 1);
    testbed.stop(Role::Meta)?;
    testbed.cluster.rewrite(&text)?;
    testbed.cluster.start_meta()?;
    until_healthy(cluster, |_| true).map(drop)
}

/// The number of one key in each key set whose primary is `server`.
fn keys_led_by(server: &ServerStatus, status: &Status, keys: u64) -> Result<Vec<u64>> {
    let led = status
        .sets
        .iter()
        .filter(|set| set.configuration.as_ref().is_some_and(|it| it.primary == member(server)));
    let key_in =
        |set| (0..keys).find(|&it| placement::key_set(&throughput::key(it), KEY_SETS) == set);
    led.map(|it| key_in(it.set).context("a key set is empty")).collect()
}

/// Waits until every key set is available and fully replicated, and `condition` holds.
fn until_healthy(cluster: &LoadedCluster, condition: impl Fn(&Status) -> bool) -> Result<Status> {
    wait::until("full replication", step_timeout(cluster.data.keys), || {
        let status = cluster.testbed.status()?;
        if status::is_healthy(&status) && condition(&status) {
            return Ok(status);
        }
        std::thread::sleep(POLL_INTERVAL);
        Err(format!("{:?}", status.servers))
    })
}
