//! The subcommands of Redis and their arities, including those that the sidecar does not support.
//! Any other aborts a `MULTI`, as in Redis.

use super::{CommandSpec, is_keyword, unknown_subcommand};
use crate::resp::reply::RespReply;

pub(super) type Subcommands = &'static [(&'static str, i32)];

pub(super) const CLIENT: Subcommands = &[
    ("caching", 3),
    ("capa", -3),
    ("getname", 2),
    ("getredir", 2),
    ("help", 2),
    ("id", 2),
    ("import-source", 3),
    ("info", 2),
    ("kill", -3),
    ("list", -2),
    ("no-evict", 3),
    ("no-touch", 3),
    ("pause", -3),
    ("reply", 3),
    ("setinfo", 4),
    ("setname", 3),
    ("tracking", -3),
    ("trackinginfo", 2),
    ("unblock", -3),
    ("unpause", 2),
];

pub(super) const CONFIG: Subcommands =
    &[("get", -3), ("help", 2), ("resetstat", 2), ("rewrite", 2), ("set", -4)];

pub(super) const OBJECT: Subcommands =
    &[("encoding", 3), ("freq", 3), ("help", 2), ("idletime", 3), ("refcount", 3)];

pub(super) const SCRIPT: Subcommands = &[
    ("debug", 3),
    ("exists", -3),
    ("flush", -2),
    ("help", 2),
    ("kill", 2),
    ("load", 3),
    ("show", 3),
];

impl CommandSpec {
    /// Checks the subcommand of a command that is being queued in a `MULTI`.
    ///
    /// # Errors
    /// Redis has no such subcommand, or does not allow it in a transaction.
    pub fn check_queued_subcommand(&self, given: &[u8]) -> Result<(), RespReply> {
        match self.subcommands.iter().find(|(name, _)| is_keyword(given, name)) {
            // It would suppress the reply to `EXEC`.
            Some(("reply", _)) => Err(RespReply::error(format!(
                "ERR Command '{}|reply' not allowed inside a transaction",
                self.name
            ))),
            None if !self.subcommands.is_empty() => {
                let names = Vec::from_iter(self.subcommands.iter().map(|(name, _)| *name));
                Err(unknown_subcommand(self.name, given, &names))
            }
            _ => Ok(()),
        }
    }
}
