//! The deadlines of a hash's fields (rule 86).
//!
//! ```text
//!   tree 1:   hashed field -> deadline
//!   tree 2:   deadline | hashed field -> nothing
//!   tree 3:   one entry, the `DeadlineState`
//! ```
//!
//! Fields that expire together are scattered over trees 0 and 1. If they are many, they are removed
//! only from tree 2, where they are one range. Such a field is *stale*: every operation ignores it,
//! and later expiries sweep it. The state is last, so an incomplete copy has no deadlines.
//!
//! Invariant: a field is stale if and only if its deadline is at most `expired_through`, and at
//! least one field is not stale.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::collection::{Collection, Stop};
use crate::hashed;
use crate::header::{CollectionHeader, ValueKind};
use crate::operation::encode;
use crate::raw::RawChunk;
use crate::tree::node::{TreeEntry, TreeNode};

const FIELD_TREE: usize = 0;
const DEADLINE_TREE: usize = 1;
const ORDER_TREE: usize = 2;
const STATE_TREE: usize = 3;

/// The most entries that one sweep examines, and their size.
const SWEEP_ENTRIES_MAX: u64 = 1_024;
const SWEEP_BYTES_MAX: u64 = 64 << 10;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct DeadlineState {
    /// The first deadline in tree 2, which is known this way without its pages.
    next_deadline: Option<u64>,
    /// 0 while no field is stale.
    expired_through: u64,
    /// Where the next sweep starts in tree 1.
    sweep_rank: u64,
}

/// What the header of a hash says about the TTLs of its fields.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct FieldTtlSummary {
    /// When the next field expires.
    pub next_deadline: Option<u64>,
    /// When `FieldTtlAction::DeleteExpired` next has work, which may be a sweep.
    pub due_at: u64,
    /// The number of fields with a TTL, without the stale ones.
    pub expiring: u64,
    /// The number of expired fields that are still stored.
    pub stale: u64,
}

impl FieldTtlSummary {
    /// `None` unless the value is a hash with such fields. Other headers are not decoded.
    #[must_use]
    #[inline]
    pub fn of(kind: ValueKind, header: &Bytes) -> Option<FieldTtlSummary> {
        if kind != ValueKind::Hash || CollectionHeader::tree_count(header)? <= STATE_TREE {
            return None;
        }
        let roots = CollectionHeader::decode(header).ok()?.roots;
        let TreeNode::Leaf(entries) = roots.get(STATE_TREE)? else { return None };
        let state: DeadlineState = postcard::from_bytes(&entries.first()?.value).ok()?;
        let expiring = roots[ORDER_TREE].len();
        let stale = roots[DEADLINE_TREE].len().saturating_sub(expiring);
        let next_sweep = (stale > 0).then_some(state.expired_through.saturating_add(1));
        let DeadlineState { next_deadline, .. } = state;
        let due_at = next_sweep.or(next_deadline)?;
        Some(FieldTtlSummary { next_deadline, due_at, expiring, stale })
    }
}

impl RawChunk {
    /// The fields whose deadlines are in this chunk of a hash.
    pub fn field_deadlines(&self) -> impl Iterator<Item = (Bytes, u64)> {
        let entries = self.entries.iter().filter(|_| self.kind == ValueKind::Hash);
        entries.filter(|(tree, _)| usize::from(*tree) == DEADLINE_TREE).filter_map(|(_, entry)| {
            Some((hashed::element(&entry.key).ok()?, decode_deadline(&entry.value).ok()?))
        })
    }

    /// Moves all deadlines of a hash by the same time, which keeps their order and the stale
    /// fields. Returns `None` if an entry is corrupt, or a time would be out of range.
    #[must_use]
    pub fn delay_field_deadlines(mut self, delay_ms: i64) -> Option<RawChunk> {
        let delay = |time: u64| time.checked_add_signed(delay_ms).filter(|time| *time > 0);
        for (tree, entry) in self.entries.iter_mut().filter(|_| self.kind == ValueKind::Hash) {
            match usize::from(*tree) {
                DEADLINE_TREE => {
                    let deadline = delay(decode_deadline(&entry.value).ok()?)?;
                    entry.value = Bytes::copy_from_slice(&deadline.to_be_bytes());
                }
                ORDER_TREE => {
                    let deadline = delay(decode_deadline(&entry.key).ok()?)?;
                    entry.key = order_key(deadline, &field_key(entry).ok()?);
                }
                STATE_TREE => {
                    let mut state: DeadlineState = postcard::from_bytes(&entry.value).ok()?;
                    state.next_deadline = state.next_deadline.and_then(delay);
                    if state.expired_through > 0 {
                        state.expired_through = delay(state.expired_through)?;
                    }
                    entry.value = encode(&state);
                }
                _ => {}
            }
        }
        Some(self)
    }

