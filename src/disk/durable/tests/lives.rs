//! Lives of one worker on a disk with a cache. Each life ends by a kill, a failed sync or a power
//! cut.

use std::collections::VecDeque;
use std::sync::Arc;

use tandem_protocol::limits::Limits;
use tandem_protocol::types::Incarnation;
use tandem_replication::effect::StoreEffect;

use super::super::base::BaseError;
use super::super::log::{Log, LogError};
use super::super::{Batch, Checkpoint, DurableEngine, DurableError, Found};
use super::base::TornBase;
use super::model::{Generator, Model};
use super::torn::Torn;
use super::{Dice, FILE_BYTES, KEY_SETS};

pub fn open(disk: &Torn) -> Result<Found, DurableError> {
    let base = TornBase::open(disk.clone())?;
    let folder = Box::new(disk.clone());
    DurableEngine::open(folder, Arc::new(base), KEY_SETS, &Limits::default(), FILE_BYTES)
}

/// The disk failed: the process ends.
pub struct Over;

/// One life of a worker: the effects that it performed, and how many of them are known to be
/// durable.
pub struct Life {
    pub engine: DurableEngine,
    pub log: Log,
    effects: Vec<StoreEffect>,
    /// The number of effects up to the end of each batch written so far.
    written: Vec<usize>,
    /// The number of effects that are known to be durable.
    synced: usize,
    checkpoint: Option<(Checkpoint, u64)>,
    /// Work that waits for space.
    held: VecDeque<Held>,
}

/// Work for the log, in order.
enum Held {
    /// With the number of effects up to its end.
    Batch(Batch, usize),
    Cut(Checkpoint),
}

impl Life {
    pub fn of(engine: DurableEngine, log: Log) -> Life {
        let (effects, written, held) = (Vec::new(), Vec::new(), VecDeque::new());
        Life { engine, log, effects, written, synced: 0, checkpoint: None, held }
    }

    pub fn write_batch(&mut self, batch: Batch) -> Result<(), Over> {
        self.held.push_back(Held::Batch(batch, self.effects.len()));
        self.write_held()
    }

    /// Does the waiting work, as far as there is space.
    fn write_held(&mut self) -> Result<(), Over> {
        while let Some(held) = self.held.pop_front() {
            let done = match &held {
                Held::Batch(batch, _) => self.log.append(&batch.payload.joined()).map(|()| 0),
                Held::Cut(_) => self.log.cut(),
            };
            match (done, held) {
                (Err(LogError::Full { .. }), held) => {
                    self.held.push_front(held);
                    return Ok(());
                }
                (Err(_), _) => return Err(Over),
                (Ok(_), Held::Batch(_, point)) => self.written.push(point),
                (Ok(from), Held::Cut(checkpoint)) => {
                    self.synced = self.written.last().copied().unwrap_or(0);
                    self.checkpoint = Some((checkpoint, from));
                }
            }
        }
        Ok(())
    }

    fn is_cutting(&self) -> bool {
        self.held.iter().any(|it| matches!(it, Held::Cut(_)))
    }

    /// Does one thing that a worker's threads may do at this point.
    pub fn step(
        &mut self,
        dice: &mut Dice,
        generator: &mut Generator,
        all: &mut Model,
    ) -> Result<(), Over> {
        self.write_held()?;
        match dice.below(12) {
            0..=6 => {
                let effect = generator.effect(dice);
                all.carry_out(&effect);
                self.effects.push(effect.clone());
                self.engine.perform(effect).expect("this disk can be read");
            }
            7 | 8 => {
                if let Some(batch) = self.engine.next_batch() {
                    self.write_batch(batch)?;
                }
            }
            9 => {
                self.log.sync().map_err(|_| Over)?;
                self.synced = self.written.last().copied().unwrap_or(0);
                let batches = self.written.len() as u64;
                self.engine.synced(batches).for_each(drop);
            }
            10 if self.checkpoint.is_none() && !self.is_cutting() => {
                let (batch, checkpoint) = self.engine.begin_checkpoint(all.holdings());
                self.write_batch(batch)?;
                self.held.push_back(Held::Cut(checkpoint));
                self.write_held()?;
            }
            _ => {
                if let Some((mut checkpoint, from)) = self.checkpoint.take() {
                    match checkpoint.write(from) {
                        Ok(()) => {}
                        Err(BaseError::Full(_)) => {
                            self.checkpoint = Some((checkpoint, from));
                            return Ok(());
                        }
                        Err(_) => return Err(Over),
                    }
                    let below = self.engine.end_checkpoint(from);
                    self.log.forget_below(below).map_err(|_| Over)?;
                }
            }
        }
        Ok(())
    }
}

