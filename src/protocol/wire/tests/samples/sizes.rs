//! Messages about the sizes of key sets.

use super::*;
use crate::message::Overview;
use crate::space::DataSize;

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let sizes = vec![(SET, DataSize { keys: 300, bytes: 70_000 })];
    let overview = Box::new(Overview { sizes: sizes.clone(), ..Overview::default() });
    vec![
        ("to_meta.set_sizes", Message::ToMeta(ToMeta::SetSizes(sizes))),
        ("overview.sizes", Message::ClusterAnswer(ClusterAnswer::Overview(overview))),
    ]
}
