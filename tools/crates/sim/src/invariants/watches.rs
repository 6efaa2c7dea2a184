//! A watch delivers each committed change in its scope exactly once and in order, or reports a
//! restart (rule 24).
//!
//! The check keeps its own cursor into the committed history for each watch, and trusts a watcher's
//! position only where a watch starts or restarts. So a resume must continue exactly where the
//! delivered events ended. A listing has every key of the starting state, except keys that have
//! changed since: those come as changes. Each transaction of a merged batch is a change of its own.
//!
//! A watch neither starts within a transaction's changes in one key set, nor reports their end too
//! early or too late. Until then it delivers no change of another key set, even if it is resumed.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::merged::VersionKey;
use tandem_protocol::message::ChangeEvent;
use tandem_protocol::row::{RowChange, StoredValue};
use tandem_protocol::system::ResidentKey;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, KeySet, Op, Position, Record, Revision, Value};
use tandem_session::watch::WatchScope;

use super::Invariant;
use crate::ClientId;
use crate::oracle::semantics::visible_value;
use crate::oracle::{Fact, GroundTruth, WatchStep};

#[derive(Clone, Debug, Default)]
pub struct Watches {
    current: BTreeMap<ClientId, Delivered>,
    saved: BTreeMap<ClientId, Delivered>,
}

/// The model checker has no watches.
impl std::hash::Hash for Watches {
    fn hash<H: std::hash::Hasher>(&self, _: &mut H) {}
}

/// The events that one watch has delivered since it last started.
#[derive(Clone, Debug)]
struct Delivered {
    scope: WatchScope,
    cursors: BTreeMap<KeySet, Cursor>,
    /// The keys of the starting state that the listing has not reached.
    unlisted: BTreeMap<Key, (KeySet, Record)>,
    /// The key set of the last change.
    last_set: KeySet,
    /// The watcher has announced that the next change is in `last_set` too.
    is_continued: bool,
    /// The key sets in which only some parts of a large transaction were delivered.
    unfinished: BTreeSet<KeySet>,
}

/// The changes up to `revision` were delivered; if there is a `key`, those of `revision` itself
/// only up to that key.
#[derive(Clone, Debug)]
struct Cursor {
    revision: Revision,
    key: Option<Key>,
}

/// A change in the order of delivery.
type Change<'a> = (Revision, &'a [u8], Option<&'a Value>);

/// All watchers of a world are in the shared keyspace, and must get no key of a namespace.
fn covers(scope: &WatchScope, key: &[u8]) -> bool {
    scope.contains(key) && Keyspace::of(key) == Keyspace::Shared
}

fn delivered_value(row: &RowChange) -> Option<&Value> {
    row.value.as_ref().map(|value| visible_value(row.kind, value))
}

impl Invariant for Watches {
    const NAME: &'static str = "watches";

    fn check(&mut self, _: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String> {
        let Fact::Watched { client, step } = *fact else { return Ok(()) };
        let result = match (step, self.current.get_mut(&client)) {
            (WatchStep::Started { scope, start, lists }, _) => {
                let delivered = Delivered::new(scope, start, lists, truth);
                let result = delivered.check_start(truth);
                self.current.insert(client, delivered);
                result
            }
            (_, None) => Err("delivered an event before it started".to_owned()),
            (WatchStep::Listed(record), Some(it)) => it.on_listed(record, truth),
            (WatchStep::Changed(change), Some(it)) => it.on_changed(change, truth),
            (WatchStep::Continues(is_continued), Some(it)) => it.on_continues(is_continued, truth),
            (WatchStep::Saved, Some(it)) => {
                self.saved.insert(client, it.clone());
                Ok(())
            }
            (WatchStep::Rewound, Some(_)) => {
                self.current.extend(self.saved.remove_entry(&client));
                Ok(())
            }
        };
        result.map_err(|message| format!("the watch of c{} {message}", client.0))
    }
}

impl Watches {
    /// Describes the events that the watch of `client` has yet to deliver, or `None` if it has
    /// caught up.
    #[must_use]
    pub fn lag(&self, client: ClientId, truth: &GroundTruth) -> Option<String> {
        let message = match self.current.get(&client) {
            None => Some("has not started".to_owned()),
            Some(_) if self.has_lost_set(client, truth) => {
                Some("has not restarted after the loss of a key set".to_owned())
            }
            Some(it) if it.is_continued => Some("waits for the end of a transaction".to_owned()),
            Some(it) => it.check_skipped(it.unlisted.values(), truth).err().or_else(|| {
                let next = it.cursors.keys().find_map(|&set| it.next_change(set, truth));
                next.map(|change| format!("has not delivered {change:?}"))
            }),
        };
        message.map(|message| format!("the watch of c{} {message}", client.0))
    }

