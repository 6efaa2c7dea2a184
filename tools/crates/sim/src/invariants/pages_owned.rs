//! Every page belongs to exactly one header or garbage row (rules 53 and 54).
//!
//! The pages of an intent are part of the intent's row, and are checked when it is applied. An
//! intent with parts counts as applied with its first part, and no key is unlocked before its
//! pages. A live page changes only together with its header, and the name of a deleted page is
//! never used again. `quiescent` checks that all garbage is eventually deleted.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::collections::{CollectionId, CollectionSummary, Subtree};
use tandem_protocol::system::{PageKey, ResidentKey};
use tandem_protocol::types::{Key, KeySet, LossEpoch};

use super::Invariant;
use crate::oracle::GroundTruth;
use crate::oracle::commits::Commit;
use crate::oracle::state::State;

#[derive(Clone, Debug, Default)]
pub struct PagesOwned {
    /// A page that was lost with its key set may be created again in the next loss epoch.
    created: BTreeSet<(KeySet, LossEpoch, PageKey)>,
}

/// The key whose header refers to each page, or `None` for garbage.
type PageOwners<'a> = BTreeMap<PageKey, Option<&'a Key>>;

impl Invariant for PagesOwned {
    const NAME: &'static str = "pages-owned";

    fn check_commit(&mut self, commit: &Commit, _: &GroundTruth) -> Result<(), String> {
        let Some(at_once) = commit.as_if_applied_at_once() else {
            return self.check_owners(commit);
        };
        let Commit { after, .. } = commit;
        let mut unlocked =
            after.keys.keys().filter(|key| after.conflicts(key, false).next().is_none());
        if let Some(key) = unlocked.find(|key| after.pages_of(key) != at_once.after.pages_of(key)) {
            return Err(format!("leaves {key:?} unlocked without its pages"));
        }
        self.check_owners(&at_once)
    }
}

impl PagesOwned {
    fn check_owners(&mut self, commit: &Commit) -> Result<(), String> {
        let Commit { set, revision, entry, before, after, .. } = commit;
        let is_collection = |key: &Key| {
            let mut rows = before.keys.get(key).into_iter().chain(after.keys.get(key));
            rows.any(|it| it.kind.is_collection())
        };
        let changed =
            Vec::from_iter(entry.changes.iter().map(|it| &it.key).filter(|it| is_collection(it)));
        let has_garbage = entry.resident.iter().any(|it| matches!(it.0, ResidentKey::Garbage(_)));
        if changed.is_empty() && entry.pages.is_empty() && !has_garbage {
            return Ok(());
        }
        let owners = owners(after)?;
        if let Some(page) = after.pages.keys().find(|it| !owners.contains_key(it)) {
            return Err(format!("leaks {page:?}"));
        }
        for page in entry.pages.iter().filter_map(|it| PageKey::decode(&it.key)) {
            if let Some(key) =
                owners.get(&page).copied().flatten().filter(|it| !changed.contains(it))
            {
                return Err(format!("changes {page:?} without the header of {key:?}"));
            }
            let is_new = after.pages.contains_key(&page) && !before.pages.contains_key(&page);
            if is_new && !self.created.insert((*set, revision.loss_epoch, page)) {
                return Err(format!("reuses the name of {page:?}"));
            }
        }
        let is_corrupt = |key: &&Key| {
            after.keys.get(*key).is_some_and(|it| it.kind.is_collection())
                && after.collection(key).is_none()
        };
        changed.into_iter().find(is_corrupt).map_or(Ok(()), |key| Err(format!("corrupts {key:?}")))
    }
}

fn owners(state: &State) -> Result<PageOwners<'_>, String> {
    let mut roots: Vec<(Option<&Key>, CollectionId, Vec<Subtree>)> = Vec::new();
    for (key, row) in state.keys.iter().filter(|(_, it)| it.kind.is_collection()) {
        let header =
            CollectionSummary::of(&row.value).ok_or_else(|| format!("corrupts {key:?}"))?;
        roots.push((Some(key), header.id.unwrap_or_default(), header.subtrees));
    }
    roots.extend(state.garbage.iter().map(|(name, it)| (None, name.collection, it.clone())));
    let mut owners = PageOwners::new();
    for (owner, collection, mut pending) in roots {
        while let Some(Subtree { page, height }) = pending.pop() {
            let page = PageKey { collection, page };
            let Some(value) = state.pages.get(&page) else {
                return Err(format!("leaves {owner:?} without {page:?}"));
            };
            if let Some(other) = owners.insert(page, owner) {
                return Err(format!("gives {page:?} to both {owner:?} and {other:?}"));
            }
            if height > 0 {
                pending.extend(Subtree::below(value));
            }
        }
    }
    Ok(owners)
}

#[cfg(test)]
mod tests {
    //! Goal: a leaked, missing, shared or reused page is found.
    //! Method: a list with several pages, followed by one faulty entry.

    use tandem_protocol::row::RowChange;

    use super::super::tests::*;
    use super::*;

    #[test]
    fn each_wrong_owner_is_found() {
        let list = list_rows("a", 0..20);
        let run = |entries: &[&[RowChange]]| {
            let entries = [&list[..]].into_iter().chain(entries.iter().copied());
            let entries = Vec::from_iter(entries.map(|rows| (0, rows.to_vec())));
            run_commits::<PagesOwned>(&entries).err().unwrap_or_default()
        };
        let deletes = Vec::from_iter(list.iter().map(|it| RowChange::delete(it.key.clone())));
        assert_eq!(run(&[&deletes]), "");
        assert!(run(&[&[row("a", "x")]]).contains("leaks"));
        assert!(run(&[&deletes[1..2]]).contains("without PageKey"));
        assert!(run(&[&list[1..2]]).contains("without the header"));
        assert!(run(&[&list_rows("b", 0..20)]).contains("to both"));
        assert!(run(&[&deletes, &list]).contains("reuses"));
    }

    #[test]
    fn a_key_that_is_unlocked_before_its_pages_is_found() {
        let list = list_rows("a", 0..20);
        let (header, pages) = list.split_at(1);
        let run = |parts: [&[RowChange]; 2]| {
            let staged = (0..).zip(parts).map(|(number, rows)| vec![part(1, number, rows)]);
            let applied = (0..).zip(parts).map(|(number, rows)| applied_part(1, number, rows));
            run_commits::<PagesOwned>(&Vec::from_iter(staged.chain(applied).map(|it| (0, it))))
        };
        assert_eq!(run([pages, header]), Ok(()));
        assert!(run([header, pages]).is_err_and(|it| it.contains("unlocked")));
        assert!(run([&pages[1..], header]).is_err());
    }
}
