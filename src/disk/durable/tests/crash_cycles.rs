//! Runs one worker through repeated crashes on the simulated disk. Each run ends with a kill, a
//! failed sync or a power failure.

use std::collections::VecDeque;
use std::sync::Arc;

use tandem_os::persist::written;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::types::Incarnation;
use tandem_replication::effect::StoreEffect;
use tandem_replication::recovered_replica::WriteLoss;

use super::super::base::BaseStoreError;
use super::super::files::LogDirectory;
use super::super::log::{LogError, WriteAheadLog};
use super::super::{
    DurableEngine, EngineOpenError, GroupCommitBatch, PreparedCheckpoint, RecoveredEngine,
};
use super::model::{EffectGenerator, Model};
use super::{FILE_BYTES, KEY_SETS, TestRng};
use crate::durable::tests::sim_disk::{Damage, SimDisk};
use crate::durable::tests::sim_store::SimStore;

pub fn open(disk: &SimDisk) -> Result<RecoveredEngine, EngineOpenError> {
    let base = SimStore::open(disk.clone())?;
    let directory = Box::new(disk.clone());
    DurableEngine::open(directory, Arc::new(base), KEY_SETS, &ServerLimits::default(), FILE_BYTES)
}

/// The disk failed, so the process exits.
pub struct DiskFailure;

/// One run of a worker, from recovery to crash: the effects that it performed, and how many of them
/// are known to be durable.
pub struct WorkerRun {
    pub engine: DurableEngine,
    pub log: WriteAheadLog,
    effects: Vec<StoreEffect>,
    /// The number of effects up to the end of each batch written so far.
    written: Vec<usize>,
    /// The number of effects that are known to be durable.
    synced: usize,
    checkpoint: Option<(PreparedCheckpoint, u64)>,
    /// Work that waits for disk space.
    pending: VecDeque<PendingWork>,
}

/// A queued operation on the log.
enum PendingWork {
    /// A batch, and the number of effects up to its end.
    Batch(GroupCommitBatch, usize),
    Cut(PreparedCheckpoint),
}

impl WorkerRun {
    pub fn of(RecoveredEngine { engine, log, .. }: RecoveredEngine) -> WorkerRun {
        let (effects, written, pending) = (Vec::new(), Vec::new(), VecDeque::new());
        WorkerRun { engine, log, effects, written, synced: 0, checkpoint: None, pending }
    }

    pub fn write_batch(&mut self, batch: GroupCommitBatch) -> Result<(), DiskFailure> {
        self.pending.push_back(PendingWork::Batch(batch, self.effects.len()));
        self.write_pending()
    }

    /// Writes and syncs the remaining effects, on a healthy disk.
    pub fn shut_down(mut self) {
        let batch = self.engine.take_batch();
        assert!(self.write_batch(batch).is_ok(), "the disk is healthy");
        self.log.sync().expect("the disk is healthy");
    }

    /// Performs the queued operations, as far as the disk has space.
    fn write_pending(&mut self) -> Result<(), DiskFailure> {
        while let Some(pending) = self.pending.pop_front() {
            let done = match &pending {
                PendingWork::Batch(batch, _) => {
                    self.log.append(&batch.payload.joined()).map(|()| 0)
                }
                PendingWork::Cut(_) => self.log.cut(),
            };
            match (done, pending) {
                (Err(LogError::Full { .. }), pending) => {
                    self.pending.push_front(pending);
                    return Ok(());
                }
                (Err(_), _) => return Err(DiskFailure),
                (Ok(_), PendingWork::Batch(_, point)) => self.written.push(point),
                (Ok(from), PendingWork::Cut(checkpoint)) => {
                    self.synced = self.written.last().copied().unwrap_or(0);
                    self.checkpoint = Some((checkpoint, from));
                }
            }
        }
        Ok(())
    }

    fn is_cutting(&self) -> bool {
        self.pending.iter().any(|it| matches!(it, PendingWork::Cut(_)))
    }

