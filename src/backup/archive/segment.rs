//! A segment of an archive: one base backup and the log of the changes after it.
//!
//! ```text
//!   000001/segment.json     proves ownership; has the cluster and the synced length of the log
//!   000001/backup/          the base backup
//!   000001/changes.tandem   the change log
//!   000001/based.json       the first recovery point, written when the base backup is complete
//! ```
//!
//! A format 1 segment has no `segment.json` and is recognised by its content. Deletion first
//! renames a file to a tombstone, which is atomic and needs no free space, and removes it last.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tandem_os::persist::{self, FileReadPermission, SyncPolicy};
use xxhash_rust::xxh3::xxh3_64;

use super::super::manifest::{self, BackupManifest};
use super::log;

/// The format of an adopted segment, and of a segment that this version writes to.
const FORMAT: u32 = 2;
const FORMAT_COMPRESSED: u32 = 4;

const METADATA: &str = "segment.json";
/// The previous version of the metadata, which `persist::replace` keeps.
const METADATA_SPARE: &str = ".segment.json.new";
const BACKUP: &str = "backup";
const LOG: &str = "changes.tandem";
const BASED: &str = "based.json";
const BASED_TEMPORARY: &str = "based.unfinished";
const TOMBSTONE: &str = "tandem-segment.deleting";

/// The files of a segment, in the order of their deletion.
const FILES: [&str; 6] = [BASED, BASED_TEMPORARY, LOG, METADATA_SPARE, METADATA, TOMBSTONE];

/// A running archiver reuses the file that a slow reader has open, so a failed read is retried.
const READ_ATTEMPTS: usize = 3;

/// The content of `segment.json`. Times are Unix times in milliseconds.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct SegmentMetadata {
    format: u32,
    /// A copy of the segment under another name is not part of the archive.
    number: u32,
    /// None for an adopted segment without a base backup.
    pub cluster: Option<String>,
    /// The first recovery point; none until the base backup is complete.
    pub taken_ms: Option<u64>,
    /// None until the first checkpoint that is written in format 2.
    pub synced: Option<SyncedPosition>,
    pub state: SegmentState,
}

/// The part of the log that is known to be durable. A shorter log has lost data.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct SyncedPosition {
    pub bytes: u64,
    pub complete_ms: u64,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SegmentState {
    /// An archiver is writing the segment, or was killed while it did.
    Open,
    /// The archiver closed the log.
    Closed,
    /// The archiver closed the log because a later segment had become restorable.
    Superseded,
    /// Adopted from format 1, which does not record how the log ended.
    Adopted,
    /// Adopted with a complete base backup but no `based.json`, which may have been lost.
    Unconfirmed,
}

#[derive(Deserialize, Serialize)]
struct ChecksummedSegmentMetadata {
    segment: SegmentMetadata,
    xxh3: String,
}

#[derive(Deserialize, Serialize)]
struct BaseBackupTime {
    taken_ms: u64,
}

impl SegmentMetadata {
    fn checksum(&self) -> io::Result<String> {
        Ok(format!("{:016x}", xxh3_64(&serde_json::to_vec(self)?)))
    }

    fn read(path: &Path) -> io::Result<SegmentMetadata> {
        let ChecksummedSegmentMetadata { segment, xxh3 } =
            serde_json::from_slice(&fs::read(path)?)?;
        if !(FORMAT..=FORMAT_COMPRESSED).contains(&segment.format) {
            let found = segment.format;
            let expected = format!("{FORMAT} to {FORMAT_COMPRESSED}");
            return Err(io::Error::other(format!("it has format {found}, expected {expected}")));
        }
        if segment.checksum()? != xxh3 {
            return Err(io::Error::other("checksum mismatch"));
        }
        Ok(segment)
    }
}

/// The ownership marker of a segment.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum SegmentMarker {
    Valid(SegmentMetadata),
    /// Format 1.
    Absent,
    Unreadable,
    /// The deletion of the segment has begun.
    Tombstone,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ArchiveSegment {
    pub path: PathBuf,
    pub number: u32,
    pub marker: SegmentMarker,
    /// The first recovery point, if it is known.
    pub taken_ms: Option<u64>,
    /// A description of any corruption in `segment.json` or `based.json`.
    pub damage: Option<String>,
}

