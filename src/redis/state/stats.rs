//! The sidecar's counters, for `INFO` and the metrics. Each thread has its own, and readers add
//! them up.

use std::collections::BTreeMap;

use hashbrown::HashTable;
use tandem_protocol::time::{Span, Time};
use xxhash_rust::xxh3::xxh3_64;

use crate::commands::{CommandFlag, CommandSpec};
use crate::resp::reply::RespReply;

/// Scripts can invent error codes, so both their number and their length are limited.
const ERROR_CODES_MAX: usize = 128;
const ERROR_CODE_BYTES_MAX: usize = 32;

/// The shortest interval over which the rate of commands is measured.
const RATE_INTERVAL: Span = Span::from_millis(1_000);

/// Receives the name and the latency of each command.
pub type CommandLatencyObserver = Box<dyn FnMut(&'static str, Span)>;

/// The counters of one command.
#[derive(Clone, Copy, Debug, Default)]
pub struct RespCommandCounters {
    pub name: &'static str,
    pub calls: u64,
    /// The time from parsing to the reply, except for blocking commands.
    pub nanoseconds: u64,
    /// Calls that were refused before they ran. They are not included in `calls`.
    pub rejected: u64,
    /// Calls whose reply is an error.
    pub failed: u64,
}

/// The counters that `CONFIG RESETSTAT` resets.
#[derive(Clone, Debug, Default)]
pub struct SidecarCounters {
    pub connections: u64,
    pub rejected_connections: u64,
    pub failed_handshakes: u64,
    pub commands: u64,
    pub slow_commands: u64,
    pub two_phase_commits: u64,
    pub input_bytes: u64,
    pub output_bytes: u64,
    pub hits: u64,
    pub misses: u64,
    pub error_replies: u64,
    /// Error replies by their first word.
    pub errors: BTreeMap<String, u64>,
    by_command: HashTable<RespCommandCounters>,
}

impl SidecarCounters {
    /// The commands that were called, sorted by name.
    #[must_use]
    pub fn by_command(&self) -> Vec<RespCommandCounters> {
        let mut all = Vec::from_iter(self.by_command.iter().copied());
        all.sort_unstable_by_key(|it| it.name);
        all
    }

    /// Adds the counters of another thread.
    fn merge(mut self, other: SidecarCounters) -> SidecarCounters {
        self.connections += other.connections;
        self.rejected_connections += other.rejected_connections;
        self.failed_handshakes += other.failed_handshakes;
        self.commands += other.commands;
        self.slow_commands += other.slow_commands;
        self.two_phase_commits += other.two_phase_commits;
        self.input_bytes += other.input_bytes;
        self.output_bytes += other.output_bytes;
        self.hits += other.hits;
        self.misses += other.misses;
        self.error_replies += other.error_replies;
        other.errors.iter().for_each(|(code, count)| self.count_code(code, *count));
        for RespCommandCounters { name, calls, nanoseconds, rejected, failed } in other.by_command {
            let sum = self.command(name);
            sum.calls += calls;
            sum.nanoseconds += nanoseconds;
            sum.rejected += rejected;
            sum.failed += failed;
        }
        self
    }

    pub(crate) fn command(&mut self, name: &'static str) -> &mut RespCommandCounters {
        let hash = |name: &str| xxh3_64(name.as_bytes());
        let entry = self.by_command.entry(hash(name), |it| it.name == name, |it| hash(it.name));
        entry.or_insert(RespCommandCounters { name, ..RespCommandCounters::default() }).into_mut()
    }

    pub(crate) fn count_error(&mut self, message: &str) {
        self.error_replies += 1;
        let is_code = |it: &&str| {
            (1..=ERROR_CODE_BYTES_MAX).contains(&it.len())
                && it.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_')
        };
        self.count_code(message.split(' ').next().filter(is_code).unwrap_or("ERR"), 1);
    }

    fn count_code(&mut self, code: &str, more: u64) {
        if let Some(count) = self.errors.get_mut(code) {
            *count += more;
        } else if self.errors.len() < ERROR_CODES_MAX {
            self.errors.insert(code.to_owned(), more);
        }
    }

    /// Counts the hits and misses that a reply shows.
    fn count_lookups(&mut self, reply: &RespReply) {
        let (keys, hits) = match reply {
            RespReply::Bulk(_) => (1, 1),
            RespReply::Null => (1, 0),
            RespReply::Array(values) => {
                (values.len(), values.iter().filter(|it| **it != RespReply::Null).count())
            }
            RespReply::Map(fields) => (1, fields.len().min(1)),
            RespReply::Set(members) => (1, members.len().min(1)),
            _ => return,
        };
        self.hits += hits as u64;
        self.misses += (keys - hits) as u64;
    }
}

impl std::iter::Sum for SidecarCounters {
    fn sum<I: Iterator<Item = SidecarCounters>>(all: I) -> SidecarCounters {
        all.fold(SidecarCounters::default(), SidecarCounters::merge)
    }
}

#[derive(Default)]
pub struct SidecarStats {
    pub counters: SidecarCounters,
    /// The number of replies to commands that may have written. It is never reset.
    pub writes: u64,
    pub observer: Option<CommandLatencyObserver>,
}

impl SidecarStats {
    /// Counts a command that has its reply. A blocking command has no latency.
    pub fn count_call(&mut self, command: &CommandSpec, latency: Option<Span>, reply: &RespReply) {
        self.writes += u64::from(command.is_write || command.has(CommandFlag::RunsTransaction));
        if command.has(CommandFlag::CountsLookups) {
            self.counters.count_lookups(reply);
        }
        let counters = self.counters.command(command.name);
        counters.calls += 1;
        counters.failed += u64::from(matches!(reply, RespReply::Error(_)));
        counters.nanoseconds += latency.map_or(0, |it| it.0);
        if let (Some(observer), Some(latency)) = (&mut self.observer, latency) {
            observer(command.name, latency);
        }
    }
}

/// The increase per second of a counter of all threads.
#[derive(Default)]
pub struct CounterRate {
    /// When the rate was last measured, and the count then.
    sample: Option<(Time, u64)>,
    rate: u64,
}

impl CounterRate {
    /// The average since an earlier call, given the count so far.
    pub fn measure(&mut self, now: Time, count: u64) -> u64 {
        let (since, before) = *self.sample.get_or_insert((now, count));
        if now.since(since) >= RATE_INTERVAL {
            self.rate = count.saturating_sub(before) * 1_000 / now.since(since).as_millis();
            self.sample = Some((now, count));
        }
        self.rate
    }
}

#[cfg(test)]
mod tests {
    //! Goal: error codes from scripts can neither grow the table nor break the lines of `INFO`.
    //! Method: many distinct codes, and codes with separators.

    use super::*;

    #[test]
    fn error_codes_are_limited() {
        let mut counters = SidecarCounters::default();
        for message in ["ERR a", "a:b\r\nc d", "", &"X".repeat(100)] {
            counters.count_error(message);
        }
        assert_eq!(counters.errors, BTreeMap::from([("ERR".to_owned(), 4)]));
        (0..1_000).for_each(|number| counters.count_error(&format!("E{number} text")));
        assert_eq!((counters.errors.len(), counters.error_replies), (ERROR_CODES_MAX, 1_004));
    }
}
