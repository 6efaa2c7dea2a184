//! Turns the state machine's events into log lines. Events that recur for many key sets are
//! aggregated by `summary`.

use tandem_metaserver::effect::MetaNote;
use tandem_protocol::message::{Delay, RegistrationRefusal, StopPhase};
use tandem_protocol::types::Epoch;
use tracing::Level;

use super::settings::file_watcher;
use crate::summary;

/// Logs one event at the level that its severity calls for.
pub fn log_note(note: MetaNote) {
    let changed = |set, epoch: Epoch, message| {
        summary::record(Level::INFO, set, message, format_args!(" epoch={epoch}"));
    };
    // The changes of a recovery step are logged before the line that ends the step.
    if matches!(
        note,
        MetaNote::RecoveryStep { .. }
            | MetaNote::RecoveryDone { .. }
            | MetaNote::StopEntered { .. }
    ) {
        summary::flush();
    }
    match note {
        MetaNote::Registered { member } => tracing::info!(%member, "server registered"),
        MetaNote::Suspected { member } => {
            tracing::warn!(%member, "server suspected: heartbeats timed out")
        }
        MetaNote::Heard { member } => tracing::info!(%member, "server heartbeats resumed"),
        MetaNote::Dead { member } => tracing::warn!(%member, "server confirmed dead"),
        MetaNote::Stopped { member } => tracing::info!(%member, "server stopped gracefully"),
        MetaNote::Promoted { set, epoch, primary } => {
            changed(set, epoch, format!("promoted {primary} to primary"));
        }
        MetaNote::Removed { set, epoch, member } => {
            changed(set, epoch, format!("removed the replicas on {member}"));
        }
        MetaNote::LetGo { set, epoch, member } => {
            changed(set, epoch, format!("released the surplus replicas on {member}"));
        }
        MetaNote::Added { set, epoch, member } => {
            changed(set, epoch, format!("added replicas on {member}"));
        }
        MetaNote::HandedOver { set, epoch, to } => {
            changed(set, epoch, format!("handed over the primary role to {to}"));
        }
        MetaNote::Moving { set, from, to } => {
            let message = format!("rebalancing: moving replicas from {from} to {to}");
            summary::record(Level::INFO, set, message, format_args!(""));
        }
        MetaNote::Replaced { server, sets } => {
            tracing::warn!(%server, sets, "server is down: re-replicating its key sets on other \
                servers");
        }
        MetaNote::Vacated { server, sets } => {
            tracing::info!(%server, sets, "draining server: moving its replicas to other servers");
        }
        MetaNote::Lost { set } => {
            let message = "key sets LOST: no current replica is left; `tandem status` lists the \
                           stale replicas and the recovery steps";
            summary::record(Level::ERROR, set, message.to_owned(), format_args!(""));
        }
        MetaNote::Raised { set, loss_epoch } => {
            let message = "raised the revisions for a restore".to_owned();
            summary::record(Level::INFO, set, message, format_args!(" loss_epoch={loss_epoch}"));
        }
        // Data loss is not summarized: each line records which writes of its key set are affected.
        MetaNote::TakenBack { set, from, copy, committed } => tracing::warn!(
            %set, %from, op = copy.op.0, committed = committed.0,
            "key set recovered from a stale replica: any writes after this op are lost"
        ),
        MetaNote::Gone { set, primary, gone } => tracing::error!(
            %set, %primary, after = gone.after.0, through = gone.through.0,
            "ACKNOWLEDGED WRITES WERE LOST: the replicas that had them are gone, and a surviving \
             disk was older than it reported. `tandem status` reports the loss until you run \
             `tandem admin accept-loss`"
        ),
        MetaNote::LostWrite { set, epoch, op } => {
            tracing::warn!(%set, %epoch, op = op.0, "a write with primary-only acknowledgement was \
                lost in a failover");
        }
        MetaNote::Decided { decision } => tracing::info!("{decision}"),
        MetaNote::SettingsChanged { version, cause, changes } => {
            file_watcher::log_change(version, cause, &changes);
        }
        MetaNote::SettingsRejected { error } => {
            tracing::warn!(
                "cluster.toml was rejected; the cluster settings are unchanged: {error}"
            );
        }
        MetaNote::SettingsFileIgnored { changes } => file_watcher::log_ignored(&changes),
        MetaNote::Born { sets } => tracing::info!(sets, "key sets created"),
        MetaNote::RecoveryStarted { recovery, failed } => {
            tracing::warn!(%recovery, %failed, "recovery started");
        }
        MetaNote::Failed { recovery, member } => {
            tracing::warn!(%recovery, failed = %member, "server failed");
        }
        MetaNote::PlannedStarted { recovery, server, cause } => {
            tracing::info!(%recovery, %server, cause = cause.name(), "planned work started");
        }
        MetaNote::RecoveryStep { recovery, step } => {
            tracing::info!(%recovery, ?step, "recovery entered the next step");
        }
        MetaNote::StopEntered { phase: StopPhase::Quiescing } => {
            tracing::info!("stopping the cluster: servers no longer accept requests");
        }
        MetaNote::StopEntered { phase: StopPhase::Ending } => {
            tracing::info!("stopping the cluster: servers are flushing their data and exiting");
        }
        MetaNote::StopEntered { phase: StopPhase::Over } => {
            tracing::info!("stopping the cluster: servers have exited")
        }
        MetaNote::RecoveryDone { recovery } => tracing::info!(%recovery, "recovery completed"),
        MetaNote::Unfit { server, reason: RegistrationRefusal::MetaserverEmpty } => {
            tracing::error!(
                %server,
                "this metaserver's state is empty, but a server of an existing cluster tried to \
                 register; that server continues without a metaserver. Stop this metaserver, then \
                 restore its state or run `tandem --role meta rebuild`"
            );
        }
        MetaNote::Unfit { server, reason } => tracing::warn!(
            %server,
            ?reason,
            "server continues without this metaserver until the metaserver's state is up to date"
        ),
        MetaNote::NeverIssued { member } => tracing::error!(
            %member,
            "this metaserver's state is stale: it has no record of this server's registration. The \
             metaserver makes no decisions until it has caught up from all servers. If you have \
             newer state, start a metaserver with that state"
        ),
        MetaNote::Delayed { server, delay: Delay::Alive { member } } => tracing::warn!(
            %server,
            "registration delayed: the server connected from another location while {member} may \
             still be running; waiting for the heartbeats of {member} to stop"
        ),
        MetaNote::Delayed { server, delay: Delay::Needed { member } } => tracing::warn!(
            %server,
            "registration delayed: the server lacks the data of {member}, and no reachable server \
             has all of that data; waiting for a server with another replica. If there is none, \
             start the server with its most recent state directory, or, as a last resort that can \
             lose writes, run `tandem admin fence {member}`, then `tandem admin recover`"
        ),
        MetaNote::WentBack { member } => tracing::error!(
            %member,
            "the server's disk was rolled back to an earlier state: the server must restart"
        ),
        MetaNote::Outdated { member, set, epoch } => tracing::error!(
            %member, %set, %epoch,
            "this metaserver's state is stale: a server reports a configuration that the \
             metaserver has no record of. The metaserver makes no decisions until it has caught up \
             from all servers. If you have newer state, start a metaserver with that state"
        ),
        MetaNote::StaysOutdated { gaps } => {
            for gap in gaps {
                tracing::error!("this metaserver's state is stale and cannot catch up yet: {gap}");
            }
        }
        MetaNote::CaughtUp { servers } => tracing::warn!(
            servers = servers.len(),
            "this metaserver's state has caught up from the reports of all servers"
        ),
        MetaNote::Misbehaved { link, reason } => {
            tracing::error!(%link, reason, "protocol violation by a server; closing the \
                connection");
        }
    }
}
