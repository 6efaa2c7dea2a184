//! Channels and patterns, and the notification rows from which their messages come.

use bytes::Bytes;
use tandem_protocol::collections::glob;
use tandem_protocol::database::{Database, DatabaseNumber};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::system::NotificationKind;
use tandem_protocol::types::{Key, KeySet};

use super::key_events::{KEYEVENT, KEYSPACE};
use crate::commands::subscribers::SubscriptionKind;
use crate::resp::number::integer;

/// The subject of a subscription.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Topic {
    pub kind: SubscriptionKind,
    pub name: Bytes,
}

/// The notifications of one kind whose names have a prefix.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub struct FeedScope {
    pub kind: NotificationKind,
    pub prefix: Key,
}

/// Notifications that can match a topic.
#[derive(Debug, Eq, PartialEq)]
pub struct TopicSource {
    pub scope: FeedScope,
    /// Ascending, and not empty.
    pub sets: Vec<KeySet>,
    /// The subscription proceeds without this source if `[access]` denies it.
    pub is_optional: bool,
}

impl FeedScope {
    #[must_use]
    pub fn has_key_events(&self) -> bool {
        self.kind.includes(NotificationKind::KeyEvents)
    }

    /// The scope of the feed that delivers this one. A namespace in one key set has only one feed,
    /// so that its events stay in order (rule 85).
    pub fn of_feed(&self) -> FeedScope {
        match self.kind {
            NotificationKind::AllEvents => {
                FeedScope { kind: NotificationKind::AllMessages, ..self.clone() }
            }
            _ => self.clone(),
        }
    }

    #[must_use]
    pub fn covers(&self, other: &FeedScope) -> bool {
        self.kind == other.kind && other.prefix.starts_with(&self.prefix)
    }

    #[must_use]
    pub fn truncated(&self, length: usize) -> FeedScope {
        FeedScope { kind: self.kind, prefix: self.prefix.slice(..length) }
    }

    /// The prefix for `Command::Watch`.
    #[must_use]
    pub fn watched_prefix(&self) -> Key {
        self.kind.row_key(&self.prefix)
    }
}

impl Topic {
    #[must_use]
    pub(super) fn sources(&self, partitioner: Partitioner, channels: Database) -> Vec<TopicSource> {
        let sources = self.narrowest_sources(partitioner, channels);
        let keyspace = channels.keyspace();
        let Some(set) = partitioner.sole_key_set(keyspace.prefix()) else { return sources };
        if planted(Mutant::NamespaceFeedsSplit) {
            return sources;
        }
        let kind = match sources.iter().any(|source| source.scope.has_key_events()) {
            true => NotificationKind::AllEvents,
            false => NotificationKind::AllMessages,
        };
        let scope = FeedScope { kind, prefix: Key::copy_from_slice(keyspace.prefix()) };
        vec![TopicSource { scope, sets: vec![set], is_optional: false }]
    }

    fn narrowest_sources(&self, partitioner: Partitioner, channels: Database) -> Vec<TopicSource> {
        let is_pattern = self.kind == SubscriptionKind::Pattern;
        let literal = if is_pattern { glob::prefix(&self.name).into() } else { self.name.clone() };
        let source = |kind, prefix: Key, is_whole_name: bool, is_optional| {
            let prefix = match kind {
                NotificationKind::KeyEvents => prefix,
                _ => channels.key_prefix(&prefix),
            };
            let sets = match is_whole_name {
                true => vec![partitioner.key_set(&prefix)],
                false => partitioner.key_sets_of(&prefix).collect(),
            };
            TopicSource { scope: FeedScope { kind, prefix }, sets, is_optional }
        };
        if self.kind == SubscriptionKind::ShardChannel {
            return vec![source(NotificationKind::ShardMessage, literal, true, false)];
        }
        let keyspace = channels.keyspace();
        let after = |start| {
            let (number, rest) = after_database(&literal, start)?;
            Some((keyspace.numbered(number.get())?, rest))
        };
        let keys = match (after(KEYSPACE), after(KEYEVENT)) {
            (Some((database, name)), _) if is_pattern => Some((database.key_prefix(&name), false)),
            (Some((database, name)), _) => Some((database.key(&name), true)),
            (_, Some((database, _))) => Some((database.key_prefix(&Key::new()), false)),
            _ => (is_pattern && may_precede_database(&literal))
                .then(|| (Key::copy_from_slice(keyspace.prefix()), false)),
        };
        let messages = source(NotificationKind::Message, literal, !is_pattern, keys.is_some());
        let events =
            keys.map(|(keys, is_one)| source(NotificationKind::KeyEvents, keys, is_one, false));
        events.into_iter().chain([messages]).collect()
    }
}

