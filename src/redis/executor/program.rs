//! The commands that a sidecar sends to an executor, in a `ScriptCall`.
//!
//! Sidecars and servers are upgraded separately, so this encoding is append-only like a message. An
//! executor declines a program that it cannot decode.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tandem_protocol::database::Database;

/// Commands on the keys of one key set, and the limits of their sidecar.
#[derive(Debug, Serialize, Deserialize)]
pub struct Program {
    pub commands: Vec<ProgramCommand>,
    /// Otherwise each command is a transaction, and the executor may run only the first of them.
    pub is_one_transaction: bool,
    pub key_bytes_max: usize,
    pub reply_bytes_max: usize,
    pub transaction_bytes_max: usize,
    pub script_time_max: Duration,
    pub script_bytes_max: usize,
    /// The number of databases. It follows the other fields, and an older sidecar omits it.
    #[serde(skip)]
    pub databases: u8,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum ProgramCommand {
    Script {
        database: Database,
        digest: String,
        /// Sent only after the executor has asked for it.
        source: Option<Bytes>,
        /// If the script is a library, the function to call.
        function: Option<Bytes>,
        keys: Vec<Bytes>,
        arguments: Vec<Bytes>,
        is_read_only: bool,
    },
    /// Any other command, as its client has sent it.
    Call { database: Database, args: Vec<Bytes> },
}

impl Program {
    pub fn encode(&self) -> Bytes {
        postcard::to_vec(&(self, self.databases)).expect("encoding into memory cannot fail").into()
    }

    pub fn decode(bytes: &[u8]) -> Option<Program> {
        let (program, rest) = postcard::take_from_bytes(bytes).ok()?;
        Some(Program { databases: rest.first().copied().unwrap_or(Database::COUNT), ..program })
    }
}
