//! Chooses the next operation of a session: at random, based on what the session saw last.

use std::collections::BTreeMap;

use tandem_history::{Expect, Outcome, Reply, Text, What};
use tandem_protocol::types::Revision;
use tandem_sim::rng::Rng;

use super::asked::Asked;
use super::keys::Use;

/// Shares of the slots: large values are rare, because all packets share the links.
const SHARES: [u64; 5] = [22, 26, 22, 6, 24];

/// A TTL that outlasts every run, so that a restore must contain the key.
pub const LONG_TTL_MS: u64 = 7 * 86_400_000;

/// What a session last saw at a slot.
pub struct Seen {
    key: Text,
    value: Option<Text>,
    revision: Option<Revision>,
}

/// What a session last saw, by slot.
#[derive(Default)]
pub struct Memory(BTreeMap<usize, Seen>);

pub fn slot(rng: &mut Rng) -> usize {
    rng.weighted(&SHARES)
}

impl Memory {
    /// The next operation on `key`, the current key of `slot`; `value` is unique.
    pub fn choose(&self, slot: usize, key: Text, value: &str, rng: &mut Rng) -> Asked {
        let known = self.0.get(&slot).filter(|it| it.key == key);
        let what = choose(slot, known, value, rng);
        let stores = match &what {
            What::Put { .. } | What::Cas { value: Some(_), .. } => true,
            What::Get | What::Delete | What::Cas { value: None, .. } | What::Incr { .. } => false,
        };
        let expires = Use::of(slot) == Use::Timed && stores && rng.below(10) < 7;
        Asked { key, what, lifetime_ms: expires.then(|| lifetime_ms(rng)) }
    }

    /// Records what an answer says about the key, for the next `cas`.
    pub fn keep(&mut self, slot: usize, asked: &Asked, outcome: &Outcome) {
        let Outcome::Ok(answer) = outcome else { return };
        let value = match (&answer.reply, &asked.what) {
            (Reply::Value(value), _) => value.clone(),
            (Reply::Stored, What::Put { value }) => Some(value.clone()),
            (Reply::Swapped(true), What::Cas { value, .. }) => value.clone(),
            _ => None,
        };
        let revision = answer.revision.filter(|_| value.is_some());
        self.0.insert(slot, Seen { key: asked.key.clone(), value, revision });
    }
}

/// Most TTLs end while a client reads the key, some are longer than a failover.
fn lifetime_ms(rng: &mut Rng) -> u64 {
    match rng.below(8) {
        0 => LONG_TTL_MS,
        1 => rng.between(1_000, 4_000),
        _ => rng.between(5, 300),
    }
}

fn choose(slot: usize, known: Option<&Seen>, value: &str, rng: &mut Rng) -> What {
    let value = Text::from(value);
    let draw = rng.below(100);
    let mut cas = |value: Option<Text>| {
        let expect = match known {
            Some(Seen { revision: Some(revision), .. }) if rng.below(2) == 0 => {
                Expect::Revision(*revision)
            }
            Some(Seen { value: Some(value), .. }) => Expect::Value(value.clone()),
            _ => Expect::Absent,
        };
        What::Cas { expect, value }
    };
    match (Use::of(slot), draw) {
        (_, 0..40) => What::Get,
        (Use::Counter, _) => What::Incr { by: rng.between(1, 9) as i64 },
        (Use::Plain, _) | (Use::Mixed, 40..60) | (Use::Big, 40..85) => What::Put { value },
        (Use::Mixed, 60..68) | (Use::Timed, 40..44) => What::Delete,
        (Use::Mixed, 96..) => cas(None),
        (Use::Mixed | Use::Big, _) | (Use::Timed, 44..60) => cas(Some(value)),
        // Mostly reads, because they observe the expiry.
        (Use::Timed, 60..80) => What::Get,
        (Use::Timed, _) => What::Put { value },
    }
}

#[cfg(test)]
mod tests {
    //! Goal: all operations occur, and a `cas` uses what the session saw.
    //! Method: draw many and look at them.

    use super::*;

    #[test]
    fn all_operations_come() {
        let mut rng = Rng::new(7);
        let seen = Seen { key: Text::from("k"), value: Some(Text::from("v")), revision: None };
        let drawn: Vec<What> =
            (0..1_000).map(|_| choose(1, Some(&seen), "new", &mut rng)).collect();
        let count = |wanted: fn(&What) -> bool| drawn.iter().filter(|it| wanted(it)).count();
        assert!(count(|it| *it == What::Get) > 300);
        assert!(count(|it| matches!(it, What::Put { .. })) > 150);
        assert!(count(|it| *it == What::Delete) > 40);
        let cas_from_seen = |it: &What| {
            let What::Cas { expect: Expect::Value(value), .. } = it else { return false };
            &**value == "v"
        };
        assert!(count(cas_from_seen) > 100);
        assert!(count(|it| matches!(it, What::Cas { value: None, .. })) > 10);
        let numbers = (0..100).map(|_| choose(2, None, "new", &mut rng));
        let fits = |it: &What| matches!(it, What::Get | What::Incr { by: 1..=9 });
        assert!(numbers.into_iter().all(|it| fits(&it)));
        let plain = (0..100).map(|_| choose(0, None, "new", &mut rng));
        let fits = |it: &What| matches!(it, What::Get | What::Put { .. });
        assert!(plain.into_iter().all(|it| fits(&it)));
    }

    #[test]
    fn only_what_is_stored_at_its_slot_expires() {
        let mut rng = Rng::new(7);
        let (memory, key) = (Memory::default(), Text::from("k"));
        for slot in 0..SHARES.len() {
            let mut draw = || memory.choose(slot, key.clone(), "new", &mut rng);
            let drawn: Vec<Asked> = (0..300).map(|_| draw()).collect();
            let expiring = drawn.iter().filter(|it| it.lifetime_ms.is_some());
            let stores = |it: &Asked| matches!(it.what, What::Put { .. } | What::Cas { .. });
            assert!(expiring.clone().all(stores));
            let count = expiring.count();
            assert!(if Use::of(slot) == Use::Timed { count > 40 } else { count == 0 });
        }
    }
}
