//! Generates the operations of a workload: their kinds, keys and values.

use bytes::{BufMut, Bytes, BytesMut};
use clap::ValueEnum;
use tandem_protocol::time::Time;

use super::zipfian::Zipfian;
use super::{OpKind, OpTicket, Request};

/// The length of every key.
pub const KEY_BYTES: usize = 16;

/// Keys are slices of blocks of this size, so that a key needs no allocation of its own.
const BLOCK_BYTES: usize = 16 << 10;

/// How keys are chosen.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum KeyDistribution {
    /// All keys are equally likely.
    Uniform,
    /// A few hot keys, as in YCSB (Zipf constant 0.99).
    Zipfian,
    /// The newest keys are the most likely, as in YCSB workload D.
    Latest,
    /// Keys in ascending order.
    Sequential,
}

/// The operation mixes of the YCSB workloads.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum YcsbMix {
    /// Half reads, half updates.
    A,
    /// 95 % reads, 5 % updates.
    B,
    /// Reads only.
    C,
    /// 95 % reads of the newest keys, 5 % inserts.
    D,
    /// Half reads, half read-modify-writes.
    F,
}

/// The kinds of work.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WorkloadKind {
    Get,
    Put,
    Mixed(YcsbMix),
}

/// The operations of one session, the same for the same seed.
#[derive(Clone, Debug)]
pub struct OpGenerator {
    work: WorkloadKind,
    choice: KeyDistribution,
    /// Number of existing keys: the numbers below it.
    keys: u64,
    /// Distance between two inserted keys of this session, so that sessions insert different ones.
    stride: u64,
    inserted_next: u64,
    /// Operations in flight: this many of the newest inserts may not be answered yet.
    in_flight_max: u64,
    turn: u64,
    value: Bytes,
    zipfian: Option<Zipfian>,
    random: SplitMix,
    block: BytesMut,
}

impl OpGenerator {
    /// Operations over `keys` keys, which must not be 0.
    #[must_use]
    pub fn new(
        work: WorkloadKind,
        choice: KeyDistribution,
        keys: u64,
        value: Bytes,
    ) -> OpGenerator {
        let skewed = matches!(choice, KeyDistribution::Zipfian | KeyDistribution::Latest);
        OpGenerator {
            work,
            choice,
            keys,
            stride: 1,
            inserted_next: keys,
            in_flight_max: 0,
            turn: 0,
            value,
            zipfian: skewed.then(|| Zipfian::new(keys)),
            random: SplitMix(0),
            block: BytesMut::new(),
        }
    }

    /// Sets the session's limit on operations in flight. The generator does not read that many of
    /// its newest inserts, because they may not have completed.
    #[must_use]
    pub fn with_in_flight(self, in_flight_max: usize) -> OpGenerator {
        OpGenerator { in_flight_max: in_flight_max as u64, ..self }
    }

    /// A generator for session `number` of `sessions`, with its own random sequence.
    #[must_use]
    pub fn of_session(&self, number: usize, sessions: usize, seed: u64) -> OpGenerator {
        let (number, sessions) = (number as u64, sessions.max(1) as u64);
        let mut source = self.clone();
        // Hashed, because states that differ by a few steps give the same sequence with an offset.
        source.random = SplitMix(SplitMix(SplitMix(seed).next() ^ number).next());
        source.stride = sessions;
        source.inserted_next = source.keys + number;
        source.turn = number;
        source
    }

    /// The next operation, which begins at `begun`.
    pub fn next(&mut self, begun: Time) -> (Request, OpTicket) {
        let ticket = |kind, then_write| OpTicket { begun, kind, then_write };
        let percent = match self.work {
            WorkloadKind::Get => return (self.get(), ticket(OpKind::Read, None)),
            WorkloadKind::Put => {
                let key = self.choose();
                return (self.put(key), ticket(OpKind::Write, None));
            }
            WorkloadKind::Mixed(mix) => match mix {
                YcsbMix::A | YcsbMix::F => 50,
                YcsbMix::B | YcsbMix::D => 95,
                YcsbMix::C => 100,
            },
        };
        if self.random.below(100) < percent {
            return (self.get(), ticket(OpKind::Read, None));
        }
        if self.work == WorkloadKind::Mixed(YcsbMix::D) {
            let key = self.inserted_next;
            self.inserted_next += self.stride;
            return (self.put(key), ticket(OpKind::Write, None));
        }
        let key = self.choose();
        if self.work == WorkloadKind::Mixed(YcsbMix::F) {
            let read = Request::Get { key: self.name(key) };
            return (read, ticket(OpKind::ReadModifyWrite, Some(key)));
        }
        (self.put(key), ticket(OpKind::Write, None))
    }

