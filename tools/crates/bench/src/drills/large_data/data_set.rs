//! A data set whose values follow from the numbers of their keys, so that any key can be checked.

use std::io::{self, Write};

use tandem_local::throughput::{self, SplitMix};

pub const KEYS_MAX: u64 = 1_000_000_000;

/// A prime above `KEYS_MAX`. Multiplying by it permutes the key numbers of any data set.
const PRIME: u64 = 2_654_435_761;

/// The number of different values. Their text is much larger than a block of the store, so
/// compression finds few repetitions.
const VALUES: u64 = 1 << 20;

const ALPHABET: &[u8] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

pub struct DataSet {
    pub keys: u64,
    pub value_bytes: usize,
    /// Random text, of which each value is a slice.
    text: Vec<u8>,
}

impl DataSet {
    pub fn new(keys: u64, value_bytes: usize) -> DataSet {
        let mut random = SplitMix(0);
        let letters =
            std::iter::repeat_with(|| ALPHABET[random.below(ALPHABET.len() as u64) as usize]);
        DataSet { keys, value_bytes, text: letters.take(VALUES as usize + value_bytes).collect() }
    }

    pub fn value(&self, number: u64) -> &[u8] {
        &self.text[(number * PRIME % VALUES) as usize..][..self.value_bytes]
    }

    /// Every key number once, in a scattered order.
    pub fn scattered(&self) -> impl Iterator<Item = u64> + use<> {
        let keys = self.keys;
        (0..keys).map(move |index| index * PRIME % keys)
    }

    /// Writes all keys as tab-separated lines.
    pub fn write_tsv(&self, shuffle: bool, mut to: impl Write) -> io::Result<()> {
        let line = |number| {
            let key = throughput::key(number);
            let parts: [&[u8]; 4] = [&key, b"\t", self.value(number), b"\n"];
            parts.into_iter().try_for_each(|part| to.write_all(part))
        };
        let written = if shuffle {
            self.scattered().try_for_each(line)
        } else {
            (0..self.keys).try_for_each(line)
        };
        written.and_then(|()| to.flush())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: both orders have every key once, and a value identifies its key.
    //! Method: compare the sorted lines of a small data set.

    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_shuffled_data_set_has_the_same_lines() {
        let data = DataSet::new(1_000, 100);
        let lines = |shuffle| {
            let mut text = Vec::new();
            data.write_tsv(shuffle, &mut text).expect("writing to memory");
            String::from_utf8(text).expect("ASCII").lines().map(str::to_owned).collect::<Vec<_>>()
        };
        let (ascending, mut shuffled) = (lines(false), lines(true));
        assert_ne!(ascending, shuffled);
        shuffled.sort();
        assert_eq!(ascending, shuffled);
        assert_eq!((0..1_000).map(|it| data.value(it)).collect::<BTreeSet<_>>().len(), 1_000);
    }
}
