//! Generates a session's next operation at random, based on the values that the session last saw.

use std::collections::BTreeMap;

use tandem_history::{Expect, Outcome, Reply, Request, Text};
use tandem_protocol::types::Revision;
use tandem_sim::rng::Rng;

use super::keys::KeyUsage;
use crate::load::request::KeyRequest;

/// The weights of the slots. Large values are rare, because all traffic shares the links.
const WEIGHTS: [u64; 5] = [22, 26, 22, 6, 24];

/// A TTL that outlasts every run, so that a restore must contain the key.
pub const LONG_TTL_MS: u64 = 7 * 86_400_000;

/// The last observed state of a slot's key.
pub struct ObservedKey {
    key: Text,
    value: Option<Text>,
    revision: Option<Revision>,
}

/// A session's last observations, by slot.
#[derive(Default)]
pub struct LastSeen(BTreeMap<usize, ObservedKey>);

pub fn slot(rng: &mut Rng) -> usize {
    rng.weighted(&WEIGHTS)
}

impl LastSeen {
    /// The next operation on `key`, the current key of `slot`; `value` is unique.
    pub fn choose(&self, slot: usize, key: Text, value: &str, rng: &mut Rng) -> KeyRequest {
        let known = self.0.get(&slot).filter(|it| it.key == key);
        let request = choose(slot, known, value, rng);
        let stores = match &request {
            Request::Put { .. } | Request::Cas { value: Some(_), .. } => true,
            Request::Get
            | Request::Delete
            | Request::Cas { value: None, .. }
            | Request::Incr { .. } => false,
        };
        let expires = KeyUsage::of(slot) == KeyUsage::Timed && stores && rng.below(10) < 7;
        KeyRequest { key, request, lifetime_ms: expires.then(|| lifetime_ms(rng)) }
    }

    /// Records the state that a response reveals, for the next `cas`.
    pub fn observe(&mut self, slot: usize, key_request: &KeyRequest, outcome: &Outcome) {
        let Outcome::Ok(answer) = outcome else { return };
        let value = match (&answer.reply, &key_request.request) {
            (Reply::Value(value), _) => value.clone(),
            (Reply::Stored, Request::Put { value }) => Some(value.clone()),
            (Reply::Swapped(true), Request::Cas { value, .. }) => value.clone(),
            _ => None,
        };
        let revision = answer.revision.filter(|_| value.is_some());
        self.0.insert(slot, ObservedKey { key: key_request.key.clone(), value, revision });
    }
}

/// Most TTLs expire while clients read the key; some outlast a failover.
fn lifetime_ms(rng: &mut Rng) -> u64 {
    match rng.below(8) {
        0 => LONG_TTL_MS,
        1 => rng.between(1_000, 4_000),
        _ => rng.between(5, 300),
    }
}

fn choose(slot: usize, known: Option<&ObservedKey>, value: &str, rng: &mut Rng) -> Request {
    let value = Text::from(value);
    let draw = rng.below(100);
    let mut cas = |value: Option<Text>| {
        let expect = match known {
            Some(ObservedKey { revision: Some(revision), .. }) if rng.below(2) == 0 => {
                Expect::Revision(*revision)
            }
            Some(ObservedKey { value: Some(value), .. }) => Expect::Value(value.clone()),
            _ => Expect::Absent,
        };
        Request::Cas { expect, value }
    };
    match (KeyUsage::of(slot), draw) {
        (_, 0..40) => Request::Get,
        (KeyUsage::Counter, _) => Request::Incr { by: rng.between(1, 9) as i64 },
        (KeyUsage::Plain, _) | (KeyUsage::Mixed, 40..60) | (KeyUsage::Big, 40..85) => {
            Request::Put { value }
        }
        (KeyUsage::Mixed, 60..68) | (KeyUsage::Timed, 40..44) => Request::Delete,
        (KeyUsage::Mixed, 96..) => cas(None),
        (KeyUsage::Mixed | KeyUsage::Big, _) | (KeyUsage::Timed, 44..60) => cas(Some(value)),
        // Mostly reads, because they observe the expiry.
        (KeyUsage::Timed, 60..80) => Request::Get,
        (KeyUsage::Timed, _) => Request::Put { value },
    }
}

#[cfg(test)]
mod tests {
    //! Goal: all operations occur, and a `cas` expects the value that the session saw.
    //! Method: draw many operations and count them.

    use super::*;

    #[test]
    fn all_operations_occur() {
        let mut rng = Rng::new(7);
        let seen =
            ObservedKey { key: Text::from("k"), value: Some(Text::from("v")), revision: None };
        let drawn: Vec<Request> =
            (0..1_000).map(|_| choose(1, Some(&seen), "new", &mut rng)).collect();
        let count = |wanted: fn(&Request) -> bool| drawn.iter().filter(|it| wanted(it)).count();
        assert!(count(|it| *it == Request::Get) > 300);
        assert!(count(|it| matches!(it, Request::Put { .. })) > 150);
        assert!(count(|it| *it == Request::Delete) > 40);
        let cas_from_seen = |it: &Request| {
            let Request::Cas { expect: Expect::Value(value), .. } = it else { return false };
            &**value == "v"
        };
        assert!(count(cas_from_seen) > 100);
        assert!(count(|it| matches!(it, Request::Cas { value: None, .. })) > 10);
        let numbers = (0..100).map(|_| choose(2, None, "new", &mut rng));
        let fits = |it: &Request| matches!(it, Request::Get | Request::Incr { by: 1..=9 });
        assert!(numbers.into_iter().all(|it| fits(&it)));
        let plain = (0..100).map(|_| choose(0, None, "new", &mut rng));
        let fits = |it: &Request| matches!(it, Request::Get | Request::Put { .. });
        assert!(plain.into_iter().all(|it| fits(&it)));
    }

    #[test]
    fn only_the_ttl_slot_gets_ttls() {
        let mut rng = Rng::new(7);
        let (last_seen, key) = (LastSeen::default(), Text::from("k"));
        for slot in 0..WEIGHTS.len() {
            let mut draw = || last_seen.choose(slot, key.clone(), "new", &mut rng);
            let drawn: Vec<KeyRequest> = (0..300).map(|_| draw()).collect();
            let expiring = drawn.iter().filter(|it| it.lifetime_ms.is_some());
            let stores =
                |it: &KeyRequest| matches!(it.request, Request::Put { .. } | Request::Cas { .. });
            assert!(expiring.clone().all(stores));
            let count = expiring.count();
            assert!(if KeyUsage::of(slot) == KeyUsage::Timed { count > 40 } else { count == 0 });
        }
    }
}
