//! Many operations at a time, and what became of each.

use std::collections::{HashSet, VecDeque};
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use indicatif::ProgressBar;
use tandem_client::{Answer, Operation, Result as ClientResult, Session, block_on};
use tandem_os::clock;
use tandem_protocol::time::Time;
use tandem_server::{Exit, finish_logs, say};

use super::exit_of;
use super::item::Record;

/// Bytes of values in flight, whatever their number.
const BYTES_MAX: usize = 8 << 20;

/// Failures that are named one by one.
const NAMED_MAX: u64 = 10;

type Reply = Pin<Box<dyn Future<Output = ClientResult<Answer>>>>;

/// What became of the keys.
#[derive(Debug)]
pub(super) struct Tally {
    pub done: u64,
    pub not_done: u64,
    pub unknown: u64,
    /// The gravest of the failures' exit codes.
    pub exit: Option<Exit>,
    /// When a key was stored, or nothing had been tried.
    last: Time,
}

impl Tally {
    pub fn new() -> Tally {
        Tally { done: 0, not_done: 0, unknown: 0, exit: None, last: clock::now() }
    }

    fn count(&mut self, progress: &ProgressBar, result: ClientResult<Answer>) {
        match result {
            Ok(_) => {
                self.done += 1;
                self.last = clock::now();
            }
            Err(error) => {
                if error.is_surely_not_done() {
                    self.not_done += 1;
                } else {
                    self.unknown += 1;
                }
                self.fail(progress, exit_of(&error), &error.to_string());
            }
        }
        progress.set_message(self.done.to_string());
    }

    /// Counts what could not even be read.
    pub fn miss(&mut self, progress: &ProgressBar, words: &str) {
        self.not_done += 1;
        self.fail(progress, Exit::Usage, words);
    }

    fn fail(&mut self, progress: &ProgressBar, exit: Exit, words: &str) {
        if self.not_done + self.unknown <= NAMED_MAX {
            tell(progress, words);
        }
        // "Unknown" outweighs all others: it needs a look at the keys.
        let weight = |exit: Exit| (exit == Exit::Unknown, exit);
        self.exit = self.exit.into_iter().chain([exit]).max_by_key(|&exit| weight(exit));
    }
}

/// Says something while a bar is shown.
pub(super) fn tell(progress: &ProgressBar, words: &str) {
    progress.suspend(|| {
        say(format_args!("tandem: {words}"));
        finish_logs();
    });
}

/// Writes under way.
pub(super) struct Flight<'a> {
    session: Session,
    outstanding_max: usize,
    /// The longest that nothing may be stored.
    patience: Duration,
    progress: &'a ProgressBar,
    pub tally: Tally,
    flying: VecDeque<(Bytes, usize, Reply)>,
    keys: HashSet<Bytes>,
    bytes: usize,
}

impl<'a> Flight<'a> {
    pub fn new(
        session: Session,
        outstanding_max: usize,
        patience: Duration,
        progress: &'a ProgressBar,
    ) -> Flight<'a> {
        let (flying, keys) = (VecDeque::new(), HashSet::new());
        let tally = Tally::new();
        Flight { session, outstanding_max, patience, progress, tally, flying, keys, bytes: 0 }
    }

    /// Begins a write when there is room, and none to the same key is under way: the later of two
    /// is the one that stays.
    pub fn put(&mut self, Record { key, value, ttl }: Record) {
        let bytes = value.len();
        while self.flying.len() >= self.outstanding_max
            || self.bytes + bytes > BYTES_MAX
            || self.keys.contains(&key)
        {
            if !self.land() {
                break;
            }
        }
        self.keys.insert(key.clone());
        self.bytes += bytes;
        let operation = match ttl.map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX)) {
            Some(lifetime_ms) => Operation::PutFor { key: key.clone(), value, lifetime_ms },
            None => Operation::Put { key: key.clone(), value },
        };
        let reply = Box::pin(self.session.begin(operation));
        self.flying.push_back((key, bytes, reply));
    }

    /// Waits for the oldest, if there is any.
    fn land(&mut self) -> bool {
        let Some((key, bytes, reply)) = self.flying.pop_front() else { return false };
        self.tally.count(self.progress, block_on(reply));
        self.keys.remove(&key);
        self.bytes -= bytes;
        true
    }

    /// Whether nothing could be stored for so long that the cluster counts as away.
    pub fn is_hopeless(&self) -> bool {
        let is_away = matches!(self.tally.exit, Some(Exit::Unavailable | Exit::Unknown));
        is_away && Duration::from(clock::now().since(self.tally.last)) >= self.patience
    }

    pub fn finish(mut self) -> Tally {
        while self.land() {}
        self.tally
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the gravest outcome is the exit code.
    //! Method: a tally that is fed failures.

    use tandem_client::{Error, NotDone, Unknown};
    use tandem_protocol::message::Refusal;

    use super::*;

    #[test]
    fn the_gravest_outcome_decides() {
        let progress = ProgressBar::hidden();
        let mut tally = Tally::new();
        let what = || "put \"a\"".to_owned();
        tally.miss(&progress, "cannot read b");
        assert_eq!(tally.exit, Some(Exit::Usage));
        tally.count(&progress, Err(Error::Unknown { what: what(), why: Unknown::Forgotten }));
        let why = NotDone::Refused(Refusal::Lost);
        tally.count(&progress, Err(Error::NotDone { what: what(), why }));
        assert_eq!((tally.done, tally.not_done, tally.unknown), (0, 2, 1));
        assert_eq!(tally.exit, Some(Exit::Unknown));
    }
}
