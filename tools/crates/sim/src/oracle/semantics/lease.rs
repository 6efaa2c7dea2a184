//! The sequential specification of the commands on leases (rules 45 and 46).
//!
//! `invariants::leases` checks the transitions that all entries may make. This module checks that a
//! command makes the transition that it asks for, and reports its result.

use tandem_protocol::message::{LeaseAction, LeaseCommand, LeaseInfo, LeaseState};
use tandem_protocol::types::{Expiry, Revision};

use crate::oracle::state::{Committed, State};

/// Whether `info` describes the lease with this nonce in `state`.
pub(super) fn describes(info: Option<&LeaseInfo>, nonce: u64, state: &State) -> bool {
    let reported = info.map(|it| (it.id.nonce, &it.key, it.kind, it.state, it.ttl_ms, &it.sets));
    let record = state.leases.get(&nonce);
    reported == record.map(|it| (nonce, &it.key, it.kind, it.state, it.ttl_ms, &it.sets))
}

/// Whether `info` is the correct result of `command` in `before`. `entry` is the command's log
/// entry, with its revision.
pub(super) fn fits(
    command: &LeaseCommand,
    info: Option<&LeaseInfo>,
    entry: Option<(Revision, &Committed)>,
    before: &State,
) -> bool {
    let LeaseCommand { key, nonce, action } = command;
    let mut after = before.clone();
    entry.into_iter().for_each(|(revision, entry)| after.apply(revision, entry));
    let changes = entry.map_or(&[][..], |(_, it)| &it.changes);
    let now = entry.and_then(|(_, it)| it.clock);
    let (old, new) = (before.leases.get(nonce), after.leases.get(nonce));
    let state = new.map(|it| it.state);
    let is_live = after.is_live(*nonce);
    let has_full_ttl =
        new.zip(now).is_none_or(|(it, now)| it.deadline == Expiry(now.0 + it.ttl_ms));
    let is_done = match action {
        LeaseAction::Acquire { .. } if old.is_some() => true,
        LeaseAction::Acquire { value, ttl_ms, waits, .. } => {
            let is_free = !before.keys.contains_key(key) && before.waiters(key).next().is_none();
            let has_result = match state {
                Some(LeaseState::Held { .. }) => {
                    after.holds(*nonce) && after.keys[key].value == value
                }
                Some(LeaseState::Waiting { .. }) => *waits && !is_free,
                Some(LeaseState::Revoked) => false,
                None => !waits && !is_free,
            };
            has_result && has_full_ttl && new.is_none_or(|it| it.ttl_ms == *ttl_ms)
        }
        LeaseAction::Renew if is_live => {
            let is_waiting = matches!(state, Some(LeaseState::Waiting { .. }));
            old.is_some()
                && changes.is_empty()
                && has_full_ttl
                && (is_waiting || before.holds(*nonce))
        }
        LeaseAction::Renew => old.is_none_or(|old| {
            let is_waiting = matches!(old.state, LeaseState::Waiting { .. });
            now.is_none_or(|now| old.deadline <= now) || !is_waiting && !before.holds(*nonce)
        }),
        LeaseAction::Revoke => {
            let was_holder = before.holds(*nonce);
            !is_live
                && (was_holder || changes.is_empty())
                && (!was_holder || after.lease_of(key).is_none_or(|it| it.nonce != *nonce))
        }
        LeaseAction::Await { .. } => entry.is_none(),
    };
    is_done && changes.iter().all(|it| it.key == key) && describes(info, *nonce, &after)
}
