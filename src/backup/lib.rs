//! The on-disk formats of backups and archives, and the code that writes, reads and verifies them.
//!
//! ```text
//!   DIR/manifest.json     the cluster ID, and the revision of each key set; written last
//!   DIR/set-00000.tandem  the keys and pages of one key set, in checksummed blocks
//!   DIR/system.tandem     at format 2: the leases, and the intents of undecided transactions
//! ```
//!
//! At format 2 the revisions are a consistent cut (rule 42). A directory without a manifest is an
//! unfinished backup. An `archive` adds a change log to a series of backups.

pub mod archive;
mod capture;
pub mod collections;
pub mod file;
mod format1;
pub mod holds;
pub mod manifest;
pub mod positions;
pub mod recovery_point;
mod replay;
pub mod row;
mod system;
pub mod take;
pub mod verify;

use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use indicatif::{ProgressBar, ProgressStyle};
use tandem_client::Client;
use tandem_os::clock;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::ClusterRequest;
use tandem_server::Exit;

use crate::failure::CommandError;

/// The maximum number of key sets that are read or written concurrently.
const THREADS_MAX: usize = 8;

/// The memory budget of all threads, which limits their number if values are large.
const BYTES_MAX: usize = 160 << 20;

/// The timeout of the request that reports a backup to the metaserver.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of key sets to read or write concurrently.
pub fn threads(limits: &ServerLimits) -> usize {
    (BYTES_MAX / limits.write_bytes_max().max(1)).clamp(1, THREADS_MAX)
}

/// Like `threads`, for a cluster that has other clients. Those clients may run on this machine, so
/// the number of cores is a further limit.
pub fn threads_under_load(limits: &ServerLimits) -> usize {
    threads(limits).min(cores().max(2))
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, |it| it.get())
}

/// Calls `work` for each item on a pool of threads, until one call fails.
pub fn in_parallel<T, E: Send>(
    threads: usize,
    items: impl IntoIterator<Item = T, IntoIter: Send>,
    work: impl Fn(T) -> Result<(), E> + Sync,
) -> Result<(), E> {
    // The remaining items, or the first failure.
    let state = Mutex::new(Ok(items.into_iter()));
    let lock = || state.lock().unwrap_or_else(PoisonError::into_inner);
    let next = || lock().as_mut().ok().and_then(Iterator::next);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                if let Err(error) = std::iter::from_fn(next).try_for_each(&work)
                    && let state @ Ok(_) = &mut *lock()
                {
                    *state = Err(error);
                }
            });
        }
    });
    state.into_inner().unwrap_or_else(PoisonError::into_inner).map(drop)
}

/// Reports the time of a backup to the metaserver, which exports it as a metric.
pub async fn report_to_metaserver(client: Client, at_ms: u64) {
    let reply =
        client.request(ClusterRequest::BackedUp { at: at_ms / 1_000 }, REPORT_TIMEOUT).await;
    if let Err(error) = reply {
        tracing::debug!("could not report the backup to the metaserver: {error}");
    }
}

/// The failure for a backup or an archive that is corrupt or incomplete.
pub fn damaged(message: String) -> CommandError {
    CommandError { exit: Exit::Refused, message }
}

pub fn progress_bar(template: &str, total: u64) -> ProgressBar {
    let bar = ProgressBar::new(total);
    match ProgressStyle::with_template(template) {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

/// The current Unix time in milliseconds.
pub fn now_ms() -> u64 {
    let since = SystemTime::from(clock::wall_clock()).duration_since(UNIX_EPOCH);
    u64::try_from(since.unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// Formats a Unix time in milliseconds as RFC 3339, in UTC.
pub fn format_time(ms: u64) -> String {
    /// The last millisecond of the year 9999, after which RFC 3339 has no times.
    const MS_MAX: u64 = 253_402_300_799_999;
    let since = Duration::from_millis(ms.min(MS_MAX));
    humantime::format_rfc3339_millis(UNIX_EPOCH + since).to_string()
}
