//! Keeps testing a path to another server after replication has given up on it (rule 80).
//!
//! Otherwise only a move or a handover across the path would tell whether it works again, and one
//! that fails costs its key set a replica.

use std::time::Duration;

use tandem_net::CloseReason;
use tandem_protocol::message::{LinkPurpose, ToMeta};
use tandem_protocol::types::Member;

use super::super::thread::WorkerDriver;
use super::dial::dial_peer;

/// With the timeout of a dial, this is well below the shortest stall timeout.
const INTERVAL: Duration = Duration::from_secs(2);

/// Reports the unreachable peers to a new metaserver, before it starts to balance.
pub(super) fn report_again(driver: &WorkerDriver) {
    driver.with(|_, runtime| {
        for peer in runtime.unreachable.clone() {
            runtime.send_meta(&ToMeta::PeerUnreachable(peer), false);
        }
    });
}

/// Dials `peer` and reports each failure, until any dial succeeds or `peer` leaves the view.
pub(super) async fn report_while_unreachable(driver: &WorkerDriver, peer: Member) {
    if !driver.with(|_, runtime| runtime.unreachable.insert(peer)) {
        return;
    }
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (is_unreachable, is_wanted) = driver.with(|_, runtime| {
            let is_listed = runtime.view.server(peer.server).is_some_and(|it| it.member() == peer);
            (is_listed && runtime.unreachable.contains(&peer), runtime.wanted.contains_key(&peer))
        });
        if !is_unreachable {
            break;
        }
        // Replication dials by itself, and a second link would replace its own.
        if !is_wanted && let Ok(link) = dial_peer(driver, peer, LinkPurpose::Replication).await {
            link.close(CloseReason::Done);
            break;
        }
        driver.with(|_, runtime| runtime.send_meta(&ToMeta::PeerUnreachable(peer), false));
    }
    driver.with(|_, runtime| runtime.unreachable.remove(&peer));
}
