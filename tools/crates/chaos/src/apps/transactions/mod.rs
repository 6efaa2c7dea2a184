//! Cross-shard transactions and leases, from clients and sidecars that are killed and paused.
//!
//! ```text
//!   client process --+-- library --------------+--> lists, bank accounts, leases
//!        |           +-- Redis --> sidecar ----+
//!     journal --> strict serializability, the bank's total, atomicity in restores
//! ```
//!
//! The journals stay on disk, so the checks can be repeated.

mod check;
mod client;
mod journal;
mod operation;
mod processes;
mod report;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tandem_client::{ScanOptions, Session, block_on};
use tandem_local::wait;
use tandem_protocol::time::Span;

use super::AppContext;
use crate::Arguments;
use crate::nodes::Node;
use crate::threads::{self, Thread};
use client::{Recorder, library};
use journal::Method;
use operation::{ACCOUNTS, OPENING_BALANCE, Operation, account_key, lease_prefix, text};
use processes::{FaultCounts, Processes};

pub use client::run as run_client;
pub use journal::TransactionHistory;
pub use report::TransactionsReport;

pub const LEASE_TTL: Span = Span::from_millis(1_500);

/// Each sidecar listens on the loopback device of its own network namespace.
const SIDECAR_PORT: u16 = 6379;

/// The timeout of the requests before and after the faults, and for the last leases to expire.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The shorter timeout for a run that has already failed, whose cluster may never serve again.
const TIMEOUT_AFTER_FAILURE: Duration = Duration::from_secs(8);

/// The number of lists in one of the final transactions.
const FINAL_LISTS: usize = 50;

/// The directory of the journals of the run in `folder`.
pub fn journals(folder: &Path) -> PathBuf {
    folder.join("transactions")
}

/// Whether `key` is the name key of a lease of this workload, or is attached to one.
pub fn is_leased(key: &[u8]) -> bool {
    key.strip_prefix(b"lease/").unwrap_or(key).starts_with(lease_prefix().as_bytes())
}

pub struct TransactionsApp(Thread<FaultCounts>);

impl TransactionsApp {
    /// Opens the accounts, and starts the processes and their faults.
    ///
    /// # Errors
    /// An account cannot be written, or a process cannot start.
    pub(super) fn start(context: &AppContext, arguments: &Arguments) -> Result<TransactionsApp> {
        std::fs::create_dir(journals(&context.directory)).context("creating a directory")?;
        let client = context.cluster.connect(Node::Observer)?;
        let session = client.session().with_timeout(TIMEOUT);
        for account in 0..ACCOUNTS {
            let put = session.put(account_key(account), OPENING_BALANCE.to_string());
            block_on(put).context("opening an account")?;
        }
        let processes = Processes::start(context, arguments)?;
        Ok(TransactionsApp(threads::spawn("transactions", || processes.run())?))
    }

    /// Waits for the clients, runs the final transactions, and checks the history.
    ///
    /// # Errors
    /// A process could not be controlled, or a journal cannot be read.
    pub(super) fn finish(self, context: &AppContext) -> Result<TransactionsReport> {
        let faults = threads::join(self.0)?;
        let directory = journals(&context.directory);
        let client = context.cluster.connect(Node::Observer)?;
        let has_failed = context.failure_log.has_failures();
        let timeout = if has_failed { TIMEOUT_AFTER_FAILURE } else { TIMEOUT };
        let session = client.session().with_timeout(timeout);
        let ended = write_all_keys(&session, &directory)
            .and_then(|()| wait::until("the end of all leases", timeout, || no_leases(&session)));
        if let Err(error) = ended {
            context.failure_log.record(format!("transactions: {error:#}"));
        }
        let history = TransactionHistory::read(&directory)?;
        Ok(TransactionsReport::new(&history, context.cluster.config.key_sets(), faults))
    }
}

/// Writes and reads every list and account. This reveals lost appends, and locks of either kind
/// that were never released.
fn write_all_keys(session: &Session, directory: &Path) -> Result<()> {
    let lists = Vec::from_iter(TransactionHistory::read(directory)?.lists());
    let recorder = Recorder::create(directory, 0)?;
    let on_list = |&list: &u64| {
        [Operation::Append { list, element: recorder.new_id() }, Operation::ReadList(list)]
    };
    let on_account = |account| {
        let deposit = |amount| Operation::Deposit { account, amount };
        [deposit(1), deposit(-1), Operation::ReadAccount(account)]
    };
    let on_lists = lists.chunks(FINAL_LISTS).map(|it| it.iter().flat_map(on_list).collect());
    for operations in on_lists.chain([Vec::from_iter((0..ACCOUNTS).flat_map(on_account))]) {
        let send = || block_on(library::execute(session, &operations));
        ensure!(
            recorder.record(Method::Batch, &operations, send)?,
            "after healing, '{}' or a later key is still locked or unavailable",
            operations[0].key()
        );
    }
    Ok(())
}

fn no_leases(session: &Session) -> Result<(), String> {
    for prefix in [format!("lease/{}", lease_prefix()), lease_prefix()] {
        let mut scan = session.scan(prefix, ScanOptions::default());
        if let Some(record) = block_on(scan.next()).map_err(|error| error.to_string())? {
            return Err(format!("'{}' still exists", text(&record.key)));
        }
    }
    Ok(())
}
