//! XOR parity of a log file, which rebuilds one bad page in each stripe (rule 75).
//!
//! The 16 stripes of a group are interleaved, so up to 16 adjacent bad pages can be rebuilt.
//!
//! ```text
//!   00000000000000a1.log      | group: 512 pages of 4 KiB   | 3 pages, then unsynced bytes
//!   stripe of each page       | 0 1 .. 15 0 1 .. 15 .. 15   | 16 17 18
//!   00000000000000a1.parity   | 16 records                  | 3 records
//!
//!   record   covered bytes of the stripe, 32 page checksums, XOR of the pages, checksum
//! ```
//!
//! A record covers only synced bytes, which never change. The rest of the stripe counts as zeros.
//! The file number and the stripe seed the checksum, so that a misplaced record is rejected.

use std::collections::BTreeSet;
use std::ops::Range;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::pages::{self, PAGE_BYTES};
use crate::durable::files::LogDirectory;

const STRIPE_PAGES: usize = 32;
const STRIPE_BYTES: usize = STRIPE_PAGES * PAGE_BYTES;
const GROUP_STRIPES: usize = 16;
const GROUP_BYTES: usize = GROUP_STRIPES * STRIPE_BYTES;
pub const RECORD_BYTES: usize = 8 + 8 * STRIPE_PAGES + PAGE_BYTES + 8;

pub fn parity_name(number: u64) -> String {
    format!("{number:016x}.parity")
}

/// The parity record of one stripe.
#[derive(Clone, Debug)]
pub struct StripeParity {
    covered: usize,
    checksums: [u64; STRIPE_PAGES],
    xor: Vec<u8>,
}

impl StripeParity {
    /// Encodes the record of stripe `index` of file `number`.
    fn encode(&self, number: u64, index: usize) -> Vec<u8> {
        let mut record = Vec::with_capacity(RECORD_BYTES);
        record.extend((self.covered as u64).to_le_bytes());
        record.extend(self.checksums.iter().flat_map(|it| it.to_le_bytes()));
        record.extend(&self.xor);
        record.extend(record_checksum(number, index, &record).to_le_bytes());
        record
    }

    pub fn decode(number: u64, index: usize, record: &[u8]) -> Option<StripeParity> {
        let (body, checksum) = record.split_last_chunk::<8>()?;
        if record.len() != RECORD_BYTES
            || u64::from_le_bytes(*checksum) != record_checksum(number, index, body)
        {
            return None;
        }
        let (numbers, xor) = body.split_at(body.len() - PAGE_BYTES);
        let (numbers, _) = numbers.as_chunks::<8>();
        let covered = usize::try_from(u64::from_le_bytes(numbers[0])).ok()?;
        let checksums = std::array::from_fn(|page| u64::from_le_bytes(numbers[page + 1]));
        (covered <= STRIPE_BYTES).then(|| StripeParity { covered, checksums, xor: xor.to_vec() })
    }

    /// The covered part of each page of stripe `index`, as offsets in the log file.
    fn pages(&self, index: usize) -> impl DoubleEndedIterator<Item = Range<usize>> {
        let first = index / GROUP_STRIPES * GROUP_BYTES + index % GROUP_STRIPES * PAGE_BYTES;
        (0..self.covered.div_ceil(PAGE_BYTES)).map(move |page| {
            let start = first + page * GROUP_STRIPES * PAGE_BYTES;
            start..start + PAGE_BYTES.min(self.covered - page * PAGE_BYTES)
        })
    }

    /// Rebuilds the bad page of stripe `index` in `file`, if there is exactly one. Returns its
    /// offset.
    fn heal(&self, index: usize, file: &mut [u8]) -> Option<usize> {
        let pages = self.pages(index).zip(self.checksums);
        let mut bad = pages.filter(|(page, checksum)| xxh3_64(&file[page.clone()]) != *checksum);
        let (Some((bad, checksum)), None) = (bad.next(), bad.next()) else { return None };
        let mut rebuilt = self.xor.clone();
        for other in self.pages(index).filter(|page| *page != bad) {
            xor_into(&mut rebuilt, &file[other]);
        }
        rebuilt.truncate(bad.len());
        (xxh3_64(&rebuilt) == checksum).then(|| {
            file[bad.clone()].copy_from_slice(&rebuilt);
            bad.start
        })
    }
}

/// The parity of a stripe that grows. Each byte is added once, so that a page that goes bad later
/// never enters the parity.
#[derive(Clone, Debug)]
struct StripeBuilder {
    parity: StripeParity,
    /// The covered bytes of an incomplete last page.
    last_page: Vec<u8>,
}

