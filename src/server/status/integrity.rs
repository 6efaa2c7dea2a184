//! Scrubs, repairs and damage in the status.

use serde_json::{Value, json};
use tandem_protocol::damage::KeyRange;
use tandem_protocol::message::{DamagedReplica, IntegrityReport, Overview, RepairTotals};
use tandem_protocol::text;
use tandem_protocol::types::{Key, KeySet, ServerId};
use time::OffsetDateTime;

use super::timestamp;

/// What to do about keys that no member has.
pub const DAMAGE_REMEDY: &str = "run `tandem admin backup DIR`, which records them, then `tandem \
    admin scrub --discard-damaged --accept-loss`, and then `tandem admin restore EARLIER_BACKUP \
    --omitted-by DIR`";

/// Every member that has damaged ranges.
pub fn damaged_replicas(overview: &Overview) -> impl Iterator<Item = (ServerId, &DamagedReplica)> {
    overview.integrity.iter().flat_map(|(server, it)| it.damage.iter().map(|it| (*server, it)))
}

/// The key sets with keys that no member has, in ascending order.
#[must_use]
pub fn failing_sets(overview: &Overview) -> Vec<KeySet> {
    let failing = damaged_replicas(overview).filter(|(_, replica)| replica.fails_requests());
    let mut sets: Vec<KeySet> = failing.map(|(_, replica)| replica.set).collect();
    sets.sort_unstable();
    sets.dedup();
    sets
}

/// The oldest of the servers' last complete scrubs. `None` if a server has completed none.
#[must_use]
pub fn last_scrub(overview: &Overview) -> Option<OffsetDateTime> {
    time_of(overview.integrity.iter().map(|(_, report)| report.last_scrub).min()?)
}

/// The sum over all servers.
#[must_use]
pub fn repairs(overview: &Overview) -> RepairTotals {
    let totals = overview.integrity.iter().map(|(_, report)| report.repairs);
    totals.fold(RepairTotals::default(), RepairTotals::plus)
}

pub(super) fn server_json(report: &IntegrityReport) -> Value {
    json!({
        "last_scrub": time_of(report.last_scrub).map(timestamp),
        "running": report.is_scrubbing,
        "repairs": repairs_json(report.repairs),
        "last_repair": time_of(report.last_repair).map(timestamp),
    })
}

#[must_use]
pub fn repairs_json(RepairTotals { files, ranges, diverged }: RepairTotals) -> Value {
    json!({ "files": files, "ranges": ranges, "diverged_ranges": diverged })
}

/// One object for each damaged member.
#[must_use]
pub fn damage_json(overview: &Overview) -> Value {
    let failing = failing_sets(overview);
    let end = |key: &Option<Key>| key.as_deref().map(|key| text::escaped(key).to_string());
    let range = |it: &KeyRange| json!({ "after": end(&it.after), "through": end(&it.through) });
    let replica = |(server, replica): (ServerId, &DamagedReplica)| {
        json!({
            "key_set": replica.set.0,
            "server": server.0,
            "repairing": !failing.contains(&replica.set),
            "range_count": replica.range_count,
            "ranges": Vec::from_iter(replica.ranges.iter().map(range)),
        })
    };
    damaged_replicas(overview).map(replica).collect()
}

fn time_of(seconds: Option<i64>) -> Option<OffsetDateTime> {
    OffsetDateTime::from_unix_timestamp(seconds?).ok()
}
