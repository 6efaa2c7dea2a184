//! `--role server export`: prints what a server's disk holds, without a running cluster.
//!
//! Only complete copies are printed. They include prepared writes that may not have been committed,
//! because those may have been acknowledged.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use tandem_config::KEY_SETS_MAX;
use tandem_disk::durable::RecoveredEngine;
use tandem_disk::durable::base::BaseError;
use tandem_protocol::limits::Limits;
use tandem_protocol::types::{Key, KeySet, Record, Revision, Value};
use tandem_replication::effect::PageSize;
use tandem_replication::recovered_replica::RecoveredReplica;
use tandem_server::Format;
use tandem_server::data::storage::opening;
use tandem_server::process::StateDir;
use tandem_server::{Exit, say};

use crate::run::report::record as print_record;

/// Size of the page that is read at a time, and the number of tables that may be open.
const PAGE: PageSize = PageSize::new(1_024, 1 << 20);
const FILES: usize = 64;

/// Size of the log's next file, which stays empty.
const FILE_BYTES: u64 = 1 << 20;

/// Prints the keys below `state` that begin with `prefix`, key set by key set.
///
/// # Errors
/// A server runs on this directory, the directory is not a server's, or it cannot be read.
pub fn run(state: &Path, prefix: &[u8], format: Format) -> Result<Exit> {
    ensure!(state.is_dir(), "{} is not a directory", state.display());
    let Some(_held) = StateDir::take(state)? else {
        bail!(
            "{} is in use by a running server: stop the server, or read the keys with `tandem \
             export`",
            state.display()
        );
    };
    let workers = workers(state)?;
    ensure!(!workers.is_empty(), "{} is not the state directory of a server", state.display());
    let mut out = io::BufWriter::new(io::stdout().lock());
    let (mut keys, mut left_out) = (0, Vec::new());
    for folder in workers {
        // No other request waits behind a large value here, so all values are read in place.
        let limits = Limits { value_bytes_max: 1, ..Limits::default() };
        let found = opening::open_once(&folder, KEY_SETS_MAX, &limits, FILE_BYTES, FILES)
            .with_context(|| format!("cannot read {}", folder.display()))?;
        for recovered_replica in &found.recovered_replica {
            if recovered_replica.log_end().is_some() {
                keys += print(&mut out, &found, recovered_replica, prefix, format)?;
            } else if !found
                .engine
                .range(recovered_replica.set, b"", None, PAGE)?
                .records
                .is_empty()
            {
                left_out.push(recovered_replica.set);
            }
        }
    }
    out.flush()?;
    if !left_out.is_empty() {
        let sets = tandem_metaserver::rebuild::sets_in_words(&left_out);
        say(format_args!("tandem: skipped {sets}: no complete replica in this directory"));
    }
    say(format_args!("tandem: exported {keys} keys"));
    Ok(Exit::Done)
}

/// The folders of the server's workers.
fn workers(state: &Path) -> Result<Vec<PathBuf>> {
    let entries =
        std::fs::read_dir(state).with_context(|| format!("cannot list {}", state.display()))?;
    let is_workers = |path: &PathBuf| {
        let name = path.file_name().and_then(|it| it.to_str()).unwrap_or_default();
        let number = name.strip_prefix("worker-").unwrap_or_default();
        !number.is_empty() && number.bytes().all(|it| it.is_ascii_digit())
    };
    let mut found: Vec<PathBuf> =
        entries.filter_map(|it| Some(it.ok()?.path())).filter(is_workers).collect();
    found.sort();
    Ok(found)
}

/// Prints a key set in the order of its keys, and returns their number.
fn print(
    out: &mut impl Write,
    found: &RecoveredEngine,
    recovered_replica: &RecoveredReplica,
    prefix: &[u8],
    format: Format,
) -> Result<u64> {
    let set = recovered_replica.set;
    let configuration = recovered_replica.persistent_state.configuration.as_ref();
    let loss_epoch = configuration.map(|it| it.loss_epoch).unwrap_or_default();
    // The last prepared write of each key. It replaces the committed record.
    let mut prepared: BTreeMap<Key, (Option<Value>, Revision)> = BTreeMap::new();
    for entry in &recovered_replica.window {
        let revision = Revision { loss_epoch, op: entry.op };
        for change in entry.changes().filter(|it| it.key.starts_with(prefix)) {
            prepared.insert(change.key.clone(), (change.value.cloned(), revision));
        }
    }
    let mut keys = 0;
    let mut line = |key: &Key, value: &Value, revision| -> Result<()> {
        keys += 1;
        Ok(print_record(out, format, key, Some(value), revision)?)
    };
    for record in Records::new(found, set, prefix) {
        let record = record?;
        while let Some(first) = prepared.first_entry().filter(|it| *it.key() < record.key) {
            let (key, (value, revision)) = first.remove_entry();
            if let Some(value) = value {
                line(&key, &value, revision)?;
            }
        }
        match prepared.remove(&record.key) {
            Some((Some(value), revision)) => line(&record.key, &value, revision)?,
            Some((None, _)) => {}
            None => line(&record.key, &record.value, record.revision)?,
        }
    }
    for (key, (value, revision)) in prepared {
        if let Some(value) = value {
            line(&key, &value, revision)?;
        }
    }
    Ok(keys)
}

/// The committed records of a key set, a page at a time.
struct Records<'a> {
    found: &'a RecoveredEngine,
    set: KeySet,
    prefix: &'a [u8],
    page: std::vec::IntoIter<Record>,
    /// Where the next page begins; none after the last.
    after: Option<Option<Key>>,
}

impl<'a> Records<'a> {
    fn new(found: &'a RecoveredEngine, set: KeySet, prefix: &'a [u8]) -> Records<'a> {
        Records { found, set, prefix, page: Vec::new().into_iter(), after: Some(None) }
    }
}

impl Iterator for Records<'_> {
    type Item = Result<Record, BaseError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(record) = self.page.next() {
                return Some(Ok(record));
            }
            let after = self.after.take()?;
            let page = self.found.engine.range(self.set, self.prefix, after.as_deref(), PAGE);
            let page = match page {
                Ok(page) => page,
                Err(error) => return Some(Err(error)),
            };
            self.page = page.records.into_iter();
            self.after = page.through.map(Some);
        }
    }
}