    /// Performs one random action that one of the worker's threads could take now.
    pub fn step(
        &mut self,
        rng: &mut TestRng,
        generator: &mut EffectGenerator,
        all: &mut Model,
    ) -> Result<(), DiskFailure> {
        self.write_pending()?;
        match rng.below(12) {
            0..=6 => {
                let effect = generator.effect(rng);
                all.apply(&effect);
                self.effects.push(effect.clone());
                self.engine.perform(effect).expect("this disk can be read");
            }
            7 | 8 => {
                if let Some(batch) = self.engine.next_batch() {
                    self.write_batch(batch)?;
                }
            }
            9 => {
                self.log.sync().map_err(|_| DiskFailure)?;
                self.synced = self.written.last().copied().unwrap_or(0);
                let batches = self.written.len() as u64;
                self.engine.synced(batches).for_each(drop);
            }
            10 if self.checkpoint.is_none() && !self.is_cutting() => {
                let (batch, checkpoint) = self.engine.begin_checkpoint(all.holdings());
                self.write_batch(batch)?;
                self.pending.push_back(PendingWork::Cut(checkpoint));
                self.write_pending()?;
            }
            _ => {
                if let Some((mut checkpoint, from)) = self.checkpoint.take() {
                    match checkpoint.write(from) {
                        Ok(()) => {}
                        Err(BaseStoreError::Full(_)) => {
                            self.checkpoint = Some((checkpoint, from));
                            return Ok(());
                        }
                        Err(_) => return Err(DiskFailure),
                    }
                    let below = self.engine.end_checkpoint(from);
                    self.log.remove_below(below).map_err(|_| DiskFailure)?;
                }
            }
        }
        Ok(())
    }
}

/// The faults to inject.
#[derive(Clone, Copy, Eq, PartialEq)]
pub enum FaultMode {
    /// Power failures.
    PowerFailures,
    /// Power failures, on a disk that ignores syncs.
    IgnoredSyncs,
    /// Power failures, on a disk that is intermittently full.
    FullDisk,
    /// Kills, failed syncs, a full disk and power failures.
    AllFaults,
    /// Kills and power failures, each followed by damage to a file of the log.
    Damage,
}

/// Recovers the worker's state, and retries if a sync fails during recovery.
fn restart(
    disk: &SimDisk,
    kind: FaultMode,
    fault_rng: &mut TestRng,
) -> Result<RecoveredEngine, String> {
    loop {
        if kind == FaultMode::AllFaults {
            disk.fill(fault_rng.below(4) == 0);
            if fault_rng.below(4) == 0 {
                disk.fail_sync_after(fault_rng.below(8));
            }
        }
        match open(disk) {
            Err(
                EngineOpenError::Log(LogError::Io { .. })
                | EngineOpenError::BaseStore(BaseStoreError::Io(_)),
            ) if kind == FaultMode::AllFaults => {
                end(disk, kind, fault_rng);
            }
            // The disk is still full.
            Err(error) if kind == FaultMode::AllFaults && error.is_full() => {}
            found => return found.map_err(|error| error.to_string()),
        }
    }
}

fn end(disk: &SimDisk, kind: FaultMode, rng: &mut TestRng) {
    if kind == FaultMode::AllFaults && rng.below(3) > 0 { disk.kill(rng) } else { disk.crash(rng) }
}

/// Ends a run, and damages one of the log's files. Before a power failure, the protector has synced
/// the evidence for the synced effects. After a kill, that evidence is in the page cache.
fn end_with_damage(disk: &SimDisk, log: &WriteAheadLog, rng: &mut TestRng) {
    if rng.below(2) == 0 {
        log.protector().protect().expect("the disk is healthy");
        disk.crash(rng);
    } else {
        disk.kill(rng);
    }
    let mut names = disk.names().expect("the disk is healthy");
    names.retain(|it| it.contains(".log") || it.ends_with(".parity") || it == "synced");
    let name = &names[rng.below(names.len() as u64) as usize];
    let Ok(bytes) = disk.read(name) else { return };
    let kinds = [&Damage::OF_ONE_SECTOR[..], &Damage::OF_THE_TAIL].concat();
    let at = rng.below(written(&bytes).max(1) as u64) as usize;
    match kinds.get(rng.below(kinds.len() as u64 + 1) as usize) {
        Some(&damage) if at < bytes.len() => disk.damage(name, at, damage),
        Some(_) | None => disk.remove(name).expect("the file exists"),
    }
}

