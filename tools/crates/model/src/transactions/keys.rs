//! The keys of the transaction model and their values.
//!
//! Key set A has the keys `a` and `x`, key set B has `b`, and key set C has `c`. A value is the
//! attempt that wrote it, so it also serves as the key's revision.

use std::fmt;

use super::spec::AttemptId;

const NAMES: [u8; 4] = *b"axbc";

/// A key set of the model.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum SetId {
    A,
    B,
    C,
}

impl SetId {
    pub const ALL: [SetId; 3] = [SetId::A, SetId::B, SetId::C];

    #[must_use]
    pub fn index(self) -> usize {
        self as usize
    }

    #[must_use]
    pub fn keys(self) -> Keys {
        const KEYS: [Keys; 3] = [Keys::named("ax"), Keys::named("b"), Keys::named("c")];
        KEYS[self.index()]
    }
}

/// A set of keys.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct Keys(u8);

impl Keys {
    pub const NONE: Keys = Keys(0);

    /// The keys with these one-letter names.
    #[must_use]
    pub const fn named(names: &str) -> Keys {
        let (mut bits, mut rest) = (0, names.as_bytes());
        while let [name, tail @ ..] = rest {
            let mut index = 0;
            while NAMES[index] != *name {
                index += 1;
            }
            bits |= 1 << index;
            rest = tail;
        }
        Keys(bits)
    }

    #[must_use]
    pub fn union(self, other: Keys) -> Keys {
        Keys(self.0 | other.0)
    }

    #[must_use]
    pub fn without(self, other: Keys) -> Keys {
        Keys(self.0 & !other.0)
    }

    /// Those of the keys that are in `set`.
    #[must_use]
    pub fn within(self, set: SetId) -> Keys {
        Keys(self.0 & set.keys().0)
    }

    #[must_use]
    pub fn overlaps(self, other: Keys) -> bool {
        self.0 & other.0 != 0
    }

    #[must_use]
    pub fn is_single(self) -> bool {
        self.0.is_power_of_two()
    }

    /// Each key on its own.
    pub fn each(self) -> impl Iterator<Item = Keys> {
        self.indices().map(|index| Keys(1 << index))
    }

    /// Every subset of the keys.
    pub fn subsets(self) -> impl Iterator<Item = Keys> {
        (0..=self.0).filter(move |bits| bits & !self.0 == 0).map(Keys)
    }

    /// The key sets of the keys, in ascending order.
    pub fn sets(self) -> impl DoubleEndedIterator<Item = SetId> {
        SetId::ALL.into_iter().filter(move |set| self.overlaps(set.keys()))
    }

    fn indices(self) -> impl Iterator<Item = usize> {
        (0..NAMES.len()).filter(move |index| self.0 & (1 << index) != 0)
    }
}

impl fmt::Display for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.indices().map(|it| char::from(NAMES[it]).into()).collect();
        f.write_str(&names.join(","))
    }
}

/// The value of every key: 0 if it is absent, and otherwise the number of its writer.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct Values([u8; NAMES.len()]);

impl Values {
    pub fn write(&mut self, keys: Keys, writer: AttemptId) {
        for index in keys.indices() {
            self.0[index] = writer.number();
        }
    }

    /// Replaces the values of `keys` with those in `other`.
    pub fn copy_from(&mut self, other: Values, keys: Keys) {
        for index in keys.indices() {
            self.0[index] = other.0[index];
        }
    }

    /// The values of `keys`, with all other keys absent.
    #[must_use]
    pub fn only(self, keys: Keys) -> Values {
        let mut values = Values::default();
        values.copy_from(self, keys);
        values
    }

    #[must_use]
    pub fn all_exist(self, keys: Keys) -> bool {
        keys.indices().all(|index| self.0[index] != 0)
    }

    #[must_use]
    pub fn describe(self, keys: Keys) -> String {
        let describe = |index: usize| match self.0[index] {
            0 => format!("{} absent", char::from(NAMES[index])),
            writer => format!("{} from T{writer}", char::from(NAMES[index])),
        };
        keys.indices().map(describe).collect::<Vec<_>>().join(", ")
    }
}
