//! Raises the target cluster's revisions above those of a backup, before a restore (rule 31).
//!
//! Otherwise a revision or fencing token from the old cluster could match, or exceed, a new one.

use tandem_client::block_on;
use tandem_protocol::message::Command;
use tandem_protocol::types::{KeySet, LossEpoch};
use tandem_server::Exit;
use tandem_server::logs::print_stderr;

use super::selection::RestoreSelection;
use crate::commands::admin::raise;
use crate::context::CommandContext;
use crate::failure::CommandError;

/// Loss epochs above the backup's highest. The old cluster may have used some after the backup:
/// this covers one rebuild and five more reopenings.
const MARGIN: u32 = 16;

/// Returns whether all new revisions will be above those of the backup. If not, it has printed a
/// warning: a restore must also work with older versions, and without the metaserver.
pub(super) fn raise_above(context: &CommandContext, selection: &RestoreSelection<'_>) -> bool {
    let outcome = raise(context, selection);
    if let Err(CommandError { message, .. }) = &outcome {
        print_stderr(format_args!(
            "tandem: warning: revisions were not raised above those of the backup: {message}. The \
             keys are restored anyway, but revisions and fencing tokens of the old cluster may \
             be issued again. Fix the cause, then repeat the restore with --over"
        ));
    }
    outcome.is_ok()
}

/// Whether every key set has reached its revision in the backup. Revisions only grow within a
/// cluster, unless all of its disks were rolled back.
fn has_reached(
    context: &CommandContext,
    selection: &RestoreSelection<'_>,
) -> Result<bool, CommandError> {
    let revisions = &selection.point.newest;
    // A client may be restricted to the prefixes that it restores.
    let prefix = selection.prefixes.first().cloned().unwrap_or_default();
    let first_key = |set| Command::Scan {
        set: KeySet(set as u16),
        prefix: prefix.clone(),
        after: None,
        items_max: 1,
        bytes_max: 1,
        keys_only: true,
    };
    let pages =
        block_on(context.session().execute_all((0..revisions.len()).map(first_key).collect()));
    for (page, revision) in pages.into_iter().zip(revisions) {
        if page?.position().is_none_or(|it| it.revision() < *revision) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn raise(context: &CommandContext, selection: &RestoreSelection<'_>) -> Result<(), CommandError> {
    let backup = selection.point;
    let unavailable = |message| CommandError { exit: Exit::Unavailable, message };
    let view = block_on(context.client.view(context.timeout)).map_err(unavailable)?;
    if view.cluster.to_string() == backup.manifest.cluster && has_reached(context, selection)? {
        return Ok(());
    }
    let floor = LossEpoch(backup.loss_epoch_max.saturating_add(MARGIN));
    raise::to_floor(context, floor)
}