/// Runs four crash cycles. Fails if the recovered state matches no prefix of the effects, or lacks
/// effects that were durable or that an earlier run had recovered, without reporting the loss.
pub fn run_crash_cycles(seed: u64, kind: FaultMode, kinds: u64) -> Result<(), String> {
    let mut rng = TestRng(seed);
    // A separate generator for faults, so that a seed yields the same effects in every mode.
    let mut fault_rng = TestRng(!seed);
    let disk = SimDisk::default();
    let mut known = Model::new(KEY_SETS);
    let mut effects: Vec<StoreEffect> = Vec::new();
    let mut points = vec![0];
    // Every state that damage could leave.
    let mut older = vec![known.clone()];
    for cycle in 0..4 {
        disk.fill(false);
        let mut found = restart(&disk, kind, &mut fault_rng)?;
        let mut candidates = vec![known.clone()];
        let mut done = 0;
        for &point in &points {
            effects[done..point].iter().for_each(|effect| known.apply(effect));
            done = point;
            candidates.push(known.clone());
        }
        if found.log.write_loss() == Some(WriteLoss::Unreported) {
            if kind != FaultMode::Damage {
                return Err(format!("life {cycle}: an undamaged log reports a loss"));
            }
            candidates.splice(..0, older.clone());
        }
        let last = candidates.last().map(|it| it.differences(&found)).unwrap_or_default();
        let matching = candidates.into_iter().rev().find(|it| it.matches_recovered(&found));
        known = matching.ok_or_else(|| {
            format!("life {cycle}: no prefix explains what is found; last: {last}")
        })?;
        known.restart();
        if kind == FaultMode::IgnoredSyncs {
            disk.ignore_syncs();
        }
        let mut all = known.clone();
        let mut generator = EffectGenerator::of(&all, kinds);
        let incarnation = Incarnation(cycle + 1);
        found.engine.set_incarnation(incarnation);
        found.log.on_incarnation_synced(incarnation).map_err(|error| error.to_string())?;
        let mut run = WorkerRun::of(found);
        if kind == FaultMode::AllFaults && fault_rng.below(2) == 0 {
            disk.fail_sync_after(fault_rng.below(10));
        }
        for _ in 0..rng.below(120) {
            if matches!(kind, FaultMode::FullDisk | FaultMode::AllFaults) && fault_rng.below(8) == 0
            {
                disk.fill(fault_rng.below(3) > 0);
            }
            if run.step(&mut rng, &mut generator, &mut all).is_err() {
                break;
            }
        }
        let WorkerRun { effects: performed, written, synced, log, .. } = run;
        effects = performed;
        if kind == FaultMode::Damage {
            let mut state = known.clone();
            older.push(state.clone());
            for (count, effect) in (1..).zip(&effects) {
                state.apply(effect);
                older.extend(written.contains(&count).then(|| state.clone()));
            }
        }
        points = vec![synced];
        points.extend(written.into_iter().filter(|&point| point > synced));
        // The synced effects are on the disk, so the model starts from them.
        effects[..synced].iter().for_each(|effect| known.apply(effect));
        effects.drain(..synced);
        points.iter_mut().for_each(|point| *point -= synced);
        match kind {
            FaultMode::Damage => end_with_damage(&disk, &log, &mut fault_rng),
            FaultMode::AllFaults => end(&disk, kind, &mut fault_rng),
            _ => end(&disk, kind, &mut rng),
        }
    }
    Ok(())
}
