//! Requests a cluster's status, and checks it for full redundancy.

use std::time::Duration;

use anyhow::{Result, bail};
use tandem_client::Client;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::status::Status;
use tandem_protocol::view::SetState;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks the metaserver for the cluster's status.
///
/// # Errors
/// The metaserver does not answer, or refuses.
pub async fn fetch(client: &Client) -> Result<Status> {
    match client.request(ClusterRequest::Status, REQUEST_TIMEOUT).await? {
        ClusterAnswer::Status(status) => Ok(*status),
        other => bail!("the metaserver did not return its status: {other:?}"),
    }
}

/// Whether every key set is available and fully replicated.
#[must_use]
pub fn is_healthy(status: &Status) -> bool {
    let available = |state: SetState| match state {
        SetState::Available => true,
        SetState::Unborn | SetState::Unavailable | SetState::Lost => false,
    };
    !status.sets.is_empty()
        && status.sets.iter().all(|it| available(it.state) && it.open && it.redundant)
}

#[cfg(test)]
mod tests {
    //! Goal: a cluster is healthy only if every key set is.
    //! Method: synthetic statuses, each with one defect.

    use tandem_protocol::status::SetStatus;
    use tandem_protocol::types::KeySet;

    use super::*;

    #[test]
    fn a_cluster_is_healthy_when_every_key_set_is() {
        let set = |redundant, open, state| SetStatus {
            set: KeySet(0),
            configuration: None,
            state,
            redundant,
            open,
        };
        let good = set(true, true, SetState::Available);
        let healthy = |sets| is_healthy(&Status { sets, ..Status::default() });
        assert!(healthy(vec![good.clone()]));
        assert!(!healthy(vec![good.clone(), set(false, true, SetState::Available)]));
        assert!(!healthy(vec![good.clone(), set(true, false, SetState::Available)]));
        assert!(!healthy(vec![good, set(true, true, SetState::Lost)]));
        assert!(!healthy(Vec::new()));
    }
}