    /// The chunk without the TTLs of fields.
    #[must_use]
    pub fn without_field_deadlines(mut self) -> RawChunk {
        self.entries.retain(|(tree, _)| self.kind != ValueKind::Hash || !is_deadline_tree(*tree));
        self
    }
}

/// Whether an entry of this tree of a hash belongs to a TTL.
pub(crate) fn is_deadline_tree(tree: u8) -> bool {
    usize::from(tree) != FIELD_TREE
}

pub(super) fn exist(collection: &mut Collection<'_>) -> bool {
    collection.tree_count() > STATE_TREE && collection.tree(STATE_TREE).len() > 0
}

fn state(collection: &mut Collection<'_>) -> Result<DeadlineState, Stop> {
    let entry = if exist(collection) { collection.tree(STATE_TREE).at(0)? } else { None };
    let decode = |entry: TreeEntry| postcard::from_bytes(&entry.value).map_err(|_| Stop::Corrupt);
    entry.map_or(Ok(DeadlineState::default()), decode)
}

pub(super) fn stale_count(collection: &mut Collection<'_>) -> u64 {
    if !exist(collection) {
        return 0;
    }
    collection.tree(DEADLINE_TREE).len().saturating_sub(collection.tree(ORDER_TREE).len())
}

/// The number of fields that are not stale.
pub(super) fn live_count(collection: &mut Collection<'_>) -> u64 {
    collection.tree(FIELD_TREE).len().saturating_sub(stale_count(collection))
}

/// `now`, unless the clock has moved back since fields became stale.
pub(super) fn current_time(collection: &mut Collection<'_>, now: u64) -> Result<u64, Stop> {
    Ok(now.max(state(collection)?.expired_through))
}

fn decode_deadline(bytes: &[u8]) -> Result<u64, Stop> {
    Ok(u64::from_be_bytes(*bytes.first_chunk().ok_or(Stop::Corrupt)?))
}

fn order_key(deadline: u64, key: &[u8]) -> Bytes {
    [&deadline.to_be_bytes(), key].concat().into()
}

/// The key of a field, from its entry in tree 2.
fn field_key(ordered: &TreeEntry) -> Result<Bytes, Stop> {
    decode_deadline(&ordered.key).map(|deadline| ordered.key.slice(size_of_val(&deadline)..))
}

/// The deadline of each of the fields with these keys, also if it is stale.
pub(super) fn get_all(
    collection: &mut Collection<'_>,
    keys: &[Bytes],
) -> Result<Vec<Option<u64>>, Stop> {
    if !exist(collection) {
        return Ok(vec![None; keys.len()]);
    }
    let values = hashed::get_all(&mut collection.tree(DEADLINE_TREE), keys)?;
    values.iter().map(|value| value.as_deref().map(decode_deadline).transpose()).collect()
}

/// Whether each field is stale. The result is empty if no field of the hash is.
pub(super) fn find_stale(
    collection: &mut Collection<'_>,
    keys: &[Bytes],
) -> Result<Vec<bool>, Stop> {
    if stale_count(collection) == 0 {
        return Ok(Vec::new());
    }
    let through = state(collection)?.expired_through;
    let is_stale = |deadline: Option<u64>| deadline.is_some_and(|deadline| deadline <= through);
    Ok(get_all(collection, keys)?.into_iter().map(is_stale).collect())
}

/// Drops the stale ones among entries of tree 0.
pub(super) fn without_stale(
    collection: &mut Collection<'_>,
    mut entries: Vec<TreeEntry>,
) -> Result<Vec<TreeEntry>, Stop> {
    if stale_count(collection) > 0 {
        let keys = Vec::from_iter(entries.iter().map(|entry| entry.key.clone()));
        let mut is_stale = find_stale(collection, &keys)?.into_iter();
        entries.retain(|_| is_stale.next() == Some(false));
    }
    Ok(entries)
}

