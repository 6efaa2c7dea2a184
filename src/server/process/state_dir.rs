//! The state directory of a server or metaserver, which its process locks until it exits.
//!
//! ```text
//!   lock       the lock file, with the boot ID, device and inode that its last holder saw
//!   process    the lock holder: PID, start time, boot ID
//!   cluster    the cluster's UUID, the highest epoch seen in it, and its format if above 1
//!   format-1   an empty file: the directory has data of format 1, in which any key was allowed
//!   identity   the server ID, its latest incarnation, and the oldest incarnation whose data any
//!              of its workers had at that time
//!   age        the disk generation, which grows during writes, so that a stale copy has
//!              a lower value; and the time of its last update
//!   workers    the number of workers among which the data is divided
//!   settings   a server's copy of the cluster settings
//!   spawned    the last process that the metaserver spawned here
//!   reset-seed the secret for QUIC stateless resets, which reveal a restart to peers; mode 0600
//!   server.log the output of a spawned server; server.log.1 is the rotated log
//!   .*.new     space for the next version of a file; it holds the previous version
//!   .*.copy    a file's content with a checksum, from which the file is repaired (`copies`)
//! ```
//!
//! Existing files are made durable before they are used: see `persist`.
//!
//! The lock backs a registration: an incarnation that registers while holding the lock proves that
//! all older ones are dead. The kernel releases the lock when the process's last descriptor closes.

use std::fmt;
use std::fmt::Write as _;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustix::rand::{GetRandomFlags, getrandom};
use tandem_os::persist::{self, FileReadPermission, SyncPolicy};
use tandem_protocol::majority::VotersVersion;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::types::{
    ClusterId, DiskGeneration, Epoch, Incarnation, Member, ServerId, StateDirectoryId,
};
use xxhash_rust::xxh3::xxh3_128;

use super::copies::{self, CopiedFile};
use super::{UniqueProcessId, fields, ownership, proof};

/// The kernel's boot ID.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// The mode of a directory that contains user data.
const PRIVATE_MODE: u32 = 0o700;

pub(super) const LOCK: &str = "lock";
const AGE: &str = "age";
const CLUSTER: &str = "cluster";
const FORMAT_1: &str = "format-1";
pub(super) const IDENTITY: &str = "identity";
pub(super) const RESET_SEED: &str = "reset-seed";
pub(super) const SETTINGS: &str = "settings";
const VOTERS: &str = "voters";
const WORKERS: &str = "workers";
pub(super) const PROCESS: &str = "process";
pub(super) const SPAWNED: &str = "spawned";
pub(super) const LOG: &str = "server.log";
pub(super) const LOG_BEFORE: &str = "server.log.1";

/// The number and interval of attempts to take the lock at startup. A metaserver holds the lock
/// briefly when it checks whether the server is dead.
const LOCK_TRIES: usize = 20;
const LOCK_RETRY: Duration = Duration::from_millis(10);

/// A state directory that this process has locked.
#[derive(Debug)]
pub struct StateDir {
    path: PathBuf,
    lock: File,
}

/// The cluster that a directory belongs to.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct KnownCluster {
    pub cluster: ClusterId,
    /// The maximum over all key sets, or 0 if none was seen.
    pub highest_epoch: Epoch,
    pub format: FormatVersion,
}

/// The identity of a directory's last process.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct StoredIdentity {
    pub member: Member,
    /// The oldest incarnation whose data any worker had when the process started, or the process's
    /// own incarnation if there was no data.
    pub memory: Incarnation,
}

/// The facts in a state directory that the configuration of a server must match.
#[derive(Clone, Copy, Debug)]
pub struct StoredLayout {
    pub cluster: Option<ClusterId>,
    pub server: Option<ServerId>,
    /// The number of workers that store data in the directory, if any ever did.
    pub workers: Option<usize>,
}

impl StoredLayout {
    /// Reads the directory without its lock. Each file is replaced atomically.
    pub fn read(directory: &Path) -> Result<StoredLayout, StateDirError> {
        // A damaged identity is reported and replaced where it is used.
        let identity = read_identity(directory).ok().flatten();
        Ok(StoredLayout {
            cluster: read_cluster(directory)?.map(|it| it.cluster),
            server: identity.map(|it| it.member.server),
            workers: read_workers(directory)?,
        })
    }
}

