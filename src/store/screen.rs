//! Keeps the rows of damaged ranges out of the results of reads (rule 76). Both engines use this.
//!
//! A page of a range read is cut short, so that it is either intact or inside one damaged range.

use std::collections::BTreeMap;

use tandem_protocol::damage::{DamagedRange, DamagedRanges, KeyRange};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{ChangedKeys, Key, Op, Revision};
use tandem_replication::effect::{
    DamagedChanges, DamagedPage, DamagedRead, StoreRead, WorkerInput,
};

use crate::RangeReadPage;
use crate::change_log::LoggedChange;

/// The completion of `read`, given the one that the store has computed from its remaining rows.
/// For a read of changes, `changes` lists those of a range of ops again.
#[must_use]
pub fn screen<'a, I: Iterator<Item = LoggedChange<'a>>>(
    damage: &DamagedRanges,
    read: &StoreRead,
    done: WorkerInput,
    changes: impl FnOnce(Op, Op) -> I,
) -> WorkerInput {
    if damage.is_empty() || planted(Mutant::DamagedRowsServed) {
        return done;
    }
    let failed = |page, changes| {
        WorkerInput::ReadDamaged(Box::new(DamagedRead { read: read.clone(), page, changes }))
    };
    match (read, done) {
        (_, WorkerInput::ReadDone { key, found, .. })
            if damage.hides(&key, found.as_ref().map(|it| it.revision)) =>
        {
            failed(None, None)
        }
        (
            StoreRead::Changes { span, after_key, .. },
            WorkerInput::ChangesDone { set, token, found: Some(found) },
        ) if hides_changes(damage, span.0, &found) => {
            // Only the changes of whole ops can be compared with the remaining rows.
            if after_key.is_some() || found.through == span.0 {
                return WorkerInput::ChangesDone { set, token, found: None };
            }
            let changes = changes(span.0, found.through);
            failed(None, Some(screen_changes(damage, found, changes)))
        }
        (_, WorkerInput::CountDone { .. }) => failed(None, None),
        (
            StoreRead::Range { prefix, after, .. },
            WorkerInput::RangeDone { set, token, applied, records, through },
        ) => {
            match screen_page(damage, prefix, after.as_ref(), RangeReadPage { records, through }) {
                Ok(RangeReadPage { records, through }) => {
                    WorkerInput::RangeDone { set, token, applied, records, through }
                }
                Err(page) => failed(Some(page), None),
            }
        }
        (_, done) => done,
    }
}

/// Whether the state of a key that has changed since the op `after` is unknown.
fn hides_changes(damage: &DamagedRanges, after: Op, changes: &ChangedKeys) -> bool {
    // A delete leaves no revision, but is known to be later than `after`.
    let may_predate = |range: &&DamagedRange| after < range.newest.op;
    let hides_delete =
        |key: &Key| damage.iter().filter(may_predate).any(|it| it.keys.contains(key));
    changes.records.iter().any(|row| damage.hides(&row.key, Some(row.revision)))
        || changes.deleted.iter().any(hides_delete)
}

/// Separates the changes that the remaining rows confirm from those that are lost. A confirmed
/// change need not be the last one of its key, but then the change log lists the key again.
fn screen_changes<'a>(
    damage: &DamagedRanges,
    found: ChangedKeys,
    changes: impl Iterator<Item = LoggedChange<'a>>,
) -> DamagedChanges {
    let latest: BTreeMap<_, _> = changes.map(|change| (change.key, change)).collect();
    let mut rows: BTreeMap<_, _> =
        found.records.into_iter().map(|row| (row.key.clone(), row)).collect();
    let mut intact = ChangedKeys { through: found.through, ..ChangedKeys::default() };
    let mut lost = Vec::new();
    for LoggedChange { op, key, is_delete } in latest.into_values() {
        let newest = damage.iter().find(|range| range.keys.contains(key)).map(|it| it.newest);
        let is_current = |revision| {
            newest.is_none_or(|newest| revision > newest || revision == Revision { op, ..newest })
        };
        match rows.remove(key) {
            Some(row) if is_current(row.revision) => intact.records.push(row),
            // An older row shows through, because the delete is lost.
            Some(row) if is_delete && row.revision.op < op => {
                intact.deleted.push(row.key);
            }
            None if is_delete || newest.is_none_or(|newest| newest.op < op) => {
                intact.deleted.push(Key::copy_from_slice(key));
            }
            Some(_) | None => lost.push((Key::copy_from_slice(key), op)),
        }
    }
    DamagedChanges { intact, lost }
}

