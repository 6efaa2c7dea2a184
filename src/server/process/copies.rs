//! A second copy, with a checksum, of each small file of the state directory (rule 75).
//!
//! The files themselves cannot gain a checksum, because earlier versions reject unknown lines. A
//! copy is written before its file, so an intact copy is never the older of the two, unless an
//! earlier version has used the directory since. Each holder of the lock replaces the file
//! `process` first, which overwrites the note that `declare_current` leaves in that file's spare.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use tandem_os::persist::{self, FileReadPermission, SyncPolicy};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// A small file and its copy.
pub(super) struct CopiedFile<'a> {
    pub directory: &'a Path,
    pub name: &'a str,
    pub access: FileReadPermission,
}

impl CopiedFile<'_> {
    pub fn path(&self) -> PathBuf {
        self.directory.join(self.name)
    }

    fn copy_path(&self) -> PathBuf {
        self.directory.join(format!(".{}.copy", self.name))
    }

    /// Replaces the file and its copy durably.
    pub fn write(&self, content: &[u8]) -> io::Result<()> {
        self.write_copy(content)?;
        persist::replace(&self.path(), content, self.access, SyncPolicy::Durable)
    }

    /// If the copy cannot be written, as on a full disk, no outdated copy remains.
    fn write_copy(&self, content: &[u8]) -> io::Result<()> {
        let (path, copy) =
            (self.copy_path(), [self.checksum(content).as_bytes(), content].concat());
        persist::overwrite(&path, &copy, self.access, SyncPolicy::Durable)
            .or_else(|_| remove(&path))
    }

    /// The first line of a copy.
    fn checksum(&self, content: &[u8]) -> String {
        format!("checksum {:016x}\n", xxh3_64_with_seed(content, xxh3_64(self.name.as_bytes())))
    }

    /// The content of the copy, if it is intact.
    fn read_copy(&self) -> Option<Vec<u8>> {
        let copy = read_from_disk(&self.copy_path()).ok()?;
        let (checksum, content) = copy.split_at_checked(self.checksum(&[]).len())?;
        (checksum == self.checksum(content).as_bytes()).then(|| content.to_vec())
    }

    /// Makes the file and its copy intact and equal, and returns whether either was damaged.
    /// `is_valid` checks that the file can be parsed. A valid file that differs from its copy is
    /// damaged only if `is_copy_current`, and so is a missing one: `rm DIRECTORY/*` leaves the
    /// copies behind. Without a copy, the file's previous version is used.
    pub fn repair(&self, is_copy_current: bool, is_valid: impl Fn() -> bool) -> io::Result<bool> {
        let (path, spare) = (self.path(), persist::spare(&self.path()));
        let previous = read_from_disk(&spare);
        if previous.as_ref().is_err_and(persist::is_unreadable) {
            remove(&spare)?;
        }
        let content = match read_from_disk(&path) {
            Ok(content) => Some(content).filter(|it| it.ends_with(b"\n") && is_valid()),
            Err(error) if persist::is_unreadable(&error) => None,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if !is_copy_current || self.read_copy().is_none() {
                    return remove(&self.copy_path()).map(|()| false);
                }
                None
            }
            Err(error) => return Err(error),
        };
        let intact = match (content, self.read_copy()) {
            (Some(content), Some(copy)) if content == copy => return Ok(false),
            (Some(_), Some(copy)) if is_copy_current => copy,
            (Some(content), copy) => {
                let is_damaged = copy.is_none() && self.copy_path().exists();
                remove(&self.copy_path())?;
                return self.write_copy(&content).map(|()| is_damaged);
            }
            (None, Some(copy)) => copy,
            (None, None) => match previous {
                Ok(previous) => previous,
                Err(_) => return Ok(false),
            },
        };
        persist::replace(&path, &intact, self.access, SyncPolicy::Durable)?;
        // The damaged file is the spare now, and must not be used again.
        remove(&spare)?;
        // If this fails, the next replacement needs new space.
        let _ = persist::overwrite(&spare, &intact, self.access, SyncPolicy::Durable);
        Ok(true)
    }
}

/// Notes that the holder, whose file `record` has this text, keeps the copies current.
pub(super) fn declare_current(record: &Path, text: &str) {
    let (spare, note) = (persist::spare(record), note(text));
    // Without the note, a valid file wins over its copy.
    let _ =
        persist::overwrite(&spare, note.as_bytes(), FileReadPermission::All, SyncPolicy::Durable);
}

/// Whether the last holder of the lock has kept the copies current.
pub(super) fn are_current(record: &Path) -> bool {
    let read = |path: &Path| String::from_utf8(read_from_disk(path).ok()?).ok();
    read(record).is_some_and(|text| read(&persist::spare(record)) == Some(note(&text)))
}

fn note(record: &str) -> String {
    format!("{record}copies current\n")
}