/// Splits a channel such as `__keyspace@1__:REST`.
fn after_database(channel: &Bytes, start: &str) -> Option<(DatabaseNumber, Bytes)> {
    let rest = channel.strip_prefix(start.as_bytes())?;
    let (number, rest) = rest.split_at(rest.iter().position(|it| *it == b'_')?);
    Some((DatabaseNumber::new(integer(number)?)?, channel.slice_ref(rest.strip_prefix(b"__:")?)))
}

/// Whether a pattern's literal prefix is that of a notification's channel, and ends before the key.
fn may_precede_database(literal: &[u8]) -> bool {
    [KEYSPACE, KEYEVENT].into_iter().any(|start| {
        let matches = |number| format!("{start}{number}__:").as_bytes().starts_with(literal);
        literal.iter().zip(start.bytes()).all(|(given, own)| *given == own)
            && (0..DatabaseNumber::COUNT_MAX).any(matches)
    })
}

#[cfg(test)]
mod tests {
    //! Goal: a topic follows the changes of keys only if it can match their notifications.
    //! Method: channels and patterns by hand.

    use super::*;

    #[test]
    fn a_topic_watches_the_narrowest_range_of_keys() {
        use SubscriptionKind::{Channel, Pattern, ShardChannel};
        for (kind, name, expected) in [
            (Channel, "news", None),
            (Channel, "__key", None),
            (Channel, "__keyspace@16__:a", None),
            (ShardChannel, "__keyspace@0__:a", None),
            (Pattern, "news.*", None),
            (Channel, "__keyspace@0__:a", Some(("a", 1))),
            (Channel, "__keyevent@0__:expired", Some(("", 8))),
            (Channel, "__keyevent@12__:expired", Some(("\0tandem{db12}/", 1))),
            (Pattern, "__keyspace@0__:a*", Some(("a", 8))),
            (Pattern, "__keyspace@1__:a*", Some(("\0tandem{db1}/a", 1))),
            (Pattern, "__keyspace@1*", Some(("", 8))),
            (Pattern, "*", Some(("", 8))),
        ] {
            let sources =
                Topic { kind, name: name.into() }.sources(Partitioner::from(8), Database::DEFAULT);
            let keys = sources.iter().find(|it| it.scope.has_key_events());
            let keys = keys.map(|it| (it.scope.prefix.clone(), it.sets.len()));
            assert_eq!(keys, expected.map(|(prefix, sets)| (Key::from(prefix), sets)), "{name}");
        }
    }

    #[test]
    fn the_sources_of_a_namespace_are_in_its_keyspace_and_its_key_sets() {
        use tandem_protocol::keyspace::{Keyspace, NamespaceId, NamespacePrefix};
        for (set, sets) in [(Some(KeySet(5)), 5..6), (None, 0..8)] {
            let keyspace = Keyspace::Namespace(NamespacePrefix::new(NamespaceId([1; 6]), set));
            for name in ["*", "news.*", "__keyspace@0__:a*", "__keyevent@1__:*"] {
                let topic = Topic { kind: SubscriptionKind::Pattern, name: name.into() };
                for source in topic.sources(Partitioner::from(8), keyspace.first_database()) {
                    assert_eq!(Keyspace::of(&source.scope.prefix), keyspace, "{name}");
                    assert_eq!(source.sets, Vec::from_iter(sets.clone().map(KeySet)), "{name}");
                }
            }
        }
    }
}
