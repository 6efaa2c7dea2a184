//! Proves that a server is dead: no process holds the lock of its state directory.
//!
//! A process number proves nothing. It means another process in another container. A process that
//! is not in /proc may be hidden, or belong to another namespace. A lock is kept by the kernel, and
//! is the same for all processes. Even so it proves a server's death only under three conditions:
//! - It is the lock of that server: the directory is the one with which the server registered.
//! - This kernel knows every holder of the lock, as it does on a disk of this machine. Network file
//!   systems may keep locks for each machine or mount, or release them while a machine is
//!   disconnected.
//! - The proof itself holds the lock, so that no new process gets it meanwhile.

use std::fmt;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::statfs;
use tandem_protocol::types::Member;
use tokio::sync::oneshot;

use super::ProcessRecord;
use super::state_dir::{LOCK, PROCESS, StateDir, StateError, unlock};

/// How long to wait before another attempt, if waiting for a lock fails.
const LOCK_RETRY: Duration = Duration::from_secs(1);

/// File systems on which one kernel keeps all locks, by the `f_type` of `statfs(2)`.
const LOCAL: [u64; 13] = [
    0xef53,      // ext2, ext3, ext4
    0x5846_5342, // xfs
    0x9123_683e, // btrfs
    0xf2f5_2010, // f2fs
    0x2fc1_2fc1, // zfs
    0xca45_1a4e, // bcachefs
    0x0102_1994, // tmpfs
    0x8584_58f6, // ramfs
    0x794c_7630, // overlayfs, of containers
    0x3153_464a, // jfs
    0x5265_4973, // reiserfs
    0x3434,      // nilfs2
    0xf15f,      // ecryptfs
];

/// Why the death of a server cannot be proven.
#[derive(Debug)]
pub enum DeathUnproven {
    /// Another process has the lock.
    Held {
        state: PathBuf,
    },
    /// The directory is not the one with which this incarnation registered.
    WrongDirectory {
        state: PathBuf,
        member: Member,
    },
    /// Other machines may hold locks there that this one does not see.
    Remote {
        state: PathBuf,
    },
    State {
        error: StateError,
    },
}

impl fmt::Display for DeathUnproven {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DeathUnproven::Held { state } => {
                write!(f, "its state directory {} is locked by a running process", state.display())
            }
            DeathUnproven::WrongDirectory { state, member } => write!(
                f,
                "{} is not the state directory of {member}, which may be running on another host \
                 or in another container",
                state.display()
            ),
            DeathUnproven::Remote { state } => write!(
                f,
                "its state directory {} is on a file system that may not show locks held by other \
                 hosts",
                state.display()
            ),
            DeathUnproven::State { error } => write!(f, "{error}"),
        }
    }
}

impl std::error::Error for DeathUnproven {}

/// Proves that `member`, which `process` registered, is dead. While the result is held, no other
/// process can use the directory.
pub(super) fn prove_dead(
    state: &Path,
    member: Member,
    process: u32,
) -> Result<StateDir, DeathUnproven> {
    let wrong_directory = || DeathUnproven::WrongDirectory { state: state.to_owned(), member };
    if !state.join(LOCK).exists() {
        return Err(wrong_directory());
    }
    let taken = StateDir::take(state).map_err(|error| DeathUnproven::State { error })?;
    let lock = taken.ok_or_else(|| DeathUnproven::Held { state: state.to_owned() })?;
    let holder = ProcessRecord::read(&state.join(PROCESS)).ok().flatten();
    let registered = lock.identity().ok().flatten().map(|it| it.member);
    // A process that died right after its registration has not stored its new incarnation yet.
    let same = registered.is_some_and(|it| it.server == member.server && it >= member)
        || holder.as_ref().is_some_and(|it| it.process == process);
    if !same {
        return Err(wrong_directory());
    }
    if !is_local(state) && !is_same_lock_file(state, holder.as_ref()) {
        return Err(DeathUnproven::Remote { state: state.to_owned() });
    }
    Ok(lock)
}

fn is_local(state: &Path) -> bool {
    let kind = statfs(state).ok().and_then(|it| u64::try_from(it.f_type).ok());
    kind.is_some_and(|kind| LOCAL.contains(&kind))
}

/// Whether the last holder locked the same file on the same kernel and mount as this process sees.
pub(super) fn is_same_lock_file(state: &Path, holder: Option<&ProcessRecord>) -> bool {
    let path = state.join(LOCK);
    let current = File::open(&path).ok().and_then(|it| lock_identity(&it));
    match fs::read_to_string(&path) {
        Ok(recorded) if !recorded.is_empty() => Some(recorded) == current,
        // The lock was held by a version that writes nothing into it.
        Ok(_) => holder.is_some_and(|it| Some(&it.boot) == boot().ok().as_ref()),
        Err(_) => false,
    }
}

/// Identifies the lock among all of this machine; none if that is not possible.
pub(super) fn lock_identity(lock: &File) -> Option<String> {
    let (boot, file) = (boot().ok()?, lock.metadata().ok()?);
    Some(format!("boot {boot}\ndevice {}\ninode {}\n", file.dev(), file.ino()))
}

/// The kernel's random id of the current boot.
pub(super) fn boot() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim_end().to_owned())
}

/// Reports once the lock of `state` was free for a moment.
pub(super) fn until_free(state: &Path) -> io::Result<oneshot::Receiver<()>> {
    let lock = File::options().append(true).open(state.join(LOCK))?;
    let (free, receiver) = oneshot::channel();
    // The wait has a thread of its own, because a wait for a lock cannot be cancelled.
    std::thread::Builder::new().name("lock".to_owned()).stack_size(128 << 10).spawn(move || {
        while lock.lock().is_err() {
            std::thread::sleep(LOCK_RETRY);
        }
        unlock(&lock);
        // The receiver may have been dropped.
        let _ = free.send(());
    })?;
    Ok(receiver)
}
