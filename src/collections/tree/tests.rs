//! Goal: a tree behaves like a sorted map and like a vector, leaks no page, stays shallow, and
//! survives corrupt pages.
//! Method: seeded random edits, each on a newly decoded tree, compared with the standard
//! collections.

use std::collections::BTreeMap;

use super::*;
use crate::collection::CollectionLimits;
use crate::execution::WorkSlice;
use crate::header::{CollectionHeader, ValueKind};
use crate::memory::MemoryCollection;
use crate::tree::node::Subtree;
use crate::tree::pages::PageCache;

struct TestTree(MemoryCollection);

fn random(state: &mut u64, below: u64) -> u64 {
    *state += 1;
    xxhash_rust::xxh3::xxh3_64(&state.to_le_bytes()) % below
}

impl TestTree {
    /// Runs `body` and stores its changes. Also returns the size of the changed rows.
    fn run<T>(
        &mut self,
        body: impl FnOnce(&mut Tree<'_, '_>) -> Result<T, Stop>,
    ) -> Result<(T, usize), Stop> {
        let stored = &mut self.0;
        let header = stored.header.as_ref().map(|it| CollectionHeader::decode(&it.1));
        let mut header = header.transpose()?.unwrap_or_default();
        header.roots.resize_with(1, TreeNode::default);
        let context = stored.context(&*stored);
        let mut cache = PageCache::new(header.id, header.next_page);
        let mut pages = WorkingPages::new(context, &mut cache);
        let result = body(&mut Tree::new(&mut header.roots[0], &mut pages))?;
        cache.encode_some(usize::MAX, &mut WorkSlice::new(u64::MAX));
        let mut changed = cache.finish();
        (header.id, header.next_page) = (changed.id, changed.next_page);
        let header = header.encode();
        let mut bytes = header.len();
        stored.header = Some((ValueKind::List, header));
        for (number, page) in changed.pages {
            bytes += page.as_ref().map_or(0, Bytes::len);
            match page {
                Some(page) => stored.pages.insert(number, page),
                None => stored.pages.remove(&number),
            };
        }
        while let Some(subtree) = changed.detached.pop() {
            let page = stored.pages.remove(&subtree.page).ok_or(Stop::Corrupt)?;
            changed.detached.extend(Subtree::below(&page));
        }
        Ok((result, bytes))
    }

    fn must<T>(&mut self, body: impl FnOnce(&mut Tree<'_, '_>) -> Result<T, Stop>) -> T {
        self.run(body).expect("the tree is valid").0
    }
}

fn value(state: &mut u64) -> Bytes {
    let length = if random(state, 20) == 0 { 1_500 } else { random(state, 40) };
    vec![*state as u8; length as usize].into()
}

#[test]
fn a_sorted_tree_is_a_map() {
    for seed in 0..6 {
        let (mut state, mut model) = (seed << 32, BTreeMap::<Bytes, Bytes>::new());
        let mut tree = TestTree(MemoryCollection::with_page_entries(4 + seed as usize));
        let prefix = "p".repeat(if seed % 2 == 0 { 0 } else { 700 });
        for _ in 0..1_500 {
            let key = Bytes::from(format!("{prefix}{}", random(&mut state, 400)));
            let rank = model.range(..key.clone()).count() as u64;
            let expected = TreePosition { rank, value: model.get(&key).cloned() };
            assert_eq!(tree.must(|it| it.find(&key)), expected);
            match random(&mut state, 100) {
                0 => {
                    let ranks = rank..rank + random(&mut state, 60);
                    tree.must(|it| it.remove_range(ranks.clone()));
                    let mut index = 0..;
                    model.retain(|_, _| !index.next().is_some_and(|it| ranks.contains(&it)));
                }
                1..35 => assert_eq!(tree.must(|it| it.remove(&key)), model.remove(&key)),
                _ => {
                    let value = value(&mut state);
                    let old = tree.must(|it| it.insert(key.clone(), value.clone()));
                    assert_eq!(old, model.insert(key, value));
                }
            }
        }
        let expected: Vec<_> = model.into_iter().map(|(key, it)| TreeEntry::new(key, it)).collect();
        assert_eq!(tree.must(|it| it.range(0..u64::MAX)), expected);
        assert!(tree.0.has_exactly_its_pages() && !tree.0.pages.is_empty());
    }
}

