//! The ways in which a disk damages a file (rule 74).

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use tandem_sim::rng::Rng;

use super::bad_sectors::BadSectors;

const SECTOR_BYTES: usize = 512;

#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum FileFault {
    FlippedBit,
    ZeroedSector,
    /// A sector gets the content of another one.
    MisdirectedSector,
    LostTail,
    /// Reads of a sector fail with `EIO`.
    UnreadableSector,
}

impl FileFault {
    pub const ALL: [FileFault; 5] = [
        FileFault::FlippedBit,
        FileFault::ZeroedSector,
        FileFault::MisdirectedSector,
        FileFault::LostTail,
        FileFault::UnreadableSector,
    ];

    pub fn name(self) -> &'static str {
        match self {
            FileFault::FlippedBit => "flipped bit",
            FileFault::ZeroedSector => "zeroed sector",
            FileFault::MisdirectedSector => "misdirected sector",
            FileFault::LostTail => "lost tail",
            FileFault::UnreadableSector => "EIO",
        }
    }

    /// Damages the written part of `file` in place, because a process may have it open. Returns the
    /// offset of the damage, or `None` if nothing is written yet.
    pub fn apply(
        self,
        file: &File,
        bad_sectors: &BadSectors,
        rng: &mut Rng,
    ) -> io::Result<Option<usize>> {
        let mut bytes = Vec::new();
        io::Read::read_to_end(&mut { file }, &mut bytes)?;
        // A log file is preallocated with zeros.
        let Some(last) = bytes.iter().rposition(|&byte| byte != 0) else { return Ok(None) };
        let offset = rng.between(0, last as u64) as usize;
        let start = offset - offset % SECTOR_BYTES;
        let length = SECTOR_BYTES.min(bytes.len() - start);
        match self {
            FileFault::FlippedBit => {
                file.write_all_at(&[bytes[offset] ^ (1 << rng.below(8))], offset as u64)?;
            }
            FileFault::ZeroedSector => file.write_all_at(&vec![0; length], start as u64)?,
            FileFault::MisdirectedSector => {
                let sectors = bytes[..=last].chunks(SECTOR_BYTES);
                let others = sectors.enumerate().filter(|(index, _)| index * SECTOR_BYTES != start);
                let others: Vec<&[u8]> = others.map(|(_, sector)| sector).collect();
                let mut sector = rng.pick(&others).map_or_else(Vec::new, |it| it.to_vec());
                sector.resize(length, 0xa5);
                file.write_all_at(&sector, start as u64)?;
            }
            FileFault::LostTail => file.set_len(offset as u64)?,
            FileFault::UnreadableSector => bad_sectors.add(file, offset)?,
        }
        file.sync_all()?;
        Ok(Some(offset))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: every fault keeps a process from reading the written data, until that is overwritten.
    //! Method: `dd` with the preloaded library, on a file with distinct sectors and a zeroed end.

    use std::process::Command;

    use super::*;

    #[test]
    fn every_fault_damages_the_written_part_until_it_is_overwritten() {
        let name = format!("tandem-chaos-{}-damage", std::process::id());
        let directory = std::env::temp_dir().join(name);
        let bad_sectors = BadSectors::create(&directory).expect("a C compiler");
        let dd = |arguments: &[&str]| {
            let mut command = Command::new("dd");
            command.args(arguments).current_dir(&directory).env("LD_PRELOAD", &bad_sectors.library);
            command.env(BadSectors::VARIABLE, &directory).output().expect("dd runs").stdout
        };
        let written: Vec<u8> = (1..=4).flat_map(|sector| [sector; SECTOR_BYTES]).collect();
        let content = [&written[..], &[0; 9_000]].concat();
        for name in ["intact", "file"] {
            std::fs::write(directory.join(name), &content).expect("a writable directory");
        }
        for (fault, seed) in FileFault::ALL.into_iter().flat_map(|it| [(it, 1), (it, 2)]) {
            let file = File::options().read(true).write(true).open(directory.join("file"));
            let applied = fault.apply(&file.expect("the file"), &bad_sectors, &mut Rng::new(seed));
            assert!(applied.expect("a writable file").is_some());
            assert!(!dd(&["if=file"]).starts_with(&written), "{fault:?}");
            dd(&["if=intact", "of=file", "conv=notrunc"]);
            assert!(dd(&["if=file"]) == content, "{fault:?} outlasts a write");
        }
        std::fs::remove_dir_all(&directory).expect("a writable directory");
    }
}
