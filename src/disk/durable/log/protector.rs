//! The log's background work, which no commit waits for: it syncs the marker of the synced position
//! and writes parity (rule 75).
//!
//! After a start, the parity of all replayed files is written again. That covers the logs of
//! earlier versions, and replaces damaged parity. Records that were intact get the same bytes.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use super::markers::SYNCED_NAME;
use super::parity::{ParityBuilder, parity_name};
use super::{name_of, pages};
use crate::durable::files::LogDirectory;

/// What the writer of a log shares with its protector.
#[derive(Debug, Default)]
pub(super) struct SyncProgress {
    state: Mutex<SyncedFiles>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct SyncedFiles {
    /// The synced length of each file that a restart would replay.
    ends: BTreeMap<u64, u64>,
    has_changed: bool,
    is_closed: bool,
}

impl SyncProgress {
    fn state(&self) -> MutexGuard<'_, SyncedFiles> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn on_synced(&self, number: u64, end: u64) {
        let mut state = self.state();
        state.ends.insert(number, end);
        if !std::mem::replace(&mut state.has_changed, true) {
            self.changed.notify_one();
        }
    }

    /// Call this before the file is removed.
    pub fn on_removed(&self, number: u64) {
        self.state().ends.remove(&number);
    }

    pub fn close(&self) {
        self.state().is_closed = true;
        self.changed.notify_one();
    }
}

/// Protects the synced part of a log against damage. It runs on another thread than the writer.
#[derive(Debug)]
pub struct LogProtector {
    directory: Arc<dyn LogDirectory>,
    progress: Arc<SyncProgress>,
    /// The durable parity of each file.
    files: BTreeMap<u64, ParityBuilder>,
}

impl LogProtector {
    pub(super) fn new(directory: Arc<dyn LogDirectory>, progress: Arc<SyncProgress>) -> Self {
        LogProtector { directory, progress, files: BTreeMap::new() }
    }

    /// Blocks until there is work. Returns false once the log is closed.
    #[must_use]
    pub fn wait(&self) -> bool {
        let is_idle = |it: &mut SyncedFiles| !it.has_changed && !it.is_closed;
        let state = self.progress.changed.wait_while(self.progress.state(), is_idle);
        !state.unwrap_or_else(PoisonError::into_inner).is_closed
    }

    /// Protects everything that is synced now.
    ///
    /// # Errors
    /// The first I/O error, such as a full disk. The log stays usable, and the work stays due.
    pub fn protect(&mut self) -> io::Result<()> {
        let ends = {
            let mut state = self.progress.state();
            state.has_changed = false;
            state.ends.clone()
        };
        self.files.retain(|number, _| ends.contains_key(number));
        let mut outcome = self.directory.open(SYNCED_NAME).and_then(|mut it| it.sync());
        for (number, end) in ends {
            let extended = self.extend_parity(number, usize::try_from(end).unwrap_or(usize::MAX));
            let is_removed = !self.progress.state().ends.contains_key(&number);
            outcome = outcome.and(match is_removed {
                true => pages::remove(&*self.directory, &parity_name(number)),
                false => extended,
            });
        }
        self.progress.state().has_changed |= outcome.is_err();
        outcome
    }

    fn extend_parity(&mut self, number: u64, end: usize) -> io::Result<()> {
        let known = self.files.entry(number).or_default();
        if known.covered() >= end {
            return Ok(());
        }
        let (directory, name) = (&*self.directory, parity_name(number));
        let mut file = match directory.open(&name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => directory.create(&name, 0)?,
            opened => opened?,
        };
        // After a failed write or sync, the next call writes the same records again.
        let mut next = known.clone();
        while next.covered() < end {
            let length = next.left_in_group().min(end - next.covered());
            let bytes = directory.read_at(&name_of(number), next.covered(), length)?;
            if bytes.len() < length {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            for (offset, record) in next.extend(number, &bytes) {
                file.write_at(offset as u64, &record)?;
            }
        }
        file.sync()?;
        if known.covered() == 0 {
            directory.sync()?;
        }
        *known = next;
        Ok(())
    }
}
