//! Three-way merge: applies the edit from one state of a file to the next, and nothing else.
//!
//! A value that the edit does not touch keeps its stored value, however stale the file is. Lists of
//! prefixes are merged as sets, except that an edit which withdraws a prefix from a client leaves
//! it no prefix that the file lacks: the operator must be able to rely on a withdrawal.

use std::collections::{BTreeMap, BTreeSet};

use super::{CacheRules, ClusterSettings};
use crate::message::{Access, Grant};
use crate::settings::ElasticSettings;
use crate::types::Key;

impl ClusterSettings {
    /// These settings, with the edit that turned the file `before` into `after`.
    #[must_use]
    pub fn with_edit(&self, before: &ClusterSettings, after: &ClusterSettings) -> ClusterSettings {
        let all = ThreeWayMergeInput { stored: self, before, after };
        let grants = all.field(|it| &it.access.grants).map(Option::as_ref);
        let grants = match grants {
            // A new section is merged like any other addition of entries.
            ThreeWayMergeInput { stored: Some(stored), before: None, after: Some(after) } => Some(
                ThreeWayMergeInput { stored, before: &BTreeMap::new(), after }
                    .merge_map(merge_grant),
            ),
            _ => grants.merge_optional(|it| it.merge_map(merge_grant)),
        };
        let elastic = all.field(|it| &it.elastic);
        ClusterSettings {
            servers: all.field(|it| &it.servers).merge_map(ThreeWayMergeInput::pick),
            identities: all.field(|it| &it.identities).merge_set(),
            access: Access { grants },
            keys: all.field(|it| &it.keys).merge_map(ThreeWayMergeInput::pick),
            caches: CacheRules(all.field(|it| &it.caches.0).merge_map(ThreeWayMergeInput::pick)),
            elastic: ElasticSettings {
                is_automatic: elastic.field(|it| &it.is_automatic).pick(),
                scaling: elastic.field(|it| &it.scaling).pick(),
                hold: elastic.field(|it| &it.hold).pick(),
                is_dry: elastic.field(|it| &it.is_dry).pick(),
            },
        }
    }
}

fn merge_grant(grant: ThreeWayMergeInput<&Grant>) -> Grant {
    let sets = |lists: ThreeWayMergeInput<&Vec<Key>>| {
        lists.map(|it| BTreeSet::from_iter(it.iter().cloned()))
    };
    let (read, write) = (sets(grant.field(|it| &it.read)), sets(grant.field(|it| &it.write)));
    let withdraws = [&read, &write].iter().any(|it| !it.before.is_subset(&it.after));
    let prefixes =
        |ThreeWayMergeInput { stored, before, after }: ThreeWayMergeInput<BTreeSet<Key>>| {
            let merged =
                ThreeWayMergeInput { stored: &stored, before: &before, after: &after }.merge_set();
            merged.into_iter().filter(|it| !withdraws || after.contains(it)).collect()
        };
    Grant {
        read: prefixes(read),
        write: prefixes(write),
        requests: grant.field(|it| &it.requests).pick(),
        bytes: grant.field(|it| &it.bytes).pick(),
        stored: grant.field(|it| &it.stored).pick(),
    }
}

/// One value in the stored settings, and in the file before and after the edit.
#[derive(Clone, Copy)]
struct ThreeWayMergeInput<T> {
    stored: T,
    before: T,
    after: T,
}

impl<T> ThreeWayMergeInput<T> {
    fn map<U>(self, part: impl Fn(T) -> U) -> ThreeWayMergeInput<U> {
        ThreeWayMergeInput {
            stored: part(self.stored),
            before: part(self.before),
            after: part(self.after),
        }
    }
}

impl<'a, T> ThreeWayMergeInput<&'a T> {
    fn field<U>(self, part: impl Fn(&'a T) -> &'a U) -> ThreeWayMergeInput<&'a U> {
        self.map(part)
    }
}

impl<T: Clone + Eq> ThreeWayMergeInput<&T> {
    fn pick(self) -> T {
        if self.before == self.after { self.stored.clone() } else { self.after.clone() }
    }
}

