//! A HyperLogLog in Redis's encoding, so that the two can exchange them.
//!
//! ```text
//!   "HYLL", encoding (1), unused (3), cached count (8), registers
//! ```
//!
//! The dense encoding packs 16,384 registers of 6 bits, least significant bit first. The sparse one
//! has runs: `00xxxxxx` and `01xxxxxx yyyyyyyy` of zeros, and `1vvvvvxx` of a value up to 32.
//! The estimator is that of Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog
//! sketches" (2017).

const INDEX_BITS: u32 = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
const REGISTER_BITS: usize = 6;

/// The bits of a hash that remain after the index. A register is at most one more.
const RANK_BITS: usize = 64 - INDEX_BITS as usize;

const MAGIC: &[u8] = b"HYLL";
const HEADER_BYTES: usize = 16;
const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * REGISTER_BITS / 8;

/// Redis's default for `hll-sparse-max-bytes`.
const SPARSE_BYTES_MAX: usize = 3_000;
const SPARSE_VALUE_MAX: u8 = 32;

/// This bit of the cached count says that it is outdated.
const OUTDATED: u64 = 1 << 63;

const HASH_SEED: u64 = 0xadc8_3b19;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SketchError {
    /// The string has no valid header.
    Foreign,
    Corrupt,
}

#[derive(Clone, Debug)]
pub struct Sketch {
    pub registers: Vec<u8>,
    /// A dense sketch never becomes sparse again.
    is_dense: bool,
    cached_count: u64,
}

impl Default for Sketch {
    fn default() -> Sketch {
        Sketch { registers: vec![0; REGISTERS], is_dense: false, cached_count: OUTDATED }
    }
}

impl Sketch {
    pub fn decode(value: &[u8]) -> Result<Sketch, SketchError> {
        let (header, body) =
            value.split_first_chunk::<HEADER_BYTES>().ok_or(SketchError::Foreign)?;
        let (registers, is_dense) = match header.strip_prefix(MAGIC) {
            Some([0, ..]) if value.len() == DENSE_BYTES => (unpack(body), true),
            Some([1, ..]) => (expand(body).ok_or(SketchError::Corrupt)?, false),
            _ => return Err(SketchError::Foreign),
        };
        let cached_count =
            u64::from_le_bytes(*header.last_chunk().expect("the header has 16 bytes"));
        Ok(Sketch { registers, is_dense, cached_count })
    }

    pub fn encode(&self) -> Vec<u8> {
        let runs = (!self.is_dense).then(|| compress(&self.registers)).flatten();
        let runs = runs.filter(|runs| HEADER_BYTES + runs.len() <= SPARSE_BYTES_MAX);
        let encoding = [u8::from(runs.is_some()), 0, 0, 0];
        let body = runs.unwrap_or_else(|| pack(&self.registers));
        [MAGIC, &encoding, &self.cached_count.to_le_bytes(), &body].concat()
    }

    /// Returns whether a register has changed.
    pub fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur_hash_64a(element);
        let rank = (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros() as u8 + 1;
        let register = &mut self.registers[hash as usize % REGISTERS];
        let is_changed = rank > *register;
        if is_changed {
            *register = rank;
            self.cached_count |= OUTDATED;
        }
        is_changed
    }

    pub fn merge(&mut self, other: &Sketch) {
        let pairs = self.registers.iter_mut().zip(&other.registers);
        pairs.for_each(|(own, other)| *own = (*own).max(*other));
        self.is_dense |= other.is_dense;
        self.cached_count |= OUTDATED;
    }

    /// Takes some tens of microseconds, so the cached count is neither used nor updated.
    pub fn count(&self) -> i64 {
        let mut histogram = [0.0; 1 << REGISTER_BITS];
        self.registers.iter().for_each(|&rank| histogram[usize::from(rank)] += 1.0);
        let registers = REGISTERS as f64;
        let saturated = registers * tau((registers - histogram[RANK_BITS + 1]) / registers);
        let sum = histogram[1..=RANK_BITS].iter().rev().fold(saturated, |sum, it| (sum + it) * 0.5);
        let sum = sum + registers * sigma(histogram[0] / registers);
        (0.5 / std::f64::consts::LN_2 * registers * registers / sum).round() as i64
    }
}

/// The correction for empty registers, whose share is `x`.
fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let mut weight = 1.0;
    let mut sum = x;
    loop {
        x *= x;
        let next = sum + x * weight;
        if next == sum {
            return sum;
        }
        (weight, sum) = (2.0 * weight, next);
    }
}

/// The correction for saturated registers, whose share is `1 - x`.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let mut weight = 1.0;
    let mut sum = 1.0 - x;
    loop {
        (x, weight) = (x.sqrt(), 0.5 * weight);
        let next = sum - (1.0 - x).powi(2) * weight;
        if next == sum {
            return sum / 3.0;
        }
        sum = next;
    }
}

