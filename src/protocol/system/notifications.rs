//! Notification rows: published messages and key events (rule 56).
//!
//! They are part of an entry or an intent like other rows, so they are atomic with their
//! transaction. They are never stored: a commit only adds them to the watch history.

use serde::{Deserialize, Serialize};

use super::{Intent, ResidentKey};
use crate::collections::KeyEvent;
use crate::keyspace::Keyspace;
use crate::row::{RowChange, ValueKind};
use crate::types::{Key, Value};

/// The prefix of all notification rows. In a watch history, a change of exactly this key marks that
/// notifications were evicted.
pub const NOTIFICATION_PREFIX: &[u8] = b"\0tandem{\0\xf0";

const MESSAGE_PART_BYTES_MAX: usize = 256 << 10;

/// The kind of a notification. Append-only.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum NotificationKind {
    /// A message of `PUBLISH`. The name is its channel.
    Message,
    /// A message of `SPUBLISH`. The name is its channel.
    ShardMessage,
    /// The causes of a key's change in the same entry. The name is the key.
    KeyEvents,
    /// Only in the prefix of a watch: both kinds of messages. The name is a namespace's prefix.
    AllMessages,
    /// Like `AllMessages`, and also the key events (rule 85).
    AllEvents,
}

impl NotificationKind {
    const ALL: [NotificationKind; 5] = [
        NotificationKind::Message,
        NotificationKind::ShardMessage,
        NotificationKind::KeyEvents,
        NotificationKind::AllMessages,
        NotificationKind::AllEvents,
    ];

    /// Whether a watch of this kind gets the rows of the kind `row`.
    #[must_use]
    pub fn includes(self, row: NotificationKind) -> bool {
        match self {
            NotificationKind::AllEvents => true,
            NotificationKind::AllMessages => row != NotificationKind::KeyEvents,
            _ => self == row,
        }
    }

    #[must_use]
    pub fn of_message(is_sharded: bool) -> NotificationKind {
        if is_sharded { NotificationKind::ShardMessage } else { NotificationKind::Message }
    }

    /// The key of a row. For the prefix of a name, this is the prefix of a watch.
    #[must_use]
    pub fn row_key(self, name: &[u8]) -> Key {
        [NOTIFICATION_PREFIX, &[self as u8], name].concat().into()
    }

    /// The inverse of `row_key`.
    #[must_use]
    #[inline]
    pub fn split(key: &[u8]) -> Option<(NotificationKind, &[u8])> {
        let (&kind, name) = key.strip_prefix(NOTIFICATION_PREFIX)?.split_first()?;
        Some((*NotificationKind::ALL.get(usize::from(kind))?, name))
    }
}

#[must_use]
#[inline]
pub fn is_notification(key: &[u8]) -> bool {
    key.first() == Some(&0) && key.starts_with(NOTIFICATION_PREFIX)
}

/// The keyspace of a key or of a notification, or of a prefix of either.
#[must_use]
#[inline]
pub fn keyspace_of_row(key: &[u8]) -> Keyspace {
    Keyspace::of(NotificationKind::split(key).map_or(key, |(_, name)| name))
}

/// A message above `bytes_max` takes several rows, each of which starts with the message's length
/// and its own offset (rule 63). Returns the row at `offset`, and the offset of the next one.
#[must_use]
pub fn message_part(
    row: &RowChange,
    offset: usize,
    bytes_max: usize,
) -> (RowChange, Option<usize>) {
    let Some(message) = row.value.as_ref().filter(|it| it.len() > bytes_max) else {
        return (row.clone(), None);
    };
    let end = message.len().min(offset + bytes_max.clamp(1, MESSAGE_PART_BYTES_MAX));
    let [length, start] = [message.len(), offset].map(|it| (it as u32).to_be_bytes());
    let value = Some([&length, &start, &message[offset..end]].concat().into());
    let part = RowChange { value, kind: ValueKind::MessagePart, ..row.clone() };
    (part, (end < message.len()).then_some(end))
}

/// Joins the consecutive rows of a long message.
#[derive(Debug, Default)]
pub struct MessageAssembler(Vec<u8>);

impl MessageAssembler {
    /// Returns the message if `part` completes it. A message whose start was missed is dropped.
    pub fn add(&mut self, part: &[u8]) -> Option<Value> {
        let (length, rest) = part.split_first_chunk()?;
        let (offset, content) = rest.split_first_chunk()?;
        let [length, offset] = [length, offset].map(|it| u32::from_be_bytes(*it) as usize);
        if offset != self.0.len() {
            self.0 = Vec::new();
        }
        if offset == self.0.len() {
            self.0.extend_from_slice(content);
        }
        (self.0.len() == length).then(|| std::mem::take(&mut self.0).into())
    }
}

/// The row that explains a change of `key`.
#[must_use]
pub fn key_events_row(key: &[u8], events: &[KeyEvent]) -> RowChange {
    let value = postcard::to_vec(events).expect("encoding into memory cannot fail");
    RowChange::put(NotificationKind::KeyEvents.row_key(key), value.into())
}

/// Decodes the value of `key_events_row`. Returns `None` for an event of a later version.
#[must_use]
pub fn decode_key_events(value: &[u8]) -> Option<Vec<KeyEvent>> {
    postcard::from_bytes(value).ok()
}

/// Removes the notifications from a row that is an intent, because a backup must not have them.
pub fn remove_notifications(key: &[u8], value: &mut Value) {
    if ResidentKey::decode(key).is_some_and(|key| key.intent_nonce().is_some())
        && let Some(mut intent) = Intent::decode(value)
        && intent.rows.iter().any(|row| is_notification(&row.key))
    {
        intent.rows.retain(|row| !is_notification(&row.key));
        *value = intent.encode();
    }
}

impl Intent {
    /// The row keys of the transaction's messages, with repetitions. The intent locks them, so
    /// that a later message of the channel cannot overtake its resolution.
    pub fn channels(&self) -> impl Iterator<Item = &Key> {
        self.rows.iter().map(|row| &row.key).filter(|key| {
            NotificationKind::split(key).is_some_and(|it| it.0 != NotificationKind::KeyEvents)
        })
    }
}