impl Default for StripeBuilder {
    fn default() -> StripeBuilder {
        let (checksums, xor) = ([0; STRIPE_PAGES], vec![0; PAGE_BYTES]);
        StripeBuilder { parity: StripeParity { covered: 0, checksums, xor }, last_page: Vec::new() }
    }
}

impl StripeBuilder {
    /// Adds the next bytes, which must fit in one page.
    fn extend(&mut self, bytes: &[u8]) {
        let StripeBuilder { parity, last_page } = self;
        xor_into(&mut parity.xor[last_page.len()..], bytes);
        last_page.extend_from_slice(bytes);
        parity.checksums[parity.covered / PAGE_BYTES] = xxh3_64(last_page);
        parity.covered += bytes.len();
        if last_page.len() == PAGE_BYTES {
            last_page.clear();
        }
    }
}

/// The parity of a log file that grows.
#[derive(Clone, Debug, Default)]
pub struct ParityBuilder {
    covered: usize,
    last_group: [StripeBuilder; GROUP_STRIPES],
}

impl ParityBuilder {
    /// The number of bytes that have been added.
    pub fn covered(&self) -> usize {
        self.covered
    }

    /// The most bytes that the next call of `extend` can take.
    pub fn left_in_group(&self) -> usize {
        GROUP_BYTES - self.covered % GROUP_BYTES
    }

    /// Adds the next bytes of file `number`. Returns the changed records, with their offsets in the
    /// parity file, in ascending order.
    pub fn extend(&mut self, number: u64, mut bytes: &[u8]) -> Vec<(usize, Vec<u8>)> {
        assert!(bytes.len() <= self.left_in_group());
        if self.covered.is_multiple_of(GROUP_BYTES) {
            self.last_group = Default::default();
        }
        let (first, mut changed) = (self.covered / GROUP_BYTES * GROUP_STRIPES, BTreeSet::new());
        while let Some(part) = bytes.chunks(PAGE_BYTES - self.covered % PAGE_BYTES).next() {
            let stripe = self.covered / PAGE_BYTES % GROUP_STRIPES;
            self.last_group[stripe].extend(part);
            changed.insert(stripe);
            self.covered += part.len();
            bytes = &bytes[part.len()..];
        }
        let record = |stripe: usize| {
            let index = first + stripe;
            (index * RECORD_BYTES, self.last_group[stripe].parity.encode(number, index))
        };
        changed.into_iter().map(record).collect()
    }
}

/// The intact parity records of a log file, each with the index of its stripe.
pub struct FileParity(Vec<(usize, StripeParity)>);

impl FileParity {
    /// A missing or unreadable parity file has no records.
    pub fn read(directory: &dyn LogDirectory, number: u64) -> FileParity {
        let bytes = pages::read(directory, &parity_name(number)).map(|it| it.bytes);
        let decode = |(index, record)| Some((index, StripeParity::decode(number, index, record)?));
        let bytes = bytes.unwrap_or_default();
        FileParity(bytes.chunks(RECORD_BYTES).enumerate().filter_map(decode).collect())
    }

    /// The log file was synced at least up to this offset, which may be inside a frame.
    pub fn covered(&self) -> usize {
        let ends = self.0.iter().filter_map(|(index, stripe)| stripe.pages(*index).next_back());
        ends.map(|page| page.end).max().unwrap_or(0)
    }

    /// Rebuilds the bad pages of a log file as far as possible, and returns their offsets. A
    /// truncated file is extended.
    pub fn heal(&self, bytes: &mut Vec<u8>) -> Vec<usize> {
        bytes.resize(bytes.len().max(self.covered()), 0);
        self.0.iter().filter_map(|(index, stripe)| stripe.heal(*index, bytes)).collect()
    }
}

fn record_checksum(number: u64, index: usize, body: &[u8]) -> u64 {
    xxh3_64_with_seed(body, number.rotate_left(32) ^ index as u64)
}

fn xor_into(target: &mut [u8], bytes: &[u8]) {
    let (words, rest) = bytes.as_chunks::<16>();
    let (target_words, target_rest) = target[..bytes.len()].as_chunks_mut::<16>();
    for (target, word) in target_words.iter_mut().zip(words) {
        *target = (u128::from_ne_bytes(*target) ^ u128::from_ne_bytes(*word)).to_ne_bytes();
    }
    target_rest.iter_mut().zip(rest).for_each(|(target, byte)| *target ^= byte);
}
