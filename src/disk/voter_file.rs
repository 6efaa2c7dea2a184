//! The durable state of a metaserver that commits by majority (rule 64).
//!
//! `voter_encoding` defines the bytes. The file is small, so every write replaces it atomically.
//! The file that holds the space for the next write is its mirror. The rows of a snapshot are
//! encoded here too.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;
use tandem_os::persist::{self, FileReadPermission, SyncPolicy};
use tandem_protocol::encoding::{DecodingError, describe};
use tandem_protocol::majority::{VoterDisk, VoterDiskId};
use tandem_protocol::records::MetaRecord;
use tandem_protocol::voter_encoding::{self, VoterDecodeError, later_state_in_mirror};

use crate::journal::{
    MetaStoreError, io_error, keep_reserve, read_error, release_reserve, row_error,
};
use crate::rows::{decode_known, encode, is_optional, row};

const FILE: &str = "majority";
const FILE_CORRUPT: &str = "majority.corrupt";

/// The file in a state directory whose lock the caller holds.
#[derive(Debug)]
pub struct VoterFile {
    directory: PathBuf,
    path: PathBuf,
    /// Tests replace it to inject read errors.
    read_file: fn(&Path) -> io::Result<Vec<u8>>,
}

impl VoterFile {
    /// Opens the file. If it is missing, corrupt or unreadable, the result is an empty disk with
    /// `new_id`, which has no vote (rule 66).
    ///
    /// # Errors
    /// An I/O error other than damage, or a later version has written the file.
    pub fn open(
        directory: &Path,
        new_id: VoterDiskId,
    ) -> Result<(VoterFile, VoterDisk), MetaStoreError> {
        VoterFile::at(directory).recover(new_id)
    }

    fn recover(self, new_id: VoterDiskId) -> Result<(VoterFile, VoterDisk), MetaStoreError> {
        let failed = |error| io_error(&self.path, &error);
        // The previous process may have exited before it synced the directory.
        persist::sync_directory(&self.directory).map_err(failed)?;
        let found = match self.read() {
            Err(MetaStoreError::Corrupt { detail, .. }) => {
                let aside = self.directory.join(FILE_CORRUPT);
                tracing::error!(
                    "{} is corrupt ({detail}): moving it to {}, and copying the state from the \
                     other metaservers",
                    self.path.display(),
                    aside.display()
                );
                fs::rename(&self.path, aside).map_err(failed)?;
                None
            }
            found => found?,
        };
        // Only one file is assumed to be damaged, so an unreadable mirror proves nothing.
        let mirror = (self.read_file)(&persist::spare(&self.path)).unwrap_or_default();
        let disk = match &found {
            Some(disk) => later_state_in_mirror(disk, &mirror).unwrap_or_else(|| disk.clone()),
            None => VoterDisk::empty(new_id),
        };
        if found.as_ref() != Some(&disk) {
            self.write(&disk)?;
        }
        keep_reserve(&self.directory);
        Ok((self, disk))
    }

    /// Whether `directory` has a file with rows, or one that cannot be read.
    #[must_use]
    pub fn has_rows(directory: &Path) -> bool {
        VoterFile::at(directory)
            .read()
            .map_or(true, |disk| disk.is_some_and(|it| it.snapshot.is_some()))
    }

    fn at(directory: &Path) -> VoterFile {
        let (directory, path) = (directory.to_owned(), directory.join(FILE));
        VoterFile { directory, path, read_file: persist::read_uncached }
    }

    fn read(&self) -> Result<Option<VoterDisk>, MetaStoreError> {
        let path = self.path.clone();
        // The second attempt keeps a transient error from costing the vote.
        let content = match (self.read_file)(&path).or_else(|_| (self.read_file)(&path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| read_error(&path, &error))?,
        };
        voter_encoding::decode(&content).map(Some).map_err(|error| match error {
            VoterDecodeError::WrongChecksum => {
                MetaStoreError::Corrupt { path, detail: "wrong checksum".to_owned() }
            }
            VoterDecodeError::UnknownFormat => {
                MetaStoreError::Unknown { path, detail: "unknown format".to_owned() }
            }
        })
    }

