//! Classifies errors of `fjall` and `lsm-tree` by the action that they require.

use crate::durable::base::BaseError;

pub fn storage(error: lsm_tree::Error) -> BaseError {
    from_fjall(error.into())
}

pub fn from_fjall(error: fjall::Error) -> BaseError {
    match error {
        fjall::Error::Locked => BaseError::InUse,
        fjall::Error::InvalidVersion(found) => BaseError::UnsupportedFormat(format!("{found:?}")),
        fjall::Error::Io(error) => io(error),
        fjall::Error::Storage(fjall::LsmError::Io(error)) => io(error),
        fjall::Error::Poisoned => BaseError::Io("an earlier write failed".to_owned()),
        error => BaseError::Corrupt(error.to_string()),
    }
}

pub fn io(error: std::io::Error) -> BaseError {
    match error.kind() {
        std::io::ErrorKind::InvalidData | std::io::ErrorKind::UnexpectedEof => {
            BaseError::Corrupt(error.to_string())
        }
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => {
            BaseError::Full(error.to_string())
        }
        _ => BaseError::Io(error.to_string()),
    }
}
