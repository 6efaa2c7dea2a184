//! The change logs of a durable engine, which incremental resyncs read (rule 5).
//!
//! ```text
//!   ops:  ... unknown | saved by checkpoints ...................|
//!                                         | in memory: the newest | pinned until it is saved |
//! ```

use std::ops::{Index, IndexMut};

use tandem_protocol::types::{KeySet, Op};
use tandem_replication::effect::{StoreRead, WorkerInput};
use tandem_store::change_log::{ChangeLog, LoggedChange};
use tandem_store::changed_keys::{ChangesQuery, read_changed_keys};
use tandem_store::screen::screen;

use super::base::{BaseStoreError, ChangeBlock, RowSource};
use super::layers::LayeredStore;
use super::overlay::Overlay;

/// The part of each key set's change log that is in memory.
pub struct ChangeLogs(Vec<ChangeLog>);

impl ChangeLogs {
    pub fn new(count: usize) -> ChangeLogs {
        ChangeLogs(vec![ChangeLog::saved(); count])
    }

    /// Adds the changes that are not saved yet to the `content` of a checkpoint.
    pub fn copy_unsaved(&self, content: &mut Overlay) {
        for (set, log) in (0..).map(KeySet).zip(&self.0) {
            content.set_mut(set).change_log = log.pinned();
        }
    }

    /// Releases the changes that a checkpoint has `saved`. `recent` has the writes since then.
    pub fn release(&mut self, saved: &Overlay, recent: &Overlay) {
        for (set, changes) in saved.sets().filter(|&(set, _)| !recent.set(set).has_restarted) {
            if let Some(log) = &changes.change_log {
                self[set].pin(log.newest());
            }
        }
    }
}

impl Index<KeySet> for ChangeLogs {
    type Output = ChangeLog;

    fn index(&self, set: KeySet) -> &ChangeLog {
        &self.0[usize::from(set.0)]
    }
}

impl IndexMut<KeySet> for ChangeLogs {
    fn index_mut(&mut self, set: KeySet) -> &mut ChangeLog {
        &mut self.0[usize::from(set.0)]
    }
}

/// Where the changes after some op are.
enum ChangeSource<'a> {
    Memory(&'a ChangeLog),
    Disk(ChangeBlock),
}

impl ChangeSource<'_> {
    fn changed(&self, after: Op, through: Op) -> Box<dyn Iterator<Item = LoggedChange<'_>> + '_> {
        match self {
            ChangeSource::Memory(log) => {
                Box::new(log.changed(after, through).into_iter().flatten())
            }
            ChangeSource::Disk(block) => Box::new(block.changed(after, through)),
        }
    }
}

impl LayeredStore {
    /// Runs a `StoreRead::Changes`. The result ends with the saved block in which it starts.
    pub(super) fn answer_changes(
        &self,
        rows: &dyn RowSource,
        read: &StoreRead,
    ) -> Result<WorkerInput, BaseStoreError> {
        let &StoreRead::Changes {
            set,
            token,
            span: (after, through),
            ref after_key,
            items_max,
            bytes_max,
        } = read
        else {
            unreachable!("{read:?} reads no changes");
        };
        let Some((source, through)) = self.change_source(rows, set, (after, through))? else {
            return Ok(WorkerInput::ChangesDone { set, token, found: None });
        };
        let (changes, get) =
            (source.changed(after, through), |key: &_| self.get_from(rows, set, key));
        let after_key = after_key.as_deref();
        let query = ChangesQuery { span: (after, through), after_key, items_max, bytes_max };
        let found = Some(read_changed_keys(changes, query, get)?);
        let done = WorkerInput::ChangesDone { set, token, found };
        Ok(screen(self.damage(set), read, done, |after, through| source.changed(after, through)))
    }

    /// The source of the first changes of the ops `(after, through]`, and the last op that it has.
    fn change_source(
        &self,
        rows: &dyn RowSource,
        set: KeySet,
        (after, through): (Op, Op),
    ) -> Result<Option<(ChangeSource<'_>, Op)>, BaseStoreError> {
        let log = &self.change_logs[set];
        if log.changed(after, through).is_some() {
            return Ok(Some((ChangeSource::Memory(log), through)));
        }
        let mut overlays = [Some(&self.recent), self.frozen.as_deref()].into_iter().flatten();
        if after > through || through > log.newest() || overlays.any(|it| it.set(set).has_restarted)
        {
            return Ok(None);
        }
        Ok(rows.changes(set, after)?.map(|block| {
            let through = through.min(block.through);
            (ChangeSource::Disk(block), through)
        }))
    }
}
