//! A simulated disk with a page cache. Each file has the content that processes read, and the
//! content that survives a power failure.
//!
//! ```text
//!   write -> visible to all processes, dirty -> sync -> durable
//!                                           \-> failed sync: clean, but partly lost
//!   kill            processes exit, the cache stays, and part of it is written back
//!   power failure   the durable content remains, with part of the dirty content
//! ```
//!
//! This models Linux. After a failed sync, lost data can still be read, no later sync writes it,
//! and the kernel may evict it at any time. Only rewriting it helps.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::super::files::{LogDirectory, LogFile};
use super::TestRng;

const SECTOR: usize = 512;
/// The page cache keeps or drops this many sectors together.
const PAGE_SECTORS: usize = 8;

#[derive(Clone, Debug, Default)]
struct Content {
    durable: Vec<u8>,
    current: Vec<u8>,
    /// Sectors written since the last sync.
    dirty: Vec<usize>,
    /// Sectors whose current content a failed sync did not write.
    lost: Vec<usize>,
    /// A sector whose reads fail.
    unreadable: Option<usize>,
}

#[derive(Clone, Debug)]
enum NameChange {
    Made(String, u64),
    Renamed(String, String),
    Removed(String),
}

#[derive(Debug, Default)]
struct State {
    files: BTreeMap<u64, Content>,
    files_last: u64,
    durable_names: BTreeMap<String, u64>,
    names: BTreeMap<String, u64>,
    changes: Vec<NameChange>,
    /// Counts power failures and kills. A file that was opened before one belongs to a dead
    /// process.
    cuts: u64,
    /// Syncs do nothing, to show that the checks can fail.
    ignores_syncs: bool,
    /// The number of syncs that succeed before one fails. `None` means that all succeed.
    syncs_left: Option<u64>,
    /// There is no space for a new file.
    full: bool,
}

/// A kind of damage to synced data.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Damage {
    FlippedBit,
    ZeroedSector,
    MisdirectedSector,
    UnreadableSector,
    ZeroedTail,
    Truncation,
}

impl Damage {
    pub const OF_ONE_SECTOR: [Damage; 4] = [
        Damage::FlippedBit,
        Damage::ZeroedSector,
        Damage::MisdirectedSector,
        Damage::UnreadableSector,
    ];
    pub const OF_THE_TAIL: [Damage; 2] = [Damage::ZeroedTail, Damage::Truncation];
}

/// A simulated disk. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct SimDisk(Arc<Mutex<State>>);

impl State {
    /// Frees files that have no name. No process has them open.
    fn forget_removed(&mut self) {
        let State { files, names, durable_names, changes, .. } = self;
        let made = |id| {
            let is_it = |it: &NameChange| matches!(it, NameChange::Made(_, made) if *made == id);
            changes.iter().any(is_it)
        };
        let named = |id| names.values().chain(durable_names.values()).any(|&it| it == id);
        files.retain(|&id, _| named(id) || made(id));
    }

    /// If this sync fails, returns the generator that decides which data is lost.
    fn fails_now(&mut self) -> Option<TestRng> {
        match &mut self.syncs_left {
            Some(0) => {
                self.syncs_left = None;
                Some(TestRng(self.files_last ^ self.cuts << 32))
            }
            Some(left) => {
                *left -= 1;
                None
            }
            None => None,
        }
    }
}

#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    id: u64,
    /// The number of power failures and kills before the file was opened.
    cuts: u64,
}

fn change(names: &mut BTreeMap<String, u64>, change: &NameChange) {
    match change {
        NameChange::Made(name, id) => drop(names.insert(name.clone(), *id)),
        NameChange::Renamed(from, to) => {
            if let Some(id) = names.remove(from) {
                names.insert(to.clone(), id);
            }
        }
        NameChange::Removed(name) => drop(names.remove(name)),
    }
}

