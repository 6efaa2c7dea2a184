//! Keys with the prefix that format 2 reserves. Only older servers can create them. They must
//! survive the upgrade, and block the finalization until they are deleted.

use anyhow::{Context, Result, ensure};
use tandem_client::{Key, Session, block_on};
use tandem_protocol::system::{
    LEASE_INDEX_PREFIX, RESERVED_PREFIX, RESIDENT_PREFIX, TTL_INDEX_PREFIX,
};
use tandem_protocol::text::in_quotes;

use super::cli::Cli;

/// A key in each range that system rows use, and one outside them.
fn keys() -> [Key; 4] {
    [RESERVED_PREFIX, RESIDENT_PREFIX, TTL_INDEX_PREFIX, LEASE_INDEX_PREFIX]
        .map(|prefix| [prefix, b"of an application"].concat().into())
}

pub fn store(session: &Session) -> Result<()> {
    keys().into_iter().try_for_each(|key| Ok(block_on(session.put(key, "value")).map(drop)?))
}

/// Checks that the finalization is refused because of the keys, and deletes them.
pub fn check_and_delete(session: &Session, admin: &Cli) -> Result<()> {
    let message = admin.finalize_format().err().context("finalize-format succeeded")?.to_string();
    for key in keys() {
        let name = in_quotes(&key);
        ensure!(message.contains(&name), "finalize-format does not name {name}: {message}");
        let found = block_on(session.get(key.clone()))?.item;
        ensure!(found.is_some_and(|it| it.value == "value"), "key {name} is lost");
        block_on(session.delete(key))?;
    }
    Ok(())
}