#[test]
fn an_unsorted_tree_is_a_vector() {
    for seed in 0..6 {
        let (mut state, mut model) = (seed << 32, Vec::<TreeEntry>::new());
        let mut tree = TestTree(MemoryCollection::with_page_entries(4));
        for _ in 0..1_500 {
            let len = model.len() as u64;
            let rank = [0, len, random(&mut state, len + 1)][random(&mut state, 3) as usize];
            let entry = TreeEntry::new("", value(&mut state));
            let end = (rank + [1, 1, 2, 12][random(&mut state, 4) as usize]).min(len);
            let (ranks, indexes) = (rank..end, rank as usize..end as usize);
            assert_eq!(tree.must(|it| it.at(rank)).as_ref(), model.get(rank as usize));
            assert_eq!(tree.must(|it| it.range(ranks.clone())), model[indexes.clone()]);
            match random(&mut state, 10) {
                0 if rank < len => {
                    tree.must(|it| it.replace_at(rank, entry.clone()));
                    model[rank as usize] = entry;
                }
                1 | 2 => {
                    tree.must(|it| it.remove_range(ranks));
                    model.drain(indexes);
                }
                _ => {
                    tree.must(|it| it.insert_at(rank, entry.clone()));
                    model.insert(rank as usize, entry);
                }
            }
        }
        let mut visited = Vec::new();
        tree.must(|it| {
            it.visit(0..u64::MAX, true, |rank, entry| {
                visited.push((rank as usize, entry));
                ControlFlow::Continue(())
            })
        });
        assert!(visited.into_iter().eq(model.into_iter().enumerate().rev()));
        assert!(tree.0.has_exactly_its_pages());
        tree.must(|it| it.remove_range(0..u64::MAX));
        assert!(tree.0.pages.is_empty());
    }
}

#[test]
fn a_queue_fills_its_pages_and_stays_shallow() {
    let mut tree = TestTree(MemoryCollection::default());
    let push = |it: &mut Tree<'_, '_>| it.insert_at(0, TreeEntry::new("", "element"));
    tree.must(|it| (0..3_200).try_for_each(|_| push(it)));
    assert_eq!(tree.0.pages.len(), 100 + 4);
    for _ in 0..5_000 {
        let (_, bytes) = tree.run(push).expect("the tree is valid");
        assert!(bytes < 800, "{bytes}");
        tree.must(|it| it.remove_range(3_200..3_201));
    }
    assert_eq!(tree.must(|it| Ok(it.root.height())), 2);
}

#[test]
fn reads_beyond_the_limits_stop() {
    let mut tree = TestTree(MemoryCollection::default());
    tree.must(|it| (0..500).try_for_each(|_| it.insert_at(0, TreeEntry::new("", "12345678"))));
    for limits in [
        CollectionLimits { read_entries_max: 100, ..CollectionLimits::UNLIMITED },
        CollectionLimits { read_bytes_max: 1_000, ..CollectionLimits::UNLIMITED },
    ] {
        tree.0.limits = limits;
        assert_eq!(tree.must(|it| it.range(7..107)).len(), 100);
        assert_eq!(tree.run(|it| it.range(7..108)), Err(Stop::TooLarge));
    }
}

#[test]
fn corrupt_pages_cause_no_panic() {
    let (mut state, mut valid) = (0, TestTree(MemoryCollection::with_page_entries(4)));
    valid.must(|it| {
        (0..60_u8).try_for_each(|key| it.insert(vec![key].into(), "v".into()).map(drop))
    });
    let mut detected = 0;
    for _ in 0..2_000 {
        let mut tree = TestTree(valid.0.clone());
        let rows = tree.0.pages.values_mut().chain(tree.0.header.iter_mut().map(|it| &mut it.1));
        let mut rows: Vec<&mut Bytes> = rows.collect();
        let row = random(&mut state, rows.len() as u64) as usize;
        let mut bytes = rows[row].to_vec();
        let index = random(&mut state, bytes.len() as u64) as usize;
        bytes[index] = random(&mut state, 12) as u8;
        *rows[row] = bytes.into();
        let rank = random(&mut state, 60);
        let result = tree.run(|it| {
            it.insert(vec![rank as u8, 1].into(), "w".into())?;
            it.replace_at(rank, TreeEntry::default())?;
            it.remove_range(rank / 2..rank)?;
            it.range(0..u64::MAX)
        });
        detected += usize::from(result == Err(Stop::Corrupt));
    }
    assert!(detected > 500, "{detected}");
}
