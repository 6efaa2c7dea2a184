//! Turns RDB files into the items of an import. `tandem_rdb` has their parser.

pub mod plan;
#[cfg(test)]
mod tests;

use std::fs::File;

pub use tandem_rdb::reader::{
    AUX_UNKNOWN_TYPE, OPCODE_AUX, OPCODE_END, OPCODE_EXPIRY_MS, OPCODE_SELECT, RdbKey, RdbReader,
    RdbRecord, RdbValuePart, describe_key, is_known_type,
};

use crate::remote::clock::ServerClock;
use crate::remote::slots::HashSlots;

pub struct RdbFile {
    pub file: File,
    /// For a shard of a cluster that is copied completely, the slots that it serves.
    pub slots: Option<HashSlots>,
    /// The clock of the expiry times.
    pub clock: ServerClock,
}
