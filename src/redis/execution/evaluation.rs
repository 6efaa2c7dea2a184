//! Evaluates commands on an uncommitted transaction, and fetches the data that they need.

use bytes::Bytes;
use tandem_client::{Error, MissingData, Transaction};
use tandem_os::clock;
use tandem_protocol::message::Step;

use super::cluster::ClusterAccess;
use super::offload::{YIELD_INTERVAL, offload};
use crate::commands::errors::{error_reply, oversized};
use crate::commands::parsed::ParsedCommand;
use crate::commands::transactional::try_apply;
use crate::resp::reply::{RespReply, value_bytes};

/// The sidecar holds all values of a transaction in memory.
const READ_BYTES_MAX: usize = 1 << 30;

/// The keys that are read before their size is checked.
const KEYS_PER_READ: usize = 256;

/// A command that has fetched this many pages, or has this many bytes of arguments, takes a few
/// milliseconds or more. It runs on another thread, so that the other connections do not wait.
const LARGE_PAGES_MIN: usize = 128;
const LARGE_BYTES_MIN: usize = 16 << 10;

/// What counts as one transaction for a watch.
#[derive(Clone, Copy, Eq, PartialEq)]
pub enum Unit {
    AllCommands,
    EachCommand,
}

/// Reads keys in parallel. The commit validates only those that a command then uses.
pub async fn read_in_advance(
    keys: &[Bytes],
    transaction: &mut Transaction,
) -> Result<(), RespReply> {
    let mut bytes = 0;
    for keys in keys.chunks(KEYS_PER_READ) {
        if bytes > READ_BYTES_MAX {
            return Err(oversized(&format!("{READ_BYTES_MAX} bytes of reads")));
        }
        transaction.read_in_advance(keys).await.map_err(|error| error_reply(&error))?;
        bytes += keys.iter().map(|key| transaction.read_bytes(key)).sum::<usize>();
    }
    Ok(())
}

/// Applies commands in order. Each result is a reply, or a local command that has not run.
pub async fn apply_all(
    cluster: &ClusterAccess,
    commands: impl Iterator<Item = ParsedCommand>,
    unit: Unit,
    transaction: &mut Transaction,
) -> Result<Vec<ParsedCommand>, RespReply> {
    let mut results = Vec::new();
    let mut reply_bytes = 0;
    let mut yielded_at = clock::now();
    for parsed in commands {
        if unit == Unit::EachCommand && !results.is_empty() {
            transaction.start_merged();
        }
        results.push(match parsed {
            local @ ParsedCommand::Local(..) => local,
            parsed => {
                let reply =
                    apply(parsed, transaction).await.map_err(|error| error_reply(&error))?;
                reply_bytes += value_bytes(&reply);
                ParsedCommand::Reply(reply)
            }
        });
        cluster.check_reply_size(reply_bytes)?;
        if clock::now().since(yielded_at) >= YIELD_INTERVAL {
            tokio::task::yield_now().await;
            yielded_at = clock::now();
        }
    }
    Ok(results)
}

/// Fails if a key could not be read.
async fn apply(
    mut parsed: ParsedCommand,
    transaction: &mut Transaction,
) -> Result<RespReply, Error> {
    if let ParsedCommand::Eval(script) = parsed {
        return crate::script::run(&script, transaction).await;
    }
    let is_large = |step: Step| step.data_bytes() >= LARGE_BYTES_MIN;
    let has_many_elements =
        parsed.operations().any(|it| it.op.is_collection()) && parsed.steps().any(is_large);
    let mut fetched_pages = 0;
    loop {
        let result;
        if has_many_elements || fetched_pages >= LARGE_PAGES_MIN {
            let mut copy = transaction.clone();
            let work = move || (try_apply(&parsed, &mut copy), parsed, copy);
            (result, parsed, *transaction) = offload(work).await;
        } else {
            result = try_apply(&parsed, transaction);
        }
        let missing = match result {
            Ok(reply) => return Ok(reply),
            Err(missing) => missing,
        };
        if let MissingData::Pages(_, pages) = &missing {
            fetched_pages += pages.len();
        }
        transaction.fetch(&missing).await?;
    }
}
