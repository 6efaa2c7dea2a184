//! Commands on all keys: `SCAN`, `KEYS`, `DBSIZE`, `RANDOMKEY`, `FLUSHDB` and `FLUSHALL`.

use bytes::Bytes;
use parking_lot::Mutex;
use tandem_client::{Error, Operation, Session};
use tandem_protocol::collections::glob;
use tandem_protocol::database::Database;
use tandem_protocol::types::Key;

use super::cursors::{ScanCursorTable, ScanPosition};
use super::database_range::{DatabaseRange, RangePage, RangePageSize};
use crate::commands::errors::{combine, error_reply};
use crate::commands::parsed::KeyspaceCommand;
use crate::random::random_number;
use crate::resp::reply::RespReply;

/// The maximum number of keys in a reply to `KEYS`, and the cap on the `COUNT` of `SCAN`.
const KEYS_MAX: usize = 1 << 20;

/// `RANDOMKEY` chooses among the first keys that it finds.
const RANDOM_CANDIDATES: RangePageSize = RangePageSize { keys_wanted: 1, keys_per_set_max: 100 };

/// # Errors
/// The cluster did not serve a read or a delete.
pub async fn run(
    session: &Session,
    cursors: &Mutex<ScanCursorTable>,
    database: Database,
    keys: &KeyspaceCommand,
) -> Result<RespReply, RespReply> {
    let result = match keys {
        KeyspaceCommand::Matching(pattern) => matching(session, database, pattern).await,
        KeyspaceCommand::Scan { cursor, pattern, count, kind } => {
            let start = cursors.lock().find(*cursor);
            page(session, database, pattern, start, *count).await.map(|(found, next)| {
                let found = found.iter().filter(|it| kind.is_none_or(|kind| kind == it.kind));
                let names = found.map(|it| name_of(&it.key));
                let found = names.filter(|it| glob::matches(pattern, it));
                let found = found.map(RespReply::Bulk).collect();
                let next = next.map_or(0, |position| cursors.lock().issue(position));
                RespReply::Array(vec![RespReply::bulk(next.to_string()), RespReply::Array(found)])
            })
        }
        KeyspaceCommand::Count => count(session, database).await.map(RespReply::Integer),
        KeyspaceCommand::Random => random(session, database).await,
        KeyspaceCommand::DeleteDatabase => return delete(session, &[database]).await,
        KeyspaceCommand::DeleteAll => return delete(session, &Database::ALL).await,
    };
    result.map_err(|error| error_reply(&error))
}

/// A stored key without the prefix of its database.
fn name_of(key: &Key) -> Bytes {
    key.slice_ref(Database::split(key).1)
}

async fn matching(
    session: &Session,
    database: Database,
    pattern: &Bytes,
) -> Result<RespReply, Error> {
    let mut scan = DatabaseRange::new(session, database, &glob::prefix(pattern)).await?.scan();
    let mut found = Vec::new();
    while let Some(keys) = scan.next(session).await? {
        found.extend(keys.iter().map(name_of).filter(|it| glob::matches(pattern, it)));
        if found.len() > KEYS_MAX {
            return Ok(RespReply::error(format!("ERR more than {KEYS_MAX} keys match; use SCAN")));
        }
    }
    found.sort_unstable();
    Ok(RespReply::Array(found.into_iter().map(RespReply::Bulk).collect()))
}

async fn count(session: &Session, database: Database) -> Result<i64, Error> {
    let keys = session.count_keys_in(Some(database)).await?;
    Ok(i64::try_from(keys).unwrap_or(i64::MAX))
}

/// Servers filter by the pattern's prefix, which is also all that `[access]` has to allow.
async fn page(
    session: &Session,
    database: Database,
    pattern: &[u8],
    start: ScanPosition,
    count: u32,
) -> Result<RangePage, Error> {
    let range = DatabaseRange::new(session, database, &glob::prefix(pattern)).await?;
    let count = count.min(KEYS_MAX as u32);
    range.page(session, start, RangePageSize { keys_wanted: count, keys_per_set_max: count }).await
}

/// One of the first keys of a random key set.
async fn random(session: &Session, database: Database) -> Result<RespReply, Error> {
    let range = DatabaseRange::new(session, database, b"").await?;
    for range in range.split_randomly(random_number() as usize) {
        let (found, _) = range.page(session, ScanPosition::default(), RANDOM_CANDIDATES).await?;
        if let Some(index) = (random_number() as usize).checked_rem(found.len()) {
            return Ok(RespReply::Bulk(name_of(&found[index].key)));
        }
    }
    Ok(RespReply::Null)
}

async fn delete(session: &Session, databases: &[Database]) -> Result<RespReply, RespReply> {
    let mut deleted = 0;
    let failed = |error, deleted| combine(vec![error_reply(&error)], deleted);
    for &database in databases {
        let range = DatabaseRange::new(session, database, b"").await;
        let mut scan = range.map_err(|it| failed(it, deleted))?.scan();
        while let Some(keys) = scan.next(session).await.map_err(|it| failed(it, deleted))? {
            let deletes = keys.into_iter().map(|key| Operation::Delete { key });
            let results = session.batch(deletes.collect()).await;
            let errors: Vec<_> = results.iter().filter_map(|it| it.as_ref().err()).collect();
            deleted += results.len() - errors.len();
            if !errors.is_empty() {
                return Err(combine(errors.into_iter().map(error_reply).collect(), deleted));
            }
        }
    }
    Ok(RespReply::OK)
}
