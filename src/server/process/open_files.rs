//! The process's limit on open file descriptors (`RLIMIT_NOFILE`).
//!
//! The soft limit is usually 1,024, for the sake of `select`. The hard limit is the administrator's
//! actual limit.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit to the hard limit. On failure, the soft limit stays unchanged.
pub fn raise() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::debug!("cannot raise the open file limit: {error}");
    }
}

/// The current soft limit.
#[must_use]
pub fn allowed() -> usize {
    let limit = getrlimit(Resource::Nofile).current;
    limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX))
}
