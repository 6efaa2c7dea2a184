//! `tandem admin finalize-format`: raises a cluster of version 0.2.0 to the latest format
//! (rule 35). A metaserver of this version does that by itself.
//!
//! The order of the steps matters. Only once every server is known to be upgraded does the scan for
//! reserved keys prove anything, because older servers can still create such keys.

use std::thread;
use std::time::Duration;

use serde_json::json;
use tandem_client::{ScanOptions, block_on};
use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, ClusterRequest, FormatStatus};
use tandem_protocol::row::FormatVersion;
use tandem_protocol::system::RESERVED_PREFIX;
use tandem_protocol::text::in_quotes;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::ServerId;
use tandem_server::Exit;

use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver::{self, POLL_INTERVAL};
use crate::status;
use crate::status::format::listed;

/// The most reserved keys that the error message names.
const KEYS_NAMED_MAX: usize = 10;

/// Switch a cluster of version 0.2.0 to the latest data format.
///
/// A rolling upgrade from 0.2.0 needs this first, and `admin restart` includes it. It cannot be
/// undone: versions before 0.2.0 can no longer run the cluster or back it up. All servers and
/// standby metaservers must be running. Client requests do not fail during the change.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Run all checks without making any change.
    #[arg(long)]
    dry_run: bool,
}

const EXAMPLES: &str = "\
Examples:
  tandem admin finalize-format --dry-run";

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let dry_run = self.dry_run;
        let latest = FormatVersion::LATEST;
        let before = raise(context, dry_run)?;
        let is_change = before < latest;
        let text = match (is_change, dry_run) {
            (false, _) => format!("the cluster is already at format {latest}"),
            (true, true) => format!("dry run: the cluster can be finalized to format {latest}"),
            (true, false) => format!("finalized: the cluster is at format {latest}"),
        };
        let version = if dry_run { before } else { latest };
        let changed = is_change && !dry_run;
        let json = || json!({ "format": version.number(), "changed": changed, "dry_run": dry_run });
        context.succeed(json, &text)
    }
}

/// Raises the format, or with `dry_run` only checks that it can. Returns the previous format.
pub fn raise(context: &CommandContext, dry_run: bool) -> Result<FormatVersion, CommandError> {
    let before = current_status(context)?;
    check_blockers(&before)?;
    if before.version == FormatVersion::V1 {
        check_reserved_keys(context)?;
    }
    if !dry_run {
        finalize(context)?;
    }
    Ok(before.version)
}

/// Waits while a new metaserver collects the servers' versions.
fn current_status(context: &CommandContext) -> Result<FormatStatus, CommandError> {
    let deadline = clock::now() + Span::from(context.timeout);
    loop {
        let overview = block_on(status::fetch(context, context.timeout))?;
        if let Some(status) = overview.format {
            return Ok(status);
        }
        if !pause_before(deadline) {
            let message = "the metaserver does not know the cluster's format yet, because it is \
                waiting for servers; see `tandem status`";
            return Err(CommandError { exit: Exit::Unavailable, message: message.to_owned() });
        }
    }
}

fn check_blockers(status: &FormatStatus) -> Result<(), CommandError> {
    if status.blockers.is_empty() {
        return Ok(());
    }
    Err(refused(&format!(
        "{}. Start each of them with version 0.2.0, or remove it from the cluster",
        listed(&status.blockers)
    )))
}

fn check_reserved_keys(context: &CommandContext) -> Result<(), CommandError> {
    let mut scan = context.session().scan_keys(RESERVED_PREFIX, ScanOptions::default());
    let mut named = Vec::new();
    while let Some(record) = block_on(scan.next())? {
        if named.len() == KEYS_NAMED_MAX {
            named.push("and more".to_owned());
            break;
        }
        named.push(in_quotes(&record.key));
    }
    if named.is_empty() {
        return Ok(());
    }
    Err(refused(&format!(
        "format {} reserves the key prefix {}. Stop the whole cluster and start it with this \
         version, or copy the values of these keys elsewhere and delete the keys: {}",
        FormatVersion::V2,
        in_quotes(RESERVED_PREFIX),
        named.join(", ")
    )))
}

/// Repeats the idempotent request until every connected server has confirmed the format.
fn finalize(context: &CommandContext) -> Result<(), CommandError> {
    let deadline = clock::now() + Span::from(context.timeout);
    loop {
        let request = context
            .client
            .request(ClusterRequest::RaiseFormat(FormatVersion::LATEST), context.timeout);
        let (exit, progress) = match block_on(request) {
            Ok(ClusterAnswer::Format(status)) => {
                check_blockers(&status)?;
                match status.pending.first() {
                    _ if status.version < FormatVersion::LATEST => {
                        (Exit::Unavailable, "the format has not changed".to_owned())
                    }
                    Some(ServerId(id)) => (
                        Exit::Unknown,
                        format!("the format is final, but server {id} has not confirmed it"),
                    ),
                    None => return Ok(()),
                }
            }
            // The metaserver has restarted, perhaps after it stored the format.
            Ok(ClusterAnswer::Refused(ClusterRefusal::Busy)) => {
                (Exit::Unknown, "the metaserver is busy".to_owned())
            }
            other => return metaserver::check_reply(other).and(metaserver::unexpected_response()),
        };
        if !pause_before(deadline) {
            let message = format!("timed out: {progress}; run the command again");
            return Err(CommandError { exit, message });
        }
    }
}

/// Waits before the next poll. Returns false if `deadline` has passed.
fn pause_before(deadline: Time) -> bool {
    let left = Duration::from(deadline.since(clock::now()));
    thread::sleep(POLL_INTERVAL.min(left));
    !left.is_zero()
}

fn refused(reason: &str) -> CommandError {
    let message = format!("the format cannot be finalized, and nothing was changed: {reason}");
    CommandError::refused(message)
}