    /// Whether a key set of this watch was reopened after a loss since the watch last started.
    #[must_use]
    pub fn has_lost_set(&self, client: ClientId, truth: &GroundTruth) -> bool {
        let watch = self.current.get(&client);
        watch.is_some_and(|it| it.cursors.keys().any(|&set| it.is_lost(set, truth)))
    }
}

impl Delivered {
    fn new(
        scope: &WatchScope,
        start: &BTreeMap<KeySet, Position>,
        lists: bool,
        truth: &GroundTruth,
    ) -> Delivered {
        let (mut cursors, mut unlisted) = (BTreeMap::new(), BTreeMap::new());
        for (&set, position) in start {
            cursors.insert(set, Cursor { revision: position.revision(), key: None });
            for (key, row) in truth.state_at(set, position.revision()).keys {
                let StoredValue { value, revision, kind, .. } = row;
                let value = visible_value(kind, &value).clone();
                if lists && covers(scope, &key) {
                    unlisted.insert(key.clone(), (set, Record { key, value, revision }));
                }
            }
        }
        let (scope, last_set, unfinished) = (scope.clone(), KeySet(0), BTreeSet::new());
        Delivered { scope, cursors, unlisted, last_set, is_continued: false, unfinished }
    }

    /// Whether the entry at `revision` applies a part of a large transaction, which changes further
    /// keys of the scope in its later parts. `None` if it applies no part.
    fn leaves_keys(&self, set: KeySet, revision: Revision, truth: &GroundTruth) -> Option<bool> {
        let entry = truth.committed_at(set, revision)?;
        let ResidentKey::IntentPart(nonce, _) = entry.deleted_intents().next()? else {
            return None;
        };
        entry.changes.iter().find(|row| covers(&self.scope, &row.key))?;
        let state = truth.state_at(set, revision);
        let mut keys = state.parts(nonce).flat_map(|(_, part)| part.exclusive());
        Some(keys.any(|key| covers(&self.scope, key)))
    }

    fn check_start(&self, truth: &GroundTruth) -> Result<(), String> {
        for (&set, &Cursor { revision: start, .. }) in &self.cursors {
            let writes = truth.writes_after(set, Revision { op: Op(0), ..start });
            let earlier = Vec::from_iter(writes.map(|it| it.0).take_while(|it| *it <= start));
            if earlier.iter().rev().find_map(|&it| self.leaves_keys(set, it, truth)) == Some(true) {
                return Err(format!("starts at {start:?} of {set}, within a transaction"));
            }
        }
        Ok(())
    }

    fn on_continues(&mut self, is_continued: bool, truth: &GroundTruth) -> Result<(), String> {
        self.is_continued = is_continued;
        let (set, revision) = (self.last_set, self.cursors[&self.last_set].revision);
        let has_more = self.unfinished.contains(&set)
            || self.next_change(set, truth).is_some_and(|(next, ..)| next == revision);
        if has_more && !is_continued {
            return Err(format!("ended a transaction at {revision:?} of {set}, before its end"));
        }
        if is_continued && !has_more && !self.awaits_part(set, revision, truth) {
            return Err(format!("waits after {revision:?} of {set}, outside of any transaction"));
        }
        Ok(())
    }

    /// Whether a partly applied transaction has yet to change a key of the scope.
    fn awaits_part(&self, set: KeySet, revision: Revision, truth: &GroundTruth) -> bool {
        let intents = truth.state_at(set, revision).intents;
        intents.iter().any(|(key, part)| {
            let &ResidentKey::IntentPart(nonce, _) = key else { return false };
            !intents.contains_key(&ResidentKey::IntentPart(nonce, 0))
                && part.exclusive().any(|key| covers(&self.scope, key))
        })
    }

    fn is_lost(&self, set: KeySet, truth: &GroundTruth) -> bool {
        let current = truth.configurations.get(&set);
        current.is_some_and(|it| it.loss_epoch != self.cursors[&set].revision.loss_epoch)
    }

    fn on_listed(&mut self, record: &Record, truth: &GroundTruth) -> Result<(), String> {
        let rest = self.unlisted.split_off(&record.key);
        let skipped = std::mem::replace(&mut self.unlisted, rest);
        self.check_skipped(skipped.values(), truth)?;
        let expected = self.unlisted.remove(&record.key).map(|(_, record)| record);
        // A key set that was recovered during the listing has older values, and a restart follows.
        let is_recovered = |&set: &KeySet| {
            let there = truth.committed_at(set, record.revision);
            self.is_lost(set, truth)
                && there
                    .into_iter()
                    .flat_map(|it| &it.changes)
                    .any(|it| it.key == record.key && delivered_value(it) == Some(&record.value))
        };
        if expected.as_ref() == Some(record) || self.cursors.keys().any(is_recovered) {
            return Ok(());
        }
        Err(format!("listed {record:?} instead of {expected:?}"))
    }

