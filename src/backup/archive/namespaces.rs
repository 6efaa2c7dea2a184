//! `namespaces.json`: every namespace that the archiver has seen, in the order of their creation.
//!
//! A base backup lists only the namespaces of its own time, and the log has only keys.

use std::io::{self, Write};
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use tandem_os::persist;
use tandem_protocol::settings::Namespaces;

use crate::namespaces::{self, SavedNamespace};
use crate::{BackupContext, BackupError, now_ms};

const FILE: &str = "namespaces.json";
const POLL_INTERVAL: Duration = Duration::from_secs(1);

fn load(archive: &Path) -> Result<Vec<SavedNamespace>, BackupError> {
    let path = archive.join(FILE);
    match std::fs::read(&path) {
        Ok(text) => serde_json::from_slice(&text).map_err(|error| {
            BackupError::damaged_file(&path, &format!("cannot be parsed: {error}"))
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(BackupError::unreadable(&path, &error)),
    }
}

fn store(archive: &Path, seen: &[SavedNamespace]) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(archive)?;
    file.write_all(&serde_json::to_vec(seen)?)?;
    file.as_file().sync_all()?;
    file.persist(archive.join(FILE))?;
    persist::sync_directory(archive)
}

/// The namespaces at the time `at`, or at the end. `base` are those of the base backup. Of several
/// with one name, the earliest that still existed counts.
pub fn at(
    archive: &Path,
    base: &[SavedNamespace],
    at: Option<u64>,
) -> Result<Vec<SavedNamespace>, BackupError> {
    let mut seen = load(archive)?;
    let unseen = base.iter().filter(|it| seen.iter().all(|known| known.prefix != it.prefix));
    seen.splice(..0, Vec::from_iter(unseen.cloned()));
    let mut names = std::collections::BTreeSet::new();
    let existed =
        |it: &SavedNamespace| it.deleted_ms.is_none_or(|end| at.is_some_and(|at| at < end));
    seen.retain(|it| existed(it) && names.insert(it.namespace.name.clone()));
    Ok(seen)
}

fn update(seen: &mut Vec<SavedNamespace>, mut current: Namespaces, now_ms: u64) {
    // A resharded namespace has the latest options and passwords of its successor.
    for saved in seen.iter_mut().filter(|it| current.deleted.contains_key(&it.prefix)) {
        if let Some(successor) = current.successor_of(saved.prefix.id()) {
            saved.namespace.clone_from(&current.live[&successor]);
        }
    }
    for saved in seen.iter_mut() {
        match current.live.remove(&saved.prefix) {
            Some(namespace) if namespace.revision >= saved.namespace.revision => {
                (saved.namespace, saved.deleted_ms) = (namespace, None);
            }
            None if let Some(deletion) = current.deleted.get(&saved.prefix) => {
                saved.deleted_ms = Some(deletion.unix_ms);
            }
            // After a restore from this archive, the same namespaces have other prefixes.
            None if current.live.values().any(|it| it.name == saved.namespace.name) => {
                saved.deleted_ms.get_or_insert(now_ms);
            }
            _ => {}
        }
    }
    seen.extend(namespaces::saved(current));
}

/// Keeps the file current, until the sender of `stop` is dropped.
pub fn follow(context: &BackupContext, archive: &Path, stop: &Receiver<()>) {
    let mut stored = load(archive).unwrap_or_else(|error| {
        context.frontend.warn(&format!("{error}; it is replaced"));
        Vec::new()
    });
    let (mut is_failing, mut has_warned) = (false, false);
    loop {
        let is_last = stop.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout);
        // The archiver reports a cluster that does not answer.
        if let Ok((current, hidden)) = namespaces::list_with_hidden(&context.client, POLL_INTERVAL)
        {
            if hidden > 0 && !std::mem::replace(&mut has_warned, true) {
                context.frontend.warn(namespaces::OMITTED);
            }
            let mut seen = stored.clone();
            update(&mut seen, current, now_ms());
            match if seen == stored { Ok(()) } else { store(archive, &seen) } {
                Ok(()) => (stored, is_failing) = (seen, false),
                Err(error) if !std::mem::replace(&mut is_failing, true) => {
                    context.frontend.warn(&format!("cannot write {FILE}: {error}; retrying"));
                }
                Err(_) => {}
            }
        }
        if is_last {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a name stands for the namespace that had it at the time of a restore.
    //! Method: one namespace is deleted, and another gets its name.

    use tandem_protocol::keyspace::{NamespaceId, NamespacePrefix};
    use tandem_protocol::settings::{Namespace, NamespaceDeletion};

    use super::*;

    #[test]
    fn a_name_that_was_used_twice_depends_on_the_time() {
        let [old, new] = [2, 1].map(|id| NamespacePrefix::new(NamespaceId([id; 6]), None));
        let (name, options) = ("shop".to_owned(), Default::default());
        let shop = Namespace {
            name,
            revision: 0,
            options,
            passwords: Vec::new(),
            declared_password: None,
        };
        let (mut seen, mut current) = (Vec::new(), Namespaces::default());
        current.live.insert(old, shop.clone());
        update(&mut seen, current, 10);
        let deleted = [(old, NamespaceDeletion { unix_ms: 20, successor: None })].into();
        update(
            &mut seen,
            Namespaces { live: [(new, shop)].into(), deleted, ..Default::default() },
            90,
        );

        let mut resharded = seen[..1].to_vec();
        let rotated = Namespace { revision: 9, ..seen[1].namespace.clone() };
        let deleted = [(old, NamespaceDeletion { unix_ms: 20, successor: Some(new) })].into();
        update(
            &mut resharded,
            Namespaces { live: [(new, rotated.clone())].into(), deleted, ..Default::default() },
            90,
        );
        assert_eq!(resharded[0].namespace, rotated);
        let archive = tempfile::tempdir().expect("a directory");
        store(archive.path(), &seen).expect("it is writable");
        let prefixes = |time| {
            let found = at(archive.path(), &[], time).expect("it is readable");
            Vec::from_iter(found.iter().map(|it| it.prefix))
        };
        assert_eq!([Some(15), Some(25), None].map(prefixes), [[old], [new], [new]]);
    }
}
