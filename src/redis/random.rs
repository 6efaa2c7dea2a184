//! Random numbers for seeds and identifiers, from the standard library's hash keys.

use std::hash::{BuildHasher, RandomState};

#[cfg(feature = "hooks")]
thread_local! {
    static SEEDED: std::cell::Cell<Option<u64>> = const { std::cell::Cell::new(None) };
}

/// Test builds only: makes the random numbers of this thread a function of `seed`.
#[cfg(feature = "hooks")]
pub fn seed_thread(seed: u64) {
    SEEDED.set(Some(seed));
}

#[must_use]
pub fn random_number() -> u64 {
    #[cfg(feature = "hooks")]
    if let Some(previous) = SEEDED.get() {
        SEEDED.set(Some(xxhash_rust::xxh3::xxh3_64(&previous.to_le_bytes())));
        return previous;
    }
    RandomState::new().hash_one(0)
}
