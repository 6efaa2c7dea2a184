//! The collections in a backup.
//!
//! A backup has the rows of a collection as its key set stored them: the header under the key, and
//! the pages in any order, among pages that are no longer used. A reader therefore first finds the
//! latest headers, and then collects their pages in another pass.

use std::collections::BTreeSet;

use tandem_protocol::collections::{CollectionId, CollectionSummary};
use tandem_protocol::system::PageKey;
use tandem_protocol::text;
use tandem_protocol::types::{Key, Value};

use super::file::BackupBlock;
use super::replay::BlockStream;
use crate::BackupError;
use crate::transfer::local::{CollectionDigest, CollectionView, LocalCollectionError};
use crate::transfer::spool::PageSpool;

/// The ID of a collection's pages, or `None` if its header has all of its entries.
pub fn paged_id(header: &Value) -> Option<CollectionId> {
    CollectionSummary::of(header).filter(|it| !it.subtrees.is_empty())?.id
}

/// The latest version of each page of the collections with these headers, all of one key set.
pub fn spool_pages<'a>(
    mut source: BlockStream<'_>,
    headers: impl IntoIterator<Item = &'a Value>,
) -> Result<PageSpool, BackupError> {
    let ids: BTreeSet<CollectionId> = headers.into_iter().filter_map(paged_id).collect();
    let mut pages = PageSpool::default();
    while !ids.is_empty()
        && let (BackupBlock::Rows(rows), _) = source.next()?
    {
        for row in rows {
            if let Some(key) = PageKey::decode(&row.key).filter(|it| ids.contains(&it.collection)) {
                let stored = pages.set(key.collection, key.page, row.value);
                stored.map_err(|error| BackupError::local(error.to_string()))?;
            }
        }
    }
    Ok(pages)
}

/// Reads all entries of a collection. Fails if any are missing or invalid.
pub fn check(key: &Key, collection: &CollectionView<'_>) -> Result<CollectionDigest, BackupError> {
    collection.digest().map_err(|error| {
        let message = format!("the {} {} {error}", collection.kind, text::in_quotes(key));
        match error {
            LocalCollectionError::Io(_) => BackupError::local(message),
            _ => BackupError::damaged(format!("the backup is damaged: {message}")),
        }
    })
}
