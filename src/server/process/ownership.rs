//! Whether a directory may be used as a state directory.
//!
//! A process overwrites and removes files with fixed names in its state directory. If a mistyped
//! `state` setting names a directory in which another program or a user has files with these names,
//! the directory is refused before anything is written.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use tandem_os::persist;

use super::state_dir::{IDENTITY, LOCK, LOG_BEFORE, PROCESS, RESET_SEED, SETTINGS, SPAWNED};

/// Files that prove that Tandem has used the directory, with the text that each begins with.
const MARKERS: [(&str, &str); 5] = [
    (PROCESS, "process "),
    (SPAWNED, "process "),
    (LOCK, "boot "),
    (IDENTITY, "server "),
    (RESET_SEED, "seed "),
];

/// Files that are overwritten even if their content is not recognized.
const OVERWRITTEN: [&str; 6] = [LOCK, PROCESS, SPAWNED, RESET_SEED, SETTINGS, LOG_BEFORE];

/// The contents of a worker's directory. `lost+found` is in the root of a mounted disk.
const WORKER_ENTRIES: [&str; 4] = ["log", "store", "damaged", "lost+found"];

/// A file in `directory` that a process would destroy, if Tandem has never used the directory.
pub(super) fn foreign_entry(directory: &Path) -> io::Result<Option<PathBuf>> {
    if is_owned(directory) {
        return Ok(None);
    }
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        // Another process may have claimed the directory since the first check.
        if is_at_risk(&path)? && !is_owned(directory) {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

fn is_owned(directory: &Path) -> bool {
    MARKERS.iter().any(|(name, start)| {
        let path = directory.join(name);
        persist::was_replaced(&path) || starts_with(&path, start)
    })
}

fn starts_with(path: &Path, start: &str) -> bool {
    let mut found = vec![0; start.len()];
    path.is_file()
        && fs::File::open(path).and_then(|mut file| file.read_exact(&mut found)).is_ok()
        && found == start.as_bytes()
}

fn is_at_risk(path: &Path) -> io::Result<bool> {
    let Some(name) = path.file_name().and_then(|it| it.to_str()) else { return Ok(false) };
    if OVERWRITTEN.contains(&name) {
        let found = fs::symlink_metadata(path)?;
        return Ok(!found.is_file() || found.len() > 0);
    }
    let number = name.strip_prefix("worker-").map(|it| it.split(".aside").next().unwrap_or(it));
    if number.is_none_or(|it| it.parse::<u16>().is_err()) || !path.is_dir() {
        return Ok(false);
    }
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name();
        if !WORKER_ENTRIES.iter().any(|known| name == *known) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    //! Goal: a user's files are never overwritten, and a corrupt state directory is still accepted.
    //! Method: directories with one file each, locked as a server locks them.

    use super::*;
    use crate::process::{StateDir, StateDirError};

    #[test]
    fn a_directory_with_foreign_files_of_reserved_names_is_refused() {
        let names = ["lock", "process", "spawned", "server.log.1", "process/a", "worker-0.aside/a"];
        for name in names {
            let directory = tempfile::tempdir().expect("a temporary directory");
            let file = directory.path().join(name);
            fs::create_dir_all(persist::parent(&file)).expect("the directory is writable");
            fs::write(&file, "my notes").expect("the directory is writable");
            let locked = StateDir::lock(directory.path());
            assert!(matches!(locked, Err(StateDirError::NotOwned { .. })), "{name}: {locked:?}");
            assert_eq!(fs::read_to_string(&file).expect("the file is kept"), "my notes");
            assert_eq!(fs::read_dir(directory.path()).expect("the read succeeds").count(), 1);
        }
    }

    #[test]
    fn unrelated_files_and_corrupt_own_files_are_accepted() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        fs::write(directory.path().join("notes"), "my notes").expect("the directory is writable");
        drop(StateDir::lock(directory.path()).expect("no reserved name is taken"));
        for name in [LOCK, PROCESS] {
            fs::write(directory.path().join(name), "damaged").expect("the directory is writable");
        }
        StateDir::lock(directory.path()).expect("the directory was claimed before");
    }
}
