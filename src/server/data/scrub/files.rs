//! Verifies the files of a durable engine, and has the damaged ones replaced.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tandem_disk::durable::base::{BaseStore, StoreCheck};
use tandem_disk::durable::log;
use tandem_os::clock;
use tandem_protocol::time::Span;
use tandem_protocol::types::WorkerId;
use tokio::sync::oneshot;

use super::pacer::ScrubPacer;
use super::{ScrubCoverage, with_state};
use crate::data::WorkerReport;
use crate::data::storage::recovery;
use crate::data::thread::WorkerDriver;

/// A verification that a damaged manifest has cut short is repeated once.
const ATTEMPTS: usize = 2;

/// The first checkpoint replaces the store's manifest, and the second removes the log's files.
const CHECKPOINTS_AFTER_DAMAGE: usize = 2;

const CHECKPOINT_TIMEOUT: Span = Span::from_millis(60_000);
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) async fn verify(driver: &WorkerDriver) -> ScrubCoverage {
    let mut total = ScrubCoverage { bytes: 0, is_complete: true };
    let Some(base) = driver.with(|_, runtime| Some(runtime.engine.durable()?.base())) else {
        return total;
    };
    if let Err(error) = verify_state_files(driver).await {
        tracing::error!("the scrub cannot verify the state files: {error:#}");
        return ScrubCoverage { is_complete: false, ..total };
    }
    let directory = driver.with(|_, it| recovery::directory(it.context(), it.worker()));
    for _ in 0..ATTEMPTS {
        let salvaged_before = base.salvaged_tables();
        let result = read_on_thread(base.clone(), directory.join("log")).await;
        driver.inputs(driver.with(|machine, runtime| runtime.engine.new_damage(machine)));
        driver.settle();
        let (check, bytes) = match result {
            Ok(result) => result,
            Err(error) => {
                tracing::error!("the scrub cannot read this worker's files: {error:#}");
                return ScrubCoverage { is_complete: false, ..total };
            }
        };
        total = ScrubCoverage { bytes: total.bytes + bytes, is_complete: check.is_complete };
        for file in &check.damaged {
            tracing::error!("the scrub found damage in {}; check the disk", file.display());
        }
        // The store counts the tables itself.
        let tables = base.salvaged_tables() - salvaged_before;
        let others = (check.damaged.len() as u64).saturating_sub(tables);
        with_state(driver, |state| state.replaced_files += others);
        for _ in (0..CHECKPOINTS_AFTER_DAMAGE).filter(|_| !check.damaged.is_empty()) {
            checkpoint(driver).await;
        }
        if check.is_complete {
            break;
        }
    }
    total
}

/// Also returns the bytes that were read. A runtime would wait for its blocking pool before it
/// exits, so this uses a thread of its own.
async fn read_on_thread(base: Arc<dyn BaseStore>, log: PathBuf) -> Result<(StoreCheck, u64)> {
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new().name("scrub".to_owned()).spawn(move || {
        let (mut pacer, mut resumed, mut total) = (ScrubPacer::default(), clock::now(), 0);
        let check = read_files(&*base, &log, &mut |bytes| {
            total += bytes;
            if let Some(pause) = pacer.pause_after(clock::now().since(resumed).into()) {
                std::thread::sleep(pause);
            }
            resumed = clock::now();
        });
        // The worker may have exited.
        let _ = sender.send(check.map(|check| (check, total)));
    })?;
    result.await?
}

fn read_files(base: &dyn BaseStore, log: &Path, pace: &mut dyn FnMut(u64)) -> Result<StoreCheck> {
    let mut check = base.scrub(pace)?;
    check.damaged.extend(log::verify(log, pace)?.damaged.iter().map(|name| log.join(name)));
    Ok(check)
}

/// Has the main thread rewrite the damaged files of the state directory, as part of the scrub of
/// worker 0.
async fn verify_state_files(driver: &WorkerDriver) -> Result<()> {
    if driver.with(|_, runtime| runtime.worker()) == WorkerId(0) {
        let (repaired, result) = oneshot::channel();
        driver.with(|_, runtime| runtime.report(WorkerReport::CheckStateFiles { repaired }));
        let files = result.await??.len();
        with_state(driver, |state| state.count_replaced_files(files));
    }
    Ok(())
}

/// Requests a checkpoint, and waits until it is durable. A full disk can delay it indefinitely.
async fn checkpoint(driver: &WorkerDriver) {
    driver.with(|machine, runtime| {
        if let Some(engine) = runtime.engine.durable() {
            engine.request_checkpoint();
        }
        runtime.engine.checkpoint_if_due(machine);
    });
    let is_pending = || {
        driver.with(|_, runtime| {
            runtime
                .engine
                .durable()
                .is_some_and(|it| it.wants_checkpoint() || it.frozen().is_some())
        })
    };
    let deadline = clock::now() + CHECKPOINT_TIMEOUT;
    while is_pending() && clock::now() < deadline {
        tokio::time::sleep(CHECKPOINT_POLL_INTERVAL).await;
    }
}
