//! The types of values as applications see them. The stored `ValueKind` has further variants.

use std::fmt;

use serde::{Deserialize, Serialize};
use tandem_protocol::row;
use tandem_protocol::types::{Key, Record, Revision, Value};

/// The type of a key's value.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub enum ValueKind {
    #[default]
    String,
    List,
    Hash,
    Set,
    SortedSet,
    Stream,
}

impl ValueKind {
    pub const ALL: [ValueKind; 6] = {
        use ValueKind::{Hash, List, Set, SortedSet, Stream, String};
        [String, List, Hash, Set, SortedSet, Stream]
    };

    #[must_use]
    pub fn is_collection(self) -> bool {
        self != ValueKind::String
    }

    /// The name that Redis's `TYPE` returns.
    #[must_use]
    pub fn name(self) -> &'static str {
        row::ValueKind::from(self).name()
    }
}

impl fmt::Display for ValueKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[doc(hidden)]
impl From<row::ValueKind> for ValueKind {
    fn from(kind: row::ValueKind) -> ValueKind {
        ValueKind::ALL[kind.visible() as usize]
    }
}

#[doc(hidden)]
impl From<ValueKind> for row::ValueKind {
    fn from(kind: ValueKind) -> row::ValueKind {
        row::ValueKind::ALL[kind as usize]
    }
}

/// A key of any type, as a scan returns it.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct ScannedKey {
    pub key: Key,
    /// Empty for a collection, and in a scan without values.
    pub value: Value,
    /// The revision of the last change. For a collection, that is the last change of any element.
    pub revision: Revision,
    pub kind: ValueKind,
}

impl ScannedKey {
    /// Drops the kind, so that a collection looks like an empty string.
    #[must_use]
    pub fn into_record(self) -> Record {
        Record { key: self.key, value: self.value, revision: self.revision }
    }
}

impl From<Record> for ScannedKey {
    fn from(Record { key, value, revision }: Record) -> ScannedKey {
        ScannedKey { key, value, revision, kind: ValueKind::String }
    }
}

#[doc(hidden)]
impl From<row::ScannedKey> for ScannedKey {
    fn from(row::ScannedKey { key, value, revision, kind }: row::ScannedKey) -> ScannedKey {
        ScannedKey { key, value, revision, kind: kind.into() }
    }
}
