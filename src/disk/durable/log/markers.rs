//! Two small files next to the log: how far it is synced, and whether it has lost writes (rule 75).
//!
//! Each holds two numbers and their checksum, and is overwritten in place.

use std::io;

use tandem_os::persist::is_unreadable;
use tandem_protocol::types::Incarnation;
use tandem_replication::recovered_replica::WriteLoss;
use xxhash_rust::xxh3::xxh3_64;

use crate::durable::files::{LogDirectory, LogFile};

pub const SYNCED_NAME: &str = "synced";
pub const LOSS_NAME: &str = "lost-writes";

const MARKER_BYTES: usize = 24;

/// The log is synced at least up to this offset of this file. The marker is written after the sync,
/// so every version of it that survives a crash is a lower bound.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SyncedPosition {
    pub number: u64,
    pub end: u64,
}

impl SyncedPosition {
    /// The recorded position. A missing or damaged marker proves nothing.
    pub fn read(directory: &dyn LogDirectory) -> Option<SyncedPosition> {
        let [number, end] = decode(&directory.read(SYNCED_NAME).ok()?)?;
        Some(SyncedPosition { number, end })
    }

    /// Opens the marker for `write`, and replaces a damaged one.
    pub fn open(directory: &dyn LogDirectory) -> io::Result<Box<dyn LogFile>> {
        if SyncedPosition::read(directory).is_some() {
            return directory.open(SYNCED_NAME);
        }
        super::pages::remove(directory, SYNCED_NAME)?;
        directory.create(SYNCED_NAME, MARKER_BYTES as u64)
    }

    /// Records this position, without a sync.
    pub fn write(self, file: &mut dyn LogFile) -> io::Result<()> {
        file.write_at(0, &encode([self.number, self.end]))
    }
}

/// The recorded loss of writes. A damaged marker counts as an unreported loss.
pub fn read_loss(directory: &dyn LogDirectory) -> io::Result<Option<WriteLoss>> {
    match directory.read(LOSS_NAME) {
        Ok(bytes) => Ok(Some(match decode(&bytes) {
            Some([1, incarnation]) => WriteLoss::Before(Incarnation(incarnation)),
            Some(_) | None => WriteLoss::Unreported,
        })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if is_unreadable(&error) => Ok(Some(WriteLoss::Unreported)),
        Err(error) => Err(error),
    }
}

/// Records a loss durably. An existing marker needs no new space.
pub fn write_loss(directory: &dyn LogDirectory, loss: WriteLoss) -> io::Result<()> {
    let bytes = encode(match loss {
        WriteLoss::Unreported => [0, 0],
        WriteLoss::Before(incarnation) => [1, incarnation.0],
    });
    if !directory.read(LOSS_NAME).is_ok_and(|it| it.len() == MARKER_BYTES) {
        super::pages::create(directory, super::pages::REPAIR_NAME, &bytes)?;
        directory.rename(super::pages::REPAIR_NAME, LOSS_NAME)?;
        return directory.sync();
    }
    let mut file = directory.open(LOSS_NAME)?;
    file.write_at(0, &bytes)?;
    file.sync()?;
    directory.sync()
}

fn encode(numbers: [u64; 2]) -> Vec<u8> {
    let mut bytes = numbers.map(u64::to_le_bytes).concat();
    bytes.extend(xxh3_64(&bytes).to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<[u64; 2]> {
    let ([first, second, _], []) = bytes.as_chunks::<8>() else { return None };
    let numbers = [*first, *second].map(u64::from_le_bytes);
    (encode(numbers) == bytes).then_some(numbers)
}
