//! `admin backup`, `archive`, `restore` and `verify-backup`: a cluster's keys in a directory.
//!
//! ```text
//!   DIR/manifest.json    the cluster, its key sets and the revision of each; written last
//!   DIR/set-00000.tandem the records of a key set, in pieces with a checksum each
//! ```
//!
//! Each key set is as it was at its revision, however much was written meanwhile; there is no one
//! instant over key sets, as there is none for readers. A directory without a manifest is no
//! backup: it was not finished. An archive has backups with the changes after them (`archive`).

mod archive;
mod file;
mod lifetimes;
mod manifest;
mod moment;
mod pace;
mod restore;
mod revisions;
mod take;
mod verify;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use indicatif::{ProgressBar, ProgressStyle};

pub use archive::Keeping;
pub(super) use archive::run as archive;
#[cfg(test)]
pub(crate) use file::PIECE_BYTES_MAX;
pub use restore::Restore;
pub(super) use restore::run as restore;
pub(super) use take::run as take;
pub(super) use verify::run as verify;

use tandem_client::Client;
use tandem_os::clock;
use tandem_protocol::limits::Limits;
use tandem_protocol::message::ClusterRequest;
use tandem_server::Exit;

use super::Failure;

/// Key sets that are read or written at a time, and bytes of them in memory where values are large.
const THREADS: usize = 8;
const BYTES_MAX: usize = 160 << 20;

/// How long the metaserver may take to note a backup.
const TOLD_WITHIN: Duration = Duration::from_secs(5);

/// How many key sets are read or written at a time.
fn threads(limits: &Limits) -> usize {
    (BYTES_MAX / limits.write_bytes_max().max(1)).clamp(1, THREADS)
}

/// The same in a cluster that has other clients. They may run on this machine, and would wait for
/// more threads than it has cores.
fn threads_beside_others(limits: &Limits) -> usize {
    threads(limits).min(cores().max(2))
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, |it| it.get())
}

/// Tells the metaserver, for its metrics, that there is a backup of this time.
async fn tell(client: Client, at_ms: u64) {
    let noted = client.request(ClusterRequest::BackedUp { at: at_ms / 1_000 }, TOLD_WITHIN).await;
    if let Err(error) = noted {
        tracing::debug!("could not report the backup to the metaserver: {error}");
    }
}

/// What is in the way of using a backup.
fn damaged(words: String) -> Failure {
    Failure { exit: Exit::Refused, words }
}

fn bar(template: &str, total: u64) -> ProgressBar {
    let bar = ProgressBar::new(total);
    match ProgressStyle::with_template(template) {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

/// Milliseconds since 1970.
fn now_ms() -> u64 {
    ms(SystemTime::from(clock::wall_clock()))
}

fn ms(at: SystemTime) -> u64 {
    let since = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
