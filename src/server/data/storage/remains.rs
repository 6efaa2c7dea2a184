//! Deletes a worker's quarantined directories and cut-off log files, once the cluster no longer
//! needs them (rule 75). Until then, they may hold the last copy of some keys.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tandem_config::Engine;
use tandem_disk::durable::files::FsLogDirectory;
use tandem_disk::durable::log;
use tandem_protocol::placement;
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::types::{Member, WorkerId};
use tandem_protocol::view::{SetEntry, SetState, View};

use super::super::context::ServerContext;
use super::super::thread::WorkerDriver;
use super::{opening, recovery};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until every key set of `worker` has all its replicas, and then deletes the remains. On a
/// nearly full disk, which receives no replicas, one live replica is enough.
pub async fn remove_when_unneeded(
    driver: WorkerDriver,
    context: Arc<ServerContext>,
    worker: WorkerId,
) {
    let directory = recovery::directory(&context, worker);
    if context.engine != Engine::Durable || !exist(&directory).unwrap_or(true) {
        return;
    }
    let workers = u16::try_from(context.server.workers.len()).unwrap_or(u16::MAX);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let is_unneeded = driver.with(|machine, _| {
            let is_short_of_space = machine.level() >= Some(SpaceLevel::High);
            let replicas = if is_short_of_space { 1 } else { context.replicas.load(Relaxed) };
            let view = machine.view();
            let mut own =
                view.sets.iter().filter(|it| placement::worker(it.set, workers) == worker);
            // The remains may have the rows of a range that every member has lost (rule 76).
            let mut members = machine.replicas().iter().filter(|it| it.is_member());
            members.all(|it| it.damage().is_empty())
                && machine
                    .member()
                    .is_some_and(|me| own.all(|it| is_restored(view, it, me, replicas)))
        });
        if !is_unneeded {
            continue;
        }
        let directory = directory.clone();
        let removed = tokio::task::spawn_blocking(move || remove(&directory)).await;
        match removed.map_err(io::Error::other).flatten() {
            Ok(false) => continue,
            Ok(true) => tracing::info!("deleted the damaged data: its key sets are restored"),
            Err(error) => tracing::warn!(
                "cannot delete the damaged data of worker {}: {error}; the next start retries",
                worker.0
            ),
        }
        return;
    }
}

/// Whether `set` has `replicas` live members, and no longer lists a predecessor of `me`.
fn is_restored(view: &View, set: &SetEntry, me: Member, replicas: usize) -> bool {
    let members = || set.configuration.iter().flat_map(|it| it.members());
    set.state == SetState::Available
        && members().all(|it| it.server != me.server || it == me)
        && members().filter(|&it| !view.is_dead(it)).count() >= replicas
}

fn exist(directory: &Path) -> io::Result<bool> {
    Ok(log::has_remains(&FsLogDirectory::existing(&directory.join("log")))?
        || !opening::quarantined(directory)?.is_empty())
}

/// Returns false if the log has yet to record that its loss was reported.
fn remove(directory: &Path) -> io::Result<bool> {
    if !log::remove_remains(&FsLogDirectory::existing(&directory.join("log")))? {
        return Ok(false);
    }
    opening::quarantined(directory)?.iter().try_for_each(std::fs::remove_dir_all)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    //! Goal: damaged data is kept while its key set is lost, short of replicas, or waits for it.
    //! Method: hand-built views.

    use tandem_protocol::types::{ClusterId, Incarnation};
    use tandem_replication::worker::harness::configuration;

    use super::*;

    #[test]
    fn damaged_data_is_kept_until_its_key_set_is_restored() {
        let mut view = View::unborn(ClusterId::default(), 1);
        let configuration = configuration(1, 1, &[2]);
        let (me, other) = (configuration.primary, configuration.secondaries[0]);
        view.sets[0].configuration = Some(configuration);
        let is_done = |view: &View, me, replicas| is_restored(view, &view.sets[0], me, replicas);
        view.sets[0].state = SetState::Lost;
        assert!(!is_done(&view, me, 1));
        view.sets[0].state = SetState::Available;
        assert!(is_done(&view, me, 2));
        let successor = Member { incarnation: Incarnation(me.incarnation.0 + 10), ..me };
        assert!(!is_done(&view, successor, 1));
        view.dead.push(other);
        assert!(!is_done(&view, me, 2) && is_done(&view, me, 1));
    }
}
