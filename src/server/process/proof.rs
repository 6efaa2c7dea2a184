//! Proves that a server is dead by acquiring the lock of its state directory.
//!
//! A PID proves nothing: it refers to a different process in another container, and a process that
//! is missing from /proc may be hidden or in another namespace. A file lock is maintained by the
//! kernel and is the same for all processes. It proves a server's death under three conditions:
//! - The directory is the one with which the server registered.
//! - This kernel knows every holder of the lock, as on a local disk. Network file systems may keep
//!   locks per machine or mount, or release them while a machine is disconnected.
//! - The prover keeps holding the lock, so that no new process can start.

use std::fmt;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::statfs;
use tandem_protocol::types::Member;
use tokio::sync::oneshot;

use super::UniqueProcessId;
use super::state_dir::{LOCK, PROCESS, StateDir, StateDirError, unlock};

/// The retry interval if waiting for a lock fails.
const LOCK_RETRY: Duration = Duration::from_secs(1);

/// The `statfs(2)` types of local file systems, whose locks are all known to this kernel.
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
    /// Another process holds the lock.
    Held {
        state: PathBuf,
    },
    /// The directory is not the one with which this incarnation registered.
    WrongDirectory {
        state: PathBuf,
        member: Member,
    },
    /// The directory is on a network file system, where another machine may hold the lock unseen.
    Remote {
        state: PathBuf,
    },
    State {
        error: StateDirError,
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

/// Proves that `member`, which `process` registered, is dead. No other process can use the
/// directory until the result is dropped.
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
    let holder = UniqueProcessId::read(&state.join(PROCESS)).ok().flatten();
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

/// Whether the last holder locked the same file, on the same kernel and mount, as this process.
pub(super) fn is_same_lock_file(state: &Path, holder: Option<&UniqueProcessId>) -> bool {
    let path = state.join(LOCK);
    let current = File::open(&path).ok().and_then(|it| lock_identity(&it));
    match fs::read_to_string(&path) {
        Ok(recorded) if !recorded.is_empty() => Some(recorded) == current,
        // The last holder was a version that leaves the lock file empty.
        Ok(_) => holder.is_some_and(|it| Some(&it.boot) == boot().ok().as_ref()),
        Err(_) => false,
    }
}

/// The boot ID, device and inode of the lock file, or `None` if they are unavailable.
pub(super) fn lock_identity(lock: &File) -> Option<String> {
    let (boot, file) = (boot().ok()?, lock.metadata().ok()?);
    Some(format!("boot {boot}\ndevice {}\ninode {}\n", file.dev(), file.ino()))
}

/// The kernel's boot ID.
pub(super) fn boot() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim_end().to_owned())
}

/// Returns a channel that fires once the lock of `state` has been free.
pub(super) fn until_free(state: &Path) -> io::Result<oneshot::Receiver<()>> {
    let lock = File::options().append(true).open(state.join(LOCK))?;
    let (free, receiver) = oneshot::channel();
    // A dedicated thread, because a blocking lock call cannot be cancelled.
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