/// The segment number that a directory name stands for.
pub fn number_of(name: &std::ffi::OsStr) -> Option<u32> {
    let name = name.to_str()?;
    name.parse().ok().filter(|number| format!("{number:06}") == name)
}

impl ArchiveSegment {
    fn unmarked(path: PathBuf, number: u32) -> ArchiveSegment {
        ArchiveSegment { path, number, marker: SegmentMarker::Absent, taken_ms: None, damage: None }
    }

    /// All segments of an archive, oldest first. Other entries of the directory are ignored.
    pub fn list(archive: &Path) -> io::Result<Vec<ArchiveSegment>> {
        let mut segments = Vec::new();
        for entry in fs::read_dir(archive)? {
            let entry = entry?;
            let Some(number) = number_of(&entry.file_name()) else { continue };
            let segment = ArchiveSegment::load(entry.path(), number)?;
            segments
                .extend(segment.filter(|it| it.metadata().is_none_or(|it| it.number == number)));
        }
        segments.sort_by_key(|it| it.number);
        Ok(segments)
    }

    /// Reads the metadata in `path`. Returns none if the directory is not a segment.
    pub fn load(path: PathBuf, number: u32) -> io::Result<Option<ArchiveSegment>> {
        let mut segment = ArchiveSegment::unmarked(path, number);
        if segment.has(TOMBSTONE)? {
            return Ok(Some(ArchiveSegment { marker: SegmentMarker::Tombstone, ..segment }));
        }
        if segment.has(METADATA)? {
            segment.read_metadata();
        }
        let is_segment = segment.metadata().is_some()
            || segment.has(LOG)?
            || (segment.has(BASED)? && segment.has_manifest());
        if !is_segment {
            return Ok(None);
        }
        segment.read_based();
        Ok(Some(segment))
    }

    fn has(&self, name: &str) -> io::Result<bool> {
        use io::ErrorKind::{NotADirectory, NotFound};
        match fs::metadata(self.path.join(name)) {
            Ok(found) => Ok(found.is_file()),
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(false),
            Err(error) => {
                Err(io::Error::new(error.kind(), format!("{}: {error}", self.path.display())))
            }
        }
    }

    fn has_manifest(&self) -> bool {
        self.backup().join(manifest::NAME).exists()
    }

    fn read_metadata(&mut self) {
        let path = self.path.join(METADATA);
        let retry =
            |read: io::Result<SegmentMetadata>, _| read.or_else(|_| SegmentMetadata::read(&path));
        match (1..READ_ATTEMPTS).fold(SegmentMetadata::read(&path), retry) {
            Ok(metadata) => {
                (self.taken_ms, self.marker) = (metadata.taken_ms, SegmentMarker::Valid(metadata));
            }
            Err(error) => {
                self.marker = SegmentMarker::Unreadable;
                self.damage = Some(format!("cannot read {}: {error}", path.display()));
            }
        }
    }

