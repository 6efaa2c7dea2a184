//! Finds the cuts of an archive that respect the real-time order of writes (rule 42).
//!
//! While changes arrive from several key sets, a thread reads the commit points under short holds.
//! It is separate from the archiver's loop, so that a sync of the log never prolongs a hold.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::Scope;
use std::time::Duration;

use tandem_client::engine::RowEvent;
use tandem_client::{Session, WatchPosition};
use tandem_os::clock;
use tandem_protocol::message::SetRevision;
use tandem_protocol::time::Time;
use tandem_protocol::types::KeySet;
use tandem_session::cut::{
    CommitPointReader, CommitPointReading, Cut, HoldPolicy, OrderedCut, OrderedCutFinder,
    SignedTime,
};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::BackupError;
use crate::holds::HoldDriver;

/// An unavailable key set is left out of the rounds while its request is in flight.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The ordered cuts of one watch. The thread exits when this is dropped.
pub struct CutTracker {
    finder: OrderedCutFinder,
    last_changed: Option<KeySet>,
    /// A message asks for a round.
    demand: mpsc::Sender<()>,
    results: Arc<Mutex<RoundResults>>,
}

type RoundResults = Vec<CommitPointReading>;

impl CutTracker {
    /// Follows a watch from `start`, whose entries were all requested before `reached_by`.
    pub fn start<'scope>(
        threads: &'scope Scope<'scope, '_>,
        session: &Session,
        start: &WatchPosition,
        reached_by: SignedTime,
    ) -> Result<CutTracker, BackupError> {
        let reader = CommitPointReader::new(start.key_sets().len() as u16, HoldPolicy::ARCHIVE);
        let driver = HoldDriver::new(session, reader, REQUEST_TIMEOUT);
        let start: Cut = start.key_sets().values().map(|it| it.revision()).collect();
        let (demand, demanded) = mpsc::channel(1);
        let results = Arc::new(Mutex::new(RoundResults::default()));
        let shared = Arc::clone(&results);
        let runtime = crate::runtime()?;
        threads.spawn(move || runtime.block_on(run_rounds(driver, demanded, &shared)));
        let finder = OrderedCutFinder::new(&start, reached_by);
        Ok(CutTracker { finder, last_changed: None, demand, results })
    }

    pub fn on_change(&mut self, change: &RowEvent) {
        let RowEvent { set, revision, bounds, .. } = *change;
        self.finder.on_change(SetRevision { set, revision }, bounds);
        // The log of a key set orders its own writes.
        if self.last_changed.replace(set).is_some_and(|last| last != set) {
            self.take_readings();
            self.request_round();
        }
    }

    /// Takes the commit points that were read between `sent_at` and now.
    pub fn on_mark(&mut self, sent_at: Time, position: &WatchPosition) {
        let received_at = clock::now();
        for (&set, position) in position.key_sets() {
            let point = SetRevision { set, revision: position.revision() };
            self.finder.on_reading(CommitPointReading { point, sent_at, received_at });
        }
    }

    pub fn request_round(&self) {
        // A full channel already asks for one.
        let _ = self.demand.try_send(());
    }

    /// The cuts up to the time of a mark that the watch has passed.
    pub fn take_cuts(&mut self, until: Time) -> Vec<OrderedCut> {
        self.take_readings();
        self.finder.take_cuts(until)
    }

    /// Whether the last checkpoint restores every write that was acknowledged before `time`.
    pub fn covers(&self, time: Time) -> bool {
        self.finder.complete_until() >= time.into()
    }

    fn take_readings(&mut self) {
        let readings = std::mem::take(&mut *lock(&self.results));
        readings.into_iter().for_each(|it| self.finder.on_reading(it));
    }
}

fn lock(results: &Mutex<RoundResults>) -> MutexGuard<'_, RoundResults> {
    results.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs a round on each demand, as soon as the reader allows one.
async fn run_rounds(
    mut driver: HoldDriver,
    mut demanded: mpsc::Receiver<()>,
    results: &Mutex<RoundResults>,
) {
    let mut is_demanded = false;
    loop {
        // The demands so far are all met by the round that starts now.
        if is_demanded && driver.reader.try_start(clock::now()) {
            is_demanded = false;
        }
        let start = driver.reader.next_start().filter(|_| is_demanded);
        let pause = start.map(|at| at.since(clock::now()).into());
        tokio::select! {
            biased;
            // The archiver's watch reports the failures.
            progress = driver.step(), if !driver.is_idle() => {
                lock(results).extend(progress.readings);
            }
            () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            demand = demanded.recv() => match demand {
                Some(()) => is_demanded = true,
                None => return,
            },
        }
    }
}
