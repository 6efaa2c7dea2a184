//! The reserved IDs of cluster requests. The application's requests are numbered from 1.

/// Queries for the view.
pub(crate) const VIEW_QUERY_ID: u64 = 0;

/// The passwords of namespaces. Their answers are ignored.
pub(crate) const LOGIN_ID: u64 = u64::MAX - 4;

/// Queries for the addresses of the metaservers.
pub(crate) const METASERVERS_ID: u64 = u64::MAX - 3;

/// Queries for the size limits.
pub(crate) const SIZE_LIMITS_ID: u64 = u64::MAX - 2;

/// Long polls for failovers.
pub(crate) const FAILOVER_POLL_ID: u64 = u64::MAX - 1;

/// Keepalive pings.
pub(crate) const PING_ID: u64 = u64::MAX;
