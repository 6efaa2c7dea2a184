//! The replication factor, the last backup and the tolerated failures in the status.

use tandem_protocol::message::Overview;
use tandem_server::status::{
    DeploymentRisk, KeySetCondition, READ_ONLY_REMEDY, STATE_LOST, STATE_LOST_EFFECT,
    STATE_LOST_REMEDY, ToleratedFailures, last_backup, read_only_sets,
};

use super::servers::time_with_age;
use crate::output::counted;

pub fn line(overview: &Overview) -> String {
    let Some(cluster) = &overview.cluster_details else {
        return "replicas: unknown; last backup: unknown\n".to_owned();
    };
    let backup = last_backup(overview).map_or("none".to_owned(), time_with_age);
    let floor = match cluster.min_write_copies {
        0 | 1 => String::new(),
        floor => format!(" (writes need {floor})"),
    };
    let all = if cluster.is_everywhere { ", on all servers" } else { "" };
    let mut text = format!("replicas: {}{all}{floor}; last backup: {backup}\n", cluster.replicas);
    if cluster.is_state_lost {
        text += &format!(
            "WARNING: {STATE_LOST}, which this status does not show. {STATE_LOST_EFFECT} \
             {STATE_LOST_REMEDY} See docs/runbook.md#the-metaservers-state-is-lost\n"
        );
    }
    let read_only = read_only_sets(overview).len();
    if read_only > 0 {
        let sets = counted(read_only, "key set");
        text += &format!("writes to {sets} are rejected; restore {READ_ONLY_REMEDY}\n");
    }
    text
}

/// Empty if the metaserver does not report where the processes run.
pub fn tolerance_lines(overview: &Overview) -> String {
    let Some(ToleratedFailures { hosts, zones }) = ToleratedFailures::of(overview) else {
        return String::new();
    };
    let zones = zones.map(|zones| format!(", or {}", counted(zones, "zone"))).unwrap_or_default();
    let is_full = KeySetCondition::of_all(overview).contains(&KeySetCondition::Full);
    let cause = if is_full { ", because full key sets already reject writes" } else { "" };
    let mut text = format!("tolerated failures: {}{zones}{cause}\n", counted(hosts, "host"));
    for DeploymentRisk { summary, remedy, .. } in DeploymentRisk::find(overview) {
        text += &format!("at risk: {summary} {remedy}\n");
    }
    text
}
