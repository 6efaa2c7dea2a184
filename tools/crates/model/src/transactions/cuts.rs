//! Checks backups (rule 42): every real instant is a consistent cut, and a restore of any
//! consistent cut contains each transaction entirely or not at all.

use tandem_protocol::mutants::Mutant;

use super::TransactionWorld;
use super::keys::SetId;
use super::log::{Cut, EntryKind, ModelEntry, ModelLog, ModelRevision, Rows};
use super::spec::{ATTEMPTS_MAX, AttemptId, TransactionSpec};
use crate::search::{Checked, ModelViolation};

/// What a backup knows about a key set at one revision.
#[derive(Clone, Copy, Debug, Default)]
struct Prefix {
    revision: ModelRevision,
    rows: Rows,
    /// The lowest cut that has the dependencies of all entries.
    dependencies: Cut,
    /// The attempts whose changes are all in the rows.
    applied: [bool; ATTEMPTS_MAX],
}

/// The `Dependencies` row that an entry writes.
fn dependencies(spec: &TransactionSpec, kind: EntryKind) -> Cut {
    let mut cut = Cut::default();
    match kind {
        EntryKind::Record { intents, .. } => cut = intents,
        EntryKind::ApplyIntent { record_set, record } => cut[record_set.index()] = record,
        EntryKind::DeleteRecord { resolutions } if !spec.planted(Mutant::CutLacksRecord) => {
            cut = resolutions;
        }
        _ => {}
    }
    cut
}

fn contains(cut: &Cut, dependencies: &Cut) -> bool {
    cut.iter().zip(dependencies).all(|(revision, dependency)| revision >= dependency)
}

fn describe(cut: &Cut) -> String {
    SetId::ALL.map(|set| format!("{set:?} {}", cut[set.index()])).join(", ")
}

/// Checks that the commit points are a consistent cut.
pub fn check_current_instant(world: &TransactionWorld) -> Checked {
    let cut = world.primaries.each_ref().map(|it| it.log.commit_point());
    for primary in &world.primaries {
        for entry in primary.log.committed_entries() {
            let needed = dependencies(&world.spec, entry.kind);
            if !contains(&cut, &needed) {
                let (set, attempt) = (primary.set, entry.attempt);
                let (cut, needed) = (describe(&cut), describe(&needed));
                let message = format!(
                    "an entry of {attempt} in {set:?} depends on ({needed}), but the commit points \
                     are ({cut})"
                );
                return Err(ModelViolation { property: "instants-are-cuts", message });
            }
        }
    }
    Ok(())
}

/// Every committed prefix of a log, including the empty one.
fn prefixes(spec: &TransactionSpec, log: &ModelLog) -> Vec<Prefix> {
    let mut prefix = Prefix { revision: log.revision_until_next(0), ..Prefix::default() };
    let mut all = Vec::with_capacity(log.entries().len() + 1);
    all.push(prefix);
    for (op, &entry) in (1..).zip(log.committed_entries()) {
        let ModelEntry { attempt, kind } = entry;
        prefix.revision = log.revision_until_next(op);
        prefix.rows.apply(entry);
        for (known, new) in prefix.dependencies.iter_mut().zip(dependencies(spec, kind)) {
            *known = new.max(*known);
        }
        prefix.applied[attempt.index()] |=
            matches!(kind, EntryKind::Record { .. } | EntryKind::ApplyIntent { .. })
                && prefix.rows.intent(attempt).is_none();
        all.push(prefix);
    }
    all
}

/// Restores every consistent cut of the committed logs.
pub fn check_restores(world: &TransactionWorld) -> Checked {
    let [all_a, all_b, all_c] = world.primaries.each_ref().map(|it| prefixes(&world.spec, &it.log));
    for a in &all_a {
        for b in &all_b {
            all_c.iter().try_for_each(|c| check_restore(world, [a, b, c]))?;
        }
    }
    Ok(())
}

fn check_restore(world: &TransactionWorld, backup: [&Prefix; 3]) -> Checked {
    let cut = backup.map(|it| it.revision);
    let is_consistent = backup.iter().all(|it| contains(&cut, &it.dependencies));
    if !is_consistent && !world.spec.planted(Mutant::CutNotAdjusted) {
        return Ok(());
    }
    let is_intact = |&it: &AttemptId| !world.oracle.is_damaged(it);
    for attempt in world.spec.attempts().filter(is_intact) {
        let program = world.spec.program(attempt);
        let record_set = program.record_set();
        let has_record = backup[record_set.index()].rows.has_record(attempt);
        let is_restored = |set: SetId| {
            let prefix = backup[set.index()];
            prefix.applied[attempt.index()] || (has_record && prefix.rows.has_last_part(attempt))
        };
        let differs = |&set: &SetId| is_restored(set) != is_restored(record_set);
        if let Some(set) = program.participant_keys().sets().find(differs) {
            let (has, lacks) = if is_restored(set) { (set, record_set) } else { (record_set, set) };
            let cut = describe(&cut);
            let message =
                format!("a restore of ({cut}) has {attempt} in {has:?}, not in {lacks:?}");
            return Err(ModelViolation { property: "atomic-restore", message });
        }
    }
    Ok(())
}
