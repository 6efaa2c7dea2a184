//! The system file of a backup: the resident rows that still matter after its cut.
//!
//! These are the live leases and the pending intents. A restore of the backup discards the intents,
//! but a later point in an archive may have their records. Committed intents are already applied
//! in the files of the key sets, so no record is saved. The framing is that of `file`.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tandem_protocol::row::{FormatVersion, RowChange};
use tandem_protocol::system::ResidentRow;
use tandem_protocol::types::{Expiry, Key, KeySet, Revision, Value};
use tandem_session::cut::{Cut, ResidentState};

use super::file::{BackupFileReader, BackupFileWriter};
use super::manifest::{BackupManifest, SYSTEM_FILE};
use crate::BackupError;

/// The key set in the header of the file. No cluster has it.
const NO_KEY_SET: KeySet = KeySet(u16::MAX);

/// The variants are encoded by position, so the enum is append-only.
#[derive(Deserialize, Serialize)]
enum SystemBlock {
    /// A resident row, as its key set stores it.
    Row {
        set: KeySet,
        key: Key,
        value: Option<Value>,
    },
    End {
        cut: Vec<Revision>,
        ttl_clock: Expiry,
    },
}

pub struct SystemRows {
    pub resident: ResidentState,
    /// The TTL clock at the end of the backup. The deadlines in intents refer to this clock.
    pub ttl_clock: Expiry,
}

impl SystemRows {
    pub fn store(&self, directory: &Path, cut: &Cut) -> io::Result<()> {
        let path = directory.join(SYSTEM_FILE);
        let mut writer = BackupFileWriter::create(&path, NO_KEY_SET)?;
        let leases = self.resident.live_leases().into_iter();
        let leases = leases
            .map(|(id, record)| (id.set, ResidentRow::Lease { nonce: id.nonce, record }.put()));
        let intents = self.resident.pending_intents();
        let intents =
            intents.map(|(set, key, intent)| (set, RowChange::put(key.encode(), intent.encode())));
        for (set, RowChange { key, value, .. }) in leases.chain(intents) {
            writer.write(&SystemBlock::Row { set, key, value })?;
        }
        let cut = cut.iter().map(|it| it.revision).collect();
        writer.write(&SystemBlock::End { cut, ttl_clock: self.ttl_clock })?;
        writer.sync().map(drop)
    }

    /// Reads and verifies the file. A backup of format 1 has no system rows.
    pub fn load(directory: &Path, manifest: &BackupManifest) -> Result<SystemRows, BackupError> {
        let mut resident = ResidentState::default();
        if manifest.format() == FormatVersion::V1 {
            return Ok(SystemRows { resident, ttl_clock: Expiry(0) });
        }
        let mut reader = BackupFileReader::open(directory.join(SYSTEM_FILE), NO_KEY_SET)?;
        loop {
            match reader.read()?.0 {
                SystemBlock::Row { set, key, value } => {
                    resident.on_change(set, &key, value.as_ref());
                }
                SystemBlock::End { cut, ttl_clock } => {
                    if Cut::from_iter(cut) != manifest.cut() {
                        return Err(reader.is_damaged("belongs to another backup"));
                    }
                    reader.end()?;
                    return Ok(SystemRows { resident, ttl_clock });
                }
            }
        }
    }
}
