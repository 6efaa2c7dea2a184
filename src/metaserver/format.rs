//! Raises the cluster to the latest format version (rule 35). The version is part of the cluster
//! settings, which make it durable and distribute it.
//!
//! Invariant: no server with a disk is admitted at a lower format. The driver ends the process if a
//! server of an older version connects before the raise, because that cluster is still running.

use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, FormatStatus};
use tandem_protocol::row::FormatVersion;

use crate::state::Ledger;

/// Whether the cluster has neither key sets nor servers. Its first registration raises the format:
/// until then, a rebuild may replace this state by an older one.
pub(crate) fn is_new_cluster(ledger: &Ledger) -> bool {
    !ledger.cluster().initialized && ledger.servers().next().is_none()
}

/// Whether an earlier version has left the cluster at a lower format.
pub(crate) fn is_outdated(ledger: &Ledger) -> bool {
    let is_lower = ledger.current_settings().is_some_and(|it| it.format < FormatVersion::LATEST);
    is_lower && !is_new_cluster(ledger)
}

/// `None` until the format is raised.
pub(crate) fn status(ledger: &Ledger) -> Option<FormatStatus> {
    let version = ledger.format();
    let is_final = version == FormatVersion::LATEST && ledger.cluster().initialized;
    is_final.then(|| FormatStatus { version, blockers: Vec::new(), pending: Vec::new() })
}

/// The answer to `admin finalize-format`, which has nothing left to do.
pub(crate) fn answer(ledger: &Ledger) -> ClusterAnswer {
    match status(ledger) {
        Some(status) => ClusterAnswer::Format(status),
        None if ledger.cluster().initialized => ClusterAnswer::Refused(ClusterRefusal::Busy),
        None => ClusterAnswer::Refused(ClusterRefusal::Unborn),
    }
}