/// Removes the stale ones among these fields, so that a write finds them absent.
pub(super) fn purge(collection: &mut Collection<'_>, keys: &[Bytes]) -> Result<(), Stop> {
    let flagged = keys.iter().zip(find_stale(collection, keys)?);
    let stale = Vec::from_iter(flagged.filter(|(_, is_stale)| *is_stale).map(|it| it.0.clone()));
    if stale.is_empty() {
        return Ok(());
    }
    remove_unordered(collection, &stale)?;
    let state = state(collection)?;
    store_state(collection, state)
}

/// Removes fields that are not in tree 2.
fn remove_unordered(collection: &mut Collection<'_>, keys: &[Bytes]) -> Result<(), Stop> {
    hashed::remove_all(&mut collection.tree(FIELD_TREE), keys)?;
    hashed::remove_all(&mut collection.tree(DEADLINE_TREE), keys).map(drop)
}

/// Sets or removes the deadlines of fields that are not stale. A deadline is after `current_time`.
pub(super) fn assign(
    collection: &mut Collection<'_>,
    deadlines: BTreeMap<Bytes, Option<u64>>,
) -> Result<(), Stop> {
    if !exist(collection) {
        if deadlines.values().all(Option::is_none) {
            return Ok(());
        }
        // An interrupted copy may have left entries.
        clear(collection, DEADLINE_TREE..STATE_TREE)?;
    }
    let state = state(collection)?;
    let old = get_all(collection, &Vec::from_iter(deadlines.keys().cloned()))?;
    let (mut unordered, mut ordered) = (Vec::new(), Vec::new());
    let (mut persistent, mut expiring, mut values) = (Vec::new(), Vec::new(), Vec::new());
    for ((key, new), old) in deadlines.into_iter().zip(old).filter(|((_, new), old)| new != old) {
        unordered.extend(old.map(|deadline| order_key(deadline, &key)));
        if let Some(deadline) = new {
            ordered.push(order_key(deadline, &key));
            values.push(Bytes::copy_from_slice(&deadline.to_be_bytes()));
            expiring.push(key);
        } else {
            persistent.push(key);
        }
    }
    ordered.sort_unstable();
    hashed::remove_all(&mut collection.tree(ORDER_TREE), &unordered)?;
    collection.tree(ORDER_TREE).upsert_all(&ordered, |_, _| Ok(Bytes::new()))?;
    hashed::remove_all(&mut collection.tree(DEADLINE_TREE), &persistent)?;
    collection.tree(DEADLINE_TREE).upsert_all(&expiring, |index, _| Ok(values[index].clone()))?;
    store_state(collection, state)
}

/// Removes the deadlines of fields that are not stale. It follows their removal from tree 0, too.
pub(super) fn remove(collection: &mut Collection<'_>, keys: &[Bytes]) -> Result<(), Stop> {
    if !exist(collection) {
        return Ok(());
    }
    assign(collection, keys.iter().map(|key| (key.clone(), None)).collect())
}

fn clear(collection: &mut Collection<'_>, mut trees: Range<usize>) -> Result<(), Stop> {
    trees.try_for_each(|tree| collection.tree(tree).remove_range(0..u64::MAX))
}

/// Ends a change of the trees.
fn store_state(collection: &mut Collection<'_>, mut state: DeadlineState) -> Result<(), Stop> {
    let deadlines = collection.tree(DEADLINE_TREE).len();
    let stale = deadlines.saturating_sub(collection.tree(ORDER_TREE).len());
    if collection.tree(FIELD_TREE).len() <= stale {
        return clear(collection, FIELD_TREE..STATE_TREE + 1);
    }
    if deadlines == 0 {
        return clear(collection, DEADLINE_TREE..STATE_TREE + 1);
    }
    if stale == 0 {
        state = DeadlineState::default();
    }
    let first = collection.tree(ORDER_TREE).at(0)?;
    state.next_deadline = first.map(|entry| decode_deadline(&entry.key)).transpose()?;
    collection.tree(STATE_TREE).insert(Bytes::new(), encode(&state)).map(drop)
}

/// Deletes all fields that have expired at `now`, and returns their number. It removes the entries
/// of at most `removals_max` fields, including stale ones.
pub(super) fn delete_expired(
    collection: &mut Collection<'_>,
    now: u64,
    removals_max: u64,
) -> Result<u64, Stop> {
    if !exist(collection) {
        return Ok(0);
    }
    let mut state = state(collection)?;
    state.expired_through = state.expired_through.max(now);
    let first_later = state.expired_through.saturating_add(1).to_be_bytes();
    let expired = collection.tree(ORDER_TREE).rank(&first_later)?;
    let is_last = expired >= live_count(collection);
    let removed = if expired <= removals_max && !is_last { expired } else { 0 };
    let entries = collection.tree(ORDER_TREE).range(0..removed)?;
    let keys = entries.iter().map(field_key).collect::<Result<Vec<Bytes>, Stop>>()?;
    collection.tree(ORDER_TREE).remove_range(0..expired)?;
    remove_unordered(collection, &keys)?;
    if stale_count(collection) > 0 && !is_last {
        sweep(collection, &mut state, removals_max - removed)?;
    }
    store_state(collection, state).map(|()| expired)
}