    /// The write of a read-modify-write whose read has completed.
    pub fn follow_up(&mut self, ticket: &OpTicket) -> Option<(Request, OpTicket)> {
        let key = ticket.then_write?;
        Some((self.put(key), OpTicket { then_write: None, ..*ticket }))
    }

    fn get(&mut self) -> Request {
        let number = self.choose();
        Request::Get { key: self.name(number) }
    }

    fn put(&mut self, number: u64) -> Request {
        Request::Put { key: self.name(number), value: self.value.clone() }
    }

    fn name(&mut self, number: u64) -> Bytes {
        if self.block.capacity() < KEY_BYTES {
            self.block = BytesMut::with_capacity(BLOCK_BYTES);
        }
        write_key(&mut self.block, number);
        self.block.split().freeze()
    }

    fn choose(&mut self) -> u64 {
        match (self.choice, &self.zipfian) {
            (KeyDistribution::Zipfian, Some(zipfian)) => {
                let rank = zipfian.rank(self.random.fraction());
                zipfian.scattered(rank)
            }
            (KeyDistribution::Latest, Some(zipfian)) => {
                // The session reads only its own inserts: it does not know which inserts of others
                // have arrived.
                let rank = zipfian.rank(self.random.fraction());
                let inserted = (self.inserted_next - self.keys) / self.stride;
                let answered = inserted.saturating_sub(self.in_flight_max);
                match answered.checked_sub(rank + 1) {
                    Some(index) => self.inserted_next - (inserted - index) * self.stride,
                    None => self.keys - 1 - (rank - answered).min(self.keys - 1),
                }
            }
            (KeyDistribution::Sequential, _) => {
                let number = self.turn % self.keys;
                self.turn += self.stride;
                number
            }
            (KeyDistribution::Uniform | KeyDistribution::Zipfian | KeyDistribution::Latest, _) => {
                self.random.below(self.keys)
            }
        }
    }
}

/// The key with this number.
#[must_use]
pub fn key(number: u64) -> Bytes {
    let mut name = BytesMut::new();
    write_key(&mut name, number);
    name.freeze()
}

fn write_key(to: &mut BytesMut, number: u64) {
    let mut digits = *b"key-000000000000";
    let (mut rest, mut index) = (number, KEY_BYTES);
    while rest > 0 && index > 4 {
        index -= 1;
        digits[index] = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    to.put_slice(&digits);
}

/// Steele, Lea and Flood's SplitMix64: small, fast, and good enough to choose keys.
#[derive(Clone, Debug)]
pub struct SplitMix(pub u64);

impl SplitMix {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number below `limit`.
    pub fn below(&mut self, limit: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(limit)) >> 64) as u64
    }

    /// `length` incompressible bytes.
    pub fn bytes(&mut self, length: usize) -> Vec<u8> {
        let words = (0..length.div_ceil(8)).map(|_| self.next().to_le_bytes());
        let mut bytes = Vec::from_iter(words).into_flattened();
        bytes.truncate(length);
        bytes
    }

    /// A uniform number in `[0, 1)`.
    fn fraction(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1_u64 << 53) as f64
    }
}

#[cfg(test)]
mod tests {
    //! Goal: mixes have the intended proportions, and keys the intended names.
    //! Method: count many draws from a seed.

    use std::collections::BTreeSet;

    use super::*;

    fn source(work: WorkloadKind, choice: KeyDistribution) -> OpGenerator {
        OpGenerator::new(work, choice, 1_000, Bytes::from_static(b"value")).of_session(1, 4, 7)
    }

    fn kinds(work: WorkloadKind, choice: KeyDistribution) -> (usize, usize, usize) {
        let mut source = source(work, choice);
        let drawn: Vec<OpKind> = (0..10_000).map(|_| source.next(Time(0)).1.kind).collect();
        let count = |kind| drawn.iter().filter(|it| **it == kind).count();
        (count(OpKind::Read), count(OpKind::Write), count(OpKind::ReadModifyWrite))
    }

