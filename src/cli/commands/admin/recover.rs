//! `tandem admin recover`: reopens lost key sets from a stale replica on a server's disk.

use std::fmt::Write;
use std::thread;

use serde_json::{Value, json};
use tandem_client::block_on;
use tandem_metaserver::rebuild::format_key_sets;
use tandem_os::clock;
use tandem_protocol::message::{
    BlockedKeySets, ClusterAnswer, ClusterRefusal, ClusterRequest, Obstacle, SetLoss, StaleReplica,
};
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, Op, ServerId};
use tandem_server::Exit;
use tandem_server::status::{obstacles, timestamp};
use time::OffsetDateTime;

use super::KeySets;
use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};
use crate::parser::values;
use crate::{metaserver, status};

/// Reopen lost key sets from an outdated replica.
///
/// A key set is lost when all of its members are confirmed dead or fenced. Servers keep their
/// outdated replicas on disk until the key set is reopened. Without --accept-loss, this command
/// only reports the age of the replica.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    sets: KeySets,
    /// ID of the server that holds the outdated replica.
    #[arg(long, value_name = "SERVER", value_parser = values::server)]
    from: ServerId,
    /// Confirm that all writes newer than the replica are permanently lost.
    #[arg(long)]
    accept_loss: bool,
}

const EXAMPLES: &str = "\
Recovering a lost key set:
  tandem status                                  # find an outdated replica
  tandem admin recover 3 --from 1                # check the replica's age
  tandem admin recover 3 --from 1 --accept-loss";

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let selected = self.sets.one();
        let from = self.from;
        let accept_loss = self.accept_loss;
        let ClusterAnswer::Losses(losses) =
            metaserver::request(context, ClusterRequest::Losses, context.timeout)?
        else {
            return metaserver::unexpected_response();
        };
        let replica = |loss: &SetLoss| loss.copies.iter().find(|it| it.0 == from).map(|it| it.1);
        let wanted = |loss: &SetLoss| selected.is_none_or(|set| loss.set == set);
        let found: Vec<(&SetLoss, StaleReplica)> = losses
            .iter()
            .filter(|it| it.lost && wanted(it))
            .filter_map(|it| Some((it, replica(it)?)))
            .collect();
        if found.is_empty() {
            refuse_during_restore(context, Some(from), selected)?;
            let refusal = match selected {
                Some(set) if losses.iter().any(|it| it.set == set && it.lost) => {
                    ClusterRefusal::NoOldCopy { set, server: from }
                }
                Some(set) => {
                    metaserver::require_key_set(context, set)?;
                    ClusterRefusal::NotLost(set)
                }
                None => {
                    let message = format!("server {} has no replica of any lost key set", from.0);
                    return Err(CommandError::refused(message));
                }
            };
            return Err(metaserver::refusal(refusal));
        }
        if accept_loss {
            reopen(context, from, found.iter().map(|(loss, _)| loss.set).collect())?;
        }
        match context.format {
            OutputFormat::Json => {
                let sets: Vec<Value> = found
                    .iter()
                    .map(|(loss, _)| json!({ "set": loss.set.0, "loss": status::json::loss(loss) }))
                    .collect();
                output::json(&json!({ "recovered": accept_loss, "sets": sets }))?;
            }
            OutputFormat::Table => {
                for (loss, replica) in &found {
                    output::line(describe(loss, from, replica))?;
                }
            }
        }
        if accept_loss {
            return Ok(Exit::Success);
        }
        let message = format!(
            "nothing was changed; add --accept-loss to recover from the replicas on server {} and \
             discard all other replicas of these key sets",
            from.0
        );
        Err(CommandError::refused(message))
    }
}

/// Fails if `from`, or any server, is restoring a stale replica. That replica is not listed yet,
/// and `admin revive` would discard it.
pub(super) fn refuse_during_restore(
    context: &CommandContext,
    from: Option<ServerId>,
    selected: Option<KeySet>,
) -> Result<(), CommandError> {
    let overview = block_on(status::fetch(context, context.timeout))?;
    match find_restore(&overview.obstacles, from, selected).map(obstacles::describe) {
        Some((summary, remedy)) => Err(CommandError::refused(format!("{summary} {remedy}"))),
        None => Ok(()),
    }
}

