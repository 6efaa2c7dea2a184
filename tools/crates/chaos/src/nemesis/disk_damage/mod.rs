//! Damages the files of one process, and waits for their repair (rule 74).
//!
//! Damage can stay unnoticed until something reads it. So a complete scrub must pass before any
//! other replica is damaged or destroyed, which keeps an intact copy of everything.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use tandem_local::{Role, wait};
use tandem_sim::rng::Rng;

use super::budget::is_healthy;
use crate::cluster::ChaosCluster;
use crate::nodes::Node;
use crate::observer::Observer;

/// A checkpoint interval so small that a short run has tables.
pub const CHECKPOINT_LOG: &str = "checkpoint_log = \"128KiB\"";

const SECTOR_BYTES: usize = 512;

/// How long the resyncs and the scrubs after a fault may take.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(120);

/// Parts of the errors that report a damaged file. Those from the fifth on are from `lsm-tree`.
const DAMAGE_REPORTS: [&str; 11] = [
    "is damaged",
    "is corrupt",
    "found damage",
    "quarantining",
    "Checksum mismatch",
    "checksum mismatch",
    "Compaction failed",
    "Invalid archive",
    "Invalid checksum type",
    "Invalid trailer header",
    "Invalid version",
];

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum FileFault {
    FlippedBit,
    ZeroedSector,
    /// A sector gets the content of another one.
    MisdirectedSector,
    LostTail,
}

impl FileFault {
    const ALL: [FileFault; 4] = [
        FileFault::FlippedBit,
        FileFault::ZeroedSector,
        FileFault::MisdirectedSector,
        FileFault::LostTail,
    ];

    /// Changes the written part of `file` in place, because a process may have it open. Returns the
    /// offset of the damage, or `None` if nothing is written yet.
    fn apply(self, file: &File, rng: &mut Rng) -> io::Result<Option<usize>> {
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
        }
        file.sync_all()?;
        Ok(Some(offset))
    }
}

/// Damages up to three files of `role`, which may be running. Returns a description.
///
/// # Errors
/// A file cannot be changed.
pub fn damage_files(cluster: &ChaosCluster, role: Role, seed: u64) -> Result<String> {
    let (state, rng) = (cluster.state_of(role)?, &mut Rng::new(seed));
    let mut files = Vec::new();
    list_files(state, &mut files);
    files.sort();
    let select = |is_selected: fn(&Path) -> bool| -> Vec<&PathBuf> {
        files.iter().filter(|path| is_selected(path)).collect()
    };
    let mut groups = vec![
        select(|path| path.parent().is_some_and(|parent| parent.ends_with("tables"))),
        select(|path| path.extension().is_some_and(|extension| extension == "log")),
        select(|path| path.ends_with("majority")),
    ];
    groups.retain(|group| !group.is_empty());
    let mut done = Vec::new();
    for _ in 0..rng.between(1, 3) {
        let Some(path) = rng.pick(&groups).and_then(|group| rng.pick(group)) else { break };
        let fault = FileFault::ALL[rng.below(FileFault::ALL.len() as u64) as usize];
        let opened = OpenOptions::new().read(true).write(true).open(path);
        let offset = match opened.and_then(|file| fault.apply(&file, rng)) {
            // A checkpoint or a compaction has just deleted the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            applied => applied.with_context(|| format!("damaging {}", path.display()))?,
        };
        let name = path.strip_prefix(state).unwrap_or(path).display();
        done.extend(offset.map(|offset| format!("{fault:?} at {offset} of {name}")));
    }
    Ok(if done.is_empty() { "no file yet".to_owned() } else { done.join(", ") })
}

/// Lists the files below `directory`, except for the quarantined ones.
fn list_files(directory: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if !path.is_dir() {
            files.push(path);
        } else if !entry.file_name().to_string_lossy().contains(".aside") {
            list_files(&path, files);
        }
    }
}

/// Waits until the cluster is healthy, and a complete scrub has left no damage.
///
/// # Errors
/// That takes too long.
pub fn await_repair(cluster: &ChaosCluster, observer: &Observer) -> Result<()> {
    wait::until("the repair of a damaged disk", REPAIR_TIMEOUT, || {
        is_healthy(&observer.status()?)?;
        let mut command = cluster.admin_command();
        command.args(["admin", "scrub"]);
        let output = cluster.topology.on(Node::Observer, || command.output());
        let output = output.map_err(|error| format!("{error:#}"))?.map_err(|it| it.to_string())?;
        if output.status.success() {
            return Ok(());
        }
        Err(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    })
}

/// Whether an error in the log of a damaged process only reports the damage. Keys that no replica
/// has, and rows that differ despite their checksums, remain failures.
pub fn is_damage_report(line: &str) -> bool {
    DAMAGE_REPORTS.iter().any(|text| line.contains(text)) && !line.contains("panicked")
}

#[cfg(test)]
mod tests {
    //! Goal: every fault changes written data, and only reports of damage are excused.
    //! Method: a file with distinct sectors and a preallocated end.

    use super::*;

    #[test]
    fn every_fault_changes_the_written_part() {
        let path = std::env::temp_dir().join(format!("tandem-chaos-{}-damage", std::process::id()));
        let written: Vec<u8> = (1..=4).flat_map(|sector| [sector; SECTOR_BYTES]).collect();
        for (fault, seed) in FileFault::ALL.into_iter().flat_map(|it| [(it, 1), (it, 2)]) {
            std::fs::write(&path, [&written[..], &[0; 9_000]].concat()).expect("a writable file");
            let file = OpenOptions::new().read(true).write(true).open(&path).expect("the file");
            assert!(fault.apply(&file, &mut Rng::new(seed)).expect("a writable file").is_some());
            assert!(!std::fs::read(&path).expect("the file").starts_with(&written), "{fault:?}");
        }
        std::fs::remove_file(&path).expect("a writable directory");
    }

    #[test]
    fn lost_keys_are_not_excused() {
        assert!(is_damage_report("0 ERROR a table is damaged; keeping its intact rows"));
        assert!(!is_damage_report("0 ERROR no other replica has the damaged keys"));
    }
}
