//! `SLOWLOG`: the latest commands that took long. An entry has the command's name and first key,
//! but no values, so the log reveals no passwords.

use std::collections::VecDeque;

use bytes::Bytes;
use tandem_os::clock;
use tandem_protocol::time::Span;

use super::clients::ClientRecord;
use crate::commands::{is_keyword, unknown_subcommand};
use crate::resp::number::integer;
use crate::resp::reply::RespReply;

/// As in Redis, longer arguments are truncated.
const KEY_BYTES_MAX: usize = 128;

/// The part of a command that the log shows.
pub struct SlowlogCommand {
    pub name: &'static str,
    /// The first argument, if it is a key.
    pub key: Option<Bytes>,
    /// The number of arguments after the name.
    pub arguments: usize,
}

pub struct Slowlog {
    /// In microseconds. A negative threshold disables the log.
    pub threshold: i64,
    length_max: usize,
    /// The newest entry first.
    entries: VecDeque<RespReply>,
    next_id: i64,
}

impl Default for Slowlog {
    fn default() -> Slowlog {
        Slowlog { threshold: 10_000, length_max: 128, entries: VecDeque::new(), next_id: 0 }
    }
}

impl Slowlog {
    pub fn length_max(&self) -> usize {
        self.length_max
    }

    pub fn set_length_max(&mut self, length_max: usize) {
        self.length_max = length_max;
        self.entries.truncate(length_max);
    }

    /// Logs a command if its latency reaches the threshold.
    pub fn observe(&mut self, command: &SlowlogCommand, latency: Span, client: &ClientRecord) {
        let microseconds = (latency.0 / 1_000) as i64;
        if self.threshold < 0 || microseconds < self.threshold {
            return;
        }
        let truncated = |it: &Bytes| {
            RespReply::Bulk(Bytes::copy_from_slice(&it[..it.len().min(KEY_BYTES_MAX)]))
        };
        let mut words = vec![RespReply::bulk(command.name)];
        words.extend(command.key.iter().map(truncated));
        let omitted = command.arguments + 1 - words.len();
        if omitted > 0 {
            words.push(RespReply::bulk(format!("... ({omitted} more arguments)")));
        }
        self.entries.push_front(RespReply::Array(vec![
            RespReply::Integer(self.next_id),
            RespReply::Integer(clock::wall_clock().unix_timestamp()),
            RespReply::Integer(microseconds),
            RespReply::Array(words),
            RespReply::bulk(&client.addresses.peer),
            truncated(&client.labels.borrow().name),
        ]));
        self.entries.truncate(self.length_max);
        self.next_id += 1;
    }

    /// Runs `SLOWLOG` with the arguments after its name.
    pub fn run(&mut self, args: &[Bytes]) -> Result<RespReply, RespReply> {
        match args {
            [arg] if is_keyword(arg, "len") => Ok(RespReply::Integer(self.entries.len() as i64)),
            [arg] if is_keyword(arg, "reset") => {
                self.entries.clear();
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
                Ok(RespReply::Array(self.entries.iter().take(count).cloned().collect()))
            }
            _ => Err(unknown_subcommand("slowlog", &args[0], &["get", "len", "reset"])),
        }
    }
}
