//! Leases and locks go through their states in order, and their keys follow them (rules 45 and 46).
//!
//! - A lock is granted only while its key is absent, so it has at most one holder. Grants are FIFO,
//!   and their fencing tokens grow.
//! - A lease ends only on request, at its deadline, or when its name key leaves it.
//! - A primary deletes an attached key only after that key's current lease has ended.
//! - No key outlives the record of its lease.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{LeaseState, Outcome};
use tandem_protocol::row::LeaseId;
use tandem_protocol::system::LeaseRecord;
use tandem_protocol::token::fencing_token;
use tandem_protocol::types::{Key, KeySet, LossEpoch, Revision};

use super::Invariant;
use super::fields_expire::expires_fields;
use crate::oracle::GroundTruth;
use crate::oracle::commits::Commit;
use crate::oracle::state::{State, user_changes};

#[derive(Clone, Debug, Default)]
pub struct LeaseLifecycle {
    /// The loss epochs of all key sets when each lease was created.
    created: BTreeMap<LeaseId, Vec<(KeySet, LossEpoch)>>,
    ended: BTreeSet<LeaseId>,
    /// The token of the last grant of each name key.
    tokens: BTreeMap<Key, u64>,
}

impl Invariant for LeaseLifecycle {
    const NAME: &'static str = "lease-lifecycle";

    fn check_commit(&mut self, commit: &Commit, truth: &GroundTruth) -> Result<(), String> {
        for nonce in commit.entry.changed_leases() {
            self.check_transition(LeaseId { set: commit.set, nonce }, commit, truth)?;
        }
        for row in commit.own_changes() {
            let is_allowed = match (&row.value, commit.before.lease_of(&row.key)) {
                (None, None) => true,
                (None, Some(lease)) => {
                    self.ended.contains(&lease)
                        || !with_state(lease.set, commit, truth, |it| it.is_live(lease.nonce))
                }
                (Some(_), _) => row.expiration.lease().is_some_and(|lease| {
                    commit.after.holds(lease.nonce) && !commit.before.holds(lease.nonce)
                }),
            };
            if !is_allowed && !expires_fields(commit, &row.key) {
                return Err(format!(
                    "changes {:?}, but neither ends nor grants its lease",
                    row.key
                ));
            }
        }
        for lease in commit.entry.changes.iter().filter_map(|it| it.expiration.lease()) {
            let exists =
                with_state(lease.set, commit, truth, |it| it.leases.contains_key(&lease.nonce));
            if !exists && !self.has_lost_data(lease, truth) {
                return Err(format!("attaches a key to {lease}, which does not exist"));
            }
        }
        Ok(())
    }
}

/// Inspects the state of `set` after `commit`.
fn with_state<T>(
    set: KeySet,
    commit: &Commit,
    truth: &GroundTruth,
    inspect: impl FnOnce(&State) -> T,
) -> T {
    if set == commit.set { inspect(&commit.after) } else { inspect(&truth.state(set)) }
}

fn is_due(record: &LeaseRecord, commit: &Commit) -> bool {
    commit.entry.clock.is_none_or(|now| record.deadline <= now)
}

impl LeaseLifecycle {
    /// After a data loss, keys may outlive their lease until the primaries have looked it up.
    fn has_lost_data(&self, lease: LeaseId, truth: &GroundTruth) -> bool {
        let mut sets = self.created.get(&lease).into_iter().flatten();
        sets.any(|&(set, loss_epoch)| truth.has_lost_since(set, loss_epoch))
    }

    fn check_transition(
        &mut self,
        lease: LeaseId,
        commit: &Commit,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        use LeaseState::{Held, Revoked, Waiting};
        let (old, new) =
            (commit.before.leases.get(&lease.nonce), commit.after.leases.get(&lease.nonce));
        let loss_epochs =
            || truth.configurations.iter().map(|(&set, it)| (set, it.loss_epoch)).collect();
        self.created.entry(lease).or_insert_with(loss_epochs);
        match (old.map(|it| it.state), new.map(|it| it.state)) {
            (from, to) if from == to => {}
            (None, Some(Waiting { since })) if since.op == commit.revision.op => {}
            (None | Some(Waiting { .. }), Some(Held { since })) => {
                self.check_grant(lease, since, commit)?;
            }
            (Some(Waiting { .. } | Held { .. }), None | Some(Revoked)) => {
                if !may_end(lease, commit) {
                    return Err(format!("ends {lease} for no reason: {old:?}"));
                }
                self.ended.insert(lease);
            }
            (Some(Revoked), None) => {}
            (from, to) => return Err(format!("takes {lease} from {from:?} to {to:?}")),
        }
        if old.is_none() || new.is_some() || self.has_lost_data(lease, truth) {
            return Ok(());
        }
        let find_key = |state: &State| {
            let committed = state.intents.values().filter(|it| truth.has_committed(it.id.nonce));
            let prepared = committed.flat_map(user_changes).map(|it| (&it.key, it.expiration));
            let mut rows = state.keys.iter().map(|(key, it)| (key, it.expiration)).chain(prepared);
            rows.find(|(_, expiration)| expiration.lease() == Some(lease)).map(|it| it.0.clone())
        };
        let mut sets = truth.configurations.keys();
        match sets.find_map(|&set| with_state(set, commit, truth, find_key)) {
            Some(key) => Err(format!("deletes the record of {lease}, which still has {key:?}")),
            None => Ok(()),
        }
    }