/// Three bytes hold four registers.
fn unpack(body: &[u8]) -> Vec<u8> {
    let words = body.as_chunks().0.iter().map(|&[a, b, c]| u32::from_le_bytes([a, b, c, 0]));
    words.flat_map(|word| [0, 6, 12, 18].map(|shift| (word >> shift) as u8 & 0x3f)).collect()
}

fn pack(registers: &[u8]) -> Vec<u8> {
    let word = |four: &[u8]| four.iter().rev().fold(0, |word, &it| word << 6 | u32::from(it));
    registers.chunks(4).flat_map(|four| word(four).to_le_bytes().into_iter().take(3)).collect()
}

/// Returns none unless the runs cover exactly all registers.
fn expand(runs: &[u8]) -> Option<Vec<u8>> {
    let mut registers = Vec::with_capacity(REGISTERS);
    let mut bytes = runs.iter();
    while let Some(&byte) = bytes.next() {
        let (value, repeats) = match byte >> 6 {
            0 => (0, usize::from(byte)),
            1 => (0, usize::from(byte & 0x3f) << 8 | usize::from(*bytes.next()?)),
            _ => ((byte >> 2 & 0x1f) + 1, usize::from(byte & 3)),
        };
        let length = Some(registers.len() + repeats + 1).filter(|length| *length <= REGISTERS)?;
        registers.resize(length, value);
    }
    (registers.len() == REGISTERS).then_some(registers)
}

/// Returns none if a register is too large for a run.
fn compress(registers: &[u8]) -> Option<Vec<u8>> {
    let mut runs = Vec::new();
    for run in registers.chunk_by(u8::eq) {
        match (run[0], run.len() - 1) {
            (0, repeats @ ..64) => runs.push(repeats as u8),
            (0, repeats) => runs.extend((0x4000 | repeats as u16).to_be_bytes()),
            (value @ ..=SPARSE_VALUE_MAX, _) => {
                runs.extend(
                    run.chunks(4).map(|part| 0x80 | (value - 1) << 2 | (part.len() - 1) as u8),
                );
            }
            _ => return None,
        }
    }
    Some(runs)
}

/// Austin Appleby's MurmurHash64A, which is part of the format.
fn murmur_hash_64a(bytes: &[u8]) -> u64 {
    let multiply = |word: u64| word.wrapping_mul(0xc6a4_a793_5bd1_e995);
    let fold = |word: u64| word ^ word >> 47;
    let (words, tail) = bytes.as_chunks();
    let mut hash = HASH_SEED ^ multiply(bytes.len() as u64);
    for word in words {
        hash = multiply(hash ^ multiply(fold(multiply(u64::from_le_bytes(*word)))));
    }
    if !tail.is_empty() {
        hash = multiply(hash ^ tail.iter().rev().fold(0, |word, &it| word << 8 | u64::from(it)));
    }
    fold(multiply(fold(hash)))
}

#[cfg(test)]
mod tests {
    //! Goal: both encodings keep every register, estimates are close, and no string causes a panic.
    //! Method: a growing sketch, and every change of one byte of a sparse one.

    use super::*;

    #[test]
    fn a_growing_sketch_survives_its_encodings() {
        let mut sketch = Sketch::default();
        assert_eq!((sketch.count(), sketch.encode().len()), (0, HEADER_BYTES + 2));
        for count in 1..=100_000_i64 {
            sketch.add(count.to_string().as_bytes());
            if count.count_ones() == 1 {
                let encoded = sketch.encode();
                assert_eq!(encoded.len() == DENSE_BYTES, count > 1_024, "{count}");
                assert_eq!(
                    Sketch::decode(&encoded).expect("it is valid").registers,
                    sketch.registers
                );
                assert!(
                    (sketch.count() - count).abs() * 40 <= count,
                    "{count}: {}",
                    sketch.count()
                );
            }
        }
    }

    #[test]
    fn a_damaged_sketch_is_refused_or_usable() {
        let mut sketch = Sketch::default();
        assert!(sketch.add(b"a") && !sketch.add(b"a"));
        let (valid, mut refused) = (sketch.encode(), 0);
        for (index, byte) in (0..valid.len()).flat_map(|index| (0..=255).map(move |it| (index, it)))
        {
            let mut damaged = valid.clone();
            damaged[index] = byte;
            match Sketch::decode(&damaged) {
                Ok(sketch) => assert!(sketch.count() <= 1),
                Err(_) => refused += 1,
            }
        }
        assert!(refused > 2_000);
        let saturated = [&b"HYLL\0"[..], &[0xff; DENSE_BYTES - 5]].concat();
        assert!(Sketch::decode(&saturated).is_ok_and(|sketch| sketch.count() > 0));
    }
}
