//! A record of the in-memory engine: a slot of 32 bytes, and one allocation.
//!
//! ```text
//!   slot: revision, lengths, pointer  ->  key | value | expiration, if there is one
//! ```

use bytes::Bytes;
use tandem_protocol::row::{Expiration, ValueKind};
use tandem_protocol::types::{LossEpoch, Op, Revision, Value};

use crate::detach_value;

/// Longer values are shared with their readers instead of copied.
pub const COPIED_BYTES_MAX: usize = 4 << 10;

/// The longest encoded expiration: a tag, and a lease ID as two varints.
const EXPIRATION_BYTES_MAX: usize = 1 + 3 + 10;

/// A record. A free slot holds the default, which is empty.
#[derive(Clone, Default)]
pub struct StoredRecord {
    op: Op,
    /// `loss_epoch` and `op` form the revision. They are separate fields so that the lengths fill
    /// the padding.
    loss_epoch: LossEpoch,
    /// The lengths of the first and the last part of an inline body.
    key_bytes: u16,
    expiration_bytes: u8,
    kind: ValueKind,
    body: RecordBody,
}

#[derive(Clone)]
enum RecordBody {
    Inline(Box<[u8]>),
    Shared(Box<SharedBody>),
}

#[derive(Clone)]
struct SharedBody {
    key: Box<[u8]>,
    value: Value,
    expiration: Expiration,
}

impl Default for RecordBody {
    fn default() -> RecordBody {
        RecordBody::Inline(Box::default())
    }
}

impl StoredRecord {
    pub fn new(
        key: &[u8],
        value: &Value,
        revision: Revision,
        expiration: Expiration,
        kind: ValueKind,
    ) -> StoredRecord {
        let Revision { loss_epoch, op } = revision;
        match u16::try_from(key.len()) {
            Ok(key_bytes) if value.len() <= COPIED_BYTES_MAX => {
                let mut buffer = [0; EXPIRATION_BYTES_MAX];
                let encoded: &[u8] = match expiration {
                    Expiration::Never => &[],
                    _ => postcard::to_slice(&expiration, &mut buffer).expect("any expiration fits"),
                };
                let expiration_bytes = u8::try_from(encoded.len()).expect("the buffer is small");
                let body = RecordBody::Inline([key, value, encoded].concat().into());
                StoredRecord { op, loss_epoch, key_bytes, expiration_bytes, kind, body }
            }
            _ => {
                let body = SharedBody { key: key.into(), value: detach_value(value), expiration };
                let body = RecordBody::Shared(Box::new(body));
                StoredRecord { op, loss_epoch, key_bytes: 0, expiration_bytes: 0, kind, body }
            }
        }
    }

    /// Stores a new value for the same key, in place if the length is unchanged and neither version
    /// expires.
    pub fn replace(
        &mut self,
        key: &[u8],
        value: &Value,
        revision: Revision,
        expiration: Expiration,
        kind: ValueKind,
    ) {
        let is_plain = self.expiration_bytes == 0 && expiration == Expiration::Never;
        match &mut self.body {
            RecordBody::Inline(bytes) if is_plain && bytes.len() == key.len() + value.len() => {
                bytes[key.len()..].copy_from_slice(value);
                (self.loss_epoch, self.op) = (revision.loss_epoch, revision.op);
                self.kind = kind;
            }
            RecordBody::Inline(_) | RecordBody::Shared(_) => {
                *self = StoredRecord::new(key, value, revision, expiration, kind);
            }
        }
    }

    pub fn revision(&self) -> Revision {
        Revision { loss_epoch: self.loss_epoch, op: self.op }
    }

    pub fn kind(&self) -> ValueKind {
        self.kind
    }

    pub fn key(&self) -> &[u8] {
        match &self.body {
            RecordBody::Inline(bytes) => &bytes[..usize::from(self.key_bytes)],
            RecordBody::Shared(body) => &body.key,
        }
    }

    pub fn value_bytes(&self) -> &[u8] {
        match &self.body {
            RecordBody::Inline(bytes) => &bytes[usize::from(self.key_bytes)..self.value_end(bytes)],
            RecordBody::Shared(body) => &body.value,
        }
    }

    /// The value for a reader.
    pub fn value(&self) -> Value {
        match &self.body {
            RecordBody::Inline(_) => Bytes::copy_from_slice(self.value_bytes()),
            RecordBody::Shared(body) => body.value.clone(),
        }
    }

    #[inline]
    pub fn expiration(&self) -> Expiration {
        match &self.body {
            RecordBody::Inline(_) if self.expiration_bytes == 0 => Expiration::Never,
            RecordBody::Inline(bytes) => {
                postcard::from_bytes(&bytes[self.value_end(bytes)..]).expect("`new` encoded it")
            }
            RecordBody::Shared(body) => body.expiration,
        }
    }

    /// Prefetches the record, or only its key if the value is large, by reading one byte per cache
    /// line. The result is meaningless.
    pub fn prefetch(&self) -> u8 {
        let bytes = match &self.body {
            RecordBody::Inline(bytes) => bytes,
            RecordBody::Shared(body) => &body.key,
        };
        let lines = bytes.iter().step_by(64).chain(bytes.last());
        lines.fold(0, |sum, byte| sum ^ byte)
    }

    /// The length of the key and the value.
    pub fn length(&self) -> u64 {
        match &self.body {
            RecordBody::Inline(bytes) => self.value_end(bytes) as u64,
            RecordBody::Shared(body) => (body.key.len() + body.value.len()) as u64,
        }
    }

    fn value_end(&self, inline: &[u8]) -> usize {
        inline.len() - usize::from(self.expiration_bytes)
    }
}
