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
use tandem_replication::worker::Worker;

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
        let replicas = context.replicas.load(Relaxed);
        if !driver.with(|machine, _| are_unneeded(machine, worker, workers, replicas)) {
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

/// Whether the key sets of `worker`, whose state is `machine`, no longer need its remains.
fn are_unneeded(machine: &Worker, worker: WorkerId, workers: u16, replicas: usize) -> bool {
    let replicas = if machine.level() >= Some(SpaceLevel::High) { 1 } else { replicas };
    let view = machine.view();
    let mut own = view.sets.iter().filter(|it| placement::worker(it.set, workers) == worker);
    // The remains may have the rows of a range that every member has lost (rule 76).
    let mut members = machine.replicas().iter().filter(|it| it.is_member());
    members.all(|it| it.damage().is_empty())
        && machine.member().is_some_and(|me| own.all(|it| is_restored(view, it, me, replicas)))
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
    //! Goal: damaged data is kept while its key set is lost, short of replicas, damaged, or waits
    //! for it. What an earlier version has quarantined is never deleted.
    //! Method: hand-built views, a worker in its harness, and a state directory.

    use tandem_protocol::damage::{DamagedRange, DamagedRanges, KeyRange};
    use tandem_protocol::limits::ServerLimits;
    use tandem_protocol::types::{ClusterId, Incarnation, Revision};
    use tandem_replication::effect::WorkerInput;
    use tandem_replication::worker::harness::{SET, configuration, open_primary};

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

    #[test]
    fn damaged_data_is_kept_while_a_member_has_a_damaged_range() {
        let mut harness = open_primary(ServerLimits::default());
        assert!(are_unneeded(&harness.worker, WorkerId(0), 1, 2));
        let mut ranges = DamagedRanges::default();
        ranges.insert(DamagedRange { keys: KeyRange::ALL, newest: Revision::default() });
        harness.input(WorkerInput::Damaged { set: SET, ranges });
        assert!(!are_unneeded(&harness.worker, WorkerId(0), 1, 2));
    }

    #[test]
    fn a_directory_that_an_earlier_version_has_quarantined_stays() {
        let state = tempfile::tempdir().expect("a temporary directory");
        let [directory, earlier, own] =
            ["worker-0", "worker-0.aside", "worker-0.aside.1"].map(|it| state.path().join(it));
        for path in [&directory.join("log"), &earlier, &own] {
            std::fs::create_dir_all(path).expect("the directory is writable");
        }
        assert!(remove(&directory).expect("the directory is writable"));
        assert!(earlier.exists() && !own.exists());
        assert!(!exist(&directory).expect("the directory is readable"));
    }
}