/// Removes some stale fields. Trees 0 and 1 have the same order, so each page is rewritten once.
fn sweep(
    collection: &mut Collection<'_>,
    state: &mut DeadlineState,
    removals_max: u64,
) -> Result<(), Stop> {
    let mut tree = collection.tree(DEADLINE_TREE);
    let start = if state.sweep_rank < tree.len() { state.sweep_rank } else { 0 };
    let ranks = tree.shorten(start..start.saturating_add(SWEEP_ENTRIES_MAX), SWEEP_BYTES_MAX)?;
    let mut stale = Vec::new();
    state.sweep_rank = start;
    for entry in tree.range(ranks)? {
        if decode_deadline(&entry.value)? > state.expired_through {
            state.sweep_rank += 1;
        } else if (stale.len() as u64) < removals_max {
            stale.push(entry.key);
        } else {
            break;
        }
    }
    remove_unordered(collection, &stale)
}

/// Converts ranks among the fields that are not stale to ranks in tree 0. The fields with a TTL
/// count first, in the order of tree 2.
pub(super) fn stored_ranks(
    collection: &mut Collection<'_>,
    ranks: Vec<u64>,
) -> Result<Vec<u64>, Stop> {
    if stale_count(collection) == 0 {
        return Ok(ranks);
    }
    let expiring = collection.tree(ORDER_TREE).len();
    let (first, rest): (Vec<u64>, Vec<u64>) = ranks.iter().partition(|rank| **rank < expiring);
    let ordered = entries_at(collection, ORDER_TREE, &first)?;
    let keys = ordered.iter().map(field_key).collect::<Result<Vec<Bytes>, Stop>>()?;
    let mut fields = collection.tree(FIELD_TREE);
    fields.prefetch(&keys)?;
    let first = keys.iter().map(|key| fields.rank(key)).collect::<Result<Vec<u64>, Stop>>()?;
    let rest = persistent_ranks(collection, &Vec::from_iter(rest.iter().map(|it| it - expiring)))?;
    let (mut first, mut rest) = (first.into_iter(), rest.into_iter());
    let stored = |rank: &u64| if *rank < expiring { first.next() } else { rest.next() };
    Ok(ranks.iter().filter_map(stored).collect())
}

/// Converts ranks among the fields without a deadline, by binary searches that advance together.
fn persistent_ranks(collection: &mut Collection<'_>, ranks: &[u64]) -> Result<Vec<u64>, Stop> {
    let last = collection.tree(FIELD_TREE).len().saturating_sub(1);
    let mut bounds = vec![(0, last); ranks.len()];
    while bounds.iter().any(|(low, high)| low < high) {
        let middles = Vec::from_iter(bounds.iter().map(|(low, high)| low.midpoint(*high)));
        let entries = entries_at(collection, FIELD_TREE, &middles)?;
        let mut deadlines = collection.tree(DEADLINE_TREE);
        deadlines.prefetch(entries.iter().map(|entry| &entry.key))?;
        for (index, (low, high)) in bounds.iter_mut().enumerate().filter(|(_, it)| it.0 < it.1) {
            let (middle, found) = (middles[index], deadlines.find(&entries[index].key)?);
            let with_deadline = found.rank.saturating_add(found.value.is_some().into());
            if (middle + 1).saturating_sub(with_deadline) > ranks[index] {
                *high = middle;
            } else {
                *low = middle + 1;
            }
        }
    }
    Ok(bounds.into_iter().map(|(low, _)| low).collect())
}

fn entries_at(
    collection: &mut Collection<'_>,
    tree: usize,
    ranks: &[u64],
) -> Result<Vec<TreeEntry>, Stop> {
    let mut tree = collection.tree(tree);
    tree.prefetch_ranks(ranks.iter().copied())?;
    ranks.iter().map(|rank| tree.at(*rank)?.ok_or(Stop::Corrupt)).collect()
}
