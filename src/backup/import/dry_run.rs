//! Reads a whole input without writing, and reports what an import would store and refuse.

use std::collections::BTreeMap;

use tandem_protocol::collections::ValueKind;
use tandem_protocol::database::Database;
use tandem_rdb::reader::describe_key;

use super::item::{ImportItem, limit_advice};
use super::pipeline::{ImportInput, ImportOptions, open, prefixed};
use super::rdb_passes;
use crate::{BackupContext, BackupError, Stage, now_ms};

/// Only this many problems are listed.
const LISTED_MAX: usize = 1_000;

#[derive(Debug, Default)]
pub struct ImportPreview {
    /// The number of keys of each type.
    pub keys: BTreeMap<&'static str, u64>,
    /// The size of the keys and values.
    pub bytes: u64,
    /// The description of the largest key, and its size.
    pub largest: Option<(String, u64)>,
    /// The first items that cannot be imported, and the number of all of them.
    pub problems: Vec<String>,
    pub unsupported: u64,
}

pub fn preview(
    context: &BackupContext,
    import: &ImportOptions,
) -> Result<ImportPreview, BackupError> {
    let input = open(import, context).map_err(|cause| import.failure(&cause))?;
    // The reader of RDB files names what is missing, and the others report whole sentences.
    let verb = if matches!(input, ImportInput::Rdb(_)) { "cannot import " } else { "" };
    let (items, prefix) = match input {
        ImportInput::Items(items, _) => (items, &import.prefix[..]),
        ImportInput::Rdb(files) => {
            let bytes = files.iter().flat_map(|it| it.file.metadata()).map(|it| it.len()).sum();
            let progress = context.frontend.start(Stage::CheckRdb, Some(bytes));
            let options = rdb_passes::options_of(import, context, now_ms);
            (rdb_passes::read_all(files.into(), options, progress), &[][..])
        }
    };
    let key_max = context.limits.key_bytes_max as usize;
    let value_max = context.limits.longest_value() as usize;
    let mut preview = ImportPreview::default();
    for item in items {
        let (key, kind, bytes) = match item.map_err(|cause| import.failure(&cause))? {
            ImportItem::Record(record) => (record.key, ValueKind::String, record.value.len()),
            ImportItem::Collection(collection) => {
                let Some(view) = collection.content.view() else { continue };
                (collection.key.clone(), view.kind, view.bytes())
            }
            ImportItem::Missing(what) | ImportItem::MissingKey(_, what) => {
                preview.add_problem(format!("{verb}{what}"));
                continue;
            }
            ImportItem::Note(message) => {
                context.frontend.warn(&message);
                continue;
            }
            ImportItem::Skipped => continue,
        };
        let key = prefixed(context.keyspace, prefix, &key);
        let describe = || {
            let (database, name) = Database::split(&key);
            describe_key(name, database.index().into())
        };
        let cause = match key.len() {
            0 => Some("is empty".to_owned()),
            length if length > key_max => {
                Some(format!("exceeds key_bytes_max {}", limit_advice(key_max)))
            }
            _ => (kind == ValueKind::String && bytes > value_max)
                .then(|| format!("exceeds value_bytes_max {}", limit_advice(value_max))),
        };
        if let Some(cause) = cause {
            preview.add_problem(format!("cannot import {}: it {cause}", describe()));
            continue;
        }
        let bytes = (key.len() + bytes) as u64;
        *preview.keys.entry(kind.name()).or_default() += 1;
        preview.bytes += bytes;
        if preview.largest.as_ref().is_none_or(|(_, largest)| bytes > *largest) {
            preview.largest = Some((describe(), bytes));
        }
    }
    Ok(preview)
}

impl ImportPreview {
    fn add_problem(&mut self, problem: String) {
        self.unsupported += 1;
        if self.problems.len() < LISTED_MAX {
            self.problems.push(problem);
        }
    }
}
