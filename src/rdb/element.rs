//! The logical content of a collection, as a sequence of elements.

use bytes::Bytes;
use tandem_protocol::collections::stream::StreamId;

/// A stream consists of its entries in order, its `Position`, and its groups. Each group is
/// followed by its consumers, and each consumer by its pending entries. Times are Unix times in
/// milliseconds.
#[derive(Clone, Debug, PartialEq)]
pub enum Element {
    /// An element of a list or a set.
    Item(Bytes),
    Field(Bytes, Bytes),
    /// A field, its value and its expiry time.
    ExpiringField(Bytes, Bytes, u64),
    /// The score is not NaN.
    Scored(Bytes, f64),
    Entry {
        id: StreamId,
        fields: Vec<(Bytes, Bytes)>,
    },
    Position {
        last_id: StreamId,
        max_deleted_id: StreamId,
        entries_added: u64,
    },
    Group {
        name: Bytes,
        last_id: StreamId,
        entries_read: Option<u64>,
    },
    Consumer {
        name: Bytes,
        seen_ms: u64,
        active_ms: Option<u64>,
    },
    Pending {
        id: StreamId,
        delivered_ms: u64,
        deliveries: u64,
    },
}

impl Element {
    pub fn field(field: Bytes, value: Bytes, deadline_ms: Option<u64>) -> Element {
        match deadline_ms {
            Some(deadline_ms) => Element::ExpiringField(field, value, deadline_ms),
            None => Element::Field(field, value),
        }
    }

    /// The lengths of the byte strings, plus an allowance for each string and for the element.
    pub fn bytes(&self) -> usize {
        const OVERHEAD_BYTES: usize = 16;
        let pair = |one: &Bytes, other: &Bytes| OVERHEAD_BYTES + one.len() + other.len();
        OVERHEAD_BYTES
            + match self {
                Element::Item(it)
                | Element::Scored(it, _)
                | Element::Group { name: it, .. }
                | Element::Consumer { name: it, .. } => it.len(),
                Element::Field(field, value) | Element::ExpiringField(field, value, _) => {
                    pair(field, value)
                }
                Element::Entry { fields, .. } => fields.iter().map(|it| pair(&it.0, &it.1)).sum(),
                Element::Position { .. } | Element::Pending { .. } => 0,
            }
    }
}
