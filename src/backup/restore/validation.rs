//! The checks of a restore before its first write: prefixes that match, sizes that fit, and
//! collections that are complete.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use tandem_client::{Error, ErrorKind, Only, Session, Ttl, Unknown, Value, WriteBatch, block_on};
use tandem_protocol::database::Database;
use tandem_protocol::keyspace::shown_name;
use tandem_protocol::text;
use tandem_protocol::types::{Key, Revision};

use super::selection::{RestoreSelection, SelectedKeyIndex, describe_prefix};
use crate::text::counted;
use crate::transfer::local::CollectionView;
use crate::{BackupContext, BackupError, BackupErrorKind};
use crate::{collections, in_parallel, threads_under_load};

/// An error message shows at most this many bytes of a key.
const KEY_SHOWN_MAX: usize = 80;

/// The limits that the selected keys require of the target cluster.
#[derive(Default)]
struct RestoreRequirements {
    keys: u64,
    /// The prefixes that no key has matched yet.
    unmatched: Vec<Key>,
    longest_key: Key,
    /// The key with the largest value, and the length of that value.
    largest_value: (Key, usize),
    /// The number of unselected keys whose names in a numbered database have one of the prefixes.
    omitted: BTreeMap<Database, u64>,
    /// The number of keys that get another name, because theirs is reserved.
    renamed: u64,
}

impl RestoreRequirements {
    fn add(&mut self, index: &SelectedKeyIndex) {
        self.keys += index.len() as u64;
        self.unmatched.retain(|prefix| {
            index.range(prefix.clone()..).next().is_none_or(|(key, _)| !key.starts_with(prefix))
        });
        for (stored, version) in index {
            let key = super::key::restored_name(stored.clone());
            self.renamed += u64::from(key != stored);
            if key.len() > self.longest_key.len() {
                self.longest_key = key.clone();
            }
            if version.value_bytes > self.largest_value.1 {
                self.largest_value = (key, version.value_bytes);
            }
        }
    }
}

/// Returns the number of keys to restore.
pub(super) fn check(
    context: &BackupContext,
    session: &Session,
    selection: &RestoreSelection<'_>,
) -> Result<u64, BackupError> {
    let demand = Mutex::new(RestoreRequirements {
        unmatched: selection.prefixes.to_vec(),
        ..RestoreRequirements::default()
    });
    let threads = threads_under_load(&context.limits);
    let prefixes = selection.prefixes_in_all_databases();
    let in_all_databases = RestoreSelection { prefixes: &prefixes, ..*selection };
    in_parallel(threads, &selection.point.manifest.sets, |file| {
        for part in in_all_databases.index_parts(file) {
            let mut index = part?.into_entries();
            for (key, _) in index.extract_if(.., |key, _| !selection.contains(key)) {
                let mut demand = demand.lock().unwrap_or_else(PoisonError::into_inner);
                *demand.omitted.entry(Database::split(&key).0).or_default() += 1;
            }
            let pages = &selection.pages(file, &index)?;
            for (key, version) in &mut index {
                if let Some(header) = version.paged_header.take() {
                    let collection = CollectionView { kind: version.kind, header, pages };
                    version.value_bytes = collections::check(key, &collection)?.value_bytes();
                }
            }
            demand.lock().unwrap_or_else(PoisonError::into_inner).add(&index);
        }
        Ok::<(), BackupError>(())
    })?;
    let demand = demand.into_inner().unwrap_or_else(PoisonError::into_inner);
    for (database, count) in demand.omitted {
        context.frontend.warn(&format!(
            "warning: --prefix omits {} of database {database} whose names match; to restore \
             those, use --database {database}",
            counted(count, "key")
        ));
    }
    if let Some(prefix) = demand.unmatched.iter().find(|prefix| !prefix.is_empty()) {
        let at = selection.point.at().map(|at| format!(" as of {at}")).unwrap_or_default();
        let range = describe_prefix(prefix);
        let sets = if selection.key_sets.is_some() { " for these key sets" } else { "" };
        let message = format!("the backup has no key {range}{sets}{at}; nothing was written");
        return Err(BackupError { kind: BackupErrorKind::NoMatch, message });
    }
    if demand.renamed > 0 {
        context.frontend.warn(&format!(
            "warning: the backup has {} with a prefix that is now reserved; a restore renames each \
             to {{recovered-0}}/KEY",
            counted(demand.renamed, "key")
        ));
    }
    for (key, value_bytes) in [(demand.longest_key, 0), demand.largest_value] {
        if !key.is_empty() {
            probe(session, &key, value_bytes)?;
        }
    }
    Ok(demand.keys)
}

/// Asks whether the cluster accepts a write of this size. The servers' limits may be lower than
/// those in this client's `cluster.toml`, so it sends a write that cannot succeed: no
/// key has revision 0.0.
fn probe(session: &Session, key: &Key, value_bytes: usize) -> Result<(), BackupError> {
    let value = Value::from(vec![0; value_bytes]);
    let impossible = WriteBatch::new().require(key.clone(), Only::Revision(Revision::default()));
    let result = block_on(session.write_many(impossible.put(key.clone(), value, Ttl::Endless)));
    let error = match result {
        Ok(_) | Err(Error::Unknown { why: Unknown::Earlier(_), .. }) => return Ok(()),
        Err(error) => error,
    };
    let (part, bytes, setting, limit) = match (error.kind(), error.size_limit()) {
        (ErrorKind::KeyTooLarge, Some(limit)) => ("the key", key.len(), "key_bytes_max", limit),
        (ErrorKind::ValueTooLarge, Some(limit)) => {
            ("the value of", value_bytes, "value_bytes_max", limit)
        }
        _ => {
            let message =
                format!("cannot check the cluster's limits: {error}; nothing was written");
            // The probe has no effect, even if its outcome is unknown.
            let kind = error.had_no_effect().then(|| BackupError::from(error).kind);
            return Err(BackupError {
                kind: kind.unwrap_or(BackupErrorKind::Unavailable),
                message,
            });
        }
    };
    let key = shown_name(key);
    let shown = text::escaped(&key[..key.len().min(KEY_SHOWN_MAX)]);
    let message = format!(
        "{part} {shown} is {bytes} bytes long, but the cluster's limit is {limit}; raise \
         {setting} in cluster.toml, or exclude the key with --prefix; nothing was written"
    );
    Err(BackupError::refused(message))
}

#[cfg(test)]
mod tests {
    //! Goal: a restore warns about exactly the keys that it renames.
    //! Method: add an index with each kind of key.

    use tandem_protocol::row::ValueKind;

    use super::super::selection::LatestKeyVersion;
    use super::*;
    use crate::row::SavedExpiration;

    #[test]
    fn only_reserved_keys_count_as_renamed() {
        let version = LatestKeyVersion {
            block: 0,
            kind: ValueKind::default(),
            value_bytes: 1,
            paged_header: None,
            expiration: SavedExpiration::After(1),
        };
        let keys = ["plain", "\0tandem{db1}/key", "\0tandem{old"];
        let mut demand = RestoreRequirements::default();
        demand.add(&keys.into_iter().map(|key| (key.into(), version.clone())).collect());
        assert_eq!((demand.keys, demand.renamed), (3, 1));
    }
}