/// Why a state directory cannot be used.
#[derive(Debug)]
pub enum StateDirError {
    /// Another process holds the lock.
    InUse { path: PathBuf, holder: Option<u32> },
    /// A file in the directory is corrupt.
    Corrupt { path: PathBuf },
    /// A file has additional fields, so a later version wrote it.
    UnsupportedFormat { path: PathBuf },
    /// Tandem has never used the directory, and would overwrite or remove this entry of it.
    NotOwned { path: PathBuf },
    /// An I/O error.
    Io { path: PathBuf, error: io::Error },
}

impl fmt::Display for StateDirError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StateDirError::InUse { path, holder } => {
                write!(f, "the state directory {} is in use by ", path.display())?;
                match holder {
                    Some(process) => write!(f, "process {process}")?,
                    None => f.write_str("another process")?,
                }
                f.write_str(": stop that process first, or configure another directory")
            }
            StateDirError::Corrupt { path } => write!(
                f,
                "the file {} is corrupt: restore an intact copy, or, if you can afford to lose \
                 this server's data, remove its state directory and restart the server",
                path.display()
            ),
            StateDirError::UnsupportedFormat { path } => write!(
                f,
                "the file {} was written by another version of Tandem in a format that this \
                 version cannot read: run that version; nothing was changed",
                path.display()
            ),
            StateDirError::NotOwned { path } => write!(
                f,
                "{} was not created by Tandem and would be overwritten: move it elsewhere, or set \
                 `state` to a dedicated directory",
                path.display()
            ),
            StateDirError::Io { path, error } => write!(
                f,
                "cannot read or write {} ({error}): check the disk, its free space and the \
                 permissions",
                path.display()
            ),
        }
    }
}

impl std::error::Error for StateDirError {}

impl StateDir {
    /// Locks the directory until the value is dropped, and records this process as its holder. A
    /// missing directory is created.
    pub fn lock(path: &Path) -> Result<StateDir, StateDirError> {
        let mut taken = StateDir::take(path)?;
        for _ in 1..LOCK_TRIES {
            if taken.is_some() {
                break;
            }
            std::thread::sleep(LOCK_RETRY);
            taken = StateDir::take(path)?;
        }
        let Some(state) = taken else {
            let holder = UniqueProcessId::read(&path.join(PROCESS)).ok().flatten();
            let holder = holder.map(|record| record.process);
            return Err(StateDirError::InUse { path: path.to_owned(), holder });
        };
        // A directory that another user owns keeps its mode.
        let _ = fs::set_permissions(path, Permissions::from_mode(PRIVATE_MODE));
        state.repair(copies::are_current(&path.join(PROCESS)))?;
        state.renew()?;
        // The record is durable: after a power failure it identifies a holder that had registered
        // but not yet stored its identity.
        state.record_process()?;
        if let Some(directory_id) = proof::lock_identity(&state.lock) {
            // Only network file systems need this text, and an empty file is safer than a partial
            // one.
            let written = state
                .lock
                .set_len(0)
                .and_then(|()| (&state.lock).write_all(directory_id.as_bytes()));
            written.or_else(|_| state.lock.set_len(0)).map_err(|error| failed(path, error))?;
        }
        Ok(state)
    }

    /// Reads the small files from the disk, and rewrites the damaged ones. Returns their names.
    /// Only for a directory that `lock` has returned.
    pub fn verify(&self) -> Result<Vec<String>, StateDirError> {
        let mut repaired = self.repair(true)?;
        if !copies::are_current(&self.path.join(PROCESS)) {
            self.record_process()?;
            repaired.push(PROCESS.to_owned());
        }
        Ok(repaired)
    }

    /// Records this process as the lock's holder, which keeps the copies current.
    fn record_process(&self) -> Result<(), StateDirError> {
        let record = self.path.join(PROCESS);
        let own = UniqueProcessId::own().text();
        persist::replace(&record, &own, FileReadPermission::All, SyncPolicy::Durable)
            .map_err(|error| failed(&record, error))?;
        copies::declare_current(&record, &own);
        Ok(())
    }

