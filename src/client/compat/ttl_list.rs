//! `ClusterRequest::Lifetimes`. A server has no table of all TTLs.
//!
//! The client scans the key set instead, and replays the changes during the scan.

use std::collections::BTreeMap;

use tandem_protocol::message::{
    ChangeEvent, ClusterAnswer, ClusterRefusal, Command, KeyTtls, Reply,
};
use tandem_protocol::types::{Key, KeySet};

use crate::api::handle::Session;
use crate::runtime::cluster_requests::AskError;

/// Servers clamp this to their own limits.
const PAGE_MAX: u32 = u32::MAX;

/// Lists the TTLs of a key set. The answer is `Busy` if the watch history did not cover the scan.
pub(crate) async fn list_ttls(session: &Session, set: KeySet) -> Result<ClusterAnswer, AskError> {
    match scan_and_replay(session, set).await {
        Ok(Some(ttls)) => Ok(ClusterAnswer::Lifetimes(ttls)),
        Ok(None) => Ok(ClusterAnswer::Refused(ClusterRefusal::Busy)),
        Err(error) => Err(AskError::Unanswered { reason: error.to_string() }),
    }
}

async fn scan_and_replay(session: &Session, set: KeySet) -> crate::Result<Option<KeyTtls>> {
    let watch =
        |after| session.engine().execute(Command::WatchRows { set, after, bytes_max: PAGE_MAX });
    let mut ttls = BTreeMap::<Key, u64>::new();
    let mut apply = |events: Vec<ChangeEvent>| {
        for ChangeEvent { key, value, ttl_ms, .. } in events {
            match ttl_ms.filter(|_| value.is_some()) {
                // The key is a slice of a whole page.
                Some(ttl_ms) => ttls.insert(Key::copy_from_slice(&key), ttl_ms.max(1)),
                None => ttls.remove(&key),
            };
        }
    };
    let Some(mut replayed) = watch(None).await?.position() else { return Ok(None) };
    let mut after = None;
    let mut has_more = true;
    while has_more {
        let scan = Command::ScanRows {
            set,
            after,
            items_max: PAGE_MAX,
            bytes_max: PAGE_MAX,
            may_skip: true,
        };
        let (rows, more) = match session.engine().execute(scan).await? {
            Reply::Rows { rows, more, .. } => (rows, more),
            Reply::Skipped { through, .. } => {
                after = Some(through);
                continue;
            }
            _ => return Ok(None),
        };
        (after, has_more) = (rows.last().map(|row| row.key.clone()), more);
        apply(rows);
    }
    let Some(end) = watch(None).await?.position() else { return Ok(None) };
    while replayed.revision() < end.revision() {
        let Reply::Events { position, events, .. } = watch(Some(replayed)).await? else {
            return Ok(None);
        };
        replayed = position;
        apply(events);
    }
    Ok(Some(KeyTtls { as_of: replayed.revision(), keys: ttls.into_iter().collect() }))
}
