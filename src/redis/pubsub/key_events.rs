//! Converts the changes of a log entry to keyspace notifications.
//!
//! | Channel | Message |
//! |---|---|
//! | `__keyspace@DB__:KEY` | the event |
//! | `__keyevent@DB__:EVENT` | the key |

use std::collections::BTreeSet;
use std::fmt;

use tandem_protocol::collections::{KeyEvent, KeyEventClass};
use tandem_protocol::database::{Database, is_functions_key};
use tandem_protocol::message::ChangeEvent;
use tandem_protocol::system::{NotificationKind, decode_key_events};

pub const KEYSPACE: &str = "__keyspace@";
pub const KEYEVENT: &str = "__keyevent@";

/// The flags of `notify-keyspace-events`, in the order in which Redis prints them.
const FLAGS: &[u8] = b"g$lshzxetdnKEm";

/// The first ten flags, for which `A` stands.
const ALL_CLASSES: u16 = (1 << 10) - 1;

/// The value of `notify-keyspace-events`: one bit for each of `FLAGS`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct NotificationClasses(u16);

impl Default for NotificationClasses {
    fn default() -> NotificationClasses {
        NotificationClasses::parse(b"AKE").expect("these are flags")
    }
}

impl NotificationClasses {
    /// Returns `None` if there is an unknown flag.
    #[must_use]
    pub fn parse(flags: &[u8]) -> Option<NotificationClasses> {
        let add = |all, &flag| Some(all | if flag == b'A' { ALL_CLASSES } else { bit(flag)? });
        flags.iter().try_fold(0, add).map(NotificationClasses)
    }

    fn has(self, flag: u8) -> bool {
        bit(flag).is_some_and(|it| self.0 & it != 0)
    }

    fn includes(self, event: KeyEvent) -> bool {
        self.has(match event.class() {
            KeyEventClass::Generic => b'g',
            KeyEventClass::String => b'$',
            KeyEventClass::List => b'l',
            KeyEventClass::Set => b's',
            KeyEventClass::Hash => b'h',
            KeyEventClass::SortedSet => b'z',
            KeyEventClass::Expired => b'x',
            KeyEventClass::Evicted => b'e',
            KeyEventClass::Stream => b't',
        })
    }
}

fn bit(flag: u8) -> Option<u16> {
    FLAGS.iter().position(|it| *it == flag).map(|index| 1 << index)
}

impl fmt::Display for NotificationClasses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rest = *self;
        if self.0 & ALL_CLASSES == ALL_CLASSES {
            f.write_str("A")?;
            rest.0 &= !ALL_CLASSES;
        }
        FLAGS.iter().filter(|it| rest.has(**it)).try_for_each(|it| write!(f, "{}", char::from(*it)))
    }
}

/// The channels and messages for the rows of one entry.
pub fn notifications(
    entry: &[ChangeEvent],
    classes: NotificationClasses,
) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut notifications = Vec::new();
    for (key, events) in events_by_key(entry).into_iter().filter(|(key, _)| !is_functions_key(key))
    {
        let (database, name) = Database::split(key);
        let channel =
            |start, end: &[u8]| [format!("{start}{database}__:").as_bytes(), end].concat();
        for event in events.into_iter().filter(|it| classes.includes(*it)) {
            let event = event.name().as_bytes();
            if classes.has(b'K') {
                notifications.push((channel(KEYSPACE, name), event.to_vec()));
            }
            if classes.has(b'E') {
                notifications.push((channel(KEYEVENT, event), name.to_vec()));
            }
        }
    }
    notifications
}

/// A change without a row of events is a `set` or a `del`.
fn events_by_key(entry: &[ChangeEvent]) -> Vec<(&[u8], Vec<KeyEvent>)> {
    let mut by_key = Vec::new();
    for ChangeEvent { key, value, .. } in entry {
        if let Some((NotificationKind::KeyEvents, key)) = NotificationKind::split(key) {
            by_key.extend(value.as_deref().and_then(decode_key_events).map(|it| (key, it)));
        }
    }
    let explained: BTreeSet<&[u8]> = by_key.iter().map(|it| it.0).collect();
    for ChangeEvent { key, value, .. } in entry {
        // A no-op entry deletes the empty key.
        let is_key = !key.is_empty() && NotificationKind::split(key).is_none();
        if is_key && !explained.contains(&key[..]) {
            by_key
                .push((key, vec![if value.is_some() { KeyEvent::Set } else { KeyEvent::Delete }]));
        }
    }
    // An entry is sorted by key, and Redis reports the source of a rename first.
    by_key.sort_by_key(|it| !matches!(it.1[..], [.., KeyEvent::RenameFrom | KeyEvent::MoveFrom]));
    by_key
}

#[cfg(test)]
mod tests {
    //! Goal: the setting is printed as in Redis, and selects the notifications of an entry.
    //! Method: flags by hand, and an entry with an explained and an unexplained change.

    use tandem_protocol::row::{RowChange, ValueKind};
    use tandem_protocol::system::key_events_row;
    use tandem_protocol::types::Revision;

    use super::*;

    fn classes(flags: &str) -> NotificationClasses {
        NotificationClasses::parse(flags.as_bytes()).expect("the flags are valid")
    }

    #[test]
    fn flags_are_printed_in_canonical_order() {
        for (given, printed) in [("KA", "AK"), ("EKg$", "g$KE"), ("g$lshzxetdE", "AE"), ("", "")] {
            assert_eq!(classes(given).to_string(), printed);
        }
        assert_eq!(NotificationClasses::parse(b"KQ"), None);
    }

    #[test]
    fn an_entry_has_the_notifications_of_the_selected_classes() {
        let list = Database::ALL[3].key(&"list".into());
        let events = key_events_row(&list, &[KeyEvent::ListPopLeft, KeyEvent::Delete]);
        let rows = [RowChange::delete(list), RowChange::put("a".into(), "1".into()), events];
        let entry = rows.map(|RowChange { key, value, .. }| ChangeEvent {
            key,
            value,
            revision: Revision::default(),
            age_ms: 0,
            ttl_ms: None,
            lease: None,
            kind: ValueKind::String,
        });
        let texts = |flags| {
            let all = notifications(&entry, classes(flags)).into_iter();
            Vec::from_iter(all.map(|it| format!("{} {}", it.0.escape_ascii(), it.1.escape_ascii())))
        };
        let expected =
            ["__keyspace@3__:list lpop", "__keyspace@3__:list del", "__keyspace@0__:a set"];
        assert_eq!(texts("KA"), expected);
        assert_eq!(texts("El"), ["__keyevent@3__:lpop list"]);
        assert!(texts("A").is_empty());
    }
}
