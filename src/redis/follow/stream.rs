//! Divides the bytes of one replication stream into units, each of which is applied atomically.
//!
//! A unit is one command, or a `MULTI` block. A key that was read from the source again is a unit
//! too, at the offset at which it was read.

use std::collections::VecDeque;

use bytes::Bytes;
use tandem_protocol::text;

use super::FollowEnd;
use super::checkpoint::StreamPosition;
use super::limit::BatchSize;
use super::rewrite::rewrite;
use crate::commands::is_keyword;
use crate::resp::number::integer;
use crate::resp::parser::{Args, ProtocolError, RequestLimits, RequestParser, RespRequest};

/// Redis's defaults for `proto-max-bulk-len` and `client-query-buffer-limit`.
const LIMITS: RequestLimits =
    RequestLimits { arg_bytes_max: 512 << 20, command_bytes_max: 1 << 30 };

/// A message shows at most this many bytes of a word.
const SHOWN_BYTES_MAX: usize = 200;

#[derive(Clone, Debug, PartialEq)]
pub struct ReplicatedCommand {
    pub database: u64,
    /// Not empty.
    pub args: Args,
}

#[derive(Debug)]
pub(super) struct StreamUnit {
    pub commands: Vec<ReplicatedCommand>,
    pub end: StreamPosition,
    pub bytes: usize,
    received_ms: i64,
    is_repair: bool,
}

pub struct ReplicationStream {
    parser: RequestParser,
    /// The offset of the last byte that was fed.
    fed_offset: u64,
    /// The end of the last complete command.
    position: StreamPosition,
    /// The commands of an open `MULTI`, and their size.
    block: Option<(Vec<ReplicatedCommand>, usize)>,
    /// The repairs that the stream has not reached, by ascending offset.
    repairs: VecDeque<(u64, Vec<ReplicatedCommand>)>,
    pub(super) units: VecDeque<StreamUnit>,
    received_ms: i64,
    /// How far the source's wall clock is ahead of this machine's. `feed` converts expiry times.
    pub source_ahead_ms: i64,
    /// The delay that converts the expiry times of hash fields to the cluster's clock.
    pub field_delay_ms: i64,
}

impl ReplicatedCommand {
    pub(super) fn is(&self, name: &str) -> bool {
        is_keyword(&self.args[0], name)
    }

    pub(super) fn is_flush(&self) -> bool {
        self.is("flushall") || self.is("flushdb")
    }

    pub(super) fn name(&self) -> String {
        let name = &self.args[0];
        text::escaped(&name[..name.len().min(SHOWN_BYTES_MAX)]).to_string().to_uppercase()
    }

    /// The keys of a command that Tandem does not have. Most commands start with their only key.
    pub(super) fn assumed_keys(&self) -> impl Iterator<Item = &Bytes> {
        let pairs = self.args.get(1).filter(|_| self.is("msetex")).and_then(|arg| integer(arg));
        let (first, count) = pairs.map_or((1, 1), |pairs| (2, pairs.try_into().unwrap_or(0)));
        self.args.iter().skip(first).step_by(2).take(count)
    }

    /// The name and the first key. Without known keys, the first argument is shown.
    pub(super) fn describe(&self) -> String {
        let spec = crate::commands::find(&self.args[0]);
        let key =
            spec.and_then(|spec| spec.keys_of(&self.args).next()).or(self.assumed_keys().next());
        let key = key.map(|key| text::in_quotes(&key[..key.len().min(SHOWN_BYTES_MAX)]));
        let key = key.map_or(String::new(), |key| format!(" {key}"));
        format!("{}{key} in database {}", self.name(), self.database)
    }

    fn bytes(&self) -> usize {
        self.args.iter().map(|arg| arg.len() + size_of::<Bytes>()).sum()
    }
}

impl StreamUnit {
    /// A unit without commands, such as a ping, counts as one command.
    pub fn size(&self) -> BatchSize {
        BatchSize { commands: self.commands.len().max(1), bytes: self.bytes }
    }
}

