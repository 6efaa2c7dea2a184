//! Commands on all keys: `SCAN`, `KEYS`, `DBSIZE`, `RANDOMKEY`, `FLUSHDB` and `FLUSHALL`.

pub mod database_range;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tandem_client::Operation;
use tandem_protocol::collections::{ValueKind, glob};
use tandem_protocol::database::Database;
use tandem_protocol::settings::EvictionPolicy;
use tandem_protocol::types::Key;

use self::database_range::{DatabaseRange, RangePageSize};
use crate::commands::errors::{combine, error_reply};
use crate::commands::parsed::KeyspaceCommand;
use crate::execution::cluster::check_reply_size;
use crate::execution::runner::{CommandResult, CommandRunner};
use crate::execution::shared::cursors::ScanPosition;
use crate::random::random_number;
use crate::resp::reply::RespReply;

/// The cap on the `COUNT` of `SCAN`.
const SCAN_COUNT_MAX: u32 = 1 << 20;

/// `RANDOMKEY` chooses among the first keys that it finds.
const RANDOM_CANDIDATES: RangePageSize = RangePageSize { keys_wanted: 1, keys_per_set_max: 100 };

/// The databases whose position `RANDOMKEY` remembers. In any other, it starts at the first key.
const RANDOM_DATABASES_MAX: usize = 64;

/// # Errors
/// The cluster did not serve a read or a delete.
pub fn run<'a>(
    runner: &'a CommandRunner,
    database: Database,
    command: &'a KeyspaceCommand,
) -> LocalBoxFuture<'a, CommandResult> {
    Box::pin(async move {
        check_may_run(runner, database, command)?;
        let reply = match command {
            KeyspaceCommand::Matching(pattern) => {
                let mut names = matching(runner, database, pattern).await?;
                names.sort_unstable();
                RespReply::bulks(names)
            }
            KeyspaceCommand::Scan { cursor, pattern, count, kind } => {
                let (next, names) = scan(runner, database, *cursor, pattern, *count, *kind).await?;
                scan_reply(next, names)
            }
            KeyspaceCommand::Count => RespReply::Integer(count(runner, database).await?),
            KeyspaceCommand::Random => {
                random(runner, database).await?.map_or(RespReply::Null, RespReply::Bulk)
            }
            KeyspaceCommand::DeleteDatabase => delete(runner, &[database]).await?,
            KeyspaceCommand::DeleteAll => {
                delete(runner, &runner.cluster.user().databases()).await?
            }
        };
        Ok(runner.cluster.limit_reply(reply))
    })
}

/// A stored key without the prefix of its database.
pub fn name_of(key: &Key) -> Bytes {
    key.slice_ref(Database::split(key).1)
}

/// The keys with the pattern's prefix that the user may read.
async fn range(
    runner: &CommandRunner,
    database: Database,
    pattern: &[u8],
) -> Result<DatabaseRange, RespReply> {
    let range = DatabaseRange::new(&runner.session, database, &glob::prefix(pattern)).await;
    let restriction = runner.cluster.user().restriction();
    Ok(range.map_err(|error| error_reply(&error))?.restricted(restriction.as_deref()))
}

/// All names that match, in no particular order.
pub async fn matching(
    runner: &CommandRunner,
    database: Database,
    pattern: &[u8],
) -> Result<Vec<Bytes>, RespReply> {
    let session = &runner.session;
    let mut scan = range(runner, database, pattern).await?.scan();
    let mut found = Vec::new();
    let mut bytes = 0;
    let reservation = session.engine().reserve_memory();
    while let Some(keys) = scan.next(session).await.map_err(|error| error_reply(&error))? {
        for name in keys.iter().map(name_of).filter(|name| glob::matches(pattern, name)) {
            bytes += name.len() + size_of::<Bytes>();
            // A slice would keep the page's other keys in memory.
            found.push(Bytes::copy_from_slice(&name));
        }
        check_reply_size(runner.cluster.reply_bytes_max(), bytes)?;
        if let Some(reservation) = &reservation {
            reservation.grow(bytes, session).await.map_err(|error| error_reply(&error))?;
        }
    }
    Ok(found)
}

/// Servers count only whole databases, so the keys under a user's prefixes are scanned.
pub async fn count(runner: &CommandRunner, database: Database) -> Result<i64, RespReply> {
    let session = &runner.session;
    let restriction = runner.cluster.user().restriction();
    let failed = |error| error_reply(&error);
    if restriction.is_none_or(|restriction| restriction.grant.reads(database.prefix())) {
        let keys = session.engine().count_keys_in(Some(database)).await.map_err(failed)?;
        return Ok(i64::try_from(keys).unwrap_or(i64::MAX));
    }
    let mut scan = range(runner, database, b"*").await?.scan();
    let mut count = 0;
    while let Some(keys) = scan.next(session).await.map_err(failed)? {
        count += keys.len() as i64;
    }
    Ok(count)
}

