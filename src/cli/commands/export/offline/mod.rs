//! `tandem --role server export`: prints the keys on a stopped server's disk, without a cluster.
//!
//! Only complete replicas are printed. They include prepared writes that may not have been
//! committed, because those writes may have been acknowledged. A first pass over the replicas
//! reads the system rows, which decide about intents and leases. They are not printed.

mod directories;
mod rows;
mod system_rows;

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::PathBuf;

use anyhow::{Result, anyhow};
use bytes::Bytes;
use tandem_backup::export::{CollectionFilter, write_collection};
use tandem_backup::{CollectionView, Omission, require_complete};
use tandem_metaserver::rebuild::format_key_sets;
use tandem_os::clock;
use tandem_protocol::keyspace::{Keyspace, shown_name, unqualify};
use tandem_protocol::row::{Expiration, ValueKind};
use tandem_protocol::system::{RESIDENT_PREFIX, is_system};
use tandem_protocol::text;
use tandem_protocol::types::{Expiry, ServerId};
use tandem_server::{Exit, print_stderr};

use self::directories::{ExportGaps, StateDirectories};
use self::system_rows::SystemRows;
use crate::command::LocalTask;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};
use crate::parser::globals::GlobalOptions;
use crate::terminal::Terminal;

/// `states` take precedence over the directory that `cluster.toml` lists for `server`.
#[derive(Debug)]
pub struct OfflineExportTask {
    pub server: Option<ServerId>,
    pub states: Vec<PathBuf>,
    /// Without it, the stored keys of all keyspaces are printed.
    pub namespace: Option<String>,
    pub prefix: Bytes,
    pub strings_only: bool,
}

impl LocalTask for OfflineExportTask {
    fn run(&self, globals: &GlobalOptions) -> Result<Exit, CommandError> {
        let states = match (self.states.as_slice(), self.server) {
            ([_, ..], _) => self.states.clone(),
            ([], Some(id)) => {
                let state = globals.load_config()?.server(id).map(|it| it.state.clone());
                vec![state.ok_or_else(|| {
                    let path = globals.config.display();
                    CommandError::usage(format!("{path} does not list server {}", id.0))
                })?]
            }
            ([], None) => {
                let message = "an offline export requires --state DIR or --id N".to_owned();
                return Err(CommandError::usage(message));
            }
        };
        export(&states, self, globals.format)
            .map_err(|error| CommandError { exit: Exit::Refused, message: format!("{error:#}") })
    }
}

/// Prints the selected keys in the directories `states`, one key set at a time.
fn export(states: &[PathBuf], task: &OfflineExportTask, format: OutputFormat) -> Result<Exit> {
    let directories = StateDirectories::open(states)?;
    let keyspace = task.namespace.as_deref().map(|name| directories.keyspace_named(name));
    let keyspace = keyspace.transpose()?;
    let prefix = keyspace.unwrap_or_default().qualify_prefix(&task.prefix);
    let mut system = SystemRows::default();
    let mut omitted = Vec::new();
    directories.for_each_replica(|set, rows| {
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
    let ExportGaps { skipped, damaged_logs } = directories.for_each_replica(|set, mut rows| {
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
            let string = (!row.kind.is_collection()).then_some(&row.value);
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
        print_stderr(format_args!("tandem: skipped {sets}: no complete replica was found"));
    }
    if let selected @ [_, ..] = &directories.selected_key_sets()[..] {
        let sets = format_key_sets(selected);
        print_stderr(format_args!("tandem: these directories have {sets}; any other is missing"));
    }
    for directory in damaged_logs {
        print_stderr(format_args!(
            "tandem: the log in {} is damaged: the newest writes may be missing",
            directory.display()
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
