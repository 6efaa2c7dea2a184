//! Samples of the requests for scrubs, and of the reports of damage.

use super::*;
use crate::damage::KeyRange;
use crate::message::{
    DamagedReplica, FinishedScrub, IntegrityReport, Overview, RepairTotals, ScrubId, ScrubRequest,
};

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let (id, repairs) = (ScrubId(7), RepairTotals { files: 1, ranges: 3, diverged: 2 });
    let ranges = vec![KeyRange { after: Some(Key::from_static(b"a")), through: None }];
    let damaged =
        DamagedReplica { set: SET, is_primary: true, is_repairing: false, range_count: 4, ranges };
    let scrub = FinishedScrub { id, is_complete: true, file_bytes: 8, compared_bytes: 9, repairs };
    let report = IntegrityReport {
        workers: 2,
        interval: Span::from_millis(1),
        first_start: 5,
        last_scrub: Some(6),
        is_scrubbing: false,
        finished: vec![scrub],
        repairs,
        last_repair: None,
        damage: vec![damaged],
    };
    let integrity = vec![(ServerId(2), report.clone())];
    let overview = Box::new(Overview { integrity, ..Overview::default() });
    let discard = ClusterRequest::Scrub(ScrubRequest::DiscardDamaged(SET));
    vec![
        ("to_meta.integrity", Message::ToMeta(ToMeta::Integrity(Box::new(report)))),
        ("to_server.scrub", Message::ToServer(ToServer::Scrub(ScrubRequest::Start(id)))),
        ("cluster_request.discard_damaged", Message::ClusterRequest(discard)),
        ("overview.integrity", Message::ClusterAnswer(ClusterAnswer::Overview(overview))),
    ]
}
