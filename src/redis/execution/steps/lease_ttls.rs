//! The TTL of a key that is attached to a lease.
//!
//! A primary knows only the leases of its own key set. For any other lease, it returns the lease's
//! ID without a TTL, and the commands that report a TTL need a second request.

use tandem_client::{Error, Session};
use tandem_protocol::message::{KeyMetadata, StepResult};
use tandem_protocol::row::LeaseId;

use crate::commands::key_command::KeyCommand;

/// The remaining TTL of a lease, in milliseconds.
///
/// # Errors
/// The lease could not be read.
pub async fn lease_ttl_ms(session: &Session, lease: LeaseId) -> Result<Option<u64>, Error> {
    let ttl = Box::pin(session.engine().remaining_ttl(None, Some(lease))).await?;
    Ok(ttl.map(|it| it.as_millis() as u64))
}

/// Completes the results of steps with the TTLs of their leases.
#[derive(Default)]
pub struct LeaseTtlResolver {
    /// Nothing is read after a failure, so that a pipeline waits for at most one timeout.
    has_failed: bool,
}

impl LeaseTtlResolver {
    /// Sets the TTL in the result of each operation that reports it. If a TTL stays unknown, the
    /// reply to that operation is an error.
    pub async fn resolve<'a>(
        &mut self,
        session: &Session,
        operations: impl Iterator<Item = &'a KeyCommand>,
        results: &mut [StepResult],
    ) {
        for (operation, result) in operations.zip(results) {
            if let StepResult::Stat(KeyMetadata { ttl_ms, lease: Some(lease), .. }) = result
                && ttl_ms.is_none()
                && operation.format.reports_ttl()
                && !self.has_failed
            {
                match lease_ttl_ms(session, *lease).await {
                    Ok(remaining) => *ttl_ms = remaining,
                    Err(_) => self.has_failed = true,
                }
            }
        }
    }
}
