//! Reports a worker's scrubs, repairs and damaged ranges to the metaserver.

use std::time::Duration;

use tandem_protocol::damage::KeyRange;
use tandem_protocol::message::{DamagedReplica, IntegrityReport, RepairTotals, ToMeta};
use tandem_protocol::types::Key;
use tandem_replication::replica::Replica;
use tandem_replication::worker::Worker;

use super::{save, unix_time, with_state};
use crate::data::runtime::WorkerRuntime;
use crate::data::thread::WorkerDriver;

const INTERVAL: Duration = Duration::from_secs(1);

/// Longer keys are truncated.
const KEY_BYTES_MAX: usize = 128;

/// Reports changes every second, and stores new repairs. An idle worker has neither.
pub async fn watch(driver: WorkerDriver) {
    let mut stored = with_state(&driver, |state| state.record.repairs);
    loop {
        driver.until(|machine| !machine.is_idle()).await;
        tokio::time::sleep(INTERVAL).await;
        let repairs = publish(&driver);
        if std::mem::replace(&mut stored, repairs) != repairs {
            save(&driver).await;
        }
    }
}

/// Sends the report on a new link to the metaserver.
pub fn report_again(driver: &WorkerDriver) {
    with_state(driver, |state| state.reported = IntegrityReport::default());
    publish(driver);
}

/// Sends the report if it has changed. Returns the totals of all repairs.
pub(super) fn publish(driver: &WorkerDriver) -> RepairTotals {
    driver.with(|machine, runtime| {
        record_repairs(machine, runtime);
        let report = measure(machine, runtime);
        if report != runtime.scrub.reported {
            runtime.scrub.reported = report.clone();
            runtime.send_meta(&ToMeta::Integrity(Box::new(report)), false);
        }
        runtime.scrub.record.repairs
    })
}

fn record_repairs(machine: &Worker, runtime: &mut WorkerRuntime) {
    let tables = runtime.engine.durable().map_or(0, |engine| engine.base().salvaged_tables());
    let (state, counters) = (&mut runtime.scrub, machine.integrity_counters());
    let current = RepairTotals {
        files: tables + state.replaced_files,
        ranges: counters.repaired_ranges,
        diverged: counters.diverged_ranges,
    };
    let new = current.minus(std::mem::replace(&mut state.recorded, current));
    if new != RepairTotals::default() {
        state.record.repairs = state.record.repairs.plus(new);
        state.record.last_repair = Some(unix_time());
    }
}

fn measure(machine: &Worker, runtime: &WorkerRuntime) -> IntegrityReport {
    let (context, state) = (runtime.context(), &runtime.scrub);
    let mut report = IntegrityReport {
        workers: u16::try_from(context.server.workers.len()).unwrap_or(u16::MAX),
        interval: context.scrub_interval,
        first_start: state.record.first_start,
        last_scrub: state.record.last_scrub,
        is_scrubbing: state.is_running,
        finished: state.finished.iter().copied().collect(),
        repairs: state.record.repairs,
        last_repair: state.record.last_repair,
        damage: machine.replicas().iter().filter_map(damage_of).collect(),
    };
    report.list_at_most(IntegrityReport::RANGES_MAX);
    report
}

fn damage_of(replica: &Replica) -> Option<DamagedReplica> {
    let damage = replica.damage();
    if damage.is_empty() || !(replica.is_primary() || replica.is_secondary()) {
        return None;
    }
    let truncated =
        |end: &Option<Key>| end.as_ref().map(|key| key.slice(..key.len().min(KEY_BYTES_MAX)));
    let ranges = damage.iter().take(IntegrityReport::RANGES_MAX).map(|range| KeyRange {
        after: truncated(&range.keys.after),
        through: truncated(&range.keys.through),
    });
    Some(DamagedReplica {
        set: replica.set(),
        is_primary: replica.is_primary(),
        is_repairing: replica.is_repairing(),
        range_count: u32::try_from(damage.iter().count()).unwrap_or(u32::MAX),
        ranges: ranges.collect(),
    })
}