    /// A listing may leave out only the keys that have changed since the start.
    fn check_skipped<'a>(
        &self,
        mut skipped: impl Iterator<Item = &'a (KeySet, Record)>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let missing = skipped.find(|(set, record)| {
            let mut later = truth.writes_after(*set, self.cursors[set].revision);
            !self.is_lost(*set, truth) && later.all(|(_, it)| it.change_of(&record.key).is_none())
        });
        missing.map_or(Ok(()), |(_, record)| Err(format!("did not list {record:?}")))
    }

    fn on_changed(&mut self, change: &ChangeEvent, truth: &GroundTruth) -> Result<(), String> {
        let skipped = std::mem::take(&mut self.unlisted);
        self.check_skipped(skipped.values(), truth)?;
        let ChangeEvent { key, value, revision, .. } = change;
        let delivered = Some((*revision, &key[..], value.as_ref()));
        let mut sets = self.cursors.keys().copied();
        let Some(set) = sets.find(|&set| self.next_change(set, truth) == delivered) else {
            let due: Vec<_> =
                self.cursors.keys().map(|&set| self.next_change(set, truth)).collect();
            return Err(format!("delivered {change:?}, but the next changes are {due:?}"));
        };
        let mut versions =
            truth.committed_at(set, *revision).into_iter().flat_map(|it| &it.versions);
        if versions.any(|it| VersionKey::decode(&it.key) == Some(VersionKey::Omitted { key })) {
            return Err(format!("delivered {change:?} as the only event of several writes"));
        }
        if self.is_continued && set != self.last_set {
            return Err(format!("delivered {change:?} within a transaction of {}", self.last_set));
        }
        self.last_set = set;
        match self.leaves_keys(set, *revision, truth) {
            Some(true) => drop(self.unfinished.insert(set)),
            Some(false) => drop(self.unfinished.remove(&set)),
            None => {}
        }
        self.cursors.insert(set, Cursor { revision: *revision, key: Some(key.clone()) });
        Ok(())
    }

    /// The first committed change of `set` in the scope that was not delivered.
    fn next_change<'a>(&self, set: KeySet, truth: &'a GroundTruth) -> Option<Change<'a>> {
        let cursor = &self.cursors[&set];
        let whole = Op(cursor.revision.op.0 - u64::from(cursor.key.is_some()));
        let mut writes = truth.writes_after(set, Revision { op: whole, ..cursor.revision });
        writes.find_map(|(revision, write)| {
            let last = write.changes.iter().map(|it| (revision, &it.key[..], delivered_value(it)));
            let superseded = write.versions.iter().filter_map(|row| {
                let VersionKey::Superseded { key, distance } = VersionKey::decode(&row.key)? else {
                    return None;
                };
                let op = Op(revision.op.0 - u64::from(distance));
                Some((Revision { op, ..revision }, key, delivered_value(row)))
            });
            let is_new = |&(revision, key, _): &Change<'_>| match &cursor.key {
                Some(last) => (revision, key) > (cursor.revision, &last[..]),
                // A watch that starts among the versions of an entry would miss some.
                None => true,
            };
            last.chain(superseded).filter(|it| covers(&self.scope, it.1) && is_new(it)).min()
        })
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a change that is skipped, repeated or uncommitted is found, and so is a listing that
    //! lacks a key.
    //! Method: three committed writes, and sequences of events by hand.

    use super::super::tests::*;
    use super::*;

    const SET: KeySet = KeySet(0);

    /// The watch starts with a listing at op `start`.
    fn watched(start: u64, steps: &[WatchStep<'_>]) -> Result<(), String> {
        let entries = [entry(1, 1, "a", "x"), entry(1, 2, "b", "y"), entry(1, 3, "b", "z")];
        let applied = entries.iter().map(|entry| applied(1, entry));
        let (scope, start) =
            (WatchScope::Prefix(Key::new()), BTreeMap::from([(SET, position(1, start))]));
        let started = WatchStep::Started { scope: &scope, start: &start, lists: true };
        let steps = std::iter::once(started).chain(steps.iter().copied());
        let watched = steps.map(|step| Fact::Watched { client: ClientId(0), step });
        run::<Watches>(&applied.chain(watched).collect::<Vec<_>>())
    }

    #[test]
    fn changes_come_once_and_in_order() {
        let changes =
            [change(1, "a", "x"), change(2, "b", "y"), change(3, "b", "z"), change(4, "a", "w")];
        let [first, second, third, uncommitted] = changes.each_ref().map(WatchStep::Changed);
        assert_eq!(watched(0, &[first, second, third]), Ok(()));
        assert_eq!(
            watched(0, &[first, WatchStep::Saved, second, WatchStep::Rewound, second]),
            Ok(())
        );
        assert!(watched(0, &[first, third]).is_err());
        assert!(watched(0, &[first, first]).is_err());
        assert!(watched(0, &[first, second, third, uncommitted]).is_err());
    }

    #[test]
    fn a_listing_has_every_key_that_has_not_changed() {
        let record = Record { key: Key::from("a"), value: Value::from("x"), revision: revision(1) };
        let change = change(3, "b", "z");
        let (listed, changed) = (WatchStep::Listed(&record), WatchStep::Changed(&change));
        assert_eq!(watched(2, &[listed, changed]), Ok(()));
        assert!(watched(2, &[changed]).is_err());
        assert!(watched(2, &[listed, listed]).is_err());
    }
}
