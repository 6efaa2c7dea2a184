//! The on-disk formats of backups and archives, and the code that writes, reads and verifies them.
//!
//! ```text
//!   DIR/manifest.json    the cluster ID, and the revision of each key set; written last
//!   DIR/set-00000.tandem the records of one key set, in checksummed blocks
//! ```
//!
//! Each key set is a consistent snapshot at its own revision. There is no common point in time
//! across key sets. A directory without a manifest is an unfinished backup. An `archive` adds a
//! change log to a series of backups.

pub mod archive;
pub mod file;
pub mod manifest;
pub mod recovery_point;
pub mod snapshot;
mod ttls;
pub mod verify;

use std::sync::atomic::{AtomicUsize, Ordering};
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
pub fn in_parallel<T: Sync, E: Send>(
    threads: usize,
    items: &[T],
    work: impl Fn(&T) -> Result<(), E> + Sync,
) -> Result<(), E> {
    let next = AtomicUsize::new(0);
    let failure = Mutex::new(None);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Err(error) = work(item) {
                        next.store(items.len(), Ordering::Relaxed);
                        failure.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(error);
                    }
                }
            });
        }
    });
    failure.into_inner().unwrap_or_else(PoisonError::into_inner).map_or(Ok(()), Err)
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
