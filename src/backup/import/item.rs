//! The items that the readers of all formats produce, and an adapter from a reader to an iterator.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use crate::remote::clock::ServerClock;
use crate::transfer::local::{LocalCollection, LocalCollectionError};

/// Notes beyond this many topics are dropped, because the input chooses some of the topics.
const TOPICS_MAX: usize = 20;

pub enum ImportItem {
    Record(ImportRecord),
    Collection(Box<ImportCollection>),
    /// Data that the user has chosen to omit.
    Skipped,
    /// A warning that does not change the exit code.
    Note(String),
    /// Data that is not imported. The import continues, and fails at the end.
    Missing(String),
    /// Like `Missing`, for a key with a valid name. It has the stored key and the message.
    MissingKey(Bytes, String),
}

#[derive(Debug, Eq, PartialEq)]
pub struct ImportRecord {
    pub key: Bytes,
    pub value: Bytes,
    pub ttl: Option<Duration>,
}

/// A complete collection, which is not empty.
pub struct ImportCollection {
    pub key: Bytes,
    pub content: LocalCollection,
    pub ttl: Option<Duration>,
    /// The clock of the deadlines of a hash's fields; none for that of the target cluster.
    pub field_clock: Option<ServerClock>,
}

/// An error is the last item.
pub type ImportItems<'a> = Box<dyn Iterator<Item = Result<ImportItem, String>> + 'a>;

/// Reads one input format.
pub trait ImportFormatReader {
    /// Reads the next row or object into `out`. Returns false at the end of the input.
    fn advance(&mut self, out: &mut ImportItemQueue) -> Result<bool, String>;
}

/// The items that a reader has produced and the import has not yet consumed.
#[derive(Default)]
pub struct ImportItemQueue {
    queue: VecDeque<ImportItem>,
    topics: BTreeSet<String>,
}

impl ImportItemQueue {
    pub fn push(&mut self, item: ImportItem) {
        self.queue.push_back(item);
    }

    /// Adds a note unless there has been one on this topic.
    pub fn note_once(&mut self, topic: &str, message: impl FnOnce() -> String) {
        if self.topics.len() < TOPICS_MAX && !self.topics.contains(topic) {
            self.topics.insert(topic.to_owned());
            self.push(ImportItem::Note(message()));
        }
    }
}

/// Why a collection cannot be imported. The text follows the name of the key.
pub fn describe(error: &LocalCollectionError, bytes_max: usize) -> String {
    match error {
        LocalCollectionError::ElementTooLarge => format!("{error} {}", limit_advice(bytes_max)),
        _ => error.to_string(),
    }
}

pub fn limit_advice(limit: usize) -> String {
    format!("({limit} bytes; it can be raised in cluster.toml)")
}

pub fn items<'a>(mut reader: impl ImportFormatReader + 'a) -> ImportItems<'a> {
    let mut out = ImportItemQueue::default();
    let mut state = Ok(true);
    Box::new(std::iter::from_fn(move || {
        while out.queue.is_empty() && state == Ok(true) {
            state = reader.advance(&mut out);
        }
        match out.queue.pop_front() {
            Some(item) => Some(Ok(item)),
            None => std::mem::replace(&mut state, Ok(false)).err().map(Err),
        }
    }))
}