    /// Makes `disk` durable. On a full disk, this uses the reserved space.
    ///
    /// # Errors
    /// After `Full`, the call can be retried.
    pub fn write(&self, disk: &VoterDisk) -> Result<(), MetaStoreError> {
        let content = voter_encoding::encode(disk);
        let replace = || {
            persist::replace(&self.path, &content, FileReadPermission::All, SyncPolicy::Durable)
                .map_err(|error| io_error(&self.path, &error))
        };
        match replace() {
            Err(MetaStoreError::Full { .. })
                if release_reserve(&self.directory).unwrap_or(false) =>
            {
                tracing::error!("the disk is full: continuing with the reserved space");
                replace()?;
            }
            outcome => outcome.map(|()| keep_reserve(&self.directory))?,
        }
        // Without the mirror, only the startup check detects a lost write.
        let _ = persist::write_spare(&self.path, &content, FileReadPermission::All);
        Ok(())
    }

    /// Reads the file from the disk, and rewrites it unless it has `synced`, the state of the last
    /// write. An idle cluster writes nothing, so damage could otherwise accumulate on all hosts.
    ///
    /// # Errors
    /// As for `write`.
    pub fn scrub(&self, synced: &VoterDisk) -> Result<(), MetaStoreError> {
        if self.read().is_ok_and(|found| found.as_ref() == Some(synced)) {
            return Ok(());
        }
        tracing::error!("{} is damaged: rewriting it; check the disk", self.path.display());
        self.write(synced)
    }

    /// The file, for messages.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// The rows of a snapshot, each encoded as in the journal. Optional rows follow in a second map,
/// which version 0.2.0 does not read.
#[derive(Clone, Debug, Default)]
pub struct SnapshotRows(BTreeMap<(u8, u64), Vec<u8>>);

impl SnapshotRows {
    /// Decodes the rows of a snapshot, which are in the file `path`.
    ///
    /// # Errors
    /// A later version has written a row.
    pub fn decode(
        encoded: &[u8],
        path: &Path,
    ) -> Result<(SnapshotRows, Vec<MetaRecord>), MetaStoreError> {
        let unknown = |error: DecodingError| MetaStoreError::Unknown {
            path: path.to_owned(),
            detail: describe(&error).to_owned(),
        };
        let (mut rows, rest): (BTreeMap<_, Vec<u8>>, _) =
            postcard::take_from_bytes(encoded).map_err(unknown)?;
        if !rest.is_empty() {
            rows.append(&mut postcard::from_bytes(rest).map_err(unknown)?);
        }
        let known = rows.iter().filter_map(|(&key, value)| decode_known(key, value).transpose());
        let records: Result<_, _> = known.collect();
        Ok((SnapshotRows(rows), records.map_err(|error| row_error(path, error))?))
    }

    pub fn apply(&mut self, records: &[MetaRecord]) {
        for record in records {
            match record {
                MetaRecord::RecoveryForgotten(_) => self.0.remove(&row(record)),
                _ => self.0.insert(row(record), encode(record)),
            };
        }
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        let (optional, required): (BTreeMap<_, _>, BTreeMap<_, _>) =
            self.0.iter().partition(|(key, _)| is_optional(key.0));
        let encoded = match optional.is_empty() {
            true => postcard::to_vec(&required),
            false => postcard::to_vec(&(required, optional)),
        };
        encoded.expect("encoding into memory cannot fail").into()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a file keeps its vote only while it is intact, and rows survive their encoding.
    //! Method: a file that is reopened, after damage at every byte, a read error, or a lost write.

    use rustix::io::Errno;
    use tandem_protocol::majority::Term;
    use tandem_protocol::records::PlacedRow;
    use tandem_protocol::types::{ClusterId, KeySet, RecoveryId};

    use super::*;

    #[test]
    fn a_damaged_file_gets_a_new_disk_id() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let open = |id| VoterFile::open(directory.path(), VoterDiskId(id)).expect("it opens");
        let (file, mut disk) = open(1);
        disk.promise = Term { round: 3, process: 4 };
        file.write(&disk).expect("it can be written");
        assert_eq!(open(2).1, disk);
        let intact = fs::read(file.path()).expect("it exists");
        for index in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[index] ^= 1;
            for damaged in [&flipped[..], &intact[..index]] {
                fs::write(file.path(), damaged).expect("it can be written");
                assert!(matches!(file.read(), Err(MetaStoreError::Corrupt { .. })));
            }
        }
        assert_eq!(open(3).1, VoterDisk::empty(VoterDiskId(3)));
        assert!(directory.path().join(FILE_CORRUPT).exists());
    }

