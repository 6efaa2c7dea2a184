//! Commands on several keys at once, one by one and in no order.

use std::io::{self, BufWriter, Write};

use bytes::Bytes;
use serde_json::json;
use tandem_client::{Answer, Operation, ReadFrom, ScanOptions, block_on};
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::Format;
use tandem_server::{Exit, say};

use super::{Context, Failure, report};
use crate::run::report::counted;

/// Keys that are asked for, or deleted, at a time.
const AT_A_TIME: usize = 1_024;

/// A line for each key that is there.
pub(super) fn get(context: &Context, keys: Vec<Key>, from: ReadFrom) -> Result<Exit, Failure> {
    let session = context.session().with_reads(from);
    let mut out = BufWriter::new(io::stdout().lock());
    let mut exit = Exit::Done;
    for keys in keys.chunks(AT_A_TIME) {
        let reads = keys.iter().map(|key| Operation::Get { key: key.clone() }).collect();
        for (key, answer) in keys.iter().zip(block_on(session.batch(reads))) {
            if let Answer::Found { value, revision, .. } = answer? {
                report::record(&mut out, context.format, key, Some(&value), revision)?;
            } else {
                exit = Exit::NotFound;
                say(format_args!("tandem: key {} not found", text::named(key)));
            }
        }
    }
    out.flush()?;
    Ok(exit)
}

/// Deletes `keys`, and all keys with `prefix`.
pub(super) fn delete(
    context: &Context,
    mut keys: Vec<Key>,
    prefix: Option<Bytes>,
    dry_run: bool,
) -> Result<Exit, Failure> {
    let session = context.session();
    let mut scan = prefix.map(|prefix| session.scan_keys(prefix, ScanOptions::default()));
    let (mut deleted, mut exit) = (0_u64, Exit::Done);
    loop {
        while let Some(more) = &mut scan
            && keys.len() < AT_A_TIME
        {
            match block_on(more.next())? {
                Some(record) => keys.push(record.key),
                None => scan = None,
            }
        }
        let some: Vec<Key> = keys.drain(..keys.len().min(AT_A_TIME)).collect();
        if some.is_empty() {
            break;
        }
        if dry_run {
            for key in &some {
                match context.format {
                    Format::Json => report::print(&report::bytes("key", key).into())?,
                    Format::People => report::line(text::shown(key))?,
                }
            }
            continue;
        }
        let deletes = some.iter().map(|key| Operation::Delete { key: key.clone() }).collect();
        for answer in block_on(session.batch(deletes)) {
            match answer? {
                Answer::Written { .. } => deleted += 1,
                _ => exit = Exit::NotFound,
            }
        }
    }
    if !dry_run {
        context.tell(
            || json!({ "deleted": deleted }),
            &format!("{keys} deleted", keys = counted(deleted, "key")),
        )?;
    }
    Ok(exit)
}

pub(super) fn count(context: &Context, prefix: Bytes) -> Result<Exit, Failure> {
    let mut scan = context
        .session()
        .scan_keys(prefix, ScanOptions { page_items_max: 4_096, ..ScanOptions::default() });
    let mut keys = 0_u64;
    while block_on(scan.next())?.is_some() {
        keys += 1;
    }
    context.tell(|| json!({ "keys": keys }), &keys.to_string())?;
    Ok(Exit::Done)
}