    /// Format 1 has the first recovery point only in `based.json`. In format 2 both files must
    /// agree.
    fn read_based(&mut self) {
        let path = self.path.join(BASED);
        let read =
            fs::read(&path).and_then(|it| Ok(serde_json::from_slice::<BaseBackupTime>(&it)?));
        let path = path.display();
        let damage = match read {
            Ok(BaseBackupTime { taken_ms })
                if *self.taken_ms.get_or_insert(taken_ms) == taken_ms =>
            {
                return;
            }
            Ok(_) => format!("{path} does not match {METADATA}"),
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                format!("cannot read {path}: {error}")
            }
            Err(_) if self.taken_ms.is_some() => format!("{path} is missing"),
            Err(_) if self.is_unconfirmed() => format!(
                "{path} is missing although the base backup is complete (the file was lost, or \
                 the archiver was killed before writing it)"
            ),
            Err(_) => return,
        };
        self.damage.get_or_insert(damage);
    }

    /// Whether the segment looks restorable, but has no record of its first recovery point.
    pub fn is_unconfirmed(&self) -> bool {
        if self.path.join(BASED).exists() {
            return false;
        }
        match &self.marker {
            SegmentMarker::Valid(metadata) => metadata.state == SegmentState::Unconfirmed,
            SegmentMarker::Absent => {
                let has_records = fs::metadata(self.log()).is_ok_and(|it| it.len() > log::START);
                has_records && self.has_manifest()
            }
            SegmentMarker::Unreadable | SegmentMarker::Tombstone => false,
        }
    }

    /// Whether the segment has no recovery point because its base backup was never completed,
    /// or because it is being deleted.
    pub fn is_unfinished(&self) -> bool {
        self.taken_ms.is_none() && self.damage.is_none()
    }

    /// Whether the segment is marked as Tandem's. A symbolic link and its target never are.
    pub fn is_owned(&self) -> bool {
        matches!(self.marker, SegmentMarker::Valid(_) | SegmentMarker::Tombstone)
            && is_directory(&self.path)
    }

    /// Whether the content proves that an archiver wrote this segment in format 1.
    pub fn is_proven_format_1(&self) -> bool {
        if self.marker != SegmentMarker::Absent
            || !is_directory(&self.path)
            || !is_file(&self.log())
        {
            return false;
        }
        if log::has_header(&self.log()) {
            return true;
        }
        // The header is buffered until the first checkpoint.
        let is_ours = |name: std::ffi::OsString| name == LOG || name == BACKUP;
        fs::metadata(self.log()).is_ok_and(|it| it.len() == 0)
            && fs::read_dir(&self.path)
                .is_ok_and(|mut all| all.all(|it| it.is_ok_and(|it| is_ours(it.file_name()))))
    }

    pub fn metadata(&self) -> Option<&SegmentMetadata> {
        if let SegmentMarker::Valid(metadata) = &self.marker { Some(metadata) } else { None }
    }

    /// Marks the segment as open. It also raises the format before anything is logged, so that an
    /// older version names the format instead of reporting a corrupt log.
    pub fn reopen(&mut self, synced: SyncedPosition) -> io::Result<()> {
        self.update(|it| {
            (it.format, it.synced, it.state) =
                (FORMAT_COMPRESSED, Some(synced), SegmentState::Open);
        })
    }

    /// The id of the cluster whose data the segment has.
    pub fn cluster(&self) -> Option<String> {
        let recorded = self.metadata().and_then(|it| it.cluster.clone());
        recorded.or_else(|| BackupManifest::load(&self.backup()).ok().map(|it| it.cluster))
    }

    /// Whether the base backup exists, and omits no damaged keys.
    pub fn has_complete_base(&self) -> bool {
        BackupManifest::load(&self.backup()).is_ok_and(|it| it.omitted.is_empty())
    }

    /// The name of its directory.
    pub fn name(&self) -> String {
        self.path.file_name().unwrap_or(self.path.as_os_str()).to_string_lossy().into_owned()
    }

    /// The segment as an archive of its own, in which no later segment is expected.
    pub fn standalone(mut self) -> ArchiveSegment {
        if let SegmentMarker::Valid(metadata) = &mut self.marker
            && metadata.state == SegmentState::Superseded
        {
            metadata.state = SegmentState::Closed;
        }
        self
    }

    /// Keeps retention from deleting the segment while the returned file is open. This is best
    /// effort, because the file system may have no locks.
    pub fn pin(&self) -> Option<fs::File> {
        fs::File::open(&self.path).ok().filter(|it| it.try_lock_shared().is_ok())
    }

    pub fn backup(&self) -> PathBuf {
        self.path.join(BACKUP)
    }

    pub fn log(&self) -> PathBuf {
        self.path.join(LOG)
    }

    /// Creates and marks the next segment of an archive. Names that are in use are skipped.
    pub fn create(archive: &Path, cluster: &str) -> io::Result<ArchiveSegment> {
        let mut number = ArchiveSegment::list(archive)?.last().map_or(0, |it| it.number);
        let path = loop {
            number = number.checked_add(1).ok_or_else(|| io::Error::other("too many segments"))?;
            let path = archive.join(format!("{number:06}"));
            match fs::create_dir(&path) {
                Ok(()) => break path,
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        };
        let mut segment = ArchiveSegment::unmarked(path, number);
        let marked = segment
            .update(|it| (it.format, it.cluster) = (FORMAT_COMPRESSED, Some(cluster.to_owned())));
        if let Err(error) = marked.and_then(|()| persist::sync_directory(archive)) {
            // On a full disk, each restart would otherwise leave one more directory behind.
            let _ = segment.remove_files();
            return Err(error);
        }
        Ok(segment)
    }

    /// Changes the metadata atomically and durably. The first call marks the segment.
    pub fn update(&mut self, change: impl FnOnce(&mut SegmentMetadata)) -> io::Result<()> {
        let mut segment = self.metadata().cloned().unwrap_or(SegmentMetadata {
            format: FORMAT,
            number: self.number,
            cluster: None,
            taken_ms: None,
            synced: None,
            state: SegmentState::Open,
        });
        segment.taken_ms = self.taken_ms;
        change(&mut segment);
        let sealed = ChecksummedSegmentMetadata { xxh3: segment.checksum()?, segment };
        let text = serde_json::to_string_pretty(&sealed)?;
        let path = self.path.join(METADATA);
        persist::replace(&path, &text, FileReadPermission::Owner, SyncPolicy::Durable)?;
        self.marker = SegmentMarker::Valid(sealed.segment);
        Ok(())
    }

    /// Records durably that the segment is restorable from `taken_ms` on.
    pub fn finish(&mut self, taken_ms: u64) -> io::Result<()> {
        let temporary = self.path.join(BASED_TEMPORARY);
        let mut file = File::create_new(&temporary)?;
        file.write_all(&serde_json::to_vec(&BaseBackupTime { taken_ms })?)?;
        file.sync_all()?;
        fs::rename(temporary, self.path.join(BASED))?;
        persist::sync_directory(&self.path)?;
        self.taken_ms = Some(taken_ms);
        self.update(|_| ())
    }

    /// Deletes the files that Tandem writes, and the directory unless it has other files. The
    /// caller has proved ownership. After a crash, a second call completes the deletion.
    pub fn delete(&self) -> io::Result<()> {
        let directory = fs::File::open(&self.path)?;
        if matches!(directory.try_lock(), Err(fs::TryLockError::WouldBlock)) {
            return Err(io::Error::other("a restore is reading it"));
        }
        if self.marker != SegmentMarker::Tombstone {
            let proof = if self.marker == SegmentMarker::Absent { LOG } else { METADATA };
            fs::rename(self.path.join(proof), self.path.join(TOMBSTONE))?;
        }
        persist::sync_directory(&self.path)?;
        self.remove_files()
    }

    fn remove_files(&self) -> io::Result<()> {
        let backup = self.backup();
        if is_directory(&backup) {
            for entry in fs::read_dir(&backup)? {
                let entry = entry?;
                if entry.file_name().to_str().is_some_and(manifest::is_backup_file) {
                    remove_regular_file(&entry.path())?;
                }
            }
            persist::sync_directory(&backup)?;
            remove_if_empty(&backup)?;
        }
        for name in FILES {
            if name == TOMBSTONE {
                persist::sync_directory(&self.path)?;
            }
            remove_regular_file(&self.path.join(name))?;
        }
        remove_if_empty(&self.path)
    }
}

/// Whether `path` is a directory, and not a symbolic link to one.
pub fn is_directory(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|it| it.is_dir())
}

/// Whether `path` is a regular file, and not a symbolic link to one.
pub fn is_file(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|it| it.is_file())
}

fn remove_regular_file(path: &Path) -> io::Result<()> {
    if is_file(path) { fs::remove_file(path) } else { Ok(()) }
}

fn remove_if_empty(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{DirectoryNotEmpty, ResourceBusy};
    match fs::remove_dir(path) {
        Err(error) if matches!(error.kind(), DirectoryNotEmpty | ResourceBusy) => Ok(()),
        removed => removed,
    }
}