    fn check_grant(
        &mut self,
        lease: LeaseId,
        since: Revision,
        commit: &Commit,
    ) -> Result<(), String> {
        let Commit { revision, before, after, .. } = commit;
        let key = &after.leases[&lease.nonce].key;
        let is_released = before.lease_of(key).is_some_and(|it| !after.is_live(it.nonce));
        if before.keys.contains_key(key) && !is_released || !after.holds(lease.nonce) {
            return Err(format!(
                "grants {key:?} to {lease}, but it was {:?}",
                before.keys.get(key)
            ));
        }
        let joined = before.waiters(key).find(|it| it.1 == lease.nonce).map(|it| it.0);
        let mut others = after.waiters(key).filter(|(_, _, record)| !is_due(record, commit));
        if let Some((_, nonce, _)) = others.find(|it| joined.is_none_or(|joined| it.0 < joined)) {
            return Err(format!("grants {key:?} to {lease}, ahead of the waiter {nonce}"));
        }
        if since.op != revision.op {
            return Err(format!("grants {key:?} with the token of {since:?}"));
        }
        // An entry of an old replica may commit after a data loss, with the token that it had.
        if since == *revision {
            let token = fencing_token(since).ok_or("grants a lock without a token")?;
            if let Some(last) = self.tokens.insert(key.clone(), token).filter(|it| *it >= token) {
                return Err(format!("grants {key:?} with the token {token}, after {last}"));
            }
        }
        Ok(())
    }
}

fn may_end(lease: LeaseId, commit: &Commit) -> bool {
    let record = &commit.before.leases[&lease.nonce];
    let is_requested = match &commit.entry.outcome {
        // `linearizable` checks that the request was a revocation.
        Some(Outcome::Lease(info)) => info.as_ref().is_none_or(|it| it.id == lease),
        _ => false,
    };
    let is_changed_by_client = commit.entry.change_of(&record.key).is_some()
        && commit.own_changes().all(|it| it.key != record.key);
    let has_left = matches!(record.state, LeaseState::Held { .. })
        && commit.after.lease_of(&record.key) != Some(lease)
        && (is_changed_by_client || !commit.before.holds(lease.nonce));
    is_requested || has_left || is_due(record, commit)
}

#[cfg(test)]
mod tests {
    //! Goal: a second holder, an unfair grant, an early deletion and an orphaned key are found.
    //! Method: entries by hand for the lock `l` in key set 0, and the key `a` in key set 1.

    use tandem_protocol::message::LeaseKind;
    use tandem_protocol::row::{Expiration, RowChange};
    use tandem_protocol::system::{ResidentKey, ResidentRow};

    use super::super::tests::*;
    use super::*;

    fn attached(key: &'static str, nonce: u64) -> Vec<RowChange> {
        expiring(key, Expiration::WithLease(LeaseId { set: KeySet(0), nonce }))
    }

    /// A waiter's deadline is in the future, and any other lease is due.
    fn lease(nonce: u64, state: LeaseState) -> RowChange {
        let mut deadline = CLOCK;
        deadline.0 += u64::from(matches!(state, LeaseState::Waiting { .. }));
        let (key, value, kind, sets) = ("l".into(), "x".into(), LeaseKind::Lock, Vec::new());
        let record = LeaseRecord { key, kind, state, value, ttl_ms: 1, deadline, sets };
        ResidentRow::Lease { nonce, record }.put()
    }

    fn grant(nonce: u64, op: u64) -> (u16, Vec<RowChange>) {
        let record = lease(nonce, LeaseState::Held { since: revision(op) });
        (0, [attached("l", nonce), vec![record]].concat())
    }

    #[test]
    fn a_wrong_grant_is_found() {
        let wait = |nonce, op| (0, vec![lease(nonce, LeaseState::Waiting { since: revision(op) })]);
        let run = run_commits::<LeaseLifecycle>;
        assert_eq!(run(&[wait(1, 1), wait(2, 2), grant(1, 3)]), Ok(()));
        assert!(run(&[wait(1, 1), wait(2, 2), grant(2, 3)]).is_err());
        assert!(run(&[grant(1, 1), grant(2, 2)]).is_err());
        assert!(run(&[grant(1, 7)]).is_err());
    }

    #[test]
    fn a_key_that_does_not_follow_its_lease_is_found() {
        let revoke = || (0, vec![RowChange::delete("l".into()), lease(1, LeaseState::Revoked)]);
        let delete = || (1, vec![RowChange::delete("a".into())]);
        let forget = || (0, vec![ResidentKey::Lease(1).delete()]);
        let run = |rest: &[(u16, Vec<RowChange>)]| {
            let mut history = History::<LeaseLifecycle>::new();
            history.commit(0, &grant(1, 1).1)?;
            history.write(1, &attached("a", 1))?;
            rest.iter().try_for_each(|(set, rows)| history.commit(*set, rows))
        };
        assert_eq!(run(&[revoke(), delete(), forget()]), Ok(()));
        assert!(run(&[delete()]).is_err());
        assert!(run(&[revoke(), forget()]).is_err());
    }
}
