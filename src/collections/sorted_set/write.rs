//! Changes both trees of a sorted set.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::entries::{INDEX_TREE, ORDER_TREE, index_value, normalized, order_key, scored_members};
use super::{ScoredMember, SortedSetReply, index};
use crate::collection::{Collection, Stop};
use crate::hashed;

/// Removing a range updates the index for at most this many members, of this total size. Each of
/// them can be in another page, and all pages must fit into one log entry.
const INDEX_UPDATES_MAX: u64 = 1_024;
const INDEX_UPDATE_BYTES_MAX: u64 = 256 << 10;

/// When a score is stored. The default is always.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct ScoreCondition {
    /// `NX`: existing members keep their score.
    pub only_new: bool,
    /// `XX`: no member is added.
    pub only_existing: bool,
    /// `GT`: an existing score can only increase.
    pub only_greater: bool,
    /// `LT`: an existing score can only decrease.
    pub only_less: bool,
}

/// The score of a member before and after an operation. `None` stands for no member.
#[derive(Clone, Copy)]
struct ScoreChange {
    old: Option<f64>,
    new: Option<f64>,
}

impl ScoreCondition {
    fn allows(self, old: Option<f64>, new: f64) -> bool {
        let Some(old) = old else { return !self.only_existing };
        !(self.only_new || self.only_greater && new <= old || self.only_less && new >= old)
    }
}

pub(super) fn add(
    collection: &mut Collection<'_>,
    members: &[ScoredMember],
    condition: ScoreCondition,
) -> Result<SortedSetReply, Stop> {
    let members = collection.elements(members);
    if members.iter().any(|it| it.score.is_nan()) {
        return Ok(SortedSetReply::NotANumber);
    }
    let names: Vec<Bytes> = members.iter().map(|it| it.member.clone()).collect();
    let (mut changes, mut added, mut updated) = (BTreeMap::new(), 0, 0);
    for (it, old) in members.iter().zip(index::scores(collection, &names)?) {
        let change = changes.entry(&it.member).or_insert(ScoreChange { old, new: old });
        if condition.allows(change.new, it.score) && change.new != Some(it.score) {
            added += u64::from(change.new.is_none());
            updated += u64::from(change.new.is_some());
            change.new = Some(it.score);
        }
    }
    apply(collection, changes)?;
    Ok(SortedSetReply::Added { added, updated })
}

pub(super) fn increment(
    collection: &mut Collection<'_>,
    member: &Bytes,
    by: f64,
    condition: ScoreCondition,
) -> Result<SortedSetReply, Stop> {
    let old = index::score(collection, member)?;
    let new = normalized(old.unwrap_or(0.0) + by);
    if !condition.allows(old, new) {
        return Ok(SortedSetReply::Score(None));
    }
    if new.is_nan() {
        return Ok(SortedSetReply::NotANumber);
    }
    apply(collection, BTreeMap::from([(member, ScoreChange { old, new: Some(new) })]))?;
    Ok(SortedSetReply::Score(Some(new)))
}

/// Returns the number of removed members.
pub(super) fn remove(collection: &mut Collection<'_>, members: &[Bytes]) -> Result<u64, Stop> {
    let found = members.iter().zip(index::scores(collection, members)?).filter(|it| it.1.is_some());
    let changes: BTreeMap<&Bytes, ScoreChange> =
        found.map(|(member, old)| (member, ScoreChange { old, new: None })).collect();
    let removed = changes.len() as u64;
    apply(collection, changes)?;
    Ok(removed)
}

fn apply(
    collection: &mut Collection<'_>,
    mut changes: BTreeMap<&Bytes, ScoreChange>,
) -> Result<(), Stop> {
    changes.retain(|_, it| it.old != it.new);
    if changes.is_empty() {
        return Ok(());
    }
    let (mut old_keys, mut new_keys, mut unindexed) = (Vec::new(), Vec::new(), Vec::new());
    for (member, change) in &changes {
        old_keys.extend(change.old.map(|score| order_key(score, member)));
        new_keys.extend(change.new.map(|score| order_key(score, member)));
    }
    // Insertions come first: once a leaf is deleted, a new key can belong to a page that the
    // prefetch did not load.
    let mut order = collection.tree(ORDER_TREE);
    if !old_keys.is_empty() {
        order.prefetch(old_keys.iter().chain(&new_keys))?;
    }
    new_keys.sort_unstable();
    order.upsert_all(&new_keys, |_, _| Ok(Bytes::new()))?;
    for key in old_keys {
        order.remove(&key)?.ok_or(Stop::Corrupt)?;
    }
    // The caller's lookups have loaded these pages.
    let mut index = collection.tree(INDEX_TREE);
    let mut indexed = Vec::new();
    for (member, change) in changes {
        match change.new {
            Some(score) => indexed.push((hashed::key(member), score)),
            None => unindexed.push(hashed::key(member)),
        }
    }
    indexed.sort_unstable_by(|one, other| one.0.cmp(&other.0));
    let (keys, scores): (Vec<Bytes>, Vec<f64>) = indexed.into_iter().unzip();
    index.upsert_all(&keys, |at, _| Ok(index_value(scores[at])))?;
    hashed::remove_all(&mut index, &unindexed)?;
    index::sweep(collection)
}

/// Whether one operation can update the index for this many members of this total size.
pub(super) fn is_few(count: u64, bytes: u64) -> bool {
    count <= INDEX_UPDATES_MAX && bytes <= INDEX_UPDATE_BYTES_MAX
}

/// Removes existing ranks, and rewrites a bounded number of pages. If few members are removed, so
/// are their index entries. If few remain, the index is rebuilt. Otherwise it keeps stale entries.
///
/// The order tree changes last, so that all parts see the same ranks. Section 0 is the caller's.
pub(super) fn remove_ranks(collection: &mut Collection<'_>, ranks: Range<u64>) -> Result<(), Stop> {
    if ranks.is_empty() || !collection.part.is_last() {
        return Ok(());
    }
    let mut order = collection.tree(ORDER_TREE);
    let (len, count, bytes) =
        (order.len(), ranks.end - ranks.start, order.range_bytes(ranks.clone())?);
    if is_few(count, bytes) {
        let share = collection.part.ranks((1, 0), ranks.clone());
        let removed = scored_members(&collection.tree(ORDER_TREE).range(share)?)?;
        let keys = hashed::keys(removed.iter().map(|it| &it.member));
        hashed::remove_all(&mut collection.tree(INDEX_TREE), &keys)?;
    } else if is_few(len.saturating_sub(count), order.bytes().saturating_sub(bytes)) {
        rebuild_index(collection, [0..ranks.start, ranks.end..len])?;
    }
    if collection.part.is_last() {
        collection.tree(ORDER_TREE).remove_range(ranks)?;
        index::sweep(collection)?;
    }
    Ok(())
}

/// Replaces the index by one of the members with these ranks.
fn rebuild_index(collection: &mut Collection<'_>, kept: [Range<u64>; 2]) -> Result<(), Stop> {
    if !collection.part.ranks((1, 0), 0..1).is_empty() {
        collection.tree(INDEX_TREE).remove_range(0..u64::MAX)?;
    }
    for (section, ranks) in (2..).zip(kept) {
        let share = collection.part.ranks((section, 0), ranks);
        for it in scored_members(&collection.tree(ORDER_TREE).range(share)?)? {
            collection.tree(INDEX_TREE).insert(hashed::key(&it.member), index_value(it.score))?;
        }
    }
    Ok(())
}
