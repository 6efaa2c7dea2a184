//! The locks of an intent exclude conflicting intents, and only its resolution changes a key that
//! it has locked (rules 36 and 37). This covers every writer: clients, expiry and leases.

use super::Invariant;
use crate::oracle::GroundTruth;
use crate::oracle::commits::Commit;
use crate::oracle::state::user_changes;

#[derive(Clone, Debug, Default)]
pub struct LocksHold;

impl Invariant for LocksHold {
    const NAME: &'static str = "locks-hold";

    fn check_commit(&mut self, commit: &Commit, _: &GroundTruth) -> Result<(), String> {
        let Commit { entry, before, after, .. } = commit;
        for row in &entry.changes {
            let mut holders = before.conflicts(&row.key, true);
            let other = holders.find(|it| user_changes(it).all(|it| it != row));
            let remaining = || {
                before
                    .conflicts(&row.key, true)
                    .find(|it| after.intents.values().any(|kept| kept == *it))
            };
            if let Some(holder) = other.or_else(remaining) {
                return Err(format!("changes {:?}, which {:?} has locked", row.key, holder.id));
            }
        }
        let Some(intent) = entry.new_intent() else { return Ok(()) };
        let shared = intent.shared.iter().map(|key| (key, false));
        for (key, is_exclusive) in intent.exclusive().map(|key| (key, true)).chain(shared) {
            if let Some(holder) = before.conflicts(key, is_exclusive).next() {
                return Err(format!("locks {key:?}, which {:?} has locked", holder.id));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a write or an intent that passes a lock is found.
    //! Method: an intent on one key, followed by its resolution, a put or another intent.

    use super::super::tests::*;
    use super::*;

    #[test]
    fn a_write_that_passes_a_lock_is_found() {
        let after_intent = |rows| run_commits::<LocksHold>(&[(0, vec![intent(1, "a")]), (0, rows)]);
        assert_eq!(after_intent(vec![resolution(1), row("a", "new")]), Ok(()));
        assert_eq!(after_intent(vec![row("b", "x")]), Ok(()));
        assert!(after_intent(vec![row("a", "x")]).is_err());
        assert!(after_intent(vec![intent(2, "a")]).is_err());
    }
}