impl Content {
    fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if self.current.len() < end {
            self.current.resize(end, 0);
        }
        self.current[offset..end].copy_from_slice(bytes);
        let sectors = offset / SECTOR..=end.saturating_sub(1) / SECTOR;
        self.lost.retain(|sector| !sectors.contains(sector));
        self.dirty.extend(sectors);
    }

    /// Takes the dirty sectors, without duplicates.
    fn take_dirty(&mut self) -> Vec<usize> {
        let mut dirty = std::mem::take(&mut self.dirty);
        dirty.sort_unstable();
        dirty.dedup();
        dirty
    }

    /// Writes a part of the file to the disk.
    fn store(&mut self, from: usize, to: usize) {
        let to = to.min(self.current.len());
        if from < to {
            if self.durable.len() < to {
                self.durable.resize(to, 0);
            }
            self.durable[from..to].copy_from_slice(&self.current[from..to]);
        }
    }

    fn sync(&mut self) {
        self.durable.resize(self.current.len(), 0);
        for sector in self.take_dirty() {
            self.store(sector * SECTOR, (sector + 1) * SECTOR);
        }
    }

    /// A failed sync: some sectors are on the disk, and none is dirty afterwards.
    fn fail(&mut self, rng: &mut TestRng) {
        self.durable.resize(self.current.len(), 0);
        for sector in self.take_dirty() {
            if rng.below(3) == 0 {
                self.store(sector * SECTOR, (sector + 1) * SECTOR);
            } else {
                self.lost.push(sector);
            }
        }
    }

    /// Background writeback and eviction: some dirty sectors become durable, and some lost sectors
    /// leave the cache.
    fn rest(&mut self, rng: &mut TestRng) {
        for sector in self.take_dirty() {
            if rng.below(2) == 0 {
                self.store(sector * SECTOR, (sector + 1) * SECTOR);
            } else {
                self.dirty.push(sector);
            }
        }
        let page = |sector: usize| sector / PAGE_SECTORS;
        let lost = std::mem::take(&mut self.lost);
        let dropped = rng.below(4);
        for sector in lost {
            let is_clean = self.dirty.iter().all(|&it| page(it) != page(sector));
            if is_clean && page(sector) as u64 % 4 == dropped {
                let (from, to) = (sector * SECTOR, (sector + 1) * SECTOR);
                let to = to.min(self.current.len()).min(self.durable.len());
                if from < to {
                    self.current[from..to].copy_from_slice(&self.durable[from..to]);
                }
            } else {
                self.lost.push(sector);
            }
        }
    }

    fn crash(&mut self, rng: &mut TestRng) {
        let dirty = self.take_dirty();
        self.lost.clear();
        if !dirty.is_empty() && rng.below(2) == 0 {
            self.durable.resize(self.current.len(), 0);
        }
        // Either a random subset of the sectors survives, or everything up to a random byte.
        let until = (rng.below(2) == 0).then(|| {
            let sector = dirty.get(rng.below(dirty.len().max(1) as u64) as usize);
            sector.map_or(0, |sector| sector * SECTOR + rng.below(SECTOR as u64) as usize)
        });
        // The log's fault model allows a cut within a sector only at the end of the written data.
        // Background writeback may have stored later sectors already.
        let is_stored = |at: usize| self.durable[at] != 0 && !dirty.contains(&(at / SECTOR));
        let until = until.map(|it| match (it..self.durable.len()).any(is_stored) {
            true => it - it % SECTOR,
            false => it,
        });
        for sector in dirty {
            let (from, mut to) = (sector * SECTOR, (sector + 1) * SECTOR);
            match until {
                Some(until) => to = to.min(until.max(from)),
                None if rng.below(2) == 0 => continue,
                None => {}
            }
            self.store(from, to);
        }
        self.current = self.durable.clone();
    }
}

impl SimDisk {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A power failure: any part of the unsynced data may survive.
    pub fn crash(&self, rng: &mut TestRng) {
        let state = &mut *self.state();
        state.cuts += 1;
        state.syncs_left = None;
        // The marker has its own generator, so that it does not shift the regression seeds.
        let (marker, mut apart) = (state.names.get("synced"), TestRng(!rng.0));
        for (id, content) in &mut state.files {
            content.crash(if Some(id) == marker { &mut apart } else { &mut *rng });
        }
        for made in std::mem::take(&mut state.changes) {
            if rng.below(2) == 0 {
                change(&mut state.durable_names, &made);
            }
        }
        state.names = state.durable_names.clone();
        state.forget_removed();
    }

    /// Kills the process. The next process can still read its unsynced writes.
    pub fn kill(&self, rng: &mut TestRng) {
        let state = &mut *self.state();
        state.cuts += 1;
        state.syncs_left = None;
        state.forget_removed();
        state.files.values_mut().for_each(|content| content.rest(rng));
    }

    /// Lets a sync fail after this many successful ones.
    pub fn fail_sync_after(&self, syncs: u64) {
        self.state().syncs_left = Some(syncs);
    }

    /// Makes all later syncs do nothing.
    pub fn ignore_syncs(&self) {
        self.state().ignores_syncs = true;
    }

    /// Sets whether the disk is full.
    pub fn fill(&self, full: bool) {
        self.state().full = full;
    }

