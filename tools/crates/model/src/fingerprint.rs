//! Canonical fingerprints: two states that can never be distinguished have the same one.
//!
//! State machines store readings of their clock, and the clock advances. Of a reading only its age
//! matters, up to the longest span that any age is compared with. Of a deadline it only matters
//! whether it has passed, or how far away it is. So this hasher treats every number from
//! `CLOCK_START` up as a time on the current machine's clock, and hashes only its relevant part.
//!
//! Readings and deadlines differ in their phase: clocks advance in whole units, and no span of a
//! world's timing is a multiple of any unit (see `spec`).

use std::hash::{Hash, Hasher};

/// Clocks start here; all other numbers of a state machine are smaller.
pub const CLOCK_START: u64 = 1 << 50;

/// A deadline that is at least this far away never comes.
const NEVER: u64 = 1 << 39;

const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
const ADDEND: u64 = 0xd1b5_4a32_d192_ed03;

/// The clock that times are compared with.
#[derive(Clone, Copy, Debug)]
pub struct ReferenceClock {
    pub now: u64,
    /// The clock only shows multiples of this, counted from `CLOCK_START`.
    pub unit: u64,
    /// All readings older than this many units count as equally old.
    pub horizon: u64,
}

/// The hasher.
#[derive(Clone, Debug)]
pub struct Fingerprint {
    sum: u64,
    clock: Option<ReferenceClock>,
}

impl Fingerprint {
    /// A hasher for data without times.
    #[must_use]
    pub fn timeless() -> Fingerprint {
        Fingerprint { sum: ADDEND, clock: None }
    }

    /// A hasher for data whose times are all on one clock.
    #[must_use]
    pub fn at(clock: ReferenceClock) -> Fingerprint {
        Fingerprint { sum: ADDEND, clock: Some(clock) }
    }

    /// The fingerprint of a single value.
    #[must_use]
    pub fn of(mut self, value: &impl Hash) -> u64 {
        value.hash(&mut self);
        self.finish()
    }

    fn mix(&mut self, word: u64) {
        let product = u128::from(self.sum ^ word) * u128::from(MULTIPLIER);
        let folded = (product as u64) ^ ((product >> 64) as u64);
        self.sum = folded.rotate_left(29).wrapping_add(ADDEND);
    }
}

impl ReferenceClock {
    /// The part of a time that matters.
    fn canonical(&self, time: u64) -> u64 {
        const AGE: u64 = 1 << 60;
        const DUE: u64 = 2 << 60;
        const COMING: u64 = 3 << 60;
        let is_reading = (time - CLOCK_START).is_multiple_of(self.unit);
        match time.checked_sub(self.now) {
            None | Some(0) if is_reading => AGE | ((self.now - time) / self.unit).min(self.horizon),
            None | Some(0) => DUE,
            Some(ahead) => COMING | ahead.min(NEVER),
        }
    }
}

impl Hasher for Fingerprint {
    fn finish(&self) -> u64 {
        self.sum
    }

    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.mix(u64::from_le_bytes(word));
        }
    }

    fn write_u8(&mut self, value: u8) {
        self.mix(u64::from(value));
    }

    fn write_u16(&mut self, value: u16) {
        self.mix(u64::from(value));
    }

    fn write_u32(&mut self, value: u32) {
        self.mix(u64::from(value));
    }

    fn write_u64(&mut self, value: u64) {
        match self.clock {
            Some(clock) if value >= CLOCK_START => self.mix(clock.canonical(value)),
            Some(_) | None => self.mix(value),
        }
    }

    fn write_usize(&mut self, value: usize) {
        self.mix(value as u64);
    }
}

#[cfg(test)]
mod tests {
    //! Goal: only distinguishable states have different fingerprints.
    //! Method: readings and deadlines relative to a moving clock.

    use super::*;

    fn of(now: u64, time: u64) -> u64 {
        let now = CLOCK_START + now;
        let mut fingerprint = Fingerprint::at(ReferenceClock { now, unit: 10, horizon: 3 });
        fingerprint.write_u64(CLOCK_START + time);
        fingerprint.finish()
    }

    #[test]
    fn a_clock_reading_is_hashed_by_its_age() {
        assert_eq!(of(20, 10), of(70, 60));
        assert_ne!(of(20, 10), of(30, 10));
        assert_eq!(of(50, 10), of(60, 10), "beyond the horizon all are equally old");
        assert_ne!(of(40, 10), of(30, 10));
    }

    #[test]
    fn a_deadline_is_hashed_by_its_distance() {
        assert_eq!(of(20, 15), of(90, 15));
        assert_eq!(of(20, 25), of(30, 35));
        assert_ne!(of(20, 25), of(20, 35));
        assert_ne!(of(20, 15), of(20, 10), "a reading is no deadline");
    }

    #[test]
    fn other_numbers_are_hashed_unchanged() {
        let mut one = Fingerprint::timeless();
        let mut other = one.clone();
        one.write_u64(CLOCK_START + 1);
        other.write_u64(CLOCK_START + 2);
        assert_ne!(one.finish(), other.finish());
    }
}
