//! Damage to a metaserver's file, which the production decoder then reads (rule 66).

use tandem_protocol::majority::{MetaserverId, VoterDisk};
use tandem_protocol::voter_encoding::{VoterDecodeError, decode, encode, later_state_in_mirror};

use crate::Node;
use crate::majority::MAJORITY;
use crate::world::World;

/// Simulated files are short, so their sectors are too.
const SECTOR_BYTES: usize = 16;

/// What has happened to a file. Each number selects a position.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum FileDamage {
    FlippedBit(u32),
    ZeroedSector(u32),
    /// A sector has the content of its neighbor.
    MisdirectedSector(u32),
    LostTail(u32),
    /// The last write went elsewhere, so the file has an earlier state with a valid checksum.
    LostWrite,
    /// Reads fail with `EIO`.
    Unreadable,
}

impl FileDamage {
    /// The bytes that a read of `file` returns, if any.
    fn apply(self, mut file: Vec<u8>, earlier: &VoterDisk) -> Option<Vec<u8>> {
        let length = file.len();
        let sector = |at: u32| at as usize % (length / SECTOR_BYTES) * SECTOR_BYTES;
        match self {
            FileDamage::FlippedBit(at) => file[at as usize / 8 % length] ^= 1 << (at % 8),
            FileDamage::ZeroedSector(at) => file[sector(at)..][..SECTOR_BYTES].fill(0),
            FileDamage::MisdirectedSector(at) => {
                let from = sector(at.wrapping_add(1));
                file.copy_within(from..from + SECTOR_BYTES, sector(at));
            }
            FileDamage::LostTail(at) => file.truncate(at as usize % length),
            FileDamage::LostWrite => file = encode(earlier),
            FileDamage::Unreadable => return None,
        }
        Some(file)
    }
}

impl World {
    /// Kills the process, and returns the state that the next one recovers after `damage`.
    pub(super) fn damage_voter_file(
        &mut self,
        id: MetaserverId,
        damage: FileDamage,
    ) -> Option<VoterDisk> {
        self.kill(Node::Metaserver(id));
        let host = self.metaserver_host(id)?;
        let synced = host.disk.clone();
        let is_earlier = |image: &VoterDisk| {
            image.id == synced.id
                && image.promise <= synced.promise
                && image.stamp() <= synced.stamp()
        };
        let earlier = host.image.clone().filter(is_earlier).unwrap_or(VoterDisk::empty(synced.id));
        let mirror = encode(&synced);
        let problem = match decode(&damage.apply(mirror.clone(), &earlier)?) {
            Ok(disk)
                if *later_state_in_mirror(&disk, &mirror).as_ref().unwrap_or(&disk) == synced =>
            {
                return Some(synced);
            }
            Ok(_) => "would vote from a state that it has not synced last",
            Err(VoterDecodeError::UnknownFormat) => "would need an operator",
            Err(VoterDecodeError::WrongChecksum) => return None,
        };
        self.violate(MAJORITY, format!("after {damage:?}, metaserver {id} {problem}"));
        None
    }
}
