//! Runs the archiver and the size limiter until a shutdown, and outlasts a full disk.
//!
//! After a failed write, the state of the open files is unknown. So a full disk is handled like a
//! crash: the archiver stops, space is freed, and a new archiver resumes from the last checkpoint.

use std::cell::Cell;
use std::path::Path;
use std::pin::pin;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::thread::scope;
use std::time::Duration;

use tandem_os::clock;
use tokio::time::sleep;

use super::archiver::{self, ArchiverSetup};
use super::backoff::FullDiskBackoff;
use super::directory::ArchiveDirectory;
use super::limiter::SizeLimiter;
use super::timeline::ClockReadings;
use super::{ArchiveStatus, RetentionPolicy, retention};
use crate::{BackupContext, BackupError, BackupErrorKind, runtime};

/// How often the limiter is asked whether it has freed space.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of a shutdown by a signal.
pub struct ArchiverShutdownResult {
    /// The last recovery point of this cluster.
    pub complete_ms: Option<u64>,
    /// Why the archive may lack writes from before the signal.
    pub incomplete: Option<&'static str>,
}

/// Archives into `path` until a shutdown, and keeps `status` current. `listen` runs on the
/// archiver's runtime, and returns a future that completes when the shutdown is requested.
pub fn run<F: Future<Output = ()>>(
    context: &BackupContext,
    path: &Path,
    policy: RetentionPolicy,
    status: &Mutex<ArchiveStatus>,
    listen: impl FnOnce() -> Result<F, BackupError>,
) -> Result<ArchiverShutdownResult, BackupError> {
    let frontend = context.frontend;
    let directory = &ArchiveDirectory::lock(path)?;
    let started = ClockReadings::read();
    let apply_retention = || {
        let since_ms = policy.since_ms(started, ClockReadings::read());
        retention::apply(directory, since_ms, &AtomicBool::new(false), frontend)
    };
    // Retention comes before the first write, because the disk may be full.
    apply_retention()?;
    directory.mark()?;
    for segment in directory.segments()?.iter().filter(|it| !it.is_owned()) {
        frontend.warn(&format!(
            "{} is not marked as a segment of this archive, and is never deleted",
            segment.path.display()
        ));
    }
    let runtime = &runtime()?;
    let view = &runtime.block_on(context.view())?;
    let mut signal = pin!(runtime.block_on(async { listen() })?);
    let limiter = &SizeLimiter::new(directory, policy, started, frontend, status);
    let setup = ArchiverSetup { context, runtime, directory, policy, started, view, limiter };
    scope(|threads| {
        let _stop = limiter.stop_guard();
        threads.spawn(|| limiter.run());
        let (_running, stop) = std::sync::mpsc::channel();
        threads.spawn(move || super::namespaces::follow(context, &directory.path, &stop));
        let (mut backoff, mut complete_ms) = (FullDiskBackoff::default(), None);
        let is_signalled = Cell::new(false);
        loop {
            let shutdown = async {
                signal.as_mut().await;
                is_signalled.set(true);
            };
            let outcome = archiver::run(setup, &mut backoff, shutdown);
            complete_ms = outcome.complete_ms.or(complete_ms);
            let failure = match outcome.incomplete {
                Ok(incomplete) => return Ok(ArchiverShutdownResult { complete_ms, incomplete }),
                Err(failure) if failure.kind == BackupErrorKind::DiskFull => failure,
                Err(failure) => return Err(failure),
            };
            let delay = backoff.on_failure(outcome.was_backing_up, clock::now());
            frontend.warn(&format!("{failure}; retrying in {} s", delay.as_secs()));
            // This deletes the unfinished base backup, which may be what has filled the disk.
            apply_retention()?;
            limiter.on_disk_full();
            if is_signalled.get()
                || !runtime.block_on(wait_for_space(limiter, delay, signal.as_mut()))
            {
                let incomplete = Some("its disk is full");
                return Ok(ArchiverShutdownResult { complete_ms, incomplete });
            }
            // The base backup must get the new space before the log does: without that backup, the
            // current segment can never be deleted.
            if limiter.take_has_deleted() {
                backoff.reset_backup_delay();
            }
        }
    })
}

/// Returns false if the shutdown comes first.
async fn wait_for_space(
    limiter: &SizeLimiter<'_>,
    delay: Duration,
    shutdown: impl Future<Output = ()>,
) -> bool {
    let freed = async {
        sleep(delay).await;
        while limiter.is_freeing_space() {
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = shutdown => false,
        () = freed => true,
    }
}
