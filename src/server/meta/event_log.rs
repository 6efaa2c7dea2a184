//! Turns the state machine's events into log lines. Events that recur for many key sets are
//! aggregated by `summary`.

use tandem_metaserver::effect::MetaEvent;
use tandem_protocol::message::{RegistrationDelayReason, RegistrationRefusal, StopPhase};
use tandem_protocol::types::Epoch;
use tracing::Level;

use super::settings::file_watcher;
use crate::status::CLOCK_SKEW_REMEDY;
use crate::summary;

/// Logs one event at the level that its severity calls for.
pub fn log_note(note: MetaEvent) {
    let changed = |set, epoch: Epoch, message| {
        summary::record(Level::INFO, set, message, format_args!(" epoch={epoch}"));
    };
    // The changes of a recovery step are logged before the line that ends the step.
    if matches!(
        note,
        MetaEvent::RecoveryStep { .. }
            | MetaEvent::RecoveryDone { .. }
            | MetaEvent::StopEntered { .. }
    ) {
        summary::flush();
    }
    match note {
        MetaEvent::Registered { member } => tracing::info!(%member, "server registered"),
        MetaEvent::Suspected { member } => {
            tracing::warn!(%member, "server suspected: heartbeats timed out")
        }
        MetaEvent::SuspicionCleared { member } => {
            tracing::info!(%member, "server heartbeats resumed")
        }
        MetaEvent::Dead { member } => tracing::warn!(%member, "server confirmed dead"),
        MetaEvent::Stopped { member } => tracing::info!(%member, "server stopped gracefully"),
        MetaEvent::Promoted { set, epoch, primary } => {
            changed(set, epoch, format!("promoted {primary} to primary"));
        }
        MetaEvent::Removed { set, epoch, member } => {
            changed(set, epoch, format!("removed the replicas on {member}"));
        }
        MetaEvent::SurplusRemoved { set, epoch, member } => {
            changed(set, epoch, format!("released the surplus replicas on {member}"));
        }
        MetaEvent::Added { set, epoch, member } => {
            changed(set, epoch, format!("added replicas on {member}"));
        }
        MetaEvent::HandedOver { set, epoch, to } => {
            changed(set, epoch, format!("handed over the primary role to {to}"));
        }
        MetaEvent::Moving { set, from, to } => {
            let message = format!("rebalancing: moving replicas from {from} to {to}");
            summary::record(Level::INFO, set, message, format_args!(""));
        }
        MetaEvent::Replaced { server, sets } => {
            tracing::warn!(%server, sets, "server is down or stuck in its shutdown: \
                re-replicating its key sets on other servers");
        }
        MetaEvent::Vacated { server, sets } => {
            tracing::info!(%server, sets, "draining server: moving its replicas to other servers");
        }
        MetaEvent::Lost { set } => {
            let message = "key sets LOST: no current replica is left; `tandem status` lists the \
                           stale replicas and the recovery steps";
            summary::record(Level::ERROR, set, message.to_owned(), format_args!(""));
        }
        MetaEvent::Raised { set, loss_epoch } => {
            let message = "raised the revisions for a restore".to_owned();
            summary::record(Level::INFO, set, message, format_args!(" loss_epoch={loss_epoch}"));
        }
        // Data loss is not summarized: each line records which writes of its key set are affected.
        MetaEvent::TakenBack { set, from, copy, committed } => tracing::warn!(
            %set, %from, op = copy.op.0, committed = committed.0,
            "key set recovered from a stale replica: any writes after this op are lost"
        ),
        MetaEvent::WritesLost { set, primary, gone } => tracing::error!(
            %set, %primary, after = gone.after.0, through = gone.through.0,
            "ACKNOWLEDGED WRITES WERE LOST: the replicas that had them are gone, and a surviving \
             disk was older than it reported. `tandem status` reports the loss until you run \
             `tandem admin accept-loss`"
        ),
        MetaEvent::LostWrite { set, epoch, op } => {
            tracing::warn!(%set, %epoch, op = op.0, "a write with primary-only acknowledgement was \
                lost in a failover");
        }
        MetaEvent::Decided { decision } => tracing::info!("{decision}"),
        MetaEvent::SettingsChanged { version, cause, changes } => {
            file_watcher::log_change(version, cause, &changes);
        }
        MetaEvent::SettingsRejected { error } => {
            tracing::warn!(
                "cluster.toml was rejected; the cluster settings are unchanged: {error}"
            );
        }
        MetaEvent::SettingsFileIgnored { changes } => file_watcher::log_ignored(&changes),
        MetaEvent::Initialized { sets } => tracing::info!(sets, "key sets created"),
        MetaEvent::RecoveryStarted { recovery, failed } => {
            tracing::warn!(%recovery, %failed, "recovery started");
        }
        MetaEvent::Failed { recovery, member } => {
            tracing::warn!(%recovery, failed = %member, "server failed");
        }
        MetaEvent::PlannedStarted { recovery, server, cause } => {
            tracing::info!(%recovery, %server, cause = cause.name(), "planned work started");
        }
        MetaEvent::RecoveryStep { recovery, step } => {
            tracing::info!(%recovery, ?step, "recovery entered the next step");
        }
        MetaEvent::StopEntered { phase: StopPhase::Quiescing } => {
            tracing::info!("stopping the cluster: servers no longer accept requests");
        }
        MetaEvent::StopEntered { phase: StopPhase::Ending } => {
            tracing::info!("stopping the cluster: servers are flushing their data and exiting");
        }
        MetaEvent::StopEntered { phase: StopPhase::Over } => {
            tracing::info!("stopping the cluster: servers have exited")
        }
        MetaEvent::RecoveryDone { recovery } => tracing::info!(%recovery, "recovery completed"),
        MetaEvent::Unfit { server, reason: RegistrationRefusal::MetaserverEmpty } => {
            tracing::error!(
                %server,
                "this metaserver's state is empty, but a server of an existing cluster tried to \
                 register; that server continues without a metaserver. Stop this metaserver, then \
                 restore its state or run `tandem --role meta rebuild`"
            );
        }
        MetaEvent::Unfit {
            server,
            reason: RegistrationRefusal::WorkerCount { other, workers },
        } => {
            tracing::error!(
                %server,
                "refused a server whose number of workers differs from that of server {}: list \
                 {workers} `workers` in its cluster.toml",
                other.0
            );
        }
        MetaEvent::Unfit { server, reason } => tracing::warn!(
            %server,
            ?reason,
            "server continues without this metaserver until the metaserver's state is up to date"
        ),
        MetaEvent::NeverIssued { member } => tracing::error!(
            %member,
            "this metaserver's state is stale: it has no record of this server's registration. The \
             metaserver makes no decisions until it has caught up from all servers. If you have \
             newer state, start a metaserver with that state"
        ),
        MetaEvent::Delayed { server, delay: RegistrationDelayReason::Alive { member } } => {
            tracing::warn!(
                %server,
                "registration delayed: the server connected from another location while {member} \
                 may still be running; waiting for the heartbeats of {member} to stop"
            )
        }
        MetaEvent::Delayed { server, delay: RegistrationDelayReason::Needed { member } } => {
            tracing::warn!(
                %server,
                "registration delayed: the server lacks the data of {member}, and no reachable \
                 server has all of that data; waiting for a server with another replica. If there \
                 is none, start the server with its most recent state directory, or, as a last \
                 resort that can lose writes, run `tandem admin fence {member}`, then \
                 `tandem admin recover`"
            )
        }
        MetaEvent::SecondClockAwaited { limit } => tracing::info!(
            "registration delayed by up to {} s: TTLs depend on the time, and no second host's \
             clock has confirmed it yet",
            limit.as_millis() / 1_000
        ),
        MetaEvent::ClockSkewed { skew } => tracing::warn!("{skew}. {CLOCK_SKEW_REMEDY}"),
        MetaEvent::RolledBack { member } => tracing::error!(
            %member,
            "the server's disk was rolled back to an earlier state: the server must restart"
        ),
        MetaEvent::Outdated { member, set, epoch } => tracing::error!(
            %member, %set, %epoch,
            "this metaserver's state is stale: a server reports a configuration that the \
             metaserver has no record of. The metaserver makes no decisions until it has caught up \
             from all servers. If you have newer state, start a metaserver with that state"
        ),
        MetaEvent::StaysOutdated { gaps } => {
            for gap in gaps {
                tracing::error!("this metaserver's state is stale and cannot catch up yet: {gap}");
            }
        }
        MetaEvent::CaughtUp { servers } => tracing::warn!(
            servers = servers.len(),
            "this metaserver's state has caught up from the reports of all servers"
        ),
        MetaEvent::ProtocolViolation { link, reason } => {
            tracing::error!(%link, reason, "protocol violation by a server; closing the \
                connection");
        }
    }
}
