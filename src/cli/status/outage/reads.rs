//! Reads one key of each key set, because a server that answers this host may serve nothing.
//!
//! The reads are confirmed (rule 28), so a key set answers only if its primary reaches all of its
//! secondaries. Nothing is written.

use std::time::Duration;

use tandem_client::{Client, ClientBuilder, ClientCredentials, ErrorKind, ReadFrom};
use tandem_config::{RequiredRole, ResolvedClientConfig};
use tandem_os::clock;
use tandem_protocol::placement::Partitioner;
use tandem_protocol::time::Time;
use tokio::task::JoinSet;

/// Whether each key set answers by `deadline`. `None` without a view or the permission to read.
pub(super) async fn readable_key_sets(
    config: &ResolvedClientConfig,
    own: ClientCredentials,
    deadline: Time,
) -> Option<Vec<bool>> {
    // The default identity of `status` may have access to namespaces only.
    let credentials = ClientCredentials::select(config, RequiredRole::Admin).unwrap_or(own);
    let client = ClientBuilder::resolved(config, &credentials).short_lived().connect().ok()?;
    read_all(&client, deadline).await
}

async fn read_all(client: &Client, deadline: Time) -> Option<Vec<bool>> {
    let time_left = || Duration::from(deadline.since(clock::now()));
    let partitioner = client.view(time_left()).await.ok()?.spread();
    let mut reads = JoinSet::new();
    for (set, key) in probe_keys(partitioner).into_iter().enumerate() {
        // In a shared session, the reads that wait would use up the operations in flight.
        let session = client.session().with_reads(ReadFrom::Confirmed).with_timeout(time_left());
        reads.spawn_local(async move { (set, session.get(key).await) });
    }
    let mut readable = vec![false; partitioner.count.into()];
    for (set, read) in reads.join_all().await {
        match read {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return None,
            read => readable[set] = read.is_ok(),
        }
    }
    Some(readable).filter(|it| !it.is_empty())
}

/// A key for each key set, in their order.
fn probe_keys(partitioner: Partitioner) -> Vec<String> {
    let mut keys = vec![None; partitioner.count.into()];
    let (mut missing, mut number) = (keys.len(), 0_u64);
    while missing > 0 {
        let key = format!("tandem-status-{number}");
        let set = usize::from(partitioner.key_set(key.as_bytes()).0);
        missing -= usize::from(keys[set].replace(key).is_none());
        number += 1;
    }
    keys.into_iter().flatten().collect()
}
