//! Moves data between a cluster and files: [`back_up`], [`verify()`], [`archive`], [`restore`],
//! [`import`] and [`export`]. Warnings and progress go to the caller's [`Frontend`].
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
mod collections;
mod compression;
mod context;
mod error;
pub mod export;
mod file;
mod holds;
pub mod import;
mod manifest;
pub mod namespaces;
mod omissions;
mod page_check;
mod partial_index;
mod positions;
mod recovery_point;
pub mod remote;
mod replay;
pub mod restore;
mod row;
mod system;
mod take;
pub mod text;
mod transfer;
mod verify;

use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tandem_client::Client;
use tandem_os::clock;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::ClusterRequest;

use self::text::format_time;

pub use self::collections::paged_id;
pub use self::context::{
    BackupContext, Frontend, Metered, Progress, ProgressSink, SignalCheck, Stage,
};
pub use self::error::{BackupError, BackupErrorKind, KeyFailure};
pub use self::file::BLOCK_BYTES_MAX;
pub use self::omissions::{Omission, require_complete};
pub use self::take::back_up;
pub use self::transfer::download::{Downloaded, download};
pub use self::transfer::field_ttls::{ClusterClock, FIELD_CLOCK_TOLERANCE_MS, field_delay_ms};
pub use self::transfer::upload::{CollectionUpload, UploadError};
pub use self::transfer::{local::CollectionView, spool::PageSpool};
pub use self::verify::{Verified, verify};

/// The maximum number of key sets that are read or written concurrently.
const THREADS_MAX: usize = 8;

/// The memory budget of all threads, which limits their number if values are large.
const BYTES_MAX: usize = 160 << 20;

/// The timeout of the request that reports a backup to the metaserver.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of key sets to read or write concurrently.
fn threads(limits: &ServerLimits) -> usize {
    (BYTES_MAX / limits.write_bytes_max().max(1)).clamp(1, THREADS_MAX)
}

/// Like `threads`, for a cluster that has other clients. Those clients may run on this machine, so
/// the number of cores is a further limit.
fn threads_under_load(limits: &ServerLimits) -> usize {
    threads(limits).min(cores().max(2))
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, |it| it.get())
}

/// Calls `work` for each item on a pool of threads, until one call fails.
fn in_parallel<T, E: Send>(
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
async fn report_to_metaserver(client: Client, at_ms: u64) {
    let reply =
        client.request(ClusterRequest::BackedUp { at: at_ms / 1_000 }, REPORT_TIMEOUT).await;
    if let Err(error) = reply {
        tracing::debug!("could not report the backup to the metaserver: {error}");
    }
}

/// A single-threaded runtime for timers.
fn runtime() -> Result<tokio::runtime::Runtime, BackupError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| BackupError::local(format!("cannot start a runtime: {error}")))
}

/// The current Unix time in milliseconds.
pub fn now_ms() -> u64 {
    let since = SystemTime::from(clock::wall_clock()).duration_since(UNIX_EPOCH);
    u64::try_from(since.unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}
