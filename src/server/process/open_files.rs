//! The limit of open files of this process.
//!
//! The soft limit is usually 1,024, for programs that pass descriptors to `select`. The hard limit
//! is what the administrator allows.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit to the hard one. If the system refuses, the soft limit stays unchanged.
pub fn raise() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::debug!("cannot raise the open file limit: {error}");
    }
}

/// The number of files that may be open at a time.
#[must_use]
pub fn allowed() -> usize {
    let limit = getrlimit(Resource::Nofile).current;
    limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX))
}
