//! The replication factor and the last backup in the status.

use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::Overview;
use tandem_protocol::time::Span;
use tandem_server::status::{
    READ_ONLY_REMEDY, STATE_LOST, STATE_LOST_REMEDY, last_backup, read_only_sets, timestamp,
};

use super::servers::age;
use crate::output::counted;

pub fn line(overview: &Overview) -> String {
    let Some(cluster) = &overview.cluster_details else {
        return "replicas: unknown; last backup: unknown\n".to_owned();
    };
    let backup = last_backup(overview).map_or("none".to_owned(), |at| {
        let elapsed = Duration::try_from(clock::wall_clock() - at).unwrap_or_default();
        format!("{} ({} ago)", timestamp(at), age(Span::from(elapsed)))
    });
    let floor = match cluster.min_write_copies {
        0 | 1 => String::new(),
        floor => format!(" (writes need {floor})"),
    };
    let all = if cluster.is_everywhere { ", on all servers" } else { "" };
    let mut text = format!("replicas: {}{all}{floor}; last backup: {backup}\n", cluster.replicas);
    if cluster.is_state_lost {
        text += &format!("WARNING: {STATE_LOST}. {STATE_LOST_REMEDY}\n");
    }
    let read_only = read_only_sets(overview).len();
    if read_only > 0 {
        let sets = counted(read_only, "key set");
        text += &format!("writes to {sets} are rejected; restore {READ_ONLY_REMEDY}\n");
    }
    text
}