    /// Repairs the files from their copies, and the copies from their files.
    fn repair(&self, are_copies_current: bool) -> Result<Vec<String>, StateDirError> {
        type ReadError = fn(&StateDir) -> Option<StateDirError>;
        let readers: [(&str, ReadError); 7] = [
            (AGE, |it| it.age().err()),
            (CLUSTER, |it| it.cluster().err()),
            (IDENTITY, |it| it.identity().err()),
            (RESET_SEED, |it| it.stored_reset_seed().err()),
            (SETTINGS, |it| it.settings().err()),
            (VOTERS, |it| it.voters().err()),
            (WORKERS, |it| it.workers().err()),
        ];
        let mut repaired = Vec::new();
        for (name, read_error) in readers {
            // A flipped bit can look like a later version's field. Only a current copy can tell.
            let is_later =
                matches!(read_error(self), Some(StateDirError::UnsupportedFormat { .. }));
            if is_later && !are_copies_current {
                continue;
            }
            let file = self.file(name);
            let is_valid = || is_later || read_error(self).is_none();
            let was_damaged = file.repair(are_copies_current, is_valid);
            if was_damaged.map_err(|error| failed(&file.path(), error))? {
                tracing::warn!("repaired {}, which differed from its copy", file.path().display());
                repaired.push(name.to_owned());
            }
        }
        Ok(repaired)
    }

    fn file<'a>(&'a self, name: &'a str) -> CopiedFile<'a> {
        let access =
            if name == RESET_SEED { FileReadPermission::Owner } else { FileReadPermission::All };
        CopiedFile { directory: &self.path, name, access }
    }

    /// Makes the files durable. An earlier process's writes may be only in the page cache.
    fn renew(&self) -> Result<(), StateDirError> {
        // An unreadable seed is replaced where it is used.
        if let Err(error) = persist::renew(&[self.path.join(RESET_SEED)])
            && !persist::is_unreadable(&error)
        {
            return Err(failed(&self.path, error));
        }
        let files = [AGE, CLUSTER, IDENTITY, WORKERS, SETTINGS].map(|name| self.path.join(name));
        persist::renew(&files).map_err(|error| failed(&self.path, error))?;
        persist::sync_directory(&self.path).map_err(|error| failed(&self.path, error))
    }

