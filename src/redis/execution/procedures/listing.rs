//! Commands on all keys inside a script or a `MULTI` (rule 58).
//!
//! A listing is the scan that the command makes outside a transaction, corrected by the
//! transaction's own writes. It is no snapshot, and the commit does not validate it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use tandem_client::engine::{BufferedTransaction, WrittenKey};
use tandem_protocol::collections::glob;
use tandem_protocol::database::{Database, is_functions_key};

use super::buffered_keys::check_transaction_size;
use crate::commands::key_command::KeyOp;
use crate::commands::parsed::KeyspaceCommand;
use crate::execution::keyspace::{self, name_of};
use crate::execution::runner::{CommandResult, CommandRunner};
use crate::execution::steps::reads::{RevisionAtPosition, submit_all};
use crate::random::random_number;
use crate::resp::reply::RespReply;

/// The reads that `Listing::changes` has in flight.
const PARALLEL_READS: usize = 256;

/// What the listings of one transaction have read, so that a loop does not read it again.
#[derive(Default)]
pub struct ListingCache {
    /// For each database, names from a listing that `RANDOMKEY` has not drawn yet.
    undrawn: BTreeMap<Database, Vec<Bytes>>,
    is_stored: StoredKeys,
}

/// Whether the cluster has the keys that the transaction has written without reading them.
type StoredKeys = HashMap<Bytes, bool>;

pub async fn run(
    runner: &CommandRunner,
    transaction: &mut BufferedTransaction,
    cache: &mut ListingCache,
    database: Database,
    command: &KeyspaceCommand,
) -> CommandResult {
    if let Err(error) = keyspace::check_may_run(runner, database, command) {
        return Ok(error);
    }
    let listing = Listing { runner, transaction, database };
    Ok(match command {
        KeyspaceCommand::Matching(pattern) => RespReply::bulks(listing.matching(pattern).await?),
        KeyspaceCommand::Scan { cursor, pattern, count, kind } => {
            let (next, mut names) =
                keyspace::scan(runner, database, *cursor, pattern, *count, *kind).await?;
            let is_listed = |written: &WrittenKey| {
                written.kind.is_some_and(|it| kind.is_none_or(|kind| kind == it))
            };
            names.retain(|name| listing.written(name).as_ref().is_none_or(is_listed));
            // The stored pages lack the keys that the transaction has created, so the last page
            // adds them.
            if next == 0 {
                let changes = listing.changes(pattern, &mut cache.is_stored).await?.into_iter();
                // The stored key may have another type.
                let created = changes.filter(|(written, is_stored)| {
                    (!is_stored || kind.is_some()) && is_listed(written)
                });
                let listed = BTreeSet::from_iter(names.iter().cloned());
                names.extend(
                    created
                        .map(|(written, _)| name_of(written.key))
                        .filter(|name| !listed.contains(name)),
                );
            }
            keyspace::scan_reply(next, names)
        }
        KeyspaceCommand::Count => {
            let changes = listing.changes(b"*", &mut cache.is_stored).await?.into_iter();
            let growth: i64 = changes
                .map(|(written, is_stored)| {
                    i64::from(written.kind.is_some()) - i64::from(is_stored)
                })
                .sum();
            RespReply::Integer((keyspace::count(runner, database).await? + growth).max(0))
        }
        KeyspaceCommand::Random => listing
            .random(cache.undrawn.entry(database).or_default())
            .await?
            .map_or(RespReply::Null, RespReply::Bulk),
        KeyspaceCommand::DeleteDatabase => delete(runner, transaction, &[database]).await?,
        KeyspaceCommand::DeleteAll => {
            delete(runner, transaction, &runner.cluster.user().databases()).await?
        }
    })
}

async fn delete(
    runner: &CommandRunner,
    transaction: &mut BufferedTransaction,
    databases: &[Database],
) -> CommandResult {
    for &database in databases {
        for name in (Listing { runner, transaction, database }).matching(b"*").await? {
            transaction.delete_blind(database.key(&name));
        }
        check_transaction_size(transaction, runner.cluster.options.transaction_bytes_max)?;
    }
    Ok(RespReply::OK)
}

struct Listing<'a> {
    runner: &'a CommandRunner,
    transaction: &'a BufferedTransaction,
    database: Database,
}

impl<'a> Listing<'a> {
    fn written(&self, name: &Bytes) -> Option<WrittenKey<'a>> {
        self.transaction.written_key(&self.database.key(name))
    }

    /// The transaction's written keys whose names match.
    fn written_matching(&self, pattern: &[u8]) -> Vec<WrittenKey<'a>> {
        let prefix = [self.database.prefix(), &glob::prefix(pattern)].concat();
        let matches = |written: &WrittenKey| {
            let (database, name) = Database::split(written.key);
            database == self.database
                && !is_functions_key(written.key)
                && glob::matches(pattern, name)
        };
        self.transaction.written_keys(prefix).filter(matches).collect()
    }

    /// Like `written_matching`, with whether the cluster has each key.
    async fn changes(
        &self,
        pattern: &[u8],
        is_stored: &mut StoredKeys,
    ) -> Result<Vec<(WrittenKey<'a>, bool)>, RespReply> {
        let written = self.written_matching(pattern);
        let blind = written.iter().filter(|it| it.existed.is_none()).map(|it| it.key);
        let unread = Vec::from_iter(blind.filter(|key| !is_stored.contains_key(*key)));
        for keys in unread.chunks(PARALLEL_READS) {
            let reads = keys.iter().map(|&key| (key, &KeyOp::Stat));
            for (&key, answer) in keys.iter().zip(submit_all(&self.runner.session, reads).await) {
                is_stored.insert(key.clone(), RevisionAtPosition::of(&answer)?.revision.is_some());
            }
        }
        let with_state =
            |key: WrittenKey<'a>| (key, key.existed.unwrap_or_else(|| is_stored[key.key]));
        Ok(written.into_iter().map(with_state).collect())
    }

    async fn matching(&self, pattern: &[u8]) -> Result<BTreeSet<Bytes>, RespReply> {
        let mut names =
            BTreeSet::from_iter(keyspace::matching(self.runner, self.database, pattern).await?);
        for written in self.written_matching(pattern) {
            match written.kind {
                Some(_) => names.insert(name_of(written.key)),
                None => names.remove(&name_of(written.key)),
            };
        }
        Ok(names)
    }

    /// Lists all keys once it draws one that the transaction has deleted, and then draws from that
    /// listing. So a loop that deletes random keys takes linear time.
    async fn random(&self, undrawn: &mut Vec<Bytes>) -> Result<Option<Bytes>, RespReply> {
        let exists = |name: &Bytes| self.written(name).is_none_or(|written| written.kind.is_some());
        let draw = |names: &mut Vec<Bytes>| {
            let index = (random_number() as usize).checked_rem(names.len())?;
            Some(names.swap_remove(index))
        };
        if let Some(name) = std::iter::from_fn(|| draw(undrawn)).find(exists) {
            return Ok(Some(name));
        }
        if let Some(name) = keyspace::random(self.runner, self.database).await?.filter(exists) {
            return Ok(Some(name));
        }
        undrawn.extend(self.matching(b"*").await?);
        Ok(draw(undrawn))
    }
}
