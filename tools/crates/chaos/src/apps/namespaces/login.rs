//! Connections to a namespace, and the replies that a fault excuses.

use anyhow::{Result, bail};
use redis_protocol::resp2::types::OwnedFrame;
use tandem_local::resp::error_in;

use super::NamespacesContext;
use crate::apps::redis::connection::{CommandOutcome, RedisConnection, RedisRequest, ok};
use crate::apps::redis::sidecars;

pub enum LoginOutcome {
    Accepted(RedisConnection),
    Refused,
    /// No server has answered the sidecar.
    Unanswered,
}

pub fn try_log_in(
    context: &NamespacesContext,
    sidecar: u8,
    name: &str,
    password: &str,
) -> Result<LoginOutcome> {
    let mut connection = sidecars::connect(&context.app, sidecar)?;
    Ok(match &connection.pipeline(&[["AUTH", name, password]])?[0] {
        OwnedFrame::Error(text) if text.starts_with("WRONGPASS") => LoginOutcome::Refused,
        reply => match CommandOutcome::of(reply, ok)?.applied() {
            Some(()) => LoginOutcome::Accepted(connection),
            None => LoginOutcome::Unanswered,
        },
    })
}

/// A valid password is refused while the sidecar reaches only servers with older settings.
pub fn log_in(
    context: &NamespacesContext,
    sidecar: u8,
    name: &str,
    password: &str,
) -> Result<RedisConnection> {
    context.insist(&format!("a login to {name} at sidecar {sidecar}"), || {
        Ok(match try_log_in(context, sidecar, name, password)? {
            LoginOutcome::Accepted(connection) => Some(connection),
            LoginOutcome::Refused | LoginOutcome::Unanswered => None,
        })
    })
}

/// Sends a pipeline. Its outcome is that of its first command that has failed.
///
/// # Errors
/// The connection failed, or a reply has an error that no fault excuses.
pub fn ask(
    connection: &mut RedisConnection,
    requests: &[RedisRequest],
) -> Result<CommandOutcome<Vec<OwnedFrame>>> {
    let replies = connection.pipeline(requests)?;
    Ok(match replies.iter().find_map(error_in) {
        None => CommandOutcome::Applied(replies),
        Some(error) if error.starts_with("TRYAGAIN") => CommandOutcome::NotApplied,
        Some(error) if error.starts_with("UNCERTAIN") => CommandOutcome::Uncertain,
        Some(error) => bail!("unexpected error reply: {error}"),
    })
}

/// The strings in a reply, at any depth.
pub fn strings(reply: &OwnedFrame) -> Vec<String> {
    match reply {
        OwnedFrame::BulkString(bytes) => vec![String::from_utf8_lossy(bytes).into_owned()],
        OwnedFrame::Array(elements) => elements.iter().flat_map(strings).collect(),
        _ => Vec::new(),
    }
}