    /// A file with a promise of round 2, and its bytes at round 1.
    fn written_twice(directory: &Path) -> (VoterFile, VoterDisk, Vec<u8>) {
        let (file, mut disk) = VoterFile::open(directory, VoterDiskId(1)).expect("it opens");
        let mut earlier = Vec::new();
        for round in [1, 2] {
            earlier = fs::read(file.path()).expect("it exists");
            disk.promise.round = round;
            file.write(&disk).expect("it can be written");
        }
        (file, disk, earlier)
    }

    #[test]
    fn an_unreadable_file_gets_a_new_disk_id_only_if_the_disk_reports_damage() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        written_twice(directory.path());
        let open = |read_file| {
            VoterFile { read_file, ..VoterFile::at(directory.path()) }.recover(VoterDiskId(2))
        };
        assert!(matches!(open(|_| Err(Errno::ACCESS.into())), Err(MetaStoreError::Io { .. })));
        let (_, disk) = open(|_| Err(Errno::IO.into())).expect("it opens");
        assert_eq!(disk, VoterDisk::empty(VoterDiskId(2)));
    }

    #[test]
    fn a_lost_write_does_not_revoke_a_promise() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (file, disk, earlier) = written_twice(directory.path());
        let open = || VoterFile::open(directory.path(), VoterDiskId(2)).expect("it opens").1;
        fs::write(file.path(), &earlier).expect("it can be written");
        assert_eq!(open(), disk);
        for mirror in [&earlier[..], b"damaged"] {
            fs::write(persist::spare(file.path()), mirror).expect("it can be written");
            assert_eq!(open(), disk);
        }
    }

    #[test]
    fn a_scrub_repairs_the_file_and_keeps_the_vote() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (file, disk, earlier) = written_twice(directory.path());
        for damaged in [&earlier[..], &[0; 512]] {
            fs::write(file.path(), damaged).expect("it can be written");
            file.scrub(&disk).expect("it can be written");
            assert_eq!(file.read().expect("it is intact"), Some(disk.clone()));
        }
    }

    #[test]
    fn optional_rows_are_hidden_from_earlier_versions_and_may_be_unknown() {
        let placed = PlacedRow { cluster: ClusterId([7; 16]), sets: [KeySet(1)].into() };
        let records = [MetaRecord::LastBackup(1), MetaRecord::Placed(placed)];
        let mut rows = SnapshotRows::default();
        rows.apply(&records);
        rows.0.insert((127, 0), vec![crate::rows::FORMAT, 127]);
        let encoded = rows.encode();
        assert_eq!(SnapshotRows::decode(&encoded, Path::new(FILE)).expect("it decodes").1, records);
        let earlier: BTreeMap<(u8, u64), Vec<u8>> = postcard::from_bytes(&encoded).expect("a map");
        assert_eq!(Vec::from_iter(earlier.into_keys()), [row(&records[0])]);
    }

    #[test]
    fn the_latest_record_of_each_row_is_kept() {
        let mut rows = SnapshotRows::default();
        let forgotten = MetaRecord::RecoveryForgotten(RecoveryId(1));
        rows.apply(&[MetaRecord::LastBackup(1), forgotten, MetaRecord::LastBackup(2)]);
        let decoded = SnapshotRows::decode(&rows.encode(), Path::new(FILE)).expect("it decodes");
        assert_eq!(decoded.1, [MetaRecord::LastBackup(2)]);
    }
}
