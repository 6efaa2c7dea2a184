//! Verifies the files of a durable engine, and has the damaged ones replaced.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tandem_disk::durable::base::{BaseStore, StoreCheck};
use tandem_os::clock;
use tandem_protocol::time::Span;
use tokio::sync::oneshot;

use super::pacer::ScrubPacer;
use super::{ScrubCoverage, with_state};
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
    // The main thread's verification of the state files starts here.
    for _ in 0..ATTEMPTS {
        let salvaged_before = base.salvaged_tables();
        let result = read_on_thread(base.clone()).await;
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
async fn read_on_thread(base: Arc<dyn BaseStore>) -> Result<(StoreCheck, u64)> {
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new().name("scrub".to_owned()).spawn(move || {
        let (mut pacer, mut resumed, mut total) = (ScrubPacer::default(), clock::now(), 0);
        let check = read_files(&*base, &mut |bytes| {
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

fn read_files(base: &dyn BaseStore, pace: &mut dyn FnMut(u64)) -> Result<StoreCheck> {
    let check = base.scrub(pace)?;
    // The verification of the log adds its damaged files to `check` here.
    Ok(check)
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