fn find_restore(
    obstacles: &[BlockedKeySets],
    from: Option<ServerId>,
    selected: Option<KeySet>,
) -> Option<&BlockedKeySets> {
    obstacles.iter().find(|blocked| {
        let Obstacle::Restoring { server } = blocked.obstacle else { return false };
        from.is_none_or(|from| from == server)
            && selected.is_none_or(|set| blocked.sets.contains(&set))
    })
}

/// Describes the age of a stale replica, so that the operator can decide whether to use it.
fn describe(loss: &SetLoss, from: ServerId, replica: &StaleReplica) -> String {
    let mut message = format!(
        "key set {}: the replica ends at op {} of epoch {}",
        loss.set.0, replica.end.op.0, replica.end.epoch.0
    );
    let written = replica.written.and_then(|it| OffsetDateTime::from_unix_timestamp(it).ok());
    if let Some(written) = written {
        let _ = write!(message, ", last modified {}", timestamp(written));
    }
    let committed = loss.committed;
    if committed > replica.end.op {
        let _ = write!(message, "; acknowledged writes up to op {} are missing", committed.0);
    } else if committed == Op(0) {
        message.push_str("; the number of missing acknowledged writes is unknown");
    }
    if let Some(newer) = status::losses::newer_replica(loss, from) {
        let _ = write!(message, "; the replica on server {} is MORE RECENT", newer.0);
    }
    message
}

/// Polls the metaserver until all of `sets` are reopened.
fn reopen(context: &CommandContext, from: ServerId, sets: Vec<KeySet>) -> Result<(), CommandError> {
    let deadline = clock::now() + Span::from(context.timeout);
    let mut left = sets;
    loop {
        let mut waiting = Vec::new();
        for set in left {
            let timeout = deadline.since(clock::now()).into();
            match metaserver::request(context, ClusterRequest::TakeBack { set, from }, timeout)? {
                ClusterAnswer::TakingBack { done: true } => {}
                ClusterAnswer::TakingBack { done: false } => waiting.push(set),
                _ => return metaserver::unexpected_response(),
            }
        }
        if waiting.is_empty() {
            return Ok(());
        }
        left = waiting;
        let rest = deadline.since(clock::now());
        if rest == Span::ZERO {
            let message = format!(
                "timed out waiting for server {} to recover {}; check the outcome with `tandem \
                 status`",
                from.0,
                format_key_sets(&left)
            );
            return Err(CommandError { exit: Exit::Unknown, message });
        }
        thread::sleep(metaserver::POLL_INTERVAL.min(rest.into()));
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a restore blocks `admin revive` and `admin recover` only for its own key sets.
    //! Method: one lost key set, and one that server 2 is restoring.

    use super::*;

    #[test]
    fn a_restore_blocks_commands_that_select_its_key_set_and_server() {
        let restoring = Obstacle::Restoring { server: ServerId(2) };
        let obstacles = [
            BlockedKeySets { obstacle: Obstacle::Lost, sets: vec![KeySet(0)] },
            BlockedKeySets { obstacle: restoring, sets: vec![KeySet(1)] },
        ];
        let find = |from: Option<u16>, set: Option<u16>| {
            find_restore(&obstacles, from.map(ServerId), set.map(KeySet))
        };
        for (from, set) in [(None, None), (None, Some(1)), (Some(2), None), (Some(2), Some(1))] {
            assert_eq!(find(from, set), Some(&obstacles[1]), "{from:?}, {set:?}");
        }
        for (from, set) in [(None, Some(0)), (Some(1), None), (Some(2), Some(0))] {
            assert_eq!(find(from, set), None, "{from:?}, {set:?}");
        }
    }
}