    /// Locks the directory without recording this process, or returns `None` if it is already
    /// locked.
    pub fn take(path: &Path) -> Result<Option<StateDir>, StateDirError> {
        let lock = try_lock(path)?;
        Ok(lock.map(|lock| StateDir { path: path.to_owned(), lock }))
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The cluster that this directory belongs to, if it ever joined one.
    pub fn cluster(&self) -> Result<Option<KnownCluster>, StateDirError> {
        read_cluster(&self.path)
    }

    /// Stores the cluster durably. Versions that know only format 1 read this file before any data,
    /// and exit if it has the line `format`.
    pub fn store_cluster(&self, known: KnownCluster) -> Result<(), StateDirError> {
        let KnownCluster { cluster, highest_epoch, format } = known;
        let mut text = format!("cluster {cluster}\nhighest_epoch {}\n", highest_epoch.0);
        if format > FormatVersion::V1 {
            // Writing to a string does not fail.
            let _ = writeln!(text, "format {format}");
        }
        self.write(CLUSTER, &text)
    }

    /// Whether this directory is at format 1, or was before an upgrade.
    pub fn had_format_1(&self) -> Result<bool, StateDirError> {
        let is_at_format_1 = self.cluster()?.is_some_and(|it| it.format == FormatVersion::V1);
        Ok(is_at_format_1 || self.path.join(FORMAT_1).exists())
    }

    /// Makes `had_format_1` outlast the next `store_cluster`.
    pub fn remember_format_1(&self) -> Result<(), StateDirError> {
        let path = self.path.join(FORMAT_1);
        if path.exists() || !self.had_format_1()? {
            return Ok(());
        }
        let created = File::create(&path).and_then(|_| persist::sync_directory(&self.path));
        created.map_err(|error| failed(&path, error))
    }

    /// The identity with which this directory's last process was registered, if it was.
    pub fn identity(&self) -> Result<Option<StoredIdentity>, StateDirError> {
        read_identity(&self.path)
    }

    /// Durably stores the identity under which this process has registered.
    pub fn store_identity(&self, identity: StoredIdentity) -> Result<(), StateDirError> {
        let StoredIdentity { member: Member { server, incarnation }, memory } = identity;
        let lines = [("server", u64::from(server.0)), ("incarnation", incarnation.0)];
        let lines = lines.into_iter().chain([("memory", memory.0)]);
        let text: String = lines.map(|(name, value)| format!("{name} {value}\n")).collect();
        self.write(IDENTITY, &text)
    }

    /// The generation of this directory (rule 10).
    pub fn age(&self) -> Result<DiskGeneration, StateDirError> {
        Ok(self.read_generation()?.map(|it| it.0).unwrap_or_default())
    }

    /// The Unix time in seconds at which the generation was last stored, if known.
    pub fn written(&self) -> Result<Option<i64>, StateDirError> {
        Ok(self.read_generation()?.and_then(|it| it.1))
    }

    fn read_generation(&self) -> Result<Option<(DiskGeneration, Option<i64>)>, StateDirError> {
        read(&self.path, AGE, |text| {
            if let Some([generation, written]) = fields(text, ["age", "written"]) {
                return Some((
                    DiskGeneration(generation.parse().ok()?),
                    Some(written.parse().ok()?),
                ));
            }
            Some((DiskGeneration(fields(text, ["age"])?[0].parse().ok()?), None))
        })
    }

    /// Durably stores a new generation. `written` is the current Unix time in seconds.
    pub fn store_age(&self, generation: DiskGeneration, written: i64) -> Result<(), StateDirError> {
        self.write(AGE, &format!("age {}\nwritten {written}\n", generation.0))
    }

    /// Identifies this directory on this machine, until the next reboot.
    pub fn directory_id(&self) -> Result<StateDirectoryId, StateDirError> {
        let found = fs::metadata(&self.path).map_err(|error| failed(&self.path, error))?;
        let mut named = self.reset_seed()?.to_vec();
        match fs::read(BOOT_ID) {
            Ok(boot) => named.extend(boot),
            // Without a boot ID, a random value keeps the result unique.
            Err(_) => named.extend(random()?),
        }
        named.extend([found.dev(), found.ino()].iter().flat_map(|it| it.to_le_bytes()));
        Ok(StateDirectoryId(xxh3_128(&named).to_le_bytes()))
    }

    /// The number of workers that store data here, if any ever did.
    pub fn workers(&self) -> Result<Option<usize>, StateDirError> {
        read_workers(&self.path)
    }

    /// Stores the number of workers durably.
    pub fn store_workers(&self, count: usize) -> Result<(), StateDirError> {
        self.write(WORKERS, &format!("workers {count}\n"))
    }

    /// The latest version of the metaservers' voters that this server has seen (rule 67).
    pub fn voters(&self) -> Result<Option<VotersVersion>, StateDirError> {
        read(&self.path, VOTERS, |text| {
            let [origin, changes] = fields(text, ["origin", "changes"])?;
            Some(VotersVersion { origin: origin.parse().ok()?, changes: changes.parse().ok()? })
        })
    }

    pub fn store_voters(&self, version: VotersVersion) -> Result<(), StateDirError> {
        self.write(VOTERS, &format!("origin {}\nchanges {}\n", version.origin, version.changes))
    }

    /// The encoded cluster settings that were stored last, if any.
    pub fn settings(&self) -> Result<Option<Vec<u8>>, StateDirError> {
        read(&self.path, SETTINGS, |text| {
            let [data, checksum] = fields(text, ["settings-1", "checksum"])?;
            let data = STANDARD.decode(data).ok()?;
            (checksum.parse() == Ok(xxh3_128(&data))).then_some(data)
        })
    }

    /// Stores the encoded cluster settings durably.
    pub fn store_settings(&self, data: &[u8]) -> Result<(), StateDirError> {
        let text = STANDARD.encode(data);
        let checksum = xxh3_128(data);
        self.write(SETTINGS, &format!("settings-1 {text}\nchecksum {checksum}\n"))
    }

    /// The stateless reset secret, generated once: see `net::EndpointOptions`. A corrupt file is
    /// replaced, so peers detect that one restart more slowly.
    pub fn reset_seed(&self) -> Result<[u8; 32], StateDirError> {
        match self.stored_reset_seed() {
            Ok(Some(seed)) => return Ok(seed),
            Ok(None) | Err(StateDirError::Corrupt { .. }) => {}
            Err(StateDirError::Io { error, .. }) if persist::is_unreadable(&error) => {}
            Err(error) => return Err(error),
        }
        let seed = random()?;
        let mut text = String::from("seed ");
        for byte in seed {
            // Writing to a string does not fail.
            let _ = write!(text, "{byte:02x}");
        }
        text.push('\n');
        self.write(RESET_SEED, &text)?;
        Ok(seed)
    }

    fn stored_reset_seed(&self) -> Result<Option<[u8; 32]>, StateDirError> {
        read(&self.path, RESET_SEED, |text| parse_hex(fields(text, ["seed"])?[0]))
    }

    fn write(&self, name: &str, text: &str) -> Result<(), StateDirError> {
        let file = self.file(name);
        file.write(text.as_bytes()).map_err(|error| failed(&file.path(), error))
    }
}

impl Drop for StateDir {
    fn drop(&mut self) {
        unlock(&self.lock);
    }
}

fn read_cluster(directory: &Path) -> Result<Option<KnownCluster>, StateDirError> {
    read(directory, CLUSTER, |text| {
        let (cluster, epoch, format) = match fields(text, ["cluster", "highest_epoch"]) {
            Some([cluster, epoch]) => (cluster, epoch, FormatVersion::V1),
            None => {
                let [cluster, epoch, format] =
                    fields(text, ["cluster", "highest_epoch", "format"])?;
                (cluster, epoch, FormatVersion::from_number(format.parse().ok()?)?)
            }
        };
        let highest_epoch = Epoch(epoch.parse().ok()?);
        Some(KnownCluster { cluster: parse_cluster(cluster)?, highest_epoch, format })
    })
}

fn read_identity(directory: &Path) -> Result<Option<StoredIdentity>, StateDirError> {
    read(directory, IDENTITY, |text| {
        let [server, incarnation, memory] = fields(text, ["server", "incarnation", "memory"])?;
        let server = ServerId(server.parse().ok()?);
        let member = Member { server, incarnation: Incarnation(incarnation.parse().ok()?) };
        Some(StoredIdentity { member, memory: Incarnation(memory.parse().ok()?) })
    })
}

fn read_workers(directory: &Path) -> Result<Option<usize>, StateDirError> {
    read(directory, WORKERS, |text| fields(text, ["workers"])?[0].parse().ok())
}

fn read<T>(
    directory: &Path,
    name: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Option<T>, StateDirError> {
    let path = directory.join(name);
    match fs::read_to_string(&path) {
        Ok(text) => match parse(&text) {
            Some(found) => Ok(Some(found)),
            None if has_unknown_fields(&text, &parse) => {
                Err(StateDirError::UnsupportedFormat { path })
            }
            None => Err(StateDirError::Corrupt { path }),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            Err(StateDirError::Corrupt { path })
        }
        Err(error) => Err(failed(&path, error)),
    }
}

/// Whether `text` is a valid file followed by further `name value` lines, as a later version would
/// write it.
fn has_unknown_fields<T>(text: &str, parse: impl Fn(&str) -> Option<T>) -> bool {
    let is_field = |line: &str| line.split_once(' ').is_some_and(|(name, _)| !name.is_empty());
    let ends = text.match_indices('\n').map(|(end, _)| end + 1);
    let known = ends.filter(|&end| end < text.len()).find(|&end| parse(&text[..end]).is_some());
    known.is_some_and(|end| text.ends_with('\n') && text[end..].lines().all(is_field))
}

/// Takes the directory's lock, or returns `None` if another process holds it.
fn try_lock(path: &Path) -> Result<Option<File>, StateDirError> {
    persist::create_directory(path).map_err(|error| failed(path, error))?;
    if let Some(path) = ownership::foreign_entry(path).map_err(|error| failed(path, error))? {
        return Err(StateDirError::NotOwned { path });
    }
    let name = path.join(LOCK);
    let file = File::options().create(true).append(true).open(&name);
    let file = file.map_err(|error| failed(&name, error))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(failed(&name, error)),
    }
}

/// Releases a lock. Closing the file is not enough: between `fork` and `exec`, a child shares all
/// descriptors.
pub(super) fn unlock(lock: &File) {
    lock.unlock().expect("an open file can be unlocked");
}

fn random() -> Result<[u8; 32], StateDirError> {
    let mut bytes = [0; 32];
    let drawn = getrandom(&mut bytes, GetRandomFlags::empty());
    let drawn = drawn
        .map_err(|error| failed(Path::new("the system random number generator"), error.into()))?;
    assert!(drawn == bytes.len(), "getrandom never truncates up to 256 bytes");
    Ok(bytes)
}

fn failed(path: &Path, error: io::Error) -> StateDirError {
    StateDirError::Io { path: path.to_owned(), error }
}

/// Reads a UUID in exactly the form in which it is displayed.
fn parse_cluster(text: &str) -> Option<ClusterId> {
    let digits: String = text.chars().filter(|&digit| digit != '-').collect();
    let cluster = ClusterId(parse_hex(&digits)?);
    (cluster.to_string() == text).then_some(cluster)
}

/// Reads exactly `N` bytes, two hexadecimal digits each.
fn parse_hex<const N: usize>(digits: &str) -> Option<[u8; N]> {
    if digits.len() != 2 * N || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    let mut bytes = [0; N];
    for (index, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(digits.get(2 * index..2 * index + 2)?, 16).ok()?;
    }
    Some(bytes)
}