/// The failures of the disk.
#[derive(Clone, Copy, Eq, PartialEq)]
pub enum Kind {
    /// Power cuts.
    Honest,
    /// Syncs do nothing.
    Lying,
    /// The disk is full at times.
    Filling,
    /// All of these: kills, failed syncs, a full disk, power cuts.
    Cached,
}

/// Opens the worker's state. Repeats that while a sync fails during it.
fn restart(disk: &Torn, kind: Kind, ends: &mut Dice) -> Result<Found, String> {
    loop {
        if kind == Kind::Cached {
            disk.fill(ends.below(4) == 0);
            if ends.below(4) == 0 {
                disk.break_sync_after(ends.below(8));
            }
        }
        match open(disk) {
            Err(DurableError::Log(LogError::Io { .. }) | DurableError::Base(BaseError::Io(_)))
                if kind == Kind::Cached =>
            {
                end(disk, kind, ends);
            }
            // There is no space yet.
            Err(error) if kind == Kind::Cached && error.is_full() => {}
            found => return found.map_err(|error| error.to_string()),
        }
    }
}

fn end(disk: &Torn, kind: Kind, dice: &mut Dice) {
    if kind == Kind::Cached && dice.below(3) > 0 { disk.kill(dice) } else { disk.crash(dice) }
}

/// Runs several lives of one worker. It is an error if the state after a restart matches no prefix
/// of the worker's effects, or lacks effects that were durable or that an earlier life continued
/// from.
pub fn lives(seed: u64, kind: Kind, kinds: u64) -> Result<(), String> {
    let mut dice = Dice(seed);
    // A generator of its own, so that lives of all kinds otherwise take the same course.
    let mut room = Dice(!seed);
    let disk = Torn::default();
    let mut known = Model::new(KEY_SETS);
    let mut effects: Vec<StoreEffect> = Vec::new();
    let mut points = vec![0];
    for life in 0..4 {
        disk.fill(false);
        let found = restart(&disk, kind, &mut room)?;
        let mut candidates = vec![known.clone()];
        let mut done = 0;
        for &point in &points {
            effects[done..point].iter().for_each(|effect| known.carry_out(effect));
            done = point;
            candidates.push(known.clone());
        }
        let last = candidates.last().map(|it| it.differences(&found)).unwrap_or_default();
        let matching = candidates.into_iter().rev().find(|it| it.is_found(&found));
        known = matching.ok_or_else(|| {
            format!("life {life}: no prefix explains what is found; last: {last}")
        })?;
        known.restart();
        if kind == Kind::Lying {
            disk.lie();
        }
        let mut all = known.clone();
        let mut generator = Generator::of(&all, kinds);
        let Found { mut engine, log, .. } = found;
        let incarnation = Incarnation(life + 1);
        engine.become_incarnation(incarnation);
        let mut run = Life::of(engine, log);
        if kind == Kind::Cached && room.below(2) == 0 {
            disk.break_sync_after(room.below(10));
        }
        for _ in 0..dice.below(120) {
            if matches!(kind, Kind::Filling | Kind::Cached) && room.below(8) == 0 {
                disk.fill(room.below(3) > 0);
            }
            if run.step(&mut dice, &mut generator, &mut all).is_err() {
                break;
            }
        }
        let Life { effects: told, written, synced, .. } = run;
        effects = told;
        points = vec![synced];
        points.extend(written.into_iter().filter(|&point| point > synced));
        // The synced effects are on the disk, so the model starts from them.
        effects[..synced].iter().for_each(|effect| known.carry_out(effect));
        effects.drain(..synced);
        points.iter_mut().for_each(|point| *point -= synced);
        end(&disk, kind, if kind == Kind::Cached { &mut room } else { &mut dice });
    }
    Ok(())
}
