//! `tandem --role server export`: prints the keys on a stopped server's disk, without a cluster.
//!
//! Only complete replicas are printed. They include prepared writes that may not have been
//! committed, because those writes may have been acknowledged.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use tandem_config::KEY_SETS_MAX;
use tandem_disk::durable::RecoveredEngine;
use tandem_disk::durable::base::BaseStoreError;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::row::Row;
use tandem_protocol::types::{Key, KeySet, Revision, ServerId, Value};
use tandem_replication::effect::PageLimits;
use tandem_replication::recovered_replica::RecoveredReplica;
use tandem_server::data::storage::opening;
use tandem_server::process::StateDir;
use tandem_server::{Exit, print_stderr};

use crate::command::LocalTask;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};
use crate::parser::globals::GlobalOptions;

/// The size of each read.
const PAGE: PageLimits = PageLimits::new(1_024, 1 << 20);

/// The maximum number of open tables.
const FILES: usize = 64;

/// Size of the log's next file, which stays empty.
const FILE_BYTES: u64 = 1 << 20;

/// `state` takes precedence over the directory that `cluster.toml` lists for `server`.
#[derive(Debug)]
pub struct OfflineExportTask {
    pub server: Option<ServerId>,
    pub state: Option<PathBuf>,
    pub prefix: Bytes,
}

impl LocalTask for OfflineExportTask {
    fn run(&self, globals: &GlobalOptions) -> Result<Exit, CommandError> {
        let state = match (&self.state, self.server) {
            (Some(state), _) => state.clone(),
            (None, Some(id)) => {
                let state = globals.load_config()?.server(id).map(|it| it.state.clone());
                state.ok_or_else(|| {
                    let path = globals.config.display();
                    CommandError::usage(format!("{path} does not list server {}", id.0))
                })?
            }
            (None, None) => {
                let message = "an offline export requires --state DIR or --id N".to_owned();
                return Err(CommandError::usage(message));
            }
        };
        export(&state, &self.prefix, globals.format)
            .map_err(|error| CommandError { exit: Exit::Refused, message: format!("{error:#}") })
    }
}

/// Prints the keys with `prefix` in the directory `state`, one key set at a time.
fn export(state: &Path, prefix: &[u8], format: OutputFormat) -> Result<Exit> {
    ensure!(state.is_dir(), "{} is not a directory", state.display());
    let Some(_lock) = StateDir::take(state)? else {
        bail!(
            "{} is in use by a running server: stop the server, or read the keys with `tandem \
             export`",
            state.display()
        );
    };
    let workers = workers(state)?;
    ensure!(!workers.is_empty(), "{} is not the state directory of a server", state.display());
    let mut out = io::BufWriter::new(io::stdout().lock());
    let (mut keys, mut skipped) = (0, Vec::new());
    for directory in workers {
        // No other request waits behind a large value here, so all values are read in place.
        let limits = ServerLimits { value_bytes_max: 1, ..ServerLimits::default() };
        let recovered = opening::open_once(&directory, KEY_SETS_MAX, &limits, FILE_BYTES, FILES)
            .with_context(|| format!("cannot read {}", directory.display()))?;
        for replica in &recovered.recovered_replica {
            if replica.log_end().is_some() {
                keys += print(&mut out, &recovered, replica, prefix, format)?;
            } else if !recovered.engine.range(replica.set, b"", None, PAGE)?.records.is_empty() {
                skipped.push(replica.set);
            }
        }
    }
    out.flush()?;
    if !skipped.is_empty() {
        let sets = tandem_metaserver::rebuild::format_key_sets(&skipped);
        print_stderr(format_args!("tandem: skipped {sets}: no complete replica in this directory"));
    }
    print_stderr(format_args!("tandem: exported {keys} keys"));
    Ok(Exit::Success)
}

/// The directories of the server's workers.
fn workers(state: &Path) -> Result<Vec<PathBuf>> {
    let entries =
        std::fs::read_dir(state).with_context(|| format!("cannot list {}", state.display()))?;
    let is_workers = |path: &PathBuf| {
        let name = path.file_name().and_then(|it| it.to_str()).unwrap_or_default();
        let number = name.strip_prefix("worker-").unwrap_or_default();
        !number.is_empty() && number.bytes().all(|it| it.is_ascii_digit())
    };
    let mut recovered: Vec<PathBuf> =
        entries.filter_map(|it| Some(it.ok()?.path())).filter(is_workers).collect();
    recovered.sort();
    Ok(recovered)
}

/// Prints a key set in the order of its keys, and returns their number.
fn print(
    out: &mut impl Write,
    recovered: &RecoveredEngine,
    replica: &RecoveredReplica,
    prefix: &[u8],
    format: OutputFormat,
) -> Result<u64> {
    let set = replica.set;
    let configuration = replica.persistent_state.configuration.as_ref();
    let loss_epoch = configuration.map(|it| it.loss_epoch).unwrap_or_default();
    // The last prepared write of each key. It replaces the committed record.
    let mut prepared: BTreeMap<Key, (Option<Value>, Revision)> = BTreeMap::new();
    for entry in &replica.window {
        let revision = Revision { loss_epoch, op: entry.op };
        for change in entry.changes().filter(|it| it.key.starts_with(prefix)) {
            prepared.insert(change.key.clone(), (change.value.cloned(), revision));
        }
    }
    let mut keys = 0;
    let mut line = |key: &Key, value: &Value, revision| -> Result<()> {
        keys += 1;
        Ok(output::record(out, format, key, Some(value), revision)?)
    };
    for record in OfflineRecordIter::new(recovered, set, prefix) {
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
struct OfflineRecordIter<'a> {
    recovered: &'a RecoveredEngine,
    set: KeySet,
    prefix: &'a [u8],
    page: std::vec::IntoIter<Row>,
    /// Where the next page begins; none after the last.
    after: Option<Option<Key>>,
}

impl<'a> OfflineRecordIter<'a> {
    fn new(recovered: &'a RecoveredEngine, set: KeySet, prefix: &'a [u8]) -> OfflineRecordIter<'a> {
        OfflineRecordIter {
            recovered,
            set,
            prefix,
            page: Vec::new().into_iter(),
            after: Some(None),
        }
    }
}

impl Iterator for OfflineRecordIter<'_> {
    type Item = Result<Row, BaseStoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(record) = self.page.next() {
                return Some(Ok(record));
            }
            let after = self.after.take()?;
            let page = self.recovered.engine.range(self.set, self.prefix, after.as_deref(), PAGE);
            let page = match page {
                Ok(page) => page,
                Err(error) => return Some(Err(error)),
            };
            self.page = page.records.into_iter();
            self.after = page.through.map(Some);
        }
    }
}
