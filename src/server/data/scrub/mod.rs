//! Schedules a worker's scrubs (rule 77).
//!
//! ```text
//!   sleep until due or requested --> verify the files --> compare each secondary --> record
//! ```
//!
//! | module | job |
//! |---|---|
//! | `files` | reads the worker's files on another thread |
//! | `replicas` | compares the secondaries with their primaries |
//! | `pacer` | limits both to a share of the time |
//! | `record` | what survives a restart |
//! | `report` | reports scrubs, repairs and damage to the metaserver |

mod files;
mod pacer;
mod record;
mod replicas;
pub mod report;

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{
    FinishedScrub, IntegrityReport, RepairTotals, ScrubId, ScrubRequest,
};
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, WorkerId};
use tandem_replication::effect::WorkerInput;
use tokio::sync::Notify;

use self::record::{RecordFile, ScrubRecord};
use self::replicas::ReplicaComparer;
use super::context::ServerContext;
use super::thread::WorkerDriver;

/// A process does not start a periodic scrub earlier, so that its recovery goes first.
const START_DELAY: Duration = Duration::from_secs(60);

/// An incomplete scrub is repeated after this fraction of the interval.
const RETRY_DIVISOR: u32 = 8;

/// How often the progress of a scrub is stored.
const SAVE_INTERVAL: Span = Span::from_millis(10_000);

/// The most requested scrubs that wait, and the most whose results are kept.
const REQUESTS_MAX: usize = 8;

/// The state that a worker's scrub task shares with its reports and its control link.
pub struct ScrubState {
    file: RecordFile,
    record: ScrubRecord,
    /// The requested scrubs that have not ended, including those in progress.
    requested: Vec<ScrubId>,
    finished: VecDeque<FinishedScrub>,
    on_request: Rc<Notify>,
    is_running: bool,
    /// The damaged files other than tables that this process has replaced.
    replaced_files: u64,
    /// The repairs of this process that `record` includes.
    recorded: RepairTotals,
    reported: IntegrityReport,
}

impl ScrubState {
    pub fn load(context: &ServerContext, worker: WorkerId) -> ScrubState {
        let file = RecordFile::new(&context.server.state, worker);
        ScrubState {
            record: file.load(unix_time()),
            file,
            requested: Vec::new(),
            finished: VecDeque::new(),
            on_request: Rc::default(),
            is_running: false,
            replaced_files: 0,
            recorded: RepairTotals::default(),
            reported: IntegrityReport::default(),
        }
    }

    pub fn count_replaced_files(&mut self, files: usize) {
        self.replaced_files += files as u64;
    }

    fn request(&mut self, id: ScrubId) {
        let is_known = self.requested.contains(&id) || self.finished.iter().any(|it| it.id == id);
        if !is_known && self.requested.len() < REQUESTS_MAX {
            self.requested.push(id);
            self.on_request.notify_one();
        }
    }

    fn finish(&mut self, scrub: FinishedScrub) {
        self.requested.retain(|id| *id != scrub.id);
        if self.finished.len() == REQUESTS_MAX {
            self.finished.pop_front();
        }
        self.finished.push_back(scrub);
    }
}

/// What one scrub, or a part of it, has read.
#[derive(Clone, Copy, Debug)]
struct ScrubCoverage {
    bytes: u64,
    is_complete: bool,
}

/// Handles a request that the metaserver has forwarded.
pub fn on_request(driver: &WorkerDriver, request: ScrubRequest) {
    match request {
        ScrubRequest::Start(id) => with_state(driver, |state| state.request(id)),
        ScrubRequest::DiscardDamaged(set) => {
            if driver.with(|machine, _| machine.replica(set).is_some()) {
                driver.submit(WorkerInput::DiscardDamaged { set });
            }
        }
    }
}

