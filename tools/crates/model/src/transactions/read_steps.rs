//! The steps of a read without locks (rules 37 and 41).

use tandem_protocol::mutants::Mutant;

use super::TransactionWorld;
use super::keys::{Keys, SetId, Values};
use super::log::Locks;
use super::primary::{Requester, Waiter};
use super::reader::ModelReader;
use super::spec::{AttemptId, ReadKind};
use crate::search::Checked;

impl TransactionWorld {
    pub(super) fn admit_read(&mut self, set: SetId) -> Checked {
        self.reader.observe(self.oracle.values().only(self.spec.read));
        let commit_point = self.primary(set).log.commit_point().op;
        match self.spec.read_kind {
            ReadKind::Atomic => self.admit_atomic_read(set),
            ReadKind::Follower => {
                self.reader.read_index = Some(commit_point);
                Ok(())
            }
            ReadKind::Scan => {
                self.primary_mut(set).memory.scan = Some(commit_point);
                self.release_read(set)
            }
        }
    }

    pub(super) fn read_at_follower(&mut self, set: SetId, op: u8) -> Checked {
        let Some(values) = self.primary(set).follower_get(&self.spec, self.spec.read, op) else {
            self.reader = ModelReader::default();
            return Ok(());
        };
        self.reply_to_read(set, values)
    }

    fn admit_atomic_read(&mut self, set: SetId) -> Checked {
        let primary = self.primary(set);
        if self.spec.read.is_single()
            && let Some(values) = primary.get(&self.spec, self.spec.read)
        {
            return self.reply_to_read(set, values);
        }
        let locks = Locks { shared: self.spec.read.within(set), exclusive: Keys::NONE };
        let waiter = Waiter { requester: Requester::Reader, locks };
        if !primary.blocks(&self.spec, waiter) {
            return self.evaluate_read(set);
        }
        if self.spec.planted(Mutant::BatchIgnoresLaterIntent) {
            let newest = primary.log.newest();
            let later = AttemptId::ALL.map(|it| newest.intent(it).is_none());
            self.primary_mut(set).memory.overlooked = later;
        }
        self.primary_mut(set).memory.queue.push(waiter);
        Ok(())
    }

    pub(super) fn evaluate_read(&mut self, set: SetId) -> Checked {
        let read = self.primary(set).read(self.spec.read.within(set));
        self.primary_mut(set).memory.read = Some(read);
        self.release_read(set)
    }

    /// Replies to a read or a scan, if the entries that it waits for have committed.
    pub(super) fn release_read(&mut self, set: SetId) -> Checked {
        if let Some(page) = self.primary(set).scan(&self.spec, self.spec.read) {
            self.primary_mut(set).memory.scan = None;
            return self.reply_to_read(set, page);
        }
        let replies_early = self.spec.planted(Mutant::ReadOfUncommitted);
        let primary = self.primary_mut(set);
        let commit_point = primary.log.commit_point().op;
        match primary.memory.read.take_if(|it| it.observed <= commit_point || replies_early) {
            Some(read) => self.reply_to_read(set, read.values),
            None => Ok(()),
        }
    }

    fn reply_to_read(&mut self, set: SetId, values: Values) -> Checked {
        match self.reader.on_reply(&self.spec, set, values) {
            Some(result) => self.oracle.check_read(&self.spec, &result),
            None => Ok(()),
        }
    }
}
