//! Lists, hashes, sets, sorted sets and streams (rule 53), and paged strings (rule 63).
//!
//! ```text
//!   the key's row: header --+-- metadata of the type
//!                           +-- root of tree 0 --> page --> page ...    (system rows)
//!                           +-- root of tree 1 --> page --> page ...
//! ```
//!
//! A collection is a few counted B+ trees, whose roots are in the header. A small collection has no
//! pages. [`execute`] is a pure function from an [`Operation`], a header and pages to a reply and
//! the changed rows. An [`Execution`] computes the same in slices of bounded work, for primaries.
//!
//! Invariant: a reply depends only on the entries of the trees, never on how they are divided into
//! pages. No stored or received bytes can cause a panic.

mod collection;
mod event;
mod execution;
pub mod glob;
pub mod hash;
mod hashed;
mod header;
pub mod list;
mod memory;
mod merge;
pub mod number;
mod open;
mod operation;
mod part;
mod random;
pub mod raw;
mod rehearsal;
pub mod set;
pub mod sorted_set;
mod split;
pub mod stream;
pub mod string;
#[cfg(test)]
mod test_elements;
mod tree;

pub use collection::{
    CollectionChange, CollectionLimits, Executed, ExecutionContext, PageSource, Stop,
};
pub use event::{KeyEvent, KeyEventClass};
pub use execution::{Execution, WorkSlice, execute};
pub use hashed::ElementScan;
#[cfg(feature = "counters")]
pub use header::ENCODED_HEADERS;
pub use header::{CollectionId, CollectionSummary, ValueKind};
pub use memory::MemoryCollection;
pub use open::OpenCollection;
pub use operation::{EncodedOperation, EncodedReply, Operation, OperationAccess, OperationReply};
pub use random::{REPEATED_ELEMENTS_MAX, RandomPick};
pub use rehearsal::{
    REHEARSED_OPERATION_BYTES_MAX, REHEARSED_OPERATIONS_MAX, Rehearsal, RehearsalPause,
};
pub use tree::node::{PageNumber, Subtree, TreeEntry};