/// Runs as long as the worker. It does not wake up between two scrubs.
pub async fn run(driver: WorkerDriver) {
    let interval = Duration::from(driver.with(|_, runtime| runtime.context().scrub_interval));
    let on_request = with_state(&driver, |state| state.on_request.clone());
    let mut delay = START_DELAY.min(interval);
    loop {
        if with_state(&driver, |state| state.requested.is_empty()) {
            // A notification may be left from a request that has been served.
            if tokio::time::timeout(delay, on_request.notified()).await.is_ok() {
                continue;
            }
            delay = with_state(&driver, |state| state.record.until_due(unix_time(), interval));
            if !delay.is_zero() {
                // Without a record, each restart would postpone the first scrub.
                save(&driver).await;
                continue;
            }
        }
        driver.until(|machine| machine.member().is_some()).await;
        delay = if scrub(&driver).await { interval } else { interval / RETRY_DIVISOR };
    }
}

/// Runs one scrub, and returns whether it was complete.
async fn scrub(driver: &WorkerDriver) -> bool {
    let (requested, resume_at) = with_state(driver, |state| {
        state.is_running = true;
        // An administrator wants to know the state of the disk now.
        let resume_at = state.record.resume_at.filter(|_| state.requested.is_empty());
        (state.requested.clone(), resume_at)
    });
    let (started, repairs_before) = (clock::now(), report::publish(driver));
    let files = match resume_at {
        Some(_) => ScrubCoverage { bytes: 0, is_complete: true },
        None => files::verify(driver).await,
    };
    let first = resume_at.unwrap_or(KeySet(0));
    let replicas = compare_from(driver, first, files.is_complete, requested.len()).await;
    let is_complete = files.is_complete && replicas.is_complete;
    let repairs = report::publish(driver).minus(repairs_before);
    let (file_bytes, compared_bytes) = (files.bytes, replicas.bytes);
    tracing::info!(
        is_complete,
        file_bytes,
        compared_bytes,
        damaged_files = repairs.files,
        repaired_ranges = repairs.ranges,
        ms = clock::now().since(started).as_millis(),
        "scrub ended"
    );
    with_state(driver, |state| {
        state.record.resume_at = None;
        if is_complete {
            state.record.last_scrub = Some(unix_time());
        }
    });
    save(driver).await;
    with_state(driver, |state| {
        state.is_running = false;
        for id in requested {
            state.finish(FinishedScrub { id, is_complete, file_bytes, compared_bytes, repairs });
        }
    });
    report::publish(driver);
    is_complete
}

/// Compares the replicas from the key set `first` on. While nothing has been left out, a restart
/// can continue the scrub. A periodic scrub, which has no `requests`, yields to a requested one.
async fn compare_from(
    driver: &WorkerDriver,
    first: KeySet,
    has_verified_files: bool,
    requests: usize,
) -> ScrubCoverage {
    let sets: Vec<KeySet> =
        driver.with(|machine, _| machine.replicas().iter().map(|it| it.set()).collect());
    let mut total = ScrubCoverage { bytes: 0, is_complete: true };
    let (mut comparer, mut save_at) = (ReplicaComparer::new(driver), clock::now());
    for set in sets.into_iter().filter(|set| *set >= first) {
        if requests == 0 && with_state(driver, |state| !state.requested.is_empty()) {
            return ScrubCoverage { is_complete: false, ..total };
        }
        if has_verified_files && total.is_complete && save_at <= clock::now() {
            with_state(driver, |state| state.record.resume_at = Some(set));
            save(driver).await;
            save_at = clock::now() + SAVE_INTERVAL;
        }
        let compared = comparer.compare(set).await;
        total.bytes += compared.bytes;
        total.is_complete &= compared.is_complete;
    }
    total
}

async fn save(driver: &WorkerDriver) {
    let file = with_state(driver, |state| state.file.clone());
    file.store(|| with_state(driver, |state| state.record)).await;
}

fn with_state<R>(driver: &WorkerDriver, action: impl FnOnce(&mut ScrubState) -> R) -> R {
    driver.with(|_, runtime| action(&mut runtime.scrub))
}

fn unix_time() -> i64 {
    clock::wall_clock().unix_timestamp()
}
