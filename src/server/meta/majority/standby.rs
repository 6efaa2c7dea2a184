//! The duties of a standby besides voting: it enforces revocations, checks the format, and says why
//! no metaserver is active.

use std::path::Path;

use tandem_disk::voter_file::SnapshotRows;
use tandem_metaserver::majority::{MajorityStore, can_vote};
use tandem_net::LiveCredentials;
use tandem_os::clock;
use tandem_protocol::majority::{ElectionRole, MetaserverId, Stamp, VoterReport};
use tandem_protocol::message::FEATURE_AUTOMATIC_FORMAT;
use tandem_protocol::records::MetaRecord;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::time::{Span, Time};
use tokio::time::sleep;

use super::{MajorityNode, POLL_INTERVAL};
use crate::older_cluster::{confirmed_format, older_cluster_message};

/// Longer than an election, including the startup check.
const EXPLAIN_AFTER: Span = Span::from_millis(8_000);

impl MajorityNode {
    /// Applies the revocations of every snapshot that this metaserver syncs, so that a revoked
    /// metaserver gets no vote. Never returns.
    pub(super) async fn enforce_revocations(&self, credentials: &LiveCredentials, path: &Path) {
        let mut enforced = Stamp::default();
        loop {
            self.driver.until(|store| store.disk().stamp() != enforced).await;
            let snapshot = self.driver.with(|store, _| store.disk().snapshot.clone());
            let snapshot = snapshot.expect("only a snapshot has a stamp");
            enforced = snapshot.stamp;
            // A later version may have written the rows. The error is reported at a takeover.
            let Ok((_, records)) = SnapshotRows::decode(&snapshot.rows, path) else { continue };
            for record in records {
                if let MetaRecord::Settings(row) = record {
                    credentials.set_revocations(&row.current.revocations);
                }
            }
        }
    }

    /// Returns a message if a metaserver of version 0.2.0 is active below format 3. This one could
    /// not take over then (rule 35).
    pub(super) async fn until_older_cluster(&self, path: &Path) -> String {
        loop {
            sleep(POLL_INTERVAL).await;
            let followed = self.driver.with(|store, _| {
                let snapshot = store.disk().snapshot.as_ref()?;
                let active = older_active(&store.reports(clock::now()), snapshot.stamp)?;
                Some((active, snapshot.rows.clone()))
            });
            let Some((active, rows)) = followed else { continue };
            let Ok((_, records)) = SnapshotRows::decode(&rows, path) else { continue };
            match confirmed_format(&records) {
                Some(FormatVersion::LATEST) => return std::future::pending().await,
                Some(format) => {
                    let peer = format!("metaserver {active}");
                    return older_cluster_message("metaserver", &peer, Some(format));
                }
                None => {}
            }
        }
    }

    /// Logs the reason if no metaserver is active for long, and when it changes. Never returns.
    pub(super) async fn explain_missing_quorum(&self) {
        let (mut since, mut logged) = (clock::now(), String::new());
        loop {
            sleep(POLL_INTERVAL).await;
            let now = clock::now();
            match self.driver.with(|store, _| describe_voters(store, now)) {
                None => (since, logged) = (now, String::new()),
                Some(voters) if now.since(since) >= EXPLAIN_AFTER && voters != logged => {
                    tracing::warn!(
                        "no metaserver is active, because an election needs a majority of the \
                         voters: {voters}. If most have lost their state, rebuild it"
                    );
                    logged = voters;
                }
                Some(_) => {}
            }
        }
    }
}

/// The active metaserver, if it runs version 0.2.0 and has no later snapshot than `own`, which may
/// have finalized the format.
fn older_active(reports: &[VoterReport], own: Stamp) -> Option<MetaserverId> {
    let active = reports.iter().find(|report| report.role == ElectionRole::Active)?;
    let is_older = active.process.features & FEATURE_AUTOMATIC_FORMAT == 0;
    (is_older && active.vote.stamp <= own).then_some(active.from)
}

/// The state of each voter. `None` if a metaserver is active, or there are no voters yet.
fn describe_voters(store: &MajorityStore, now: Time) -> Option<String> {
    let reports = store.reports(now);
    let is_active = |report: &VoterReport| report.role == ElectionRole::Active;
    let voters = store.disk().voters().filter(|_| !reports.iter().any(is_active))?;
    let states = voters.current.iter().map(|(id, disk)| {
        let state = match reports.iter().find(|report| report.from == *id) {
            None => "is unreachable",
            Some(report) if report.vote.disk != *disk => {
                match voters.all().any(|(_, listed)| listed == report.vote.disk) {
                    true => "has the state directory of another metaserver",
                    false => "has lost its state",
                }
            }
            Some(report) if report.role == ElectionRole::Stalled => "has a full or stalled disk",
            Some(report) if !can_vote(report) => "is starting",
            Some(_) => "can vote",
        };
        format!("{id} {state}")
    });
    Some(Vec::from_iter(states).join(", "))
}

#[cfg(test)]
mod tests {
    //! Goal: only a standby that is current behind an older active metaserver checks the format.
    //! Method: one report for each condition.

    use tandem_protocol::majority::{Vote, VoterDiskId, VoterProcess};
    use tandem_protocol::message::{FEATURES, FEATURES_OF_0_2_0};

    use super::*;

    #[test]
    fn a_standby_checks_the_format_only_behind_an_older_active_metaserver() {
        let own = Stamp::default();
        let found = |role, features, stamp| {
            let disk = VoterDiskId(1);
            let report = VoterReport {
                from: MetaserverId::FIRST,
                vote: Vote { disk, promise: Default::default(), stamp, origin: None, counts: true },
                role,
                listed: Default::default(),
                process: VoterProcess { features, ..Default::default() },
                snapshot: None,
            };
            older_active(&[report], own).is_some()
        };
        assert!(found(ElectionRole::Active, FEATURES_OF_0_2_0, own));
        assert!(!found(ElectionRole::Active, FEATURES, own));
        assert!(!found(ElectionRole::Searching, FEATURES_OF_0_2_0, own));
        assert!(!found(ElectionRole::Active, FEATURES_OF_0_2_0, Stamp { batch: 1, ..own }));
    }
}
