//! Classifies errors of `fjall` and `lsm-tree` by the action that they require.

use crate::durable::base::BaseStoreError;

pub fn storage(error: lsm_tree::Error) -> BaseStoreError {
    from_fjall(error.into())
}

pub fn from_fjall(error: fjall::Error) -> BaseStoreError {
    match error {
        fjall::Error::Locked => BaseStoreError::InUse,
        fjall::Error::InvalidVersion(found) => {
            BaseStoreError::UnsupportedFormat(format!("{found:?}"))
        }
        fjall::Error::Io(error) => io(error),
        fjall::Error::Storage(fjall::LsmError::Io(error)) => io(error),
        fjall::Error::Poisoned => BaseStoreError::Io("an earlier write failed".to_owned()),
        error => BaseStoreError::Corrupt(error.to_string()),
    }
}

pub fn io(error: std::io::Error) -> BaseStoreError {
    match error.kind() {
        std::io::ErrorKind::InvalidData | std::io::ErrorKind::UnexpectedEof => {
            BaseStoreError::Corrupt(error.to_string())
        }
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => {
            BaseStoreError::Full(error.to_string())
        }
        _ => BaseStoreError::Io(error.to_string()),
    }
}

/// Maps a missing file to `None`.
pub fn optional<T>(found: std::io::Result<T>) -> std::io::Result<Option<T>> {
    match found {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}
