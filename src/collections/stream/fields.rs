//! The encoding of an entry's fields. Names that repeat are stored once, in the metadata.
//!
//! ```text
//!   entry = block number, field...
//!   field = (1 + index of a shared name | 0, length, name), length, value
//! ```
//!
//! Every write of the stream rewrites the metadata. A name is therefore shared only after two
//! consecutive entries have used it, and the list is bounded. It is cleared with the last entry.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::collection::Stop;

const SHARED_NAMES_MAX: usize = 128;
const SHARED_NAME_BYTES_MAX: usize = 128;
const SHARED_BYTES_MAX: usize = 1_024;

/// Precedes a name that is stored in the entry.
const INLINE_NAME: u8 = 0;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct SharedNames(Vec<Bytes>);

impl SharedNames {
    /// Shares the names that both `fields` and the encoded entry `previous` have.
    pub fn learn(&mut self, fields: &[(Bytes, Bytes)], previous: &Bytes) -> Result<(), Stop> {
        if !fields.iter().any(|(name, _)| self.accepts(name)) {
            return Ok(());
        }
        let previous: BTreeSet<Bytes> = self.decode(previous)?.into_iter().map(|it| it.0).collect();
        for (name, _) in fields {
            if previous.contains(name) && self.accepts(name) {
                self.0.push(name.clone());
            }
        }
        Ok(())
    }

    fn accepts(&self, name: &Bytes) -> bool {
        self.0.len() < SHARED_NAMES_MAX
            && name.len() <= SHARED_NAME_BYTES_MAX
            && !self.0.contains(name)
            && self.0.iter().map(Bytes::len).sum::<usize>() + name.len() <= SHARED_BYTES_MAX
    }

    pub fn encode(&self, block: u8, fields: &[(Bytes, Bytes)]) -> Bytes {
        let mut encoded = vec![block];
        for (name, value) in fields {
            match self.0.iter().take(SHARED_NAMES_MAX).position(|it| it == name) {
                Some(index) => encoded.push(index as u8 + 1),
                None => {
                    encoded.push(INLINE_NAME);
                    encoded = with_string(encoded, name);
                }
            }
            encoded = with_string(encoded, value);
        }
        encoded.into()
    }

    pub fn decode(&self, encoded: &Bytes) -> Result<Vec<(Bytes, Bytes)>, Stop> {
        let (mut rest, mut fields) = (encoded.get(1..).ok_or(Stop::Corrupt)?, Vec::new());
        while let Some((&tag, after_tag)) = rest.split_first() {
            rest = after_tag;
            let name = match tag {
                INLINE_NAME => encoded.slice_ref(take_string(&mut rest)?),
                _ => self.0.get(usize::from(tag) - 1).ok_or(Stop::Corrupt)?.clone(),
            };
            fields.push((name, encoded.slice_ref(take_string(&mut rest)?)));
        }
        if fields.is_empty() { Err(Stop::Corrupt) } else { Ok(fields) }
    }
}

/// The block number of an encoded entry.
pub(super) fn block_of(encoded: &[u8]) -> Result<u8, Stop> {
    encoded.first().copied().ok_or(Stop::Corrupt)
}

fn with_string(encoded: Vec<u8>, string: &Bytes) -> Vec<u8> {
    postcard::serialize_with_flavor(string, encoded).expect("encoding into memory cannot fail")
}

fn take_string<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], Stop> {
    let (string, after) = postcard::take_from_bytes(rest).map_err(|_| Stop::Corrupt)?;
    *rest = after;
    Ok(string)
}
