//! Acquires and renews a distributed lock for the commands `lock` and `elect`.

pub mod acquire;
pub mod schedule;

use std::ffi::OsString;
use std::time::Duration;

use tandem_protocol::types::Key;

use crate::parser::options::LockArgs;
use crate::parser::values;

/// The lock to acquire.
#[derive(Clone, Debug)]
pub struct LockRequest {
    pub name: Key,
    pub ttl: Duration,
    /// How long to wait for another holder; none to wait indefinitely.
    pub wait: Option<Duration>,
}

impl LockRequest {
    pub fn new(name: OsString, options: LockArgs) -> Result<LockRequest, String> {
        Ok(LockRequest { name: values::bytes("NAME", name)?, ttl: options.ttl, wait: options.wait })
    }
}
