//! The reports of slow disks.

use super::*;
use crate::message::{Overview, SlowDisk};
use crate::time::Span;

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let latency = Span::from_millis(120);
    let slow_disks = vec![SlowDisk { server: ServerId(2), latency }];
    let overview = Box::new(Overview { slow_disks, ..Overview::default() });
    vec![
        ("to_meta.slow_disk", Message::ToMeta(ToMeta::SlowDisk(latency))),
        ("overview.slow_disks", Message::ClusterAnswer(ClusterAnswer::Overview(overview))),
    ]
}
