//! Commands on all keys: `SCAN`, `KEYS`, `DBSIZE`, `RANDOMKEY` and `FLUSHALL`.

use std::cell::RefCell;
use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use tandem_client::{Error, Operation, ScanOptions, Session};
use tandem_protocol::message::{Command, Reply as ServerReply};
use tandem_protocol::types::{Key, KeySet};

use super::cursors::{ScanCursorTable, ScanPosition};
use super::errors::{combine, error_reply};
use crate::commands::parsed::KeyspaceCommand;
use crate::glob;
use crate::resp::reply::RespReply;

/// The maximum number of keys in a reply to `KEYS`, and the cap on the `COUNT` of `SCAN`.
const KEYS_MAX: usize = 1 << 20;

/// The number of key sets that are scanned concurrently.
const CONCURRENT_SETS: usize = 32;

/// # Errors
/// The cluster did not serve a read or a delete.
pub async fn run(
    session: &Session,
    cursors: &RefCell<ScanCursorTable>,
    keys: &KeyspaceCommand,
) -> Result<RespReply, RespReply> {
    let result = match keys {
        KeyspaceCommand::Matching(pattern) => matching(session, pattern).await,
        KeyspaceCommand::Scan { cursor, pattern, count, is_other_type } => {
            let start = cursors.borrow().find(*cursor);
            // Servers filter by the prefix, which is also all that `[access]` has to allow.
            page(session, &glob::prefix(pattern).into(), start, *count).await.map(
                |(found, next)| {
                    let is_in = |it: &Key| !is_other_type && glob::matches(pattern, it);
                    let found = found.into_iter().filter(is_in).map(RespReply::Bulk).collect();
                    let next = next.map_or(0, |position| cursors.borrow_mut().issue(position));
                    RespReply::Array(vec![
                        RespReply::bulk(next.to_string()),
                        RespReply::Array(found),
                    ])
                },
            )
        }
        KeyspaceCommand::Count => count(session).await,
        KeyspaceCommand::Random => random(session).await,
        KeyspaceCommand::DeleteAll => return delete_all(session).await,
    };
    result.map_err(|error| error_reply(&error))
}

async fn matching(session: &Session, pattern: &Bytes) -> Result<RespReply, Error> {
    let mut scan = session.scan_keys(glob::prefix(pattern), large_pages());
    let mut found = Vec::new();
    while let Some(record) = scan.next().await? {
        if glob::matches(pattern, &record.key) {
            found.push(RespReply::Bulk(record.key));
        }
        if found.len() > KEYS_MAX {
            return Ok(RespReply::Error(format!("ERR more than {KEYS_MAX} keys match; use SCAN")));
        }
    }
    Ok(RespReply::Array(found))
}

fn large_pages() -> ScanOptions {
    ScanOptions { page_items_max: 1_024, ..ScanOptions::default() }
}

async fn count(session: &Session) -> Result<RespReply, Error> {
    let mut scan = session.scan_keys(Bytes::new(), large_pages());
    let mut count = 0;
    while scan.next().await?.is_some() {
        count += 1;
    }
    Ok(RespReply::Integer(count))
}

/// A page of keys with a prefix, and where the next page starts; none at the end.
async fn page(
    session: &Session,
    prefix: &Key,
    ScanPosition { mut set, mut after }: ScanPosition,
    count: u32,
) -> Result<(Vec<Key>, Option<ScanPosition>), Error> {
    let sets = usize::from(session.key_sets().await?);
    let mut found = Vec::new();
    while set < sets {
        let last = sets.min(set + CONCURRENT_SETS);
        let pages = (set..last).map(|number| Command::Scan {
            set: KeySet(number as u16),
            prefix: prefix.clone(),
            after: if number == set { after.take() } else { None },
            items_max: count,
            bytes_max: u32::MAX,
            keys_only: true,
        });
        for answer in session.execute_all(pages.collect()).await {
            let ServerReply::Page { records, more, .. } = answer? else { continue };
            found.extend(records.into_iter().map(|it| it.key));
            if more {
                let after = found.last().cloned();
                return Ok((found, Some(ScanPosition { set, after })));
            }
            set += 1;
            if found.len() >= KEYS_MAX.min(count as usize) {
                return Ok((found, (set < sets).then_some(ScanPosition { set, after: None })));
            }
        }
    }
    Ok((found, None))
}

/// One of the first keys of a random key set.
async fn random(session: &Session) -> Result<RespReply, Error> {
    let sets = usize::from(session.key_sets().await?).max(1);
    let draw = random_number() as usize;
    for begin in [draw % sets, 0] {
        let (found, ..) =
            page(session, &Key::new(), ScanPosition { set: begin, after: None }, 100).await?;
        if !found.is_empty() {
            return Ok(RespReply::Bulk(found[draw / sets % found.len()].clone()));
        }
    }
    Ok(RespReply::Null)
}

#[must_use]
pub fn random_number() -> u64 {
    RandomState::new().hash_one(0)
}

async fn delete_all(session: &Session) -> Result<RespReply, RespReply> {
    let mut scan = session.scan_keys(Bytes::new(), large_pages());
    let (mut deletes, mut deleted) = (Vec::new(), 0);
    loop {
        let next =
            scan.next().await.map_err(|error| combine(vec![error_reply(&error)], deleted))?;
        let is_end = next.is_none();
        deletes.extend(next.map(|it| Operation::Delete { key: it.key }));
        if deletes.len() >= 1_024 || is_end {
            let results = session.batch(std::mem::take(&mut deletes)).await;
            let errors: Vec<_> = results.iter().filter_map(|it| it.as_ref().err()).collect();
            deleted += results.len() - errors.len();
            if !errors.is_empty() {
                return Err(combine(errors.into_iter().map(error_reply).collect(), deleted));
            }
        }
        if is_end {
            return Ok(RespReply::OK);
        }
    }
}
