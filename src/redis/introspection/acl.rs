//! `ACL`, which only describes the users. `--resp-users` and `[access]` define them.

use std::sync::Arc;

use bytes::Bytes;
use tandem_protocol::database::{Database, EMPTY_NAME_KEY};
use tandem_protocol::text;

use crate::commands::{quoted, unknown_subcommand};
use crate::resp::reply::RespReply;
use crate::state::RespServer;
use crate::state::users::SharedUser;

const HELP: [&str; 5] = [
    "ACL <subcommand>. Subcommands are:",
    "WHOAMI",
    "    Return the name of this connection's user.",
    "USERS, LIST",
    "    Return the names of the users, or their permissions.",
];

/// Runs `ACL` with the arguments after its name.
pub fn run(server: &RespServer, args: &[Bytes]) -> Result<RespReply, RespReply> {
    // Only the operator's own user learns which applications share the sidecar.
    let is_default = Arc::ptr_eq(&server.user, &server.shared.default_user);
    let users = if is_default { server.shared.all_users() } else { vec![server.user.clone()] };
    match (quoted(&args[0]).to_lowercase().as_str(), &args[1..]) {
        ("whoami", []) => Ok(RespReply::bulk(server.user.name.clone())),
        ("users", []) => Ok(RespReply::bulks(users.iter().map(|user| user.name.clone().into()))),
        ("list", []) => {
            Ok(RespReply::bulks(users.iter().map(|user| describe(server, user).into())))
        }
        ("help", []) => Ok(RespReply::help(&HELP)),
        _ => Err(unknown_subcommand("acl", &args[0], &["whoami", "users", "list"])),
    }
}

/// A line of `ACL LIST`, without the hashes of passwords. A database is a selector, as in Valkey.
fn describe(server: &RespServer, user: &SharedUser) -> String {
    let mut line = format!("user {} on", user.name);
    if !server.shared.options.needs_auth() && user.execution.user.namespace.read().is_none() {
        line += " nopass";
    }
    let Some(restriction) = user.execution.user.permissions() else {
        return line + " ~* &* +@all";
    };
    for (permission, rules) in [("", &restriction.grant.write), ("%R", &restriction.grant.read)] {
        for rule in rules {
            let (database, name) = Database::split(rule);
            let name = rule.strip_prefix(EMPTY_NAME_KEY).unwrap_or(name);
            let keys = format!("{permission}~{0}* &{0}*", text::escaped(name));
            line += &match name.len() == rule.len() {
                true => format!(" {keys}"),
                false => format!(" (db={database} {keys} +@all)"),
            };
        }
    }
    line + " +@all"
}
