//! Kills one server under load, and measures the failover time that clients see.
//!
//! Immediately after the kill, probes write to key sets that lost their primary. The failover time
//! is the time until those writes are acknowledged.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use tandem_client::{Client, block_on};
use tandem_os::clock;
use tandem_protocol::records::Recovery;
use tandem_protocol::status::ServerStatus;
use tandem_protocol::time::{Span, Time};

use crate::testbed::member;
use crate::{Load, Testbed, keys_led_by};

/// Acknowledged writes of the load between two kills.
const PROGRESS: u64 = 20;

/// The most key sets that are probed; if more lost their primary, the probes are spread over them.
const PROBES_MAX: usize = 16;

/// Timeout of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

/// The results of one kill.
#[derive(Clone, Debug)]
pub struct KillResult {
    pub victim: ServerStatus,
    /// Times from the kill to each acknowledged write, one for each probed key set.
    pub latencies: Vec<Span>,
    pub recovery: Recovery,
    /// Time from the kill until every key set is fully replicated.
    pub recovery_time: Span,
}

impl KillResult {
    /// Time to the first acknowledged write.
    #[must_use]
    pub fn first(&self) -> Span {
        self.latencies.iter().min().copied().unwrap_or_default()
    }

    /// Time to an acknowledged write on every probed key set.
    #[must_use]
    pub fn last(&self) -> Span {
        self.latencies.iter().max().copied().unwrap_or_default()
    }
}

/// Kills a server of a healthy cluster, chosen by `round`, and waits for full redundancy. `spawn`
/// says whether the metaserver starts servers. If not, this function restarts the server only after
/// the probes, because the registration of a new process would itself reveal the failure.
///
/// # Errors
/// A guarantee was violated, or the cluster does not recover.
pub fn kill(testbed: &mut Testbed, load: &Load, round: u16, spawn: bool) -> Result<KillResult> {
    let status = testbed.until_healthy()?;
    testbed.until_progress(load, PROGRESS)?;
    let victim = status.servers[usize::from(round) % status.servers.len()].clone();
    let keys = keys_led_by(&victim, &status, &format!("probe-{round}"), PROBES_MAX)?;
    ensure!(!keys.is_empty(), "server {} is not the primary of any key set", victim.id.0);
    let begun = clock::now();
    testbed.kill(&victim)?;
    let latencies = probe(&testbed.client, load, &keys, begun)
        .with_context(|| format!("round {round}, server {}", victim.id.0))?;
    if !spawn {
        testbed.cluster.start_server(victim.id)?;
    }
    let recovery = testbed.until_recovered(member(&victim))?;
    let recovery_time = clock::now().since(begun);
    load.check()?;
    Ok(KillResult { victim, latencies, recovery, recovery_time })
}

/// Writes all `keys` at once; returns the time from `begun` to each acknowledgement.
fn probe(client: &Client, load: &Load, keys: &[String], begun: Time) -> Result<Vec<Span>> {
    std::thread::scope(|scope| {
        let probes: Vec<_> = keys
            .iter()
            .map(|key| {
                let session = client.session().with_timeout(PROBE_TIMEOUT);
                scope.spawn(move || -> Result<Span> {
                    load.ledger().on_attempt(key, 1);
                    block_on(session.put(key.clone(), "1"))?;
                    let wait = clock::now().since(begun);
                    load.ledger().on_acknowledged(key, 1);
                    Ok(wait)
                })
            })
            .collect();
        probes.into_iter().map(|it| it.join().map_err(|_| anyhow!("a probe panicked"))?).collect()
    })
}
