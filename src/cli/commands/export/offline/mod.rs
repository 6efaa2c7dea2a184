//! `tandem --role server export`: prints the keys on a stopped server's disk, without a cluster.
//!
//! Only complete replicas are printed. They include prepared writes that may not have been
//! committed, because those writes may have been acknowledged. A first pass over the directory
//! reads the system rows, which decide about intents and leases. They are not printed.

mod rows;
mod system_rows;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use tandem_backup::export::{CollectionFilter, write_collection};
use tandem_backup::namespaces::SHARED_NAME;
use tandem_backup::{CollectionView, Omission, require_complete};
use tandem_config::KEY_SETS_MAX;
use tandem_disk::durable::StoreResourceLimits;
use tandem_metaserver::rebuild::format_key_sets;
use tandem_os::clock;
use tandem_protocol::keyspace::{Keyspace, shown_name, unqualify};
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::row::{Expiration, ValueKind};
use tandem_protocol::settings::VersionedSettings;
use tandem_protocol::system::{RESIDENT_PREFIX, is_system};
use tandem_protocol::text;
use tandem_protocol::types::{Expiry, KeySet, ServerId};
use tandem_server::data::storage::opening;
use tandem_server::process::StateDir;
use tandem_server::{Exit, print_stderr};

use self::rows::ReplicaRows;
use self::system_rows::SystemRows;
use crate::command::LocalTask;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};
use crate::parser::globals::GlobalOptions;
use crate::terminal::Terminal;

/// The block cache, and the maximum number of open tables.
const RESOURCES: StoreResourceLimits = StoreResourceLimits { cache_bytes: 128 << 20, files: 64 };

/// Size of the log's next file, which stays empty.
const FILE_BYTES: u64 = 1 << 20;

/// `state` takes precedence over the directory that `cluster.toml` lists for `server`.
#[derive(Debug)]
pub struct OfflineExportTask {
    pub server: Option<ServerId>,
    pub state: Option<PathBuf>,
    /// Without it, the stored keys of all keyspaces are printed.
    pub namespace: Option<String>,
    pub prefix: Bytes,
    pub strings_only: bool,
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
        export(&state, self, globals.format)
            .map_err(|error| CommandError { exit: Exit::Refused, message: format!("{error:#}") })
    }
}

