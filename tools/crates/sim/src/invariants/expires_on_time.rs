//! A key expires at its deadline, by the TTL clock of the server that acts on it (rule 43).
//!
//! A primary deletes a key on its own only if the key is due, attached to a lease, in a cache
//! (rule 71), in a deleted namespace (rule 84), or a hash whose fields are all due (rule 86). No
//! server returns a key that was due when the request arrived. Every row with an expiration has its
//! index row. `quiescent` checks that every key that is due is eventually deleted.

use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::row::{Expiration, RowChange};
use tandem_protocol::system::IndexEntry;
use tandem_protocol::time::Time;

use super::Invariant;
use super::fields_expire::expires_last_field;
use crate::oracle::commits::Commit;
use crate::oracle::{Fact, GroundTruth};
use crate::storage::caches::may_be_evicted;

#[derive(Clone, Debug, Default)]
pub struct ExpiresOnTime;

impl Invariant for ExpiresOnTime {
    const NAME: &'static str = "expires-on-time";

    fn check(&mut self, _: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String> {
        let Fact::Returned { set, key, revision, clock } = *fact else { return Ok(()) };
        let entry = truth.committed_at(set, revision);
        let row = entry.and_then(|it| it.changes.iter().find(|it| it.key == key));
        match row.and_then(|it| it.expiration.deadline()) {
            Some(deadline) if deadline < clock => {
                Err(format!("{key:?} was returned at {clock:?}, after its deadline {deadline:?}"))
            }
            _ => Ok(()),
        }
    }

    fn check_commit(&mut self, commit: &Commit, truth: &GroundTruth) -> Result<(), String> {
        let Commit { entry, before, after, .. } = commit;
        for row in commit.own_changes().filter(|it| it.value.is_none()) {
            let is_early = before.keys.get(&row.key).is_some_and(|it| match it.expiration {
                Expiration::Never => true,
                Expiration::At(deadline) => entry.clock.is_some_and(|now| now < deadline),
                Expiration::WithLease(_) => false,
            });
            let is_purged = NamespacePrefix::split(&row.key)
                .is_some_and(|(prefix, _)| truth.deleted_namespaces.contains(&prefix));
            let has_ttl =
                before.keys.get(&row.key).is_some_and(|it| it.expiration != Expiration::Never);
            let is_evicted = truth.has_caches && may_be_evicted(&row.key, has_ttl);
            if is_early && !is_purged && !is_evicted && !expires_last_field(commit, &row.key) {
                return Err(format!("deletes {:?} early: {:?}", row.key, before.keys[&row.key]));
            }
        }
        for RowChange { key, expiration, .. } in &entry.changes {
            let Some(index) = IndexEntry::of(key, *expiration) else { continue };
            let is_indexed = after.index.contains(&index.row_key());
            if !is_indexed {
                return Err(format!("stores {key:?} without its index row"));
            }
        }
        for row in
            entry.index.iter().filter(|it| it.value.is_none() && before.index.contains(&it.key))
        {
            if let Some(index) = IndexEntry::decode(&row.key, &Default::default())
                && after.keys.get(&index.key).is_some_and(|it| it.expiration == index.expiration)
            {
                return Err(format!("deletes the index row of {index:?}, which is not stale"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: an early expiry and a missing index row are found.
    //! Method: keys with deadlines before and after the time of the clock, which is `CLOCK`.

    use tandem_protocol::types::Expiry;

    use super::super::tests::*;
    use super::*;

    #[test]
    fn an_early_expiry_and_a_missing_index_row_are_found() {
        let expiring = |deadline| expiring("a", Expiration::At(Expiry(deadline)));
        let expire = || (0, vec![RowChange::delete("a".into())]);
        let run = run_commits::<ExpiresOnTime>;
        assert_eq!(run(&[(0, expiring(CLOCK.0)), expire()]), Ok(()));
        assert!(run(&[(0, expiring(CLOCK.0 + 1)), expire()]).is_err());
        assert!(run(&[(0, vec![row("a", "x")]), expire()]).is_err());
        let rows = expiring(1);
        assert!(run(&[(0, rows[..1].to_vec())]).is_err());
        assert!(
            run(&[(0, rows.clone()), (0, vec![RowChange::delete(rows[1].key.clone())])]).is_err()
        );
    }
}