/// The next cursor, and the names of one page.
pub async fn scan(
    runner: &CommandRunner,
    database: Database,
    cursor: u64,
    pattern: &[u8],
    count: u32,
    kind: Option<ValueKind>,
) -> Result<(u64, Vec<Bytes>), RespReply> {
    let session = &runner.session;
    let cursors = &runner.cluster.shared.cursors;
    let start = cursors.lock().find(cursor);
    let count = count.min(SCAN_COUNT_MAX);
    let size = RangePageSize { keys_wanted: count, keys_per_set_max: count };
    let page = range(runner, database, pattern).await?.page(session, start, size).await;
    let (found, next) = page.map_err(|error| error_reply(&error))?;
    let found = found.iter().filter(|it| kind.is_none_or(|kind| kind == it.kind));
    let names = found.map(|it| name_of(&it.key)).filter(|name| glob::matches(pattern, name));
    Ok((next.map_or(0, |position| cursors.lock().issue(position)), names.collect()))
}

pub fn scan_reply(next: u64, names: Vec<Bytes>) -> RespReply {
    RespReply::Array(vec![RespReply::bulk(next.to_string()), RespReply::bulks(names)])
}

/// One of the next keys of a random key set. Each call continues after the candidates of the
/// previous one, so that repeated calls sample the whole database.
pub async fn random(
    runner: &CommandRunner,
    database: Database,
) -> Result<Option<Bytes>, RespReply> {
    let session = &runner.session;
    let positions = &runner.cluster.shared.random_key_positions;
    let ranges = range(runner, database, b"*").await?.split_randomly(random_number() as usize);
    let previous = {
        let mut positions = positions.lock();
        let index = positions.iter().position(|(known, _)| *known == database);
        index.and_then(|index| positions.remove(index))
    };
    let resumed = previous.map(|(_, position)| (&ranges[0], ranges[0].position_like(position)));
    let from_start = ranges.iter().map(|range| (range, ScanPosition::default()));
    for (range, start) in resumed.into_iter().chain(from_start) {
        let mut next = Some(start);
        while let Some(position) = next {
            let page = range.page(session, position, RANDOM_CANDIDATES).await;
            let (found, rest) = page.map_err(|error| error_reply(&error))?;
            if let Some(index) = (random_number() as usize).checked_rem(found.len()) {
                if let Some(position) = rest.and_then(|rest| rest.started.into_iter().next()) {
                    let mut positions = positions.lock();
                    positions.retain(|(known, _)| *known != database);
                    positions.push_front((database, position));
                    positions.truncate(RANDOM_DATABASES_MAX);
                }
                return Ok(Some(name_of(&found[index].key)));
            }
            next = rest;
        }
    }
    Ok(None)
}

/// Deletes the keys that the user may write.
async fn delete(runner: &CommandRunner, databases: &[Database]) -> Result<RespReply, RespReply> {
    let session = &runner.session;
    let restriction = runner.cluster.user().restriction();
    let permissions = runner.cluster.user().permissions();
    let may_write = |key: &Key| permissions.as_ref().is_none_or(|it| it.grant.writes(key));
    if let ([database], Some(permissions)) = (databases, &permissions)
        && permissions.grant.written_prefixes().all(|it| Database::split(&it).0 != *database)
    {
        return Err(RespReply::error("NOPERM this user may write no key of this database"));
    }
    let mut deleted = 0;
    let failed = |error, deleted| combine(vec![error_reply(&error)], deleted);
    for &database in databases {
        let range = DatabaseRange::new(session, database, b"").await;
        let mut scan =
            range.map_err(|it| failed(it, deleted))?.restricted(restriction.as_deref()).scan();
        while let Some(keys) = scan.next(session).await.map_err(|it| failed(it, deleted))? {
            let deletes = keys.into_iter().filter(may_write).map(|key| Operation::Delete { key });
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

/// # Errors
/// The command deletes all keys, which is disabled.
pub(super) fn check_may_run(
    runner: &CommandRunner,
    database: Database,
    command: &KeyspaceCommand,
) -> Result<(), RespReply> {
    let options = &runner.cluster.options;
    // Frameworks clear a cache with `FLUSHDB`.
    let may_flush = runner.cluster.user().namespace.read().as_ref().map(|namespace| {
        namespace.may_flush
            || *command == KeyspaceCommand::DeleteDatabase
                // With this policy, the database also has keys that must be kept.
                && namespace
                    .policy_of(database.index())
                    .is_some_and(|policy| policy != EvictionPolicy::VolatileLru)
    });
    let remedy = match command {
        KeyspaceCommand::DeleteAll | KeyspaceCommand::DeleteDatabase
            if may_flush == Some(false) =>
        {
            "`tandem namespace set NAME --flush on`".to_owned()
        }
        _ if options.may_flush => return Ok(()),
        KeyspaceCommand::DeleteAll => "--resp-flush".to_owned(),
        KeyspaceCommand::DeleteDatabase if !options.flushable_databases.contains(&database) => {
            format!("--resp-flush-databases {database}, or --resp-flush")
        }
        _ => return Ok(()),
    };
    Err(RespReply::error(format!(
        "ERR this command deletes all keys and is disabled; enable it with {remedy}"
    )))
}
