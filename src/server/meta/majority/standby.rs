//! The duties of a standby besides voting: it enforces revocations, and says why no metaserver is
//! active.

use std::path::Path;

use tandem_disk::voter_file::SnapshotRows;
use tandem_metaserver::majority::{MajorityStore, can_vote};
use tandem_net::LiveCredentials;
use tandem_os::clock;
use tandem_protocol::majority::{ElectionRole, Stamp, VoterReport};
use tandem_protocol::records::MetaRecord;
use tandem_protocol::time::{Span, Time};
use tokio::time::sleep;

use super::{MajorityNode, POLL_INTERVAL};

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
