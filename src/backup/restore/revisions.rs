//! Decides whether a restore must raise the target cluster's revisions (rule 31).
//!
//! Otherwise a revision or fencing token from the old cluster could match, or exceed, a new one.

use tandem_client::block_on;
use tandem_protocol::message::Command;
use tandem_protocol::types::{KeySet, LossEpoch};

use super::Restore;
use crate::BackupError;

/// Loss epochs above the backup's highest. The old cluster may have used some after the backup:
/// this covers one rebuild and five more reopenings.
const MARGIN: u32 = 16;

impl Restore<'_> {
    /// The loss epoch that all key sets must reach before `write`; none if their revisions are
    /// already above those of the backup.
    pub fn revision_floor(&self) -> Result<Option<LossEpoch>, BackupError> {
        let cluster = block_on(self.context.view())?.cluster.to_string();
        let is_ahead = cluster == self.point.manifest.cluster && self.has_reached_backup()?;
        Ok((!is_ahead).then(|| LossEpoch(self.point.loss_epoch_max.saturating_add(MARGIN))))
    }

    /// Whether every key set has reached its revision in the backup. Revisions only grow within a
    /// cluster, unless all of its disks were rolled back.
    fn has_reached_backup(&self) -> Result<bool, BackupError> {
        let revisions = &self.point.newest;
        // A client may be restricted to the prefixes that it restores.
        let prefix = self.prefixes.first().cloned().unwrap_or_default();
        let first_key = |set| Command::Scan {
            set: KeySet(set as u16),
            prefix: prefix.clone(),
            after: None,
            items_max: 1,
            bytes_max: 1,
            keys_only: true,
            may_skip: true,
        };
        let scans = (0..revisions.len()).map(first_key).collect();
        let pages = block_on(self.context.session().engine().execute_all(scans));
        for (page, revision) in pages.into_iter().zip(revisions) {
            if page?.position().is_none_or(|it| it.revision() < *revision) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