impl ReplicationStream {
    #[must_use]
    pub fn new(position: StreamPosition) -> ReplicationStream {
        ReplicationStream {
            parser: RequestParser::new(LIMITS, false),
            fed_offset: position.offset,
            position,
            block: None,
            repairs: VecDeque::new(),
            units: VecDeque::new(),
            received_ms: 0,
            source_ahead_ms: 0,
            field_delay_ms: 0,
        }
    }

    /// Adds the next bytes, which arrived at this Unix time.
    ///
    /// # Errors
    /// The bytes are not a replication stream.
    pub fn feed(&mut self, bytes: &[u8], received_ms: i64) -> Result<(), FollowEnd> {
        self.parser.received.extend_from_slice(bytes);
        self.fed_offset += bytes.len() as u64;
        self.received_ms = received_ms;
        loop {
            let result = match self.parser.next() {
                Ok(None) => return Ok(()),
                Ok(Some(RespRequest::Command(args))) => self.on_command(args),
                Ok(Some(RespRequest::TooLong)) => Err("an argument exceeds 512 MiB".to_owned()),
                Err(ProtocolError(cause)) => Err(cause),
            };
            result.map_err(|cause| {
                let offset = self.position.offset;
                FollowEnd::Failed(format!("cannot read the stream after offset {offset}: {cause}"))
            })?;
            self.release_repairs();
        }
    }

    /// Inserts commands that replace a key by its state at `offset`. The offsets must ascend.
    pub fn insert_repair(&mut self, offset: u64, commands: Vec<ReplicatedCommand>) {
        self.repairs.push_back((offset, commands));
        self.release_repairs();
    }

    /// Drops the repairs that the stream has not reached, because its history has changed.
    pub fn cancel_repairs(&mut self) {
        self.repairs.clear();
    }

    #[must_use]
    pub fn has_repairs(&self) -> bool {
        !self.repairs.is_empty() || self.units.iter().any(|unit| unit.is_repair)
    }

    #[must_use]
    pub fn has_units(&self) -> bool {
        !self.units.is_empty()
    }

    /// When the oldest unit that is not applied has arrived. Repairs do not arrive in the stream.
    #[must_use]
    pub fn oldest_received_ms(&self) -> Option<i64> {
        self.units.iter().find(|unit| !unit.is_repair).map(|unit| unit.received_ms)
    }

    /// The bytes that were fed after the end of the first unit.
    #[must_use]
    pub fn queued_bytes(&self) -> u64 {
        self.units.front().map_or(0, |unit| self.fed_offset - unit.end.offset)
    }

    fn on_command(&mut self, args: Args) -> Result<(), String> {
        let is = |name| is_keyword(&args[0], name);
        let mut commands = Vec::new();
        if is("select") {
            let number = args.get(1).and_then(|arg| integer(arg)?.try_into().ok());
            self.position.database = number.ok_or("SELECT has no valid database")?;
        } else if is("multi") {
            self.block.get_or_insert_default();
        } else if is("exec") {
            // A restart within a block that a flush has divided finds no `MULTI`.
            commands = self.block.take().unwrap_or_default().0;
        } else if let Some(args) =
            rewrite(args, self.received_ms, self.source_ahead_ms, self.field_delay_ms)
        {
            let command = ReplicatedCommand { database: self.position.database, args };
            match &mut self.block {
                // A flush takes many transactions, so it is a unit of its own.
                Some(block) if command.is_flush() => {
                    let (earlier, _) = std::mem::take(block);
                    self.push(earlier, false);
                    commands.push(command);
                }
                Some((block, bytes)) => {
                    *bytes += command.bytes();
                    if *bytes > LIMITS.command_bytes_max {
                        return Err(format!(
                            "a transaction exceeds 1 GiB at {}",
                            command.describe()
                        ));
                    }
                    block.push(command);
                }
                None => commands.push(command),
            }
        }
        self.position.offset = self.fed_offset - self.parser.received.len() as u64;
        if self.block.is_none() || !commands.is_empty() {
            self.push(commands, false);
        }
        Ok(())
    }

