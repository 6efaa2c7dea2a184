//! Evaluates steps inside a transaction, as a primary would (rule 53).
//!
//! Evaluation never waits. It names the data that the transaction lacks, and the caller fetches it
//! and tries again. A script can therefore use it from within its interpreter.

use futures_util::stream::{self, StreamExt, TryStreamExt};
use tandem_protocol::collections::PageNumber;
use tandem_protocol::message::{
    Action, Batch, BatchCommand, BatchRole, Command, Condition, Only, Outcome, Refusal, Reply,
    STEP_PAGES_MAX, Step, StepAction, StepResult, Ttl,
};
use tandem_protocol::types::{Key, Revision, Value};
use tandem_session::session::NotDoneReason;

use super::Transaction;
use super::buffer::BufferedKey;
use crate::api::answers::ErrorContext;
use crate::api::error::{Error, ErrorKind, Result, describe};
use crate::api::handle::Session;

/// The requests for pages that are in flight at once.
const PARALLEL_PAGE_READS: usize = 4;

/// What a transaction must fetch before it can evaluate a step.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum MissingData {
    Key(Key),
    Pages(Key, Vec<PageNumber>),
}

/// The state of a key in a transaction, to which `Transaction::restore` returns.
#[derive(Clone, Debug)]
pub struct KeyCheckpoint {
    buffered: Option<BufferedKey>,
    /// The number of messages that were published until then.
    messages: usize,
}

impl Transaction {
    /// Call this before a command with several steps first writes `key`.
    #[doc(hidden)]
    pub fn checkpoint(&mut self, key: &Key) -> KeyCheckpoint {
        self.adopt(key);
        if let Some(buffered) = self.keys.get_mut(key) {
            buffered.events.start_command();
        }
        KeyCheckpoint { buffered: self.keys.get(key).cloned(), messages: self.messages.len() }
    }

    #[doc(hidden)]
    pub fn restore(&mut self, key: Key, checkpoint: KeyCheckpoint) {
        for undone in self.messages.drain(checkpoint.messages.min(self.messages.len())..) {
            self.message_bytes -= message_bytes(&undone);
        }
        match checkpoint.buffered {
            Some(buffered) => self.keys.insert(key, buffered),
            None => self.keys.remove(&key),
        };
    }

    /// Starts another transaction that shares this commit. A watch gets its changes separately
    /// (rule 24). This needs format 2.
    #[doc(hidden)]
    pub fn start_merged(&mut self) {
        for buffered in self.keys.values_mut() {
            buffered.end_transaction(self.merged);
        }
        self.merged += 1;
    }

    /// Makes the commit fail as a whole, because a write has exceeded a size limit. `restore` does
    /// not undo this.
    #[doc(hidden)]
    pub fn exceed_size_limit(&mut self) {
        self.is_oversized = true;
    }

    /// Takes over the reads of a clone of this transaction, but not its writes.
    #[doc(hidden)]
    pub fn adopt_reads(&mut self, clone: Transaction) {
        self.stale = clone.stale;
        self.read_ahead = clone.read_ahead;
        for (key, buffered) in clone.keys.into_iter().filter(|(_, it)| it.read.is_some()) {
            self.keys.entry(key).or_default().read = buffered.read;
        }
    }

    /// Evaluates a step on the transaction's state, and buffers its changes.
    #[doc(hidden)]
    pub async fn step(&mut self, step: &Step) -> Result<StepResult> {
        loop {
            match self.try_step(step) {
                Ok(result) => return Ok(result),
                Err(missing) => self.fetch(&missing).await?,
            }
        }
    }

    /// `step` without waiting. After an error, nothing has changed.
    #[doc(hidden)]
    pub fn try_step(
        &mut self,
        step @ Step { key, action }: &Step,
    ) -> std::result::Result<StepResult, MissingData> {
        if let StepAction::Publish { .. } = action {
            self.message_bytes += message_bytes(step);
            self.messages.push(step.clone());
            return Ok(StepResult::Unchanged);
        }
        let is_blind = matches!(action, StepAction::Update { update, .. }
            if update.only == Only::Always
                && matches!(update.action, Action::Put(ttl) if ttl != Ttl::Unchanged));
        if !is_blind && !self.adopt(key) {
            return Err(MissingData::Key(key.clone()));
        }
        let bytes_max = self.session.value_bytes_max();
        let buffered = self.keys.entry(key.clone()).or_default();
        buffered.step(action, bytes_max).map_err(|pages| MissingData::Pages(key.clone(), pages))
    }

