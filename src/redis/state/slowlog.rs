//! `SLOWLOG`: the latest commands that took long, with their arguments truncated as in Redis and
//! without passwords.
//!
//! Each user has its own log, so an entry reveals nothing that its reader could not have read.

use std::collections::VecDeque;
use std::io::Write as _;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tandem_os::clock;
use tandem_protocol::message::{PROFILE_ITEMS_MAX, PROFILE_TEXT_BYTES_MAX, SlowCommand};
use tandem_protocol::text;
use tandem_protocol::time::Span;

use super::clients::ClientRecord;
use crate::commands::{is_keyword, unknown_subcommand};
use crate::resp::number::integer;
use crate::resp::reply::RespReply;

/// The limits on the words of an entry, which include the command's name.
const WORDS_MAX: usize = 32;
const WORD_BYTES_MAX: usize = 128;

const HELP: &[&str] = &[
    "SLOWLOG <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "GET [<count>]",
    "    List the newest <count> entries: 10 by default, or all with -1. An entry has an ID, a",
    "    Unix time, a duration in microseconds, the command, and the client's address and name.",
    "LEN",
    "    Count the entries.",
    "RESET",
    "    Delete all entries.",
    "HELP",
    "    Print this help.",
];

/// The log of all threads. Only a slow command takes its mutex.
pub struct Slowlog {
    /// In microseconds. A negative threshold disables the log.
    pub threshold: AtomicI64,
    log: Mutex<SlowlogEntries>,
}

struct SlowlogEntries {
    length_max: usize,
    /// The newest entry first.
    entries: VecDeque<SlowlogEntry>,
    next_id: i64,
}

/// Under overload every command is slow, so a new entry reuses the buffers of the oldest one.
/// Building a reply for each entry took a tenth of the time of a saturated sidecar.
#[derive(Default)]
struct SlowlogEntry {
    id: i64,
    unix_seconds: i64,
    latency: Span,
    /// Copies of the words, the client's address and the client's name.
    texts: Vec<u8>,
    /// The end of each text.
    ends: Vec<usize>,
}

impl Slowlog {
    /// Without a threshold, the log is disabled.
    pub fn new(threshold: Option<Duration>) -> Slowlog {
        let threshold = threshold.map_or(-1, |it| it.as_micros().try_into().unwrap_or(i64::MAX));
        let log = SlowlogEntries { length_max: 128, entries: VecDeque::new(), next_id: 0 };
        Slowlog { threshold: AtomicI64::new(threshold), log: Mutex::new(log) }
    }

    pub fn length_max(&self) -> usize {
        self.log.lock().length_max
    }

    pub fn set_length_max(&self, length_max: usize) {
        let mut log = self.log.lock();
        log.length_max = length_max;
        log.entries.truncate(length_max);
    }

    pub fn is_slow(&self, latency: Span) -> bool {
        let threshold = self.threshold.load(Relaxed);
        u64::try_from(threshold).is_ok_and(|threshold| latency.0 / 1_000 >= threshold)
    }

    pub fn push(&self, words: &[Bytes], latency: Span, client: &ClientRecord) {
        let log = &mut *self.log.lock();
        if log.length_max == 0 {
            return;
        }
        let is_full = log.entries.len() >= log.length_max;
        let mut entry = is_full.then(|| log.entries.pop_back()).flatten().unwrap_or_default();
        (entry.id, entry.latency) = (log.next_id, latency);
        entry.unix_seconds = clock::wall_clock().unix_timestamp();
        entry.set_texts(words, client);
        log.entries.push_front(entry);
        log.next_id += 1;
    }

    /// The newest entries, for the console.
    pub fn latest(&self) -> Vec<SlowCommand> {
        let log = self.log.lock();
        log.entries.iter().take(PROFILE_ITEMS_MAX).map(SlowlogEntry::summary).collect()
    }