    fn release_repairs(&mut self) {
        let (reached, is_between_units) = (self.position.offset, self.block.is_none());
        while let Some((offset, commands)) = self.repairs.pop_front_if(|repair| repair.0 <= reached)
        {
            // Otherwise the key stays stale, and is read once more.
            if offset == reached && is_between_units {
                self.push(commands, true);
            }
        }
    }

    fn push(&mut self, commands: Vec<ReplicatedCommand>, is_repair: bool) {
        let bytes = commands.iter().map(ReplicatedCommand::bytes).sum();
        let (end, received_ms) = (self.position, self.received_ms);
        self.units.push_back(StreamUnit { commands, end, bytes, received_ms, is_repair });
    }
}

#[cfg(test)]
mod tests {
    //! Goal: units end at the same offsets however the bytes arrive, and never inside a block.
    //! Method: streams of inline commands, fed in pieces of every size.

    use super::*;

    const START: StreamPosition = StreamPosition { offset: 100, database: 0 };

    fn units_of(stream: &ReplicationStream) -> Vec<(u64, String)> {
        let describe = |unit: &StreamUnit| {
            let commands = unit.commands.iter().map(|it| format!("{}:{}", it.database, it.name()));
            (unit.end.offset, Vec::from_iter(commands).join(" "))
        };
        stream.units.iter().filter(|unit| !unit.commands.is_empty()).map(describe).collect()
    }

    #[test]
    fn a_block_is_one_unit_unless_it_flushes() {
        let text = "SELECT 1\nMULTI\nDEL a\nSELECT 2\nINCR b\nEXEC\nPING\nMULTI\nDEL c\nFLUSHDB\n\
                    DEL d\nEXEC\nMULTI\nDEL e\n";
        let expected = [(142, "1:DEL 2:INCR"), (159, "2:DEL"), (167, "2:FLUSHDB"), (178, "2:DEL")];
        for size in 1..=text.len() {
            let mut stream = ReplicationStream::new(START);
            text.as_bytes().chunks(size).for_each(|it| stream.feed(it, 0).expect("it is valid"));
            assert_eq!(units_of(&stream), expected.map(|(end, names)| (end, names.to_owned())));
            assert_eq!(stream.units.back().map(|unit| unit.end.offset), Some(178));
        }
    }

    #[test]
    fn a_repair_applies_only_at_its_own_offset() {
        let repair = |name: &'static str| {
            vec![ReplicatedCommand { database: 0, args: [Bytes::from(name)].into() }]
        };
        let mut stream = ReplicationStream::new(START);
        stream.feed(b"SELECT 0\n", 0).expect("it is valid");
        for (offset, name) in [(100, "late"), (109, "now"), (112, "inside"), (115, "next")] {
            stream.insert_repair(offset, repair(name));
        }
        stream.feed(b"DEL a\nDEL b\n", 0).expect("it is valid");
        let names = Vec::from_iter(units_of(&stream).into_iter().map(|(_, names)| names));
        assert_eq!(names, ["0:NOW", "0:DEL", "0:NEXT", "0:DEL"]);
        assert!(stream.has_repairs());
    }

    #[test]
    fn a_repair_adds_no_lag() {
        let mut stream = ReplicationStream::new(START);
        stream.insert_repair(START.offset, Vec::new());
        assert_eq!((stream.has_units(), stream.oldest_received_ms()), (true, None));
        stream.feed(b"DEL a\n", 7).expect("it is valid");
        assert_eq!(stream.oldest_received_ms(), Some(7));
    }

    #[test]
    fn an_unknown_command_names_its_keys() {
        for (line, keys) in [("MSETEX 2 a 1 b 2 PXAT 9", "a b"), ("JSON.SET a $ 1", "a")] {
            let args = line.split(' ').map(Bytes::from).collect();
            let command = ReplicatedCommand { database: 0, args };
            assert_eq!(
                Vec::from_iter(command.assumed_keys().cloned()),
                Vec::from_iter(keys.split(' '))
            );
        }
    }

    #[test]
    fn an_invalid_stream_is_refused() {
        for text in ["SELECT x\n", "*1\r\n+a\r\n"] {
            assert!(ReplicationStream::new(START).feed(text.as_bytes(), 0).is_err(), "{text}");
        }
    }
}