    #[test]
    fn mixes_have_their_proportions() {
        let near = |stats: usize, expected: usize| stats.abs_diff(expected) < 300;
        let (reads, writes, both) =
            kinds(WorkloadKind::Mixed(YcsbMix::A), KeyDistribution::Zipfian);
        assert!(near(reads, 5_000) && near(writes, 5_000) && both == 0);
        let (reads, writes, both) =
            kinds(WorkloadKind::Mixed(YcsbMix::B), KeyDistribution::Uniform);
        assert!(near(reads, 9_500) && near(writes, 500) && both == 0);
        assert_eq!(
            kinds(WorkloadKind::Mixed(YcsbMix::C), KeyDistribution::Zipfian),
            (10_000, 0, 0)
        );
        let (reads, writes, both) =
            kinds(WorkloadKind::Mixed(YcsbMix::F), KeyDistribution::Zipfian);
        assert!(near(reads, 5_000) && writes == 0 && near(both, 5_000));
    }

    #[test]
    fn a_read_modify_write_keeps_its_start_time() {
        let mut source = source(WorkloadKind::Mixed(YcsbMix::F), KeyDistribution::Uniform);
        let (request, ticket) = std::iter::from_fn(|| Some(source.next(Time(5))))
            .find(|it| it.1.kind == OpKind::ReadModifyWrite)
            .expect("half of them are");
        let Request::Get { key: read } = request else { panic!("it begins with a read") };
        let (request, ticket) = source.follow_up(&ticket).expect("a second half");
        let Request::Put { key, .. } = request else { panic!("it ends with a write") };
        assert_eq!((key, ticket.begun), (read, Time(5)));
        assert!(source.follow_up(&ticket).is_none());
    }

    #[test]
    fn inserts_are_new_and_the_newest_is_read() {
        let mut source = source(WorkloadKind::Mixed(YcsbMix::D), KeyDistribution::Latest);
        let (mut inserted, mut read_new) = (BTreeSet::new(), 0);
        for _ in 0..10_000 {
            match source.next(Time(0)).0 {
                Request::Put { key, .. } => assert!(inserted.insert(key), "inserted twice"),
                Request::Get { key: read } => {
                    read_new += usize::from(inserted.contains(&read));
                    assert!(inserted.contains(&read) || read < key(1_000), "{read:?}");
                }
            }
        }
        assert!(read_new > 2_000, "{read_new}");
    }

    #[test]
    fn inserts_that_may_be_in_flight_are_not_read() {
        let mut source =
            source(WorkloadKind::Mixed(YcsbMix::D), KeyDistribution::Latest).with_in_flight(8);
        let mut inserted = Vec::new();
        for _ in 0..10_000 {
            match source.next(Time(0)).0 {
                Request::Put { key, .. } => inserted.push(key),
                Request::Get { key } => {
                    let newest = inserted.iter().rev().take(8);
                    assert!(!newest.into_iter().any(|it| *it == key), "{key:?}");
                }
            }
        }
    }

    #[test]
    fn sessions_and_seeds_draw_independent_keys() {
        let keys = 1_000_000_000_000;
        let all = OpGenerator::new(WorkloadKind::Get, KeyDistribution::Uniform, keys, Bytes::new());
        let mut drawn = BTreeSet::new();
        for (number, seed) in (0..50).flat_map(|number| (0..5).map(move |seed| (number, seed))) {
            let mut source = all.of_session(number, 50, seed);
            drawn.extend((0..100).map(|_| source.choose()));
        }
        assert_eq!(drawn.len(), 50 * 5 * 100);
    }

    #[test]
    fn sessions_divide_a_sequence_among_them() {
        let all = OpGenerator::new(WorkloadKind::Put, KeyDistribution::Sequential, 8, Bytes::new());
        let mut keys = BTreeSet::new();
        for number in 0..4 {
            let mut source = all.of_session(number, 4, 1);
            for _ in 0..2 {
                let Request::Put { key, .. } = source.next(Time(0)).0 else { panic!("a put") };
                keys.insert(key);
            }
        }
        assert_eq!(keys.len(), 8);
        assert_eq!(key(1_234), "key-000000001234");
    }
}
