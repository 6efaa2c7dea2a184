//! `tandem admin set`: changes the replication settings, or raises the fencing tokens.

use std::collections::BTreeSet;
use std::num::NonZeroU16;

use serde_json::json;
use tandem_config::ClusterConfig;
use tandem_protocol::message::{ClusterRefusal, ClusterRequest, MoveCommand, ReplicationChange};
use tandem_protocol::token;
use tandem_protocol::types::LossEpoch;
use tandem_server::Exit;

use super::{moves, raise};
use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;
use crate::output::counted;

/// Change the replication settings, or raise the fencing tokens.
///
/// replicas=N waits until every key set has the new number of replicas. Client requests do not fail
/// during the change. Update cluster.toml to match. The default timeout is 1h. replicas=all places
/// every key set on every server, including servers that are added later.
///
/// With min_write_copies=N, a key set with fewer than N replicas rejects writes. From then on,
/// the value in cluster.toml is ignored.
///
/// min-token=N makes all future fencing tokens exceed N, for example after a migration from etcd.
/// It cannot be undone. It pauses each key set briefly, restarts watches, and leaves a gap in an
/// archive.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Setting to change: replicas=N, replicas=all, min_write_copies=N or min-token=N.
    #[arg(value_name = "NAME=VALUE", value_parser = setting)]
    setting: ClusterSetting,
    /// Print the planned change without making it.
    #[arg(long)]
    dry_run: bool,
}

const EXAMPLES: &str = "\
Examples:
  tandem admin set replicas=3 --dry-run
  tandem admin set min_write_copies=2 --dry-run
  tandem admin set min-token=5000000";

#[derive(Clone, Copy, Debug)]
enum ClusterSetting {
    Replicas(u16),
    Everywhere,
    MinWriteCopies(NonZeroU16),
    MinToken(u64),
}

fn setting(text: &str) -> Result<ClusterSetting, &'static str> {
    let (name, value) = text.split_once('=').unwrap_or((text, ""));
    let value = value.trim();
    // cluster.toml spells names with underscores, and the command line with dashes.
    match name.trim().replace('_', "-").as_str() {
        "replicas" if value.trim_matches('"').eq_ignore_ascii_case("all") => {
            Ok(ClusterSetting::Everywhere)
        }
        "replicas" => (value.parse().ok().filter(|&it| it > 0).map(ClusterSetting::Replicas))
            .ok_or("expected replicas=N with N at least 1, such as replicas=3, or replicas=all"),
        "min-write-copies" => (value.parse().ok().map(ClusterSetting::MinWriteCopies))
            .ok_or("expected min_write_copies=N with N at least 1, such as min_write_copies=2"),
        "min-token" => (value.parse().ok().map(ClusterSetting::MinToken))
            .ok_or("expected min-token=N with an unsigned 64-bit N, such as min-token=5000000"),
        _ => Err("expected min_write_copies=N, replicas=all, replicas=N or min-token=N"),
    }
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        let moves =
            matches!(self.setting, ClusterSetting::Replicas(_) | ClusterSetting::Everywhere);
        moves::profile(moves && !self.dry_run)
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        match self.setting {
            ClusterSetting::Replicas(copies) => self.set_replicas(context, copies),
            ClusterSetting::Everywhere => self.set_everywhere(context),
            ClusterSetting::MinWriteCopies(floor) => self.set_write_floor(context, floor),
            ClusterSetting::MinToken(token) => self.set_min_token(context, token),
        }
    }
}

/// Asks to write `line` into `cluster.toml`, unless the client's copy of the file has that value.
fn reminder(
    context: &CommandContext,
    line: &str,
    has_value: impl FnOnce(&ClusterConfig) -> bool,
) -> String {
    if context.config.cluster().is_some_and(has_value) {
        return String::new();
    }
    format!("; also set `{line}` in cluster.toml")
}

impl Args {
    fn set_replicas(&self, context: &CommandContext, copies: u16) -> Result<Exit, CommandError> {
        if self.dry_run {
            return moves::dry_run(context, MoveCommand::SetCopies { copies });
        }
        let changed = moves::complete(context, &ClusterRequest::SetCopies { copies })?;
        let reminder = reminder(context, &format!("replicas = {copies}"), |file| {
            !file.is_everywhere() && file.replicas() == usize::from(copies)
        });
        let replicas = counted(copies, "replica");
        let text = format!("every key set now has {replicas} ({changed} changed){reminder}");
        context.succeed(|| json!({ "replicas": copies, "changed": changed }), &text)
    }

    fn set_everywhere(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let change = ReplicationChange::Everywhere;
        let dry_run = self.dry_run;
        let request = ClusterRequest::SetReplication { change, dry_run };
        if dry_run {
            return moves::print_plan(context, request);
        }
        let changed = moves::complete(context, &request)?;
        let reminder = reminder(context, "replicas = \"all\"", ClusterConfig::is_everywhere);
        let text = format!(
            "every server now has a replica of every key set ({changed} changed){reminder}"
        );
        context.succeed(|| json!({ "replicas": "all", "changed": changed }), &text)
    }

    fn set_write_floor(
        &self,
        context: &CommandContext,
        floor: NonZeroU16,
    ) -> Result<Exit, CommandError> {
        let change = ReplicationChange::MinWriteCopies(floor);
        let dry_run = self.dry_run;
        let request = ClusterRequest::SetReplication { change, dry_run };
        metaserver::request(context, request, context.timeout)?;
        let replicas = counted(floor.get(), "replica");
        let reminder = reminder(context, &format!("min_write_copies = {floor}"), |file| {
            file.min_write_copies() == usize::from(floor.get())
        });
        let text = match dry_run {
            true => format!("dry run: writes would need {replicas}"),
            false => format!("writes now need {replicas}{reminder}"),
        };
        context.succeed(|| json!({ "min_write_copies": floor, "dry_run": dry_run }), &text)
    }

    /// Tokens are derived from revisions (rule 32), so this raises the revisions.
    fn set_min_token(&self, context: &CommandContext, token: u64) -> Result<Exit, CommandError> {
        let status = metaserver::status(context, context.timeout)?;
        let loss_epochs = status.sets.iter().map(|it| Some(it.configuration.as_ref()?.loss_epoch));
        let Some(loss_epochs) = loss_epochs.collect::<Option<Vec<LossEpoch>>>() else {
            return Err(metaserver::refusal(ClusterRefusal::Unborn));
        };
        let Some(floor) = token::floor_above(token, &BTreeSet::from_iter(loss_epochs.clone()))
        else {
            let message = format!("no 64-bit fencing tokens are left above {token}");
            return Err(CommandError::refused(message));
        };
        let changed = loss_epochs.iter().filter(|&&it| it < floor).count();
        let dry_run = self.dry_run;
        let key_sets = counted(changed, "key set");
        let text = if dry_run {
            format!("dry run: would raise the revisions of {key_sets}")
        } else {
            raise::to_floor(context, floor)?;
            format!("all future fencing tokens exceed {token} (raised the revisions of {key_sets})")
        };
        let json = || json!({ "min_token": token, "changed": changed, "dry_run": dry_run });
        context.succeed(json, &text)
    }
}
