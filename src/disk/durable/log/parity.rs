//! XOR parity of a log file, which rebuilds one bad page in each stripe (rule 75).
//!
//! ```text
//!   00000000000000a1.log      | 32 pages of 4 KiB | 32 pages | 3 pages, then unsynced bytes
//!   00000000000000a1.parity   | record            | record   | record
//!
//!   record   covered bytes of the stripe, 32 page checksums, XOR of the pages, checksum
//! ```
//!
//! A record covers only synced bytes, which never change. The rest of the stripe counts as zeros.
//! The file number and the stripe seed the checksum, so that a misplaced record is rejected.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::pages::{self, PAGE_BYTES};
use crate::durable::files::LogDirectory;

const STRIPE_PAGES: usize = 32;
pub const STRIPE_BYTES: usize = STRIPE_PAGES * PAGE_BYTES;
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
    pub fn encode(&self, number: u64, index: usize) -> Vec<u8> {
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

    /// Rebuilds the bad page among the covered bytes `stripe`, if there is exactly one. Returns its
    /// index.
    fn heal(&self, stripe: &mut [u8]) -> Option<usize> {
        let pages = || stripe.chunks(PAGE_BYTES).enumerate();
        let mut bad = pages().filter(|&(index, page)| xxh3_64(page) != self.checksums[index]);
        let (Some((bad, page)), None) = (bad.next(), bad.next()) else { return None };
        let mut rebuilt = self.xor.clone();
        pages().filter(|it| it.0 != bad).for_each(|(_, other)| xor_into(&mut rebuilt, other));
        rebuilt.truncate(page.len());
        (xxh3_64(&rebuilt) == self.checksums[bad]).then(|| {
            stripe[bad * PAGE_BYTES..][..rebuilt.len()].copy_from_slice(&rebuilt);
            bad
        })
    }
}

/// The parity of a stripe that grows. Each byte is added once, so that a page that goes bad later
/// never enters the parity.
#[derive(Clone, Debug)]
pub struct StripeBuilder {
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
    /// Adds the next bytes, which must fit in the stripe.
    pub fn extend(&mut self, mut bytes: &[u8]) -> &StripeParity {
        let StripeBuilder { parity, last_page } = self;
        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(bytes.len().min(PAGE_BYTES - last_page.len()));
            xor_into(&mut parity.xor[last_page.len()..], part);
            last_page.extend_from_slice(part);
            parity.checksums[parity.covered / PAGE_BYTES] = xxh3_64(last_page);
            parity.covered += part.len();
            if last_page.len() == PAGE_BYTES {
                last_page.clear();
            }
            bytes = rest;
        }
        parity
    }
}

/// The intact parity records of a log file, each with the offset of its stripe.
pub struct FileParity(Vec<(usize, StripeParity)>);

impl FileParity {
    /// A missing or unreadable parity file has no records.
    pub fn read(directory: &dyn LogDirectory, number: u64) -> FileParity {
        let bytes = pages::read(directory, &parity_name(number)).map(|it| it.bytes);
        let decode = |(index, record)| {
            Some((index * STRIPE_BYTES, StripeParity::decode(number, index, record)?))
        };
        let bytes = bytes.unwrap_or_default();
        FileParity(bytes.chunks(RECORD_BYTES).enumerate().filter_map(decode).collect())
    }

    /// The log file was synced at least up to this offset, which may be inside a frame.
    pub fn covered(&self) -> usize {
        self.0.last().map_or(0, |(start, stripe)| start + stripe.covered)
    }

    /// Rebuilds the bad pages of a log file as far as possible, and returns their offsets. A
    /// truncated file is extended.
    pub fn heal(&self, bytes: &mut Vec<u8>) -> Vec<usize> {
        bytes.resize(bytes.len().max(self.covered()), 0);
        let heal = |(start, stripe): &(usize, StripeParity)| {
            Some(start + stripe.heal(&mut bytes[*start..][..stripe.covered])? * PAGE_BYTES)
        };
        self.0.iter().filter_map(heal).collect()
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
