//! Removes the rows of other namespaces from the replies of a client's backup (rule 84).
//!
//! Invariant: such a reply has no key, value or page of a namespace that the client may not use.

use std::collections::BTreeSet;

use super::{PAGE_PREFIX, PageKey, ResidentKey, ResidentRow, SYSTEM_END, is_index, is_system};
use crate::keyspace::{Keyspace, NamespaceId, NamespacePrefix};
use crate::message::{ChangeEvent, Refusal, Reply};
use crate::types::Key;

/// The namespaces whose rows a client may read, besides those of the shared keyspace.
#[derive(Debug)]
pub struct VisibleRows(BTreeSet<NamespaceId>);

impl FromIterator<NamespaceId> for VisibleRows {
    fn from_iter<I: IntoIterator<Item = NamespaceId>>(namespaces: I) -> VisibleRows {
        VisibleRows(namespaces.into_iter().collect())
    }
}

impl VisibleRows {
    /// Whether `filter` can change this reply.
    #[must_use]
    #[inline]
    pub fn applies_to(reply: &Reply) -> bool {
        matches!(
            reply,
            Reply::Events { .. }
                | Reply::Rows { .. }
                | Reply::Skipped { .. }
                | Reply::Refused(Refusal::Damaged { .. })
        )
    }

    /// The reply without the hidden rows.
    #[must_use]
    pub fn filter(&self, mut reply: Reply) -> Reply {
        match &mut reply {
            Reply::Events { events, .. } => events.retain(|event| self.has_row(event)),
            Reply::Rows { position, rows, more, .. } => {
                let last = rows.last().filter(|_| *more).map(|row| row.key.clone());
                rows.retain(|row| self.has_row(row));
                // A client would take an empty page for the last.
                if let Some(last) = last.filter(|_| rows.is_empty()) {
                    return Reply::Skipped { position: *position, through: self.skip(last) };
                }
            }
            Reply::Skipped { through, .. }
            | Reply::Refused(Refusal::Damaged { resume_after: Some(through) }) => {
                *through = self.skip(through.clone());
            }
            _ => {}
        }
        reply
    }

    /// A position at or after `key` that names no hidden key, and skips no visible one.
    fn skip(&self, key: Key) -> Key {
        match NamespacePrefix::split(&key) {
            Some((prefix, _)) if !self.has_key(&key) => {
                [prefix.as_bytes(), &[u8::MAX; 2]].concat().into()
            }
            _ if is_index(&key) => Key::from_static(PAGE_PREFIX),
            _ => key,
        }
    }

    fn has_row(&self, ChangeEvent { key, value, .. }: &ChangeEvent) -> bool {
        let (Some(resident), Some(value)) = (ResidentKey::decode(key), value) else {
            return self.has_key(key);
        };
        match ResidentRow::decode(resident, value) {
            Some(ResidentRow::Intent(intent) | ResidentRow::IntentPart(intent, _)) => {
                let written = intent.rows.iter().map(|row| &row.key);
                written.chain(&intent.shared).all(|key| self.has_key(key))
            }
            Some(ResidentRow::Lease { record, .. }) => self.has_key(&record.key),
            other => other.is_some(),
        }
    }

    fn has_key(&self, key: &[u8]) -> bool {
        let keyspace = if let Some(page) = PageKey::decode(key) {
            return page.collection.namespace.is_none_or(|id| self.0.contains(&NamespaceId(id)));
        } else if is_system(key) {
            // Index rows and notifications have a key after a header of their own.
            let start = key.windows(SYSTEM_END.len()).position(|bytes| bytes == SYSTEM_END);
            start.map_or(Keyspace::Shared, |start| Keyspace::of(&key[start..]))
        } else {
            Keyspace::of(key)
        };
        match keyspace {
            Keyspace::Shared => true,
            Keyspace::Namespace(prefix) => self.0.contains(&prefix.id()),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: no kind of row reveals a hidden namespace, and a scan gets past its rows.
    //! Method: the same rows are built for three keyspaces, of which two are visible.

    use super::*;
    use crate::collections::CollectionId;
    use crate::message::{TransactionId, TransactionNonce};
    use crate::row::{Expiration, RowChange, ValueKind};
    use crate::system::{IndexEntry, Intent};
    use crate::types::{Expiry, KeySet, Position, Revision};

    fn rows_of(namespace: Option<[u8; 6]>) -> Vec<ChangeEvent> {
        let prefix = namespace.map(|id| NamespacePrefix::new(NamespaceId(id), None));
        let key = prefix.map_or(Keyspace::Shared, Keyspace::Namespace).qualify(&"secret".into());
        let collection = CollectionId { namespace, ..CollectionId::default() };
        let page = PageKey { collection, page: 1 }.encode();
        let index =
            IndexEntry { key: key.clone(), expiration: Expiration::At(Expiry(1)) }.row_key();
        let plain = [index, page, key].map(RowChange::delete);
        let id = TransactionId {
            record_set: KeySet(0),
            start: Revision::default(),
            nonce: TransactionNonce(1),
        };
        let intents = plain.clone().map(|row| {
            ResidentRow::Intent(Intent { id, timeout_ms: 0, shared: vec![], rows: vec![row] }).put()
        });
        let event = |RowChange { key, value, .. }| {
            let (revision, kind) = (Revision::default(), ValueKind::String);
            ChangeEvent { key, value, revision, age_ms: 0, ttl_ms: None, lease: None, kind }
        };
        intents.into_iter().chain(plain).map(event).collect()
    }

    #[test]
    fn the_rows_of_another_namespace_are_skipped() {
        let visible = VisibleRows::from_iter([NamespaceId([1; 6])]);
        let position = Position::default();
        let page = |rows| Reply::Rows { position, ttl_clock: Expiry(0), rows, more: true };
        let (own, hidden) =
            ([rows_of(None), rows_of(Some([1; 6]))].concat(), rows_of(Some([2; 6])));
        let all = [hidden.clone(), own.clone()].concat();
        assert_eq!(visible.filter(page(all.clone())), page(own.clone()));
        assert_eq!(visible.filter(Reply::events(position, all)), Reply::events(position, own));

        let last = hidden.last().expect("it has rows").key.clone();
        let Reply::Skipped { through, .. } = visible.filter(page(hidden)) else {
            panic!("the scan must continue");
        };
        assert!(through > last && !through.ends_with(b"secret"), "{through:?}");
    }
}
