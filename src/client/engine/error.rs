//! The errors of transactions, with the causes that the released `Error` cannot represent.

use std::fmt;

use tandem_protocol::message::TRANSACTION_KEYS_MAX;

use crate::{Error, ErrorKind};

pub type Result<T> = std::result::Result<T, EngineError>;

/// Only `Failed` may have had an effect. `compat` converts the others for applications.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum EngineError {
    TooLarge(ExceededLimit),
    /// The transaction needs more memory than its `MemoryPool` allows one command.
    OutOfMemory {
        bytes_max: usize,
    },
    /// Other commands have held the memory of the pool for the whole timeout.
    MemoryTimeout,
    Failed(Error),
}

/// The limit that a transaction exceeds.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ExceededLimit {
    Bytes(u32),
    Operations(u32),
    /// `TRANSACTION_KEYS_MAX` keys or this many bytes: the limits of `Command::Transaction`.
    KeysOrBytes(u32),
}

impl EngineError {
    /// Whether a server, a namespace or a quota lacks the space. The refusal of a retry does not
    /// count, because an earlier attempt may have been applied.
    #[must_use]
    pub fn is_full(&self) -> bool {
        matches!(self.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
            && self.had_no_effect()
    }

    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            EngineError::TooLarge(_) | EngineError::OutOfMemory { .. } => ErrorKind::ValueTooLarge,
            EngineError::MemoryTimeout => ErrorKind::Unavailable,
            EngineError::Failed(error) => error.kind(),
        }
    }

    #[must_use]
    pub fn had_no_effect(&self) -> bool {
        !matches!(self, EngineError::Failed(error) if !error.had_no_effect())
    }

    /// Whether a request was refused for its size, or for that of the data that it needs.
    #[must_use]
    pub fn is_oversized(&self) -> bool {
        self.kind() == ErrorKind::ValueTooLarge && self.had_no_effect()
    }
}

impl From<Error> for EngineError {
    fn from(error: Error) -> EngineError {
        EngineError::Failed(error)
    }
}

impl std::error::Error for EngineError {}

impl fmt::Display for EngineError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Error::from(self.clone()).fmt(f)
    }
}

impl fmt::Display for ExceededLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExceededLimit::Bytes(bytes) => write!(f, "{bytes} bytes"),
            ExceededLimit::Operations(count) => write!(f, "{count} operations"),
            ExceededLimit::KeysOrBytes(bytes) => {
                write!(f, "{TRANSACTION_KEYS_MAX} keys or {bytes} bytes")
            }
        }
    }
}
