//! The replication factor and the last backup in the status.

use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::Overview;
use tandem_protocol::time::Span;
use tandem_server::status::{last_backup, timestamp};

use super::servers::age;

pub fn line(overview: &Overview) -> String {
    let Some(cluster) = &overview.cluster_details else {
        return "replicas: unknown; last backup: unknown\n".to_owned();
    };
    let backup = last_backup(overview).map_or("none".to_owned(), |at| {
        let elapsed = Duration::try_from(clock::wall_clock() - at).unwrap_or_default();
        format!("{} ({} ago)", timestamp(at), age(Span::from(elapsed)))
    });
    format!("replicas: {}; last backup: {backup}\n", cluster.replicas)
}
