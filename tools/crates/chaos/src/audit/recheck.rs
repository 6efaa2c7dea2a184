//! Repeats the checks of the transactional workloads on the files that an earlier run has left.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use tandem_local::{ADMIN, Cluster, netns};
use tandem_sim::rng::Rng;

use super::coverage::Coverage;
use super::restore::RestoreTarget;
use super::{archiver, check_backups, check_transactions, restore};
use crate::Arguments;
use crate::apps::transactions::{self, TransactionHistory, TransactionsReport};
use crate::failures::FailureLog;

/// Checks the journals, every backup, and `--restores` points in time, and records every failure.
///
/// # Errors
/// A file is missing, or a cluster for a restore cannot be started.
pub fn recheck(arguments: &Arguments, seed: u64, failure_log: &FailureLog) -> Result<()> {
    netns::prepare()?;
    let cluster = Cluster::open(&arguments.binary, &arguments.folder)?;
    let history = TransactionHistory::read(&transactions::journals(&arguments.folder))?;
    let report = TransactionsReport::new(&history, cluster.config().key_sets(), BTreeMap::new());
    report.record_failures(failure_log);
    report.lines().iter().for_each(|line| println!("  {line}"));

    check_backups(arguments, &history, None, failure_log)?;
    let archive = arguments.folder.join("archive");
    let spans = archiver::verify(cluster.client(ADMIN), &archive)?;
    let (coverage, mut rng) = (Coverage::new(spans, history.period()), Rng::new(!seed));
    for _ in 0..arguments.restores {
        let time = coverage.draw(&mut rng).context("the archive has no restorable time")?;
        let restored = restore::restore(arguments, &archive, RestoreTarget::Ordered(time))?;
        let subject = format!("restore of {}", archiver::timestamp(time));
        check_transactions(&history, &restored, &subject, failure_log);
    }
    Ok(())
}