impl<'a, T: Clone + Eq> ThreeWayMergeInput<Option<&'a T>> {
    /// An edit inside a value does not bring the value back if it was deleted elsewhere.
    fn merge_optional(self, merge: impl Fn(ThreeWayMergeInput<&'a T>) -> T) -> Option<T> {
        match (self.before, self.after) {
            (None, None) => self.stored.cloned(),
            (Some(before), Some(after)) => {
                Some(merge(ThreeWayMergeInput { stored: self.stored?, before, after }))
            }
            (_, added_or_deleted) => added_or_deleted.cloned(),
        }
    }
}

impl<T: Clone + Ord> ThreeWayMergeInput<&BTreeSet<T>> {
    fn merge_set(self) -> BTreeSet<T> {
        let is_deleted = |it: &T| self.before.contains(it) && !self.after.contains(it);
        let kept = self.stored.iter().filter(|it| !is_deleted(it));
        kept.chain(self.after.difference(self.before)).cloned().collect()
    }
}

impl<'a, K: Clone + Ord, V: Clone + Eq> ThreeWayMergeInput<&'a BTreeMap<K, V>> {
    fn merge_map(self, merge: impl Fn(ThreeWayMergeInput<&'a V>) -> V) -> BTreeMap<K, V> {
        let keys: BTreeSet<&K> = self.stored.keys().chain(self.after.keys()).collect();
        let merged = |key| self.map(|it| it.get(key)).merge_optional(&merge);
        keys.into_iter().filter_map(|key| Some((key.clone(), merged(key)?))).collect()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: an edit of a current file gives exactly that file, and an edit of a stale file changes
    //! only the edited settings. Method: all triples of a few settings, and directed cases.

    use super::*;
    use crate::types::ServerId;

    fn settings(servers: &[u16], grants: Option<&[(&str, &[&'static str])]>) -> ClusterSettings {
        let grant = |write: &[&'static str]| Grant {
            write: write.iter().map(|it| Key::from(*it)).collect(),
            ..Grant::default()
        };
        let grants = grants.map(|all| all.iter().map(|it| (it.0.into(), grant(it.1))).collect());
        ClusterSettings {
            servers: servers.iter().map(|&id| (ServerId(id), None)).collect(),
            identities: servers.iter().map(|id| format!("client/{id}")).collect(),
            access: Access { grants },
            ..ClusterSettings::default()
        }
    }

    #[test]
    fn a_current_file_applies_entirely_and_an_unchanged_file_not_at_all() {
        let all = [
            settings(&[1], None),
            settings(&[1, 2], Some(&[])),
            settings(&[2], Some(&[("app", &["a/", "b/"])])),
            settings(&[3], Some(&[("app", &["b/"]), ("web", &[])])),
        ];
        for one in &all {
            for other in &all {
                assert_eq!(one.with_edit(one, other), *other);
                assert_eq!(one.with_edit(other, other), *one);
            }
        }
    }

    #[test]
    fn an_edit_of_a_stale_file_restores_nothing() {
        let stored = settings(&[1, 2, 4], Some(&[("app", &["new/"]), ("web", &[])]));
        let before = settings(&[1, 2, 3], Some(&[("app", &["old/"]), ("gone", &["a/"])]));
        let after = settings(&[1, 3, 5], Some(&[("app", &["b/", "old/"]), ("gone", &["b/"])]));
        let expected = settings(&[1, 4, 5], Some(&[("app", &["b/", "new/"]), ("web", &[])]));
        assert_eq!(stored.with_edit(&before, &after), expected);
    }

    #[test]
    fn a_withdrawal_in_a_stale_file_also_covers_prefixes_that_it_never_listed() {
        let app = |write| settings(&[1], Some(&[("app", write)]));
        let (stored, before) = (app(&["b/", "c/"]), app(&["a/", "c/", "old/"]));
        assert_eq!(stored.with_edit(&before, &app(&[])), app(&[]));
        assert_eq!(stored.with_edit(&before, &app(&["c/", "old/"])), app(&["c/"]));
    }

    #[test]
    fn a_section_that_a_stale_file_gains_adds_its_entries() {
        let stored = settings(&[1], Some(&[("app", &["a/"])]));
        let (before, after) = (settings(&[1], None), settings(&[1], Some(&[("web", &[])])));
        let expected = settings(&[1], Some(&[("app", &["a/"]), ("web", &[])]));
        assert_eq!(stored.with_edit(&before, &after), expected);
    }
}
