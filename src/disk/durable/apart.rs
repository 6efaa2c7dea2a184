//! Reads of the store that do not hold up the worker, where values may be large.
//!
//! A slow disk may need a second for a block of the store's tables that has a large value, and
//! small records may be in the same block. So a read is first tried with what is in memory. A
//! thread looks up what is missing, and the read is tried again. It then sees the worker's state of
//! that time, which is as correct.
//!
//! ```text
//!   read --try--> answer
//!         \--lacks--> Lookup ~~thread~~> Rows --try again--> answer, or another Lookup
//! ```
//!
//! Only one read is looked up at a time, so that at most a few large values are in memory.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tandem_protocol::types::{Key, KeySet, Record, Revision, Value};
use tandem_replication::effect::{StoreRead, WorkerInput};
use tandem_store::Page;

use super::base::{Base, BaseError, Meta, Reach};
use super::layers::Layers;
use super::overlay::Overlay;

/// While this many reads wait, the next one holds up the worker. That is backpressure for its
/// clients.
const WAITING_MAX: usize = 4_096;

/// A read of the store.
#[derive(Clone, Debug, Eq, PartialEq)]
enum Question {
    Get(KeySet, Key),
    Range(KeySet, Bound<Key>, Reach),
}

#[derive(Clone)]
enum Answer {
    Found(Option<(Value, Revision)>),
    Page(Page),
}

/// A read of the store that runs outside the worker's thread.
pub struct Lookup {
    base: Arc<dyn Base>,
    question: Question,
}

/// The result of a lookup.
pub struct Rows(Question, Answer);

impl Lookup {
    /// Reads from the disk.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn read(self) -> Result<Rows, BaseError> {
        let answer = match &self.question {
            Question::Get(set, key) => Answer::Found(self.base.get(*set, key)?),
            Question::Range(set, from, reach) => {
                let from = from.as_ref().map(|key| &key[..]);
                Answer::Page(self.base.range(*set, from, *reach)?)
            }
        };
        Ok(Rows(self.question, answer))
    }
}

/// A store that does not read the disk while a read is tried.
struct Tried {
    base: Arc<dyn Base>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_trying: bool,
    known: Vec<(Question, Answer)>,
    lacking: Option<Question>,
}

impl Tried {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The answer if it is known. Otherwise none, or an error if the disk must not be read.
    fn known(&self, question: Question) -> Result<Option<Answer>, BaseError> {
        let mut state = self.state();
        if !state.is_trying {
            return Ok(None);
        }
        if let Some((_, answer)) = state.known.iter().find(|(it, _)| *it == question) {
            return Ok(Some(answer.clone()));
        }
        state.lacking = Some(question);
        Err(BaseError::Io("a read is still in progress".to_owned()))
    }
}

/// Reads that wait for a lookup. The lookup under way is for the first one.
pub struct Reads {
    tried: Arc<Tried>,
    waiting: VecDeque<StoreRead>,
    /// The next lookup, until `next_lookup` returns it.
    lookup: Option<Lookup>,
    /// The lookup under way began before the last checkpoint ended.
    is_outdated: bool,
}

impl Reads {
    /// Also returns the store that the engine has to read from.
    pub fn of(base: Arc<dyn Base>) -> (Reads, Arc<dyn Base>) {
        let tried = Arc::new(Tried { base, state: Mutex::default() });
        let (waiting, lookup, is_outdated) = (VecDeque::new(), None, false);
        (Reads { tried: tried.clone(), waiting, lookup, is_outdated }, tried)
    }

    /// Answers a read, or queues it.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn begin(
        &mut self,
        layers: &Layers,
        read: StoreRead,
    ) -> Result<Option<WorkerInput>, BaseError> {
        if self.waiting.len() >= WAITING_MAX {
            return layers.answer(&read).map(Some);
        }
        match self.attempt(layers, &read)? {
            Ok(answer) => return Ok(Some(answer)),
            Err(question) if self.waiting.is_empty() => self.look_up(question),
            Err(_) => {}
        }
        self.waiting.push_back(read);
        Ok(None)
    }

    /// Takes the result of a lookup; returns the answers that it completes.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn found(&mut self, layers: &Layers, rows: Rows) -> Result<Vec<WorkerInput>, BaseError> {
        if !std::mem::take(&mut self.is_outdated) {
            self.tried.state().known.push((rows.0, rows.1));
        }
        let mut answers = Vec::new();
        while let Some(read) = self.waiting.front() {
            match self.attempt(layers, read)? {
                Ok(answer) => answers.push(answer),
                Err(question) => {
                    self.look_up(question);
                    break;
                }
            }
            self.waiting.pop_front();
            self.tried.state().known.clear();
        }
        Ok(answers)
    }

    /// A checkpoint moved changes from memory to the store. Results of earlier lookups lack them.
    pub fn outdate(&mut self) {
        self.is_outdated = !self.waiting.is_empty();
        self.tried.state().known.clear();
    }

    /// The next lookup, if there is one.
    pub fn next_lookup(&mut self) -> Option<Lookup> {
        self.lookup.take()
    }

    fn look_up(&mut self, question: Question) {
        self.lookup = Some(Lookup { base: self.tried.base.clone(), question });
    }

    /// Tries a read; returns the answer, or the lookup that it needs.
    fn attempt(
        &self,
        layers: &Layers,
        read: &StoreRead,
    ) -> Result<Result<WorkerInput, Question>, BaseError> {
        self.tried.state().is_trying = true;
        let answer = layers.answer(read);
        let mut state = self.tried.state();
        state.is_trying = false;
        match state.lacking.take() {
            Some(question) => Ok(Err(question)),
            None => answer.map(Ok),
        }
    }
}

impl Base for Tried {
    fn get(&self, set: KeySet, key: &[u8]) -> Result<Option<(Value, Revision)>, BaseError> {
        match self.known(Question::Get(set, Key::copy_from_slice(key)))? {
            Some(Answer::Found(found)) => Ok(found),
            Some(Answer::Page(_)) | None => self.base.get(set, key),
        }
    }

    fn range(&self, set: KeySet, from: Bound<&[u8]>, reach: Reach) -> Result<Page, BaseError> {
        match self.known(Question::Range(set, from.map(Key::copy_from_slice), reach))? {
            Some(Answer::Page(page)) => Ok(page),
            Some(Answer::Found(_)) | None => self.base.range(set, from, reach),
        }
    }

    fn outsized(&self) -> Result<Vec<(KeySet, Record)>, BaseError> {
        self.base.outsized()
    }

    fn meta(&self) -> Result<Meta, BaseError> {
        self.base.meta()
    }

    fn checkpoint(&self, changes: &Overlay, meta: &Meta) -> Result<(), BaseError> {
        self.base.checkpoint(changes, meta)
    }

    fn count(&self) -> u64 {
        self.base.count()
    }

    fn merge(&self) -> Result<(), BaseError> {
        self.base.merge()
    }

    fn runs(&self) -> usize {
        self.base.runs()
    }

    fn reclaim(&self) -> Result<(), BaseError> {
        self.base.reclaim()
    }
}