    /// Runs `SLOWLOG` with the arguments after its name.
    pub fn run(&self, args: &[Bytes]) -> Result<RespReply, RespReply> {
        let mut log = self.log.lock();
        match args {
            [arg] if is_keyword(arg, "len") => Ok(RespReply::Integer(log.entries.len() as i64)),
            [arg] if is_keyword(arg, "help") => Ok(RespReply::help(HELP)),
            [arg] if is_keyword(arg, "reset") => {
                log.entries.clear();
                Ok(RespReply::OK)
            }
            [arg] | [arg, _] if is_keyword(arg, "get") => {
                let count = match args.get(1).map_or(Some(10), |it| integer(it)) {
                    Some(count @ -1..) => usize::try_from(count).unwrap_or(usize::MAX),
                    _ => {
                        let message = "ERR count should be greater than or equal to -1";
                        return Err(RespReply::error(message));
                    }
                };
                Ok(RespReply::array(log.entries.iter().take(count).map(SlowlogEntry::reply)))
            }
            _ => Err(unknown_subcommand("slowlog", &args[0], &["get", "len", "reset", "help"])),
        }
    }
}

impl SlowlogEntry {
    fn set_texts(&mut self, words: &[Bytes], client: &ClientRecord) {
        self.texts.clear();
        self.ends.clear();
        let count = words.len();
        let shown = if count > WORDS_MAX { WORDS_MAX - 1 } else { count };
        for (index, word) in words.iter().enumerate().take(shown) {
            self.add_text(if is_secret(words, index) { b"(redacted)" } else { word });
        }
        if count > shown {
            self.add_text(format!("... ({} more arguments)", count - shown).as_bytes());
        }
        self.add_text(client.addresses.peer.as_bytes());
        self.add_text(&client.labels.borrow().name);
    }

    fn add_text(&mut self, text: &[u8]) {
        let (kept, rest) = text.split_at(text.len().min(WORD_BYTES_MAX));
        self.texts.extend_from_slice(kept);
        if !rest.is_empty() {
            // Writing to a vector does not fail.
            let _ = write!(self.texts, "... ({} more bytes)", rest.len());
        }
        self.ends.push(self.texts.len());
    }

    fn summary(&self) -> SlowCommand {
        let mut words = Vec::new();
        let mut start = 0;
        for &end in &self.ends[..self.ends.len() - 2] {
            let word = &self.texts[std::mem::replace(&mut start, end)..end];
            let is_plain = !word.is_empty() && word.iter().all(u8::is_ascii_graphic);
            words.push(if is_plain {
                text::escaped(word).to_string()
            } else {
                text::in_quotes(word).to_string()
            });
        }
        let mut text = words.join(" ");
        text.truncate(text.floor_char_boundary(PROFILE_TEXT_BYTES_MAX));
        SlowCommand { unix_seconds: self.unix_seconds, latency: self.latency, text }
    }

    fn reply(&self) -> RespReply {
        let texts = Bytes::copy_from_slice(&self.texts);
        let mut start = 0;
        let text = |&end| RespReply::Bulk(texts.slice(std::mem::replace(&mut start, end)..end));
        let mut words = Vec::from_iter(self.ends.iter().map(text));
        let client = words.split_off(words.len() - 2);
        let numbers = [self.id, self.unix_seconds, (self.latency.0 / 1_000) as i64];
        let fields = numbers.into_iter().map(RespReply::Integer);
        RespReply::array(fields.chain([RespReply::Array(words)]).chain(client))
    }
}

/// Whether a word may be a user name or a password, even if its command is invalid.
pub(super) fn is_secret(words: &[Bytes], index: usize) -> bool {
    let [name, earlier @ ..] = &words[..index] else { return false };
    if is_keyword(name, "hello") {
        earlier.iter().rev().take(2).any(|it| is_keyword(it, "auth"))
    } else if is_keyword(name, "config") {
        let parameter = earlier.last().map(|it| it.to_ascii_lowercase()).unwrap_or_default();
        [b"pass", b"auth", b"user"].iter().any(|end| parameter.ends_with(*end))
    } else {
        is_keyword(name, "auth") || is_keyword(name, "acl") && !earlier.is_empty()
    }
}