    /// Flips one random bit of the synced data, and describes its position.
    pub fn flip(&self, rng: &mut TestRng) -> String {
        let state = &mut *self.state();
        let names: Vec<(String, u64)> =
            state.names.iter().map(|(name, &id)| (name.clone(), id)).collect();
        let (name, id) = names[rng.below(names.len() as u64) as usize].clone();
        let content = state.files.get_mut(&id).expect("every name refers to a file");
        let written = content.current.iter().rposition(|&byte| byte != 0).map_or(0, |it| it + 1);
        let at = rng.below(written.max(1) as u64) as usize;
        content.current[at] ^= 1 << rng.below(8);
        content.durable = content.current.clone();
        content.dirty.clear();
        format!("byte {at} of {name}")
    }

    /// Damages the sector that contains byte `at` of a file, in the cache and on the disk.
    pub fn damage(&self, name: &str, at: usize, damage: Damage) {
        self.with(self.id_of(name).expect("the file exists"), |content| {
            let bytes = &mut content.current;
            let sector = at / SECTOR * SECTOR..bytes.len().min((at / SECTOR + 1) * SECTOR);
            match damage {
                Damage::FlippedBit => bytes[at] ^= 1 << (at % 8),
                Damage::ZeroedSector => bytes[sector].fill(0),
                Damage::MisdirectedSector if sector.start == 0 => bytes[sector].fill(0xA6),
                Damage::MisdirectedSector => {
                    bytes.copy_within(sector.start - SECTOR..sector.end - SECTOR, sector.start);
                }
                Damage::UnreadableSector => content.unreadable = Some(at / SECTOR),
                Damage::ZeroedTail => bytes[at..].fill(0),
                Damage::Truncation => bytes.truncate(at),
            }
            content.durable = content.current.clone();
            content.dirty.clear();
        });
    }

    fn note(&self, made: NameChange) {
        let state = &mut *self.state();
        change(&mut state.names, &made);
        state.changes.push(made);
    }

    fn id_of(&self, name: &str) -> io::Result<u64> {
        let id = self.state().names.get(name).copied();
        id.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
    }

    fn with<R>(&self, id: u64, act: impl FnOnce(&mut Content) -> R) -> R {
        act(self.state().files.get_mut(&id).expect("an open file exists"))
    }
}

impl SimFile {
    /// Changes the content, unless the process that opened the file is dead.
    fn change(&self, act: impl FnOnce(&mut Content)) {
        if self.disk.state().cuts == self.cuts {
            self.disk.with(self.id, act);
        }
    }
}

impl LogFile for SimFile {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.change(|content| content.write(offset as usize, bytes));
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let broken = self.disk.state().fails_now();
        if let Some(mut rng) = broken {
            self.change(|content| content.fail(&mut rng));
            return Err(io::Error::other("the disk failed"));
        }
        if !self.disk.state().ignores_syncs {
            self.change(Content::sync);
        }
        Ok(())
    }
}

impl LogDirectory for SimDisk {
    fn names(&self) -> io::Result<Vec<String>> {
        Ok(self.state().names.keys().cloned().collect())
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Box<dyn LogFile>> {
        let (id, cuts) = {
            let state = &mut *self.state();
            if state.full {
                return Err(io::ErrorKind::StorageFull.into());
            }
            state.files_last += 1;
            let current = vec![0; bytes as usize];
            let content = Content { current, ..Content::default() };
            state.files.insert(state.files_last, content);
            (state.files_last, state.cuts)
        };
        self.note(NameChange::Made(name.to_owned(), id));
        Ok(Box::new(SimFile { disk: self.clone(), id, cuts }))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn LogFile>> {
        let (id, cuts) = (self.id_of(name)?, self.state().cuts);
        Ok(Box::new(SimFile { disk: self.clone(), id, cuts }))
    }

    fn length(&self, name: &str) -> io::Result<u64> {
        Ok(self.with(self.id_of(name)?, |content| content.current.len() as u64))
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        self.read_at(name, 0, usize::MAX)
    }

    fn read_at(&self, name: &str, offset: usize, length: usize) -> io::Result<Vec<u8>> {
        self.with(self.id_of(name)?, |content| {
            let end = offset.saturating_add(length).min(content.current.len());
            match content.unreadable {
                Some(sector) if offset < (sector + 1) * SECTOR && sector * SECTOR < end => {
                    Err(rustix::io::Errno::IO.into())
                }
                Some(_) | None => Ok(content.current[offset.min(end)..end].to_vec()),
            }
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.note(NameChange::Renamed(from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.note(NameChange::Removed(name.to_owned()));
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let state = &mut *self.state();
        if !state.ignores_syncs {
            state.changes.clear();
            state.durable_names = state.names.clone();
        }
        Ok(())
    }
}
