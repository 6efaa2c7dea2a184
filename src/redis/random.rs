//! Random numbers for seeds and identifiers, from the standard library's hash keys.

use std::hash::{BuildHasher, RandomState};

#[must_use]
pub fn random_number() -> u64 {
    RandomState::new().hash_one(0)
}
