//! The directory of an archive, and the proof that it belongs to Tandem.
//!
//! ```text
//!   DIR/tandem-archive   an empty file that marks the directory
//!   DIR/lock             locked by the process that writes
//!   DIR/limit.json       the effects of the size limit
//!   DIR/namespaces.json  the names and options of namespaces
//!   DIR/000001/ ...      segments, each with its own marker
//! ```
//!
//! An archiver writes only to a directory that is marked, is empty, or has a segment. It deletes
//! only marked segments. A format 1 archive has no markers: its segments are recognised by their
//! content and marked once, before the directory is.

use std::fs::{self, DirEntry, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use rustix::fs::{FlockOperation, OFlags, flock};
use rustix::io::Errno;
use tandem_os::persist;

use super::segment::{self, ArchiveSegment, SegmentMarker, SegmentState};
use crate::{BackupError, Frontend};

const MARKER: &str = "tandem-archive";
const LOCK: &str = "lock";

/// The segments in `path`, which is an archive or one of its segments. Returns none if it is
/// neither.
pub fn segments(path: &Path) -> Result<Option<Vec<ArchiveSegment>>, BackupError> {
    let segments = list(path)?;
    if !segments.is_empty() || is_marked(path) {
        return Ok(Some(segments));
    }
    let single = ArchiveSegment::load(path.to_owned(), 0)
        .map_err(|error| BackupError::unreadable(path, &error))?;
    Ok(single.map(|it| vec![it.standalone()]))
}

fn list(path: &Path) -> Result<Vec<ArchiveSegment>, BackupError> {
    ArchiveSegment::list(path).map_err(|error| BackupError::unreadable(path, &error))
}

fn is_marked(path: &Path) -> bool {
    segment::is_file(&path.join(MARKER))
}

/// Exclusive write access to an archive.
pub struct ArchiveDirectory {
    pub path: PathBuf,
    /// Retention and the size limiter may choose the same segment.
    deleting: Mutex<()>,
    _lock: File,
}

impl ArchiveDirectory {
    /// Creates or opens an archive, and locks it. A directory that is refused is not changed.
    pub fn lock(path: &Path) -> Result<ArchiveDirectory, BackupError> {
        persist::create_directory(path).map_err(|error| BackupError::unwritable(path, &error))?;
        let is_ours =
            |it: &ArchiveSegment| it.marker != SegmentMarker::Absent || it.taken_ms.is_some();
        let has_segment = list(path)?.iter().any(|it| is_ours(it) || it.is_proven_format_1());
        if !is_marked(path) && !has_segment {
            refuse_other_files(path)?;
        }
        let lock_path = path.join(LOCK);
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
        let mut options = File::options();
        let lock = options.write(true).create(true).truncate(false).custom_flags(flags);
        let lock =
            lock.open(&lock_path).map_err(|error| BackupError::unwritable(&lock_path, &error))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(ArchiveDirectory {
                path: path.to_owned(),
                deleting: Mutex::default(),
                _lock: lock,
            }),
            Err(Errno::WOULDBLOCK) => Err(BackupError::local(format!(
                "another process is writing to this archive and holds the lock {}",
                lock_path.display()
            ))),
            Err(error) => {
                Err(BackupError::local(format!("cannot lock {}: {error}", lock_path.display())))
            }
        }
    }

    pub fn segments(&self) -> Result<Vec<ArchiveSegment>, BackupError> {
        list(&self.path)
    }

    /// Whether the archiver may delete `segment`.
    pub fn owns(&self, segment: &ArchiveSegment) -> bool {
        segment.is_owned() || (!is_marked(&self.path) && segment.is_proven_format_1())
    }

    /// Deletes a segment that the archiver `owns`, and returns whether it is gone. A failure is
    /// only a warning, because it is no reason to stop archiving.
    pub fn delete(&self, segment: &ArchiveSegment, frontend: &dyn Frontend) -> bool {
        let _deleting = self.deleting.lock().unwrap_or_else(PoisonError::into_inner);
        match segment.delete() {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                frontend.warn(&format!("cannot delete {}: {error}", segment.path.display()));
                false
            }
            Ok(()) | Err(_) => true,
        }
    }

    /// Marks the segments of a format 1 archive, and then the directory.
    pub fn mark(&self) -> Result<(), BackupError> {
        if is_marked(&self.path) {
            return Ok(());
        }
        let segments = self.segments()?;
        let newest = segments.last().map(|it| it.number);
        for mut segment in segments.into_iter().filter(ArchiveSegment::is_proven_format_1) {
            // Format 1 deleted unfinished segments before it began the next one. So in all but the
            // newest segment, a missing `based.json` is damage.
            let state = match &segment.damage {
                None => SegmentState::Adopted,
                Some(_) if segment.is_unconfirmed() && Some(segment.number) == newest => {
                    SegmentState::Unconfirmed
                }
                Some(_) => continue,
            };
            let cluster = segment.cluster();
            let marked = segment.update(|it| (it.cluster, it.state) = (cluster, state));
            marked.map_err(|error| BackupError::unwritable(&segment.path, &error))?;
        }
        let marker = self.path.join(MARKER);
        let marked = File::create_new(&marker).and_then(|_| persist::sync_directory(&self.path));
        marked.map_err(|error| BackupError::unwritable(&marker, &error))
    }
}

/// Fails unless the directory is empty. An archiver that was killed at startup leaves an empty lock
/// file and empty segment directories, and those are allowed.
fn refuse_other_files(path: &Path) -> Result<(), BackupError> {
    let lock = fs::symlink_metadata(path.join(LOCK));
    let has_lock = lock.is_ok_and(|it| it.is_file() && it.len() == 0);
    let is_empty_segment = |entry: &DirEntry| {
        segment::number_of(&entry.file_name()).is_some()
            && segment::is_directory(&entry.path())
            && fs::read_dir(entry.path()).is_ok_and(|mut it| it.next().is_none())
    };
    for entry in fs::read_dir(path).map_err(|error| BackupError::unreadable(path, &error))? {
        let entry = entry.map_err(|error| BackupError::unreadable(path, &error))?;
        let name = entry.file_name();
        let is_leftover = has_lock && (name == LOCK || is_empty_segment(&entry));
        if !is_leftover && name != "lost+found" {
            return Err(BackupError::local(format!(
                "{} is not an archive and is not empty (it contains {}): use a new or empty \
                 directory",
                path.display(),
                name.display()
            )));
        }
    }
    Ok(())
}
