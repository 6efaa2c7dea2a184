//! Gives a worker the sizes of its replicas, and drives the durable engine's recounts (rule 51).

use std::collections::BTreeSet;
use std::time::Duration;

use tandem_disk::durable::RecountPageRequest;
use tandem_disk::durable::base::BaseStoreError;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;
use tandem_replication::effect::WorkerInput;
use tandem_replication::worker::Worker;

use super::storage::engine::WorkerStorage;
use super::thread::WorkerDriver;

/// The interval between two measurements.
const INTERVAL: Span = Span::from_millis(1_000);

/// After each page a recount pauses this many times as long as the page took to read, so that it
/// leaves most of the disk's time to requests.
const PAUSE_FACTOR: u32 = 3;

/// Runs as long as the worker. It does not wake up while the worker is idle and nothing is left to
/// count.
pub async fn watch(driver: WorkerDriver, key_sets: u16) {
    let mut unreadable = BTreeSet::new();
    loop {
        let next = clock::now() + INTERVAL;
        recount(&driver, key_sets, next, &mut unreadable).await;
        tokio::time::sleep(next.since(clock::now()).into()).await;
        // A recount that meets a damaged table salvages it.
        driver.inputs(driver.with(|machine, runtime| runtime.engine.new_damage(machine)));
        let (sizes, is_pending) = driver.with(|machine, runtime| {
            let sets = || machine.replicas().iter().map(|it| it.set());
            let sizes = sets().filter_map(|set| Some((set, runtime.engine.size(set)?))).collect();
            let counted = counted_sets(machine, &runtime.engine, key_sets);
            let mut readable = counted.into_iter().filter(|set| !unreadable.contains(set));
            let engine = runtime.engine.durable();
            (sizes, engine.is_some_and(|it| readable.any(|set| it.page_to_count(set).is_some())))
        });
        driver.submit(WorkerInput::Sizes { sizes });
        if !is_pending {
            driver.until(|machine| !machine.is_idle()).await;
        }
    }
}

/// The worker's key sets, and then all others of unknown size. Those are empty, but the size of
/// the store's live data is known only with them.
fn counted_sets(machine: &Worker, storage: &WorkerStorage, key_sets: u16) -> Vec<KeySet> {
    let is_unknown = |&set: &KeySet| machine.replica(set).is_none() && storage.size(set).is_none();
    let others = (0..key_sets).map(KeySet).filter(is_unknown);
    machine.replicas().iter().map(|replica| replica.set()).chain(others).collect()
}

/// Reads pages for recounts until none is left, or until `end`.
async fn recount(
    driver: &WorkerDriver,
    key_sets: u16,
    end: Time,
    unreadable: &mut BTreeSet<KeySet>,
) {
    let sets = driver.with(|machine, runtime| counted_sets(machine, &runtime.engine, key_sets));
    for set in sets {
        while clock::now() < end && !unreadable.contains(&set) {
            let page = driver.with(|_, runtime| runtime.engine.durable()?.page_to_count(set));
            let Some(page) = page else { break };
            let Err(error) = count(driver, page).await else { continue };
            if matches!(error.downcast_ref(), Some(BaseStoreError::Full(_))) {
                // The store is closed until the disk has space. The next round retries.
                return;
            }
            // A failed statistic must not stop the server. A request that needs these rows will.
            tracing::error!(%set, "cannot compute the size of the key set: {error:#}");
            unreadable.insert(set);
        }
    }
}

async fn count(driver: &WorkerDriver, page: RecountPageRequest) -> anyhow::Result<()> {
    let read = move || {
        let begun = clock::now();
        page.read().map(|page| (page, Duration::from(clock::now().since(begun))))
    };
    let (page, took) = tokio::task::spawn_blocking(read).await??;
    driver.with(|_, runtime| runtime.engine.durable().map(|it| it.count_page(page)));
    tokio::time::sleep(took * PAUSE_FACTOR).await;
    Ok(())
}