/// The part of a page before its first damaged range, or the part inside that range if the page
/// starts there.
fn screen_page(
    damage: &DamagedRanges,
    prefix: &Key,
    after: Option<&Key>,
    mut page: RangeReadPage,
) -> Result<RangeReadPage, DamagedPage> {
    let after = after.filter(|after| *after >= prefix);
    let covered = KeyRange { after: after.cloned(), through: page.through.clone() };
    let has_prefix = |keys: &KeyRange| {
        keys.through.as_ref().is_none_or(|through| through >= prefix)
            && keys.after.as_ref().is_none_or(|after| after < prefix || after.starts_with(prefix))
    };
    let is_met = |keys: &KeyRange| keys.intersection(&covered).is_some_and(|it| has_prefix(&it));
    let Some(DamagedRange { keys, newest }) = damage.iter().find(|range| is_met(&range.keys))
    else {
        return Ok(page);
    };
    if let Some(start) = keys.after.as_ref().filter(|it| *it >= prefix && Some(*it) > after) {
        page.records.retain(|row| row.key <= *start);
        return Ok(RangeReadPage { records: page.records, through: Some(start.clone()) });
    }
    let end = keys.through.as_ref().filter(|end| end.starts_with(prefix));
    let through = [end, page.through.as_ref()].into_iter().flatten().min().cloned();
    page.records.retain(|row| keys.contains(&row.key) && row.revision > *newest);
    Err(DamagedPage { newest: *newest, rows: page.records, through })
}

#[cfg(test)]
mod tests {
    //! Goal: a scan with any prefix and page size returns exactly the intact rows in intact pages,
    //! and meets a damaged page if and only if a damaged key has its prefix.
    //! Method: every damaged range over a small set of keys, on the in-memory engine.

    use tandem_protocol::row::Row;
    use tandem_protocol::types::{KeySet, Record, Value};
    use tandem_replication::effect::{PageLimits, ReadToken, StoreEffect};

    use super::*;
    use crate::MemoryEngine;

    const SET: KeySet = KeySet(0);
    const KEYS: [&str; 8] = ["", "a", "aa", "ab", "b", "ba", "bb", "c"];

    fn engine_with(keys: KeyRange) -> MemoryEngine {
        let revision = Revision::default();
        let row = |key: &'static str| {
            Row::from(Record { key: key.into(), value: Value::new(), revision })
        };
        let mut engine = MemoryEngine::new(1);
        engine.store_changes(SET, revision, &KEYS.map(row), &[]);
        let range = DamagedRange { keys, newest: revision };
        engine.perform(StoreEffect::MarkDamaged { set: SET, range });
        engine
    }

    /// The keys of the intact pages, and whether any page was damaged.
    fn scan(engine: &MemoryEngine, prefix: &'static str, items: u32) -> (Vec<Key>, bool) {
        let (mut found, mut met_damage, mut after) = (Vec::new(), false, None);
        loop {
            let (prefix, size) = (Key::from(prefix), PageLimits::new(items, u32::MAX));
            let (set, token) = (SET, ReadToken(0));
            let read = StoreRead::Range { set, token, prefix, after: after.clone(), size };
            let through = match engine.read(read) {
                WorkerInput::RangeDone { records, through, .. } => {
                    found.extend(records.into_iter().map(|row| row.key));
                    through
                }
                WorkerInput::ReadDamaged(failed) => {
                    let page = failed.page.expect("a range read has a page");
                    assert_eq!(page.rows, []);
                    met_damage = true;
                    page.through
                }
                other => panic!("unexpected {other:?}"),
            };
            if through.is_none() {
                return (found, met_damage);
            }
            assert!(through > after, "no progress after {after:?}");
            after = through;
        }
    }

    #[test]
    fn scans_separate_intact_and_damaged_pages() {
        let ends = || KEYS.iter().map(|&key| Some(Key::from(key))).chain([None]);
        for (after, through) in ends().flat_map(|after| ends().map(move |it| (after.clone(), it))) {
            let keys = KeyRange { after, through };
            let engine = engine_with(keys.clone());
            for (prefix, items) in [("", 1), ("", 9), ("a", 1), ("a", 9), ("b", 2), ("c", 1)] {
                let listed = KEYS.into_iter().filter(|key| key.starts_with(prefix));
                let intact = listed.filter(|key| !keys.contains(key.as_bytes())).map(Key::from);
                // A key that was never written can be damaged too.
                let candidates =
                    KEYS.iter().flat_map(|key| [(*key).to_owned(), format!("{key}\0")]);
                let mut candidates = candidates.filter(|key| key.starts_with(prefix));
                let is_damaged = candidates.any(|key| keys.contains(key.as_bytes()));
                let expected = (intact.collect(), is_damaged);
                assert_eq!(scan(&engine, prefix, items), expected, "{keys:?}, {prefix:?}");
            }
        }
    }
}