fn read_from_disk(path: &Path) -> io::Result<Vec<u8>> {
    persist::evict(path);
    fs::read(path)
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    //! Goal: damage to any one file of a state directory changes nothing that a server reads, and
    //! the writes of an earlier version are not mistaken for damage.
    //! Method: each file is damaged in several ways, before a start and while the directory is
    //! locked.

    use tandem_protocol::majority::VotersVersion;
    use tandem_protocol::row::FormatVersion;
    use tandem_protocol::types::{ClusterId, DiskGeneration, Epoch, Incarnation, Member, ServerId};

    use super::*;
    use crate::process::{KnownCluster, StateDir, StateDirError, StoredIdentity};

    fn filled(path: &Path) -> StateDir {
        let state = StateDir::lock(path).expect("no process has it");
        let (cluster, format) = (ClusterId([7; 16]), FormatVersion::V2);
        let member = Member { server: ServerId(1), incarnation: Incarnation(34) };
        let stored = [
            state.store_cluster(KnownCluster { cluster, highest_epoch: Epoch(12), format }),
            state.store_identity(StoredIdentity { member, memory: Incarnation(22) }),
            state.store_age(DiskGeneration(55), 1_000),
            state.store_age(DiskGeneration(56), 1_002),
            state.store_workers(2),
            state.store_settings(b"settings"),
            state.store_voters(VotersVersion { origin: 4, changes: 2 }),
        ];
        stored.into_iter().for_each(|it| it.expect("the directory is writable"));
        state
    }

    fn facts(state: &StateDir) -> String {
        let age = (state.age(), state.written());
        let others = (state.workers(), state.settings(), state.voters(), state.reset_seed());
        format!("{:?}", (state.cluster(), state.identity(), age, others))
    }

    #[test]
    fn a_damaged_file_is_repaired() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut state = filled(directory.path());
        let expected = facts(&state);
        let entries = fs::read_dir(directory.path()).expect("the directory is readable");
        let paths: Vec<PathBuf> = entries.flatten().map(|it| it.path()).collect();
        let damages: [fn(&mut Vec<u8>); 3] = [
            // The last digit becomes another digit.
            |bytes| bytes.iter_mut().rev().skip(1).take(1).for_each(|it| *it ^= 1),
            |bytes| bytes.fill(0),
            |bytes| bytes.truncate(bytes.len().saturating_sub(2)),
        ];
        for path in &paths {
            for (damage, is_running) in damages.into_iter().zip([false, true, false]) {
                let mut bytes = fs::read(path).expect("the file exists");
                damage(&mut bytes);
                fs::write(path, bytes).expect("the file is writable");
                if is_running {
                    state.verify().expect("the directory is writable");
                } else {
                    drop(state);
                    state = StateDir::lock(directory.path()).expect("no process has it");
                }
                assert_eq!(facts(&state), expected, "{}", path.display());
                assert!(state.verify().expect("the directory is readable").is_empty());
            }
        }
    }

    #[test]
    fn a_lost_file_is_restored_unless_the_directory_was_emptied() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (path, expected) = (directory.path(), facts(&filled(directory.path())));
        let names = ["age", "cluster", "identity", "reset-seed", "settings", "voters", "workers"];
        for name in names {
            fs::remove_file(path.join(name)).expect("the file exists");
            assert_eq!(facts(&StateDir::lock(path).expect("no process has it")), expected);
        }
        for name in names.into_iter().chain(["lock", "process"]) {
            fs::remove_file(path.join(name)).expect("the file exists");
        }
        let state = StateDir::lock(path).expect("no process has it");
        assert_eq!(state.cluster().expect("no file is fine"), None);
    }

    #[test]
    fn only_damage_that_looks_like_a_later_version_is_repaired() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (path, expected) = (directory.path(), facts(&filled(directory.path())));
        let file = CopiedFile { directory: path, name: "cluster", access: FileReadPermission::All };
        let intact = fs::read_to_string(file.path()).expect("the file exists");
        let later = intact.replace("format 2", "format 9");
        fs::write(file.path(), &later).expect("the file is writable");
        assert_eq!(facts(&StateDir::lock(path).expect("no process has it")), expected);
        file.write(later.as_bytes()).expect("the file is writable");
        let state = StateDir::lock(path).expect("no process has it");
        assert!(matches!(state.cluster(), Err(StateDirError::UnsupportedFormat { .. })));
    }

    #[test]
    fn the_writes_of_an_earlier_version_are_kept() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        drop(filled(directory.path()));
        // After a restart in place, the record of the process is unchanged.
        let record = fs::read(directory.path().join("process")).expect("the file exists");
        for (name, text) in [("process", &record[..]), ("age", b"age 57\nwritten 1002\n")] {
            let path = directory.path().join(name);
            persist::replace(&path, text, FileReadPermission::All, SyncPolicy::Unsynced)
                .expect("the file is writable");
        }
        for _ in 0..2 {
            let state = StateDir::lock(directory.path()).expect("no process has it");
            assert_eq!(state.age().expect("the file is intact"), DiskGeneration(57));
        }
    }
}
