//! A blocking Redis connection, and the classification of the sidecar's replies.

use std::net::TcpStream;
use std::str::FromStr;

use anyhow::{Result, anyhow, bail};
use redis_protocol::resp2::types::OwnedFrame;
use tandem_local::resp::RespConnection;

pub type RedisConnection = RespConnection<TcpStream>;

/// A command and its arguments.
pub type RedisRequest = Vec<String>;

/// A request whose arguments contain no spaces.
pub fn request(line: &str) -> RedisRequest {
    line.split(' ').map(str::to_owned).collect()
}

/// The outcome of a command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CommandOutcome<T> {
    Applied(T),
    /// `TRYAGAIN`, a transaction that `WATCH` aborted, or a pop that found nothing.
    NotApplied,
    /// `UNCERTAIN`: applied at most once, possibly after later commands.
    Uncertain,
}

impl<T> CommandOutcome<T> {
    /// Classifies `reply`; `parse` decodes a successful reply.
    ///
    /// # Errors
    /// The reply is an unexpected error, or `parse` rejects it.
    pub fn of(reply: &OwnedFrame, parse: impl FnOnce(&OwnedFrame) -> Option<T>) -> Result<Self> {
        match reply {
            OwnedFrame::Error(text) if text.starts_with("TRYAGAIN") => {
                Ok(CommandOutcome::NotApplied)
            }
            OwnedFrame::Error(text) if text.starts_with("UNCERTAIN") => {
                Ok(CommandOutcome::Uncertain)
            }
            OwnedFrame::Error(text) => bail!("unexpected error reply: {text}"),
            _ => parse(reply)
                .map(CommandOutcome::Applied)
                .ok_or_else(|| anyhow!("unexpected reply: {reply:?}")),
        }
    }

    pub fn applied(self) -> Option<T> {
        match self {
            CommandOutcome::Applied(result) => Some(result),
            CommandOutcome::NotApplied | CommandOutcome::Uncertain => None,
        }
    }
}

pub fn ok(reply: &OwnedFrame) -> Option<()> {
    matches!(reply, OwnedFrame::SimpleString(text) if text == b"OK").then_some(())
}

pub fn integer(reply: &OwnedFrame) -> Option<u64> {
    let OwnedFrame::Integer(number) = reply else { return None };
    u64::try_from(*number).ok()
}

/// A value that is a decimal number; zero for a missing key.
pub fn number<T: FromStr + Default>(reply: &OwnedFrame) -> Option<T> {
    match reply {
        OwnedFrame::BulkString(text) => str::from_utf8(text).ok()?.parse().ok(),
        OwnedFrame::Null => Some(T::default()),
        _ => None,
    }
}

/// The reply to an `MGET` of `N` numbers.
pub fn numbers<T: FromStr + Default, const N: usize>(reply: &OwnedFrame) -> Option<[T; N]> {
    let OwnedFrame::Array(values) = reply else { return None };
    values.iter().map(number).collect::<Option<Vec<T>>>()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    //! Goal: only `TRYAGAIN` and `UNCERTAIN` are acceptable errors.
    //! Method: a reply of each kind to a command that returns an integer.

    use super::*;

    #[test]
    fn other_errors_and_replies_of_the_wrong_type_fail() {
        let outcome = |reply| CommandOutcome::of(&reply, integer).ok();
        let error = |text: &str| outcome(OwnedFrame::Error(text.to_owned()));
        assert_eq!(outcome(OwnedFrame::Integer(3)), Some(CommandOutcome::Applied(3)));
        assert_eq!(error("TRYAGAIN timed out"), Some(CommandOutcome::NotApplied));
        assert_eq!(error("UNCERTAIN timed out"), Some(CommandOutcome::Uncertain));
        assert_eq!(error("ERR timed out"), None);
        assert_eq!(outcome(OwnedFrame::Null), None);
    }
}