    /// Reads data that `try_step` lacked.
    ///
    /// # Errors
    /// The read failed, or the collection has changed since the transaction read its header. In the
    /// second case the transaction `is_stale`, and its commit is a conflict.
    #[doc(hidden)]
    pub async fn fetch(&mut self, missing: &MissingData) -> Result<()> {
        let (key, numbers) = match missing {
            MissingData::Key(key) => {
                return self.read_in_advance(std::slice::from_ref(key)).await;
            }
            MissingData::Pages(key, numbers) => (key, numbers),
        };
        let read = self.keys.get_mut(key).and_then(|it| it.read.as_mut());
        let Some((revision, read)) = read.and_then(|it| Some((it.revision()?, it))) else {
            return Ok(());
        };
        let reads =
            numbers.chunks(STEP_PAGES_MAX).map(|it| read_pages(&self.session, key, revision, it));
        let reads = stream::iter(Vec::from_iter(reads)).buffered(PARALLEL_PAGE_READS);
        let pages: Vec<Option<Vec<Value>>> = reads.try_collect().await?;
        if pages.iter().any(Option::is_none) {
            self.stale = Some(key.clone());
            let what = describe("a transaction that conflicts with a change of", key);
            return Err(Error::NotDone { what, why: NotDoneReason::Refused(Refusal::Busy).into() });
        }
        read.add_pages(numbers.iter().copied().zip(pages.into_iter().flatten().flatten()));
        Ok(())
    }

    /// Whether a collection has changed while the transaction was reading it.
    #[doc(hidden)]
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.stale.is_some()
    }

    /// The bytes that the transaction has read for a key.
    #[doc(hidden)]
    #[must_use]
    pub fn read_bytes(&self, key: &Key) -> usize {
        let read = self.keys.get(key).and_then(|it| it.read.as_ref());
        read.or_else(|| self.read_ahead.get(key)).map_or(0, |it| it.bytes())
    }

    /// The memory of the messages that the commit will publish.
    #[doc(hidden)]
    #[must_use]
    pub fn message_bytes(&self) -> usize {
        self.message_bytes
    }

    /// The bytes that the commit will send for a key.
    #[doc(hidden)]
    #[must_use]
    pub fn written_bytes(&self, key: &Key) -> usize {
        self.keys.get(key).map_or(0, |it| it.written_bytes())
    }
}

fn message_bytes(step: &Step) -> usize {
    size_of::<Step>() + step.data_bytes()
}

/// Reads pages of a collection, or returns `None` if its header no longer has `revision`.
async fn read_pages(
    session: &Session,
    key: &Key,
    revision: Revision,
    numbers: &[PageNumber],
) -> Result<Option<Vec<Value>>> {
    let (mut pages, mut count) = (Vec::with_capacity(numbers.len()), numbers.len());
    while pages.len() < numbers.len() {
        let next: Vec<PageNumber> = numbers[pages.len()..].iter().copied().take(count).collect();
        count = next.len();
        let batch = Batch {
            conditions: vec![Condition::new(key.clone(), Only::Revision(revision))],
            steps: vec![Step { key: key.clone(), action: StepAction::Pages(next) }],
        };
        let subject = ErrorContext::of_batch(&batch);
        let command = Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone }));
        match subject.answer(session.submit(command).await) {
            Ok(Reply::Executed { outcome: Outcome::Results(mut results), .. }) => {
                match results.pop() {
                    Some(StepResult::Pages(read)) if read.len() == count => pages.extend(read),
                    _ => return subject.unexpected_reply(),
                }
            }
            Ok(Reply::Executed { outcome: Outcome::ConditionFailed { .. }, .. }) => {
                return Ok(None);
            }
            Ok(_) => return subject.unexpected_reply(),
            // The pages have large elements.
            Err(error) if error.kind() == ErrorKind::ValueTooLarge && count > 1 => {
                count = count.div_ceil(4);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(Some(pages))
}
