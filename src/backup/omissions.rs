//! The keys that a backup or an export lacks, because no replica has them (rule 76).

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use tandem_protocol::collections::{CollectionSummary, Subtree};
use tandem_protocol::damage::KeyRange;
use tandem_protocol::system::PageKey;
use tandem_protocol::text;
use tandem_protocol::types::{Key, KeySet};

use crate::file::{BackupBlock, BackupFileWriter};
use crate::row::SavedRow;
use crate::text::counted;
use crate::{BackupError, Frontend};

/// Keys are escaped as in the output of the command line.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Omission {
    /// Any keys with `after < key <= through` in one key set. `None` is an open end.
    Range { key_set: u16, after: Option<String>, through: Option<String> },
    /// A collection or a long string that lacks pages.
    Key(String),
}

impl Omission {
    #[must_use]
    pub fn range(set: KeySet, keys: &KeyRange) -> Omission {
        let end = |key: &Option<Key>| key.as_deref().map(|key| text::escaped(key).to_string());
        Omission::Range { key_set: set.0, after: end(&keys.after), through: end(&keys.through) }
    }

    pub(crate) fn key(key: &[u8]) -> Omission {
        Omission::Key(text::escaped(key).to_string())
    }
}

impl fmt::Display for Omission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Omission::Key(key) => write!(f, "the key {key}, whose value is damaged"),
            Omission::Range { key_set, after, through } => {
                write!(f, "the damaged keys of key set {key_set}")?;
                after.iter().try_for_each(|key| write!(f, " after {key}"))?;
                through.iter().try_for_each(|key| write!(f, " up to {key}"))
            }
        }
    }
}

/// Names each omission in a warning, and fails if there is any. `what` is "backup" or "export".
pub fn require_complete(
    what: &str,
    omitted: &[Omission],
    frontend: &dyn Frontend,
) -> Result<(), BackupError> {
    omitted.iter().for_each(|omission| frontend.warn(&format!("the {what} omits {omission}")));
    if omitted.is_empty() { Ok(()) } else { Err(BackupError::damaged(summary(what, omitted))) }
}

pub(crate) fn summary(what: &str, omitted: &[Omission]) -> String {
    let keys = omitted.iter().filter(|it| matches!(it, Omission::Key(_))).count();
    format!(
        "the {what} is incomplete: it omits {} and {}, which no replica could read. It has all \
         other keys",
        counted(omitted.len() - keys, "key range"),
        counted(keys, "large value")
    )
}

/// The keys in `file` whose values lack a page. Their pages are damaged, or were discarded. A
/// restore would reject the whole backup for one of them.
pub(crate) fn keys_without_pages(file: &mut BackupFileWriter) -> Result<Vec<Key>, BackupError> {
    let mut headers: BTreeMap<Key, CollectionSummary> = BTreeMap::new();
    let mut pages: BTreeMap<PageKey, Vec<Subtree>> = BTreeMap::new();
    for block in file.read_back()? {
        for SavedRow { key, value, kind, .. } in BackupBlock::into_rows(block?) {
            match (PageKey::decode(&key), value) {
                (Some(page), Some(value)) => drop(pages.insert(page, Subtree::below(&value))),
                (Some(page), None) => drop(pages.remove(&page)),
                (None, value) => {
                    let header = value.filter(|_| kind.is_collection());
                    let summary = header.as_ref().and_then(CollectionSummary::of);
                    match summary.filter(|summary| !summary.subtrees.is_empty()) {
                        // A slice would keep the whole block in memory.
                        Some(summary) => headers.insert(Key::copy_from_slice(&key), summary),
                        None => headers.remove(&key),
                    };
                }
            }
        }
    }
    headers.retain(|_, header| !has_all_pages(header, &pages));
    Ok(headers.into_keys().collect())
}

fn has_all_pages(header: &CollectionSummary, pages: &BTreeMap<PageKey, Vec<Subtree>>) -> bool {
    let (collection, mut wanted) = (header.id.unwrap_or_default(), header.subtrees.clone());
    while let Some(Subtree { page, height }) = wanted.pop() {
        let Some(children) = pages.get(&PageKey { collection, page }) else { return false };
        // Decreasing heights bound the traversal of an invalid tree.
        wanted.extend(children.iter().filter(|child| child.height < height));
    }
    true
}
