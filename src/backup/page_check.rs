//! Finds the keys in a backup whose values lack a page. Their pages are damaged, or were discarded.
//! A restore would reject the whole backup for one of them.
//!
//! Memory holds a bit for each page, and the links of the trees except those to existing leaves.

use std::collections::BTreeMap;

use tandem_protocol::collections::{CollectionId, CollectionSummary, Subtree};
use tandem_protocol::system::PageKey;
use tandem_protocol::types::Key;

use crate::BackupError;
use crate::file::{BackupBlock, BackupFileWriter};
use crate::row::SavedRow;

/// The pages that a file has, as bitmaps of 64 page numbers.
#[derive(Default)]
pub struct PageSet(BTreeMap<(CollectionId, u64), u64>);

impl PageSet {
    /// Takes each row that is written to the file.
    pub fn on_row(&mut self, row: &SavedRow) {
        let Some(page) = PageKey::decode(&row.key) else { return };
        let (index, bit) = position_of(page);
        let bits = self.0.entry(index).or_default();
        *bits = if row.value.is_some() { *bits | bit } else { *bits & !bit };
        if *bits == 0 {
            self.0.remove(&index);
        }
    }

    fn contains(&self, page: PageKey) -> bool {
        let (index, bit) = position_of(page);
        self.0.get(&index).is_some_and(|bits| bits & bit != 0)
    }

    /// The subtrees that may lack a page.
    fn uncertain(&self, collection: CollectionId, subtrees: Vec<Subtree>) -> Vec<Subtree> {
        let is_uncertain = |&&Subtree { page, height }: &&Subtree| {
            height > 0 || !self.contains(PageKey { collection, page })
        };
        subtrees.iter().filter(is_uncertain).copied().collect()
    }
}

fn position_of(PageKey { collection, page }: PageKey) -> ((CollectionId, u64), u64) {
    ((collection, page / 64), 1 << (page % 64))
}

/// Reads `file`, which has `pages`.
pub fn keys_without_pages(
    file: &mut BackupFileWriter,
    pages: &PageSet,
) -> Result<Vec<Key>, BackupError> {
    let mut roots: BTreeMap<Key, (CollectionId, Vec<Subtree>)> = BTreeMap::new();
    let mut links: BTreeMap<PageKey, Vec<Subtree>> = BTreeMap::new();
    for block in file.read_back()? {
        for SavedRow { key, value, kind, .. } in BackupBlock::into_rows(block?) {
            if let Some(page) = PageKey::decode(&key) {
                let below = value.map(|it| pages.uncertain(page.collection, Subtree::below(&it)));
                match below.filter(|below| !below.is_empty()) {
                    Some(below) => links.insert(page, below),
                    None => links.remove(&page),
                };
                continue;
            }
            let header = value.filter(|_| kind.is_collection());
            let root = header.as_ref().and_then(CollectionSummary::of).map(|summary| {
                let collection = summary.id.unwrap_or_default();
                (collection, pages.uncertain(collection, summary.subtrees))
            });
            match root.filter(|(_, subtrees)| !subtrees.is_empty()) {
                // A slice would keep the whole block in memory.
                Some(root) => roots.insert(Key::copy_from_slice(&key), root),
                None => roots.remove(&key),
            };
        }
    }
    roots.retain(|_, (collection, subtrees)| !has_all_pages(*collection, subtrees, pages, &links));
    Ok(roots.into_keys().collect())
}

fn has_all_pages(
    collection: CollectionId,
    subtrees: &[Subtree],
    pages: &PageSet,
    links: &BTreeMap<PageKey, Vec<Subtree>>,
) -> bool {
    let mut wanted = subtrees.to_vec();
    while let Some(Subtree { page, height }) = wanted.pop() {
        let page = PageKey { collection, page };
        if !pages.contains(page) {
            return false;
        }
        // Decreasing heights bound the traversal of an invalid tree.
        wanted.extend(links.get(&page).into_iter().flatten().filter(|it| it.height < height));
    }
    true
}

#[cfg(test)]
mod tests {
    //! Goal: a key is omitted exactly if the latest version of its value lacks a page.
    //! Method: a list with several levels of pages, each of which is deleted and written again.

    use tandem_protocol::collections::list::{ListEnd, ListOperation};
    use tandem_protocol::collections::{MemoryCollection, Operation};
    use tandem_protocol::row::ValueKind;
    use tandem_protocol::types::KeySet;

    use super::*;

    #[test]
    fn each_missing_page_is_found() {
        let mut list = MemoryCollection::default();
        let elements = (0..1_000).map(|it| format!("{it:0100}").into()).collect();
        list.execute(&Operation::List(ListOperation::push(ListEnd::Left, elements)))
            .expect("valid");
        let (kind, header) = list.header.clone().expect("the list exists");
        let subtrees = CollectionSummary::of(&header).expect("a header").subtrees;
        assert!(list.pages.len() > 64 && subtrees.iter().any(|it| it.height > 0));
        let pages = Vec::from_iter(list.pages.iter().map(|(&page, value)| {
            let key = PageKey { collection: CollectionId::default(), page }.encode();
            SavedRow::new(key, Some(value.clone()), ValueKind::String, None, None)
        }));

        let directory = tempfile::tempdir().expect("a temporary directory");
        let file = BackupFileWriter::create(&directory.path().join("set"), KeySet(0));
        let (mut file, mut present) = (file.expect("writable"), PageSet::default());
        let mut omitted_after = |rows: Vec<SavedRow>| {
            rows.iter().for_each(|row| present.on_row(row));
            file.write_rows(rows).expect("writable");
            keys_without_pages(&mut file, &present).expect("readable")
        };
        let header = SavedRow::new("list".into(), Some(header), kind, None, None);
        assert_eq!(omitted_after(vec![header]), ["list"]);
        assert!(omitted_after(pages.clone()).is_empty());
        for page in pages {
            assert_eq!(omitted_after(vec![SavedRow::delete(page.key.clone())]), ["list"]);
            assert!(omitted_after(vec![page]).is_empty());
        }
    }
}