/// Prints the selected keys in the directory `state`, one key set at a time.
fn export(state: &Path, task: &OfflineExportTask, format: OutputFormat) -> Result<Exit> {
    ensure!(state.is_dir(), "{} is not a directory", state.display());
    let Some(directory) = StateDir::take(state)? else {
        bail!(
            "{} is in use by a running server: stop the server, or read the keys with `tandem \
             export`",
            state.display()
        );
    };
    let workers = workers(state)?;
    ensure!(!workers.is_empty(), "{} is not the state directory of a server", state.display());
    let keyspace = task.namespace.as_deref().map(|name| keyspace_named(&directory, name));
    let keyspace = keyspace.transpose()?;
    let prefix = keyspace.unwrap_or_default().qualify_prefix(&task.prefix);
    let mut system = SystemRows::default();
    let mut omitted = Vec::new();
    for_each_replica(&workers, |set, rows| {
        let mut resident = Vec::new();
        let damaged = rows.for_each(RESIDENT_PREFIX, |row| {
            resident.push(row);
            Ok(())
        })?;
        omitted.extend(damaged.iter().map(|keys| Omission::range(set, keys)));
        system.add(set, &resident);
        Ok(())
    })?;

    let mut out = io::BufWriter::new(io::stdout().lock());
    // The TTL clock starts from the wall clock after all servers have stopped (rule 30).
    let now = Expiry(clock::now().0 / 1_000_000 + clock::wall_ahead_ms());
    let (mut keys, mut without_ttl) = (0_u64, 0_u64);
    let mut filter = CollectionFilter::new(format.of_lines(), task.strings_only);
    let mut exit = Exit::Success;
    let ExportGaps { skipped, has_lost_writes } = for_each_replica(&workers, |set, mut rows| {
        for (intent, revision) in system.committed_intents(set) {
            rows.apply(intent.rows.iter().cloned(), *revision);
        }
        let damaged = rows.for_each(&prefix, |mut row| {
            if is_system(&row.key) || keyspace.is_some_and(|it| it != Keyspace::of(&row.key)) {
                return Ok(());
            }
            if keyspace.is_some() {
                row.key = unqualify(&row.key);
            }
            if row.kind == ValueKind::PagedString {
                let pages = &rows.pages(&row.value)?;
                match (CollectionView { kind: row.kind, header: row.value.clone(), pages })
                    .string()
                    .map_err(|error| tandem_backup::KeyFailure::of_key(&error, &row.key))
                {
                    Ok(value) => (row.kind, row.value) = (ValueKind::String, value),
                    Err(error) => {
                        print_stderr(format_args!("tandem: omitted a string: {error}"));
                        exit = Exit::Refused;
                        return Ok(());
                    }
                }
            }
            if row.kind.is_collection() && !filter.admits(&row.key, row.kind)? {
                return Ok(());
            }
            let deadline = system.deadline(row.expiration).filter(|_| format == OutputFormat::Json);
            keys += 1;
            without_ttl += u64::from(row.expiration != Expiration::Never && deadline.is_none());
            let ttl_ms = deadline.map(|it| it.0.saturating_sub(now.0).max(1));
            let string = Some(&row.value).filter(|_| !row.kind.is_collection());
            if string.is_some() && ttl_ms.is_none() {
                let format = format.of_lines();
                return Ok(output::record(&mut out, format, &row.key, string, row.revision)?);
            }
            // Only JSON has TTLs and collections.
            let mut fields = output::record_object(&row.key, string, row.revision);
            fields.extend(ttl_ms.map(|it| ("ttl_ms".to_owned(), it.into())));
            if string.is_some() {
                return Ok(writeln!(out, "{}", serde_json::Value::from(fields))?);
            }
            let pages = &rows.pages(&row.value)?;
            let collection = CollectionView { kind: row.kind, header: row.value, pages };
            // A damaged collection must not keep the other keys from being saved.
            if let Err(error) = collection.digest() {
                let key = text::in_quotes(shown_name(&row.key));
                print_stderr(format_args!("tandem: omitted the {} {key}: it {error}", row.kind));
                (keys, exit) = (keys - 1, Exit::Refused);
                return Ok(());
            }
            write_collection(&mut out, &row.key, fields, &collection)
                .map_err(|error| anyhow!(CommandError::from(error).message))
        })?;
        omitted.extend(damaged.iter().map(|keys| Omission::range(set, keys)));
        Ok(())
    })?;
    out.flush()?;

    if !skipped.is_empty() {
        let sets = format_key_sets(&skipped);
        print_stderr(format_args!("tandem: skipped {sets}: no complete replica in this directory"));
    }
    if has_lost_writes {
        print_stderr(format_args!(
            "tandem: a log in this directory is damaged: the newest writes may be missing"
        ));
        exit = Exit::Refused;
    }
    let in_doubt = system.in_doubt();
    if !in_doubt.is_empty() {
        let sets = BTreeSet::from_iter(in_doubt.iter().map(|it| it.record_set));
        print_stderr(format_args!(
            "tandem: omitted {} transactions that may have committed: their outcome is in {}",
            in_doubt.len(),
            format_key_sets(&Vec::from_iter(sets))
        ));
    }
    if without_ttl > 0 {
        let cause = match format {
            OutputFormat::Json => "their leases are in other directories",
            OutputFormat::Table => "only -o json includes TTLs",
        };
        print_stderr(format_args!("tandem: omitted the TTLs of {without_ttl} keys: {cause}"));
    }
    filter.report(&Terminal);
    print_stderr(format_args!("tandem: exported {keys} keys"));
    require_complete("export", &omitted, &Terminal)?;
    Ok(exit)
}

/// Finds a namespace in the server's copy of the cluster settings.
fn keyspace_named(directory: &StateDir, name: &str) -> Result<Keyspace> {
    if name == SHARED_NAME {
        return Ok(Keyspace::Shared);
    }
    let encoded = directory.settings()?.context("the directory has no cluster settings")?;
    let settings: VersionedSettings =
        postcard::from_bytes(&encoded).context("cannot decode the server's cluster settings")?;
    let found = settings.namespaces.named(name).map(|(prefix, _)| Keyspace::Namespace(prefix));
    found.with_context(|| format!("this server knows no namespace named '{}'", name.escape_debug()))
}

/// The data that a state directory lacks.
struct ExportGaps {
    /// The key sets whose data is incomplete.
    skipped: Vec<KeySet>,
    has_lost_writes: bool,
}

/// Visits the complete replicas, with one worker's data open at a time.
fn for_each_replica(
    workers: &[PathBuf],
    mut visit: impl FnMut(KeySet, ReplicaRows<'_>) -> Result<()>,
) -> Result<ExportGaps> {
    let (mut skipped, mut has_lost_writes) = (Vec::new(), false);
    for directory in workers {
        // No other request waits behind a large value here, so all values are read in place.
        let limits = ServerLimits { value_bytes_max: 1, ..ServerLimits::default() };
        let recovered = opening::open_once(directory, KEY_SETS_MAX, &limits, FILE_BYTES, RESOURCES)
            .with_context(|| format!("cannot read {}", directory.display()))?;
        has_lost_writes |= recovered.log.write_loss().is_some();
        let engine = RefCell::new(recovered.engine);
        for replica in &recovered.recovered_replica {
            let rows = ReplicaRows::new(&engine, replica);
            if replica.log_end().is_some() {
                visit(replica.set, rows)?;
            } else if rows.has_stored_rows()? {
                skipped.push(replica.set);
            }
        }
    }
    Ok(ExportGaps { skipped, has_lost_writes })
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
