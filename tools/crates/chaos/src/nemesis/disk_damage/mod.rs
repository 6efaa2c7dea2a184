//! Damages the files of one process, and waits for their repair (rule 74).
//!
//! Damage can stay unnoticed until something reads it. So a complete scrub must pass before any
//! other replica is damaged or destroyed, which keeps an intact copy of everything.

mod bad_sectors;
mod coverage;
mod file_fault;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use tandem_local::{Role, wait};
use tandem_sim::rng::Rng;

use self::bad_sectors::BadSectors;
use self::coverage::{DamageCase, DamagedFileType};
use self::file_fault::FileFault;
use super::budget::is_healthy;
use crate::cluster::ChaosCluster;
use crate::nodes::Node;
use crate::observer::Observer;
use crate::threads::lock;

pub use coverage::{DamageCoverage, DamageOccasion};

/// A checkpoint interval so small that a short run has tables.
pub const CHECKPOINT_LOG: &str = "checkpoint_log = \"128KiB\"";

/// How long damage waits for the resync during which it is planned.
const RESYNC_TIMEOUT: Duration = Duration::from_secs(10);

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

/// Damages the disks of a cluster. Clones share the counts.
#[derive(Clone)]
pub struct DiskDamager {
    cluster: ChaosCluster,
    bad_sectors: BadSectors,
    coverage: Arc<Mutex<DamageCoverage>>,
}

impl DiskDamager {
    /// Prepares a cluster whose processes have not started yet.
    ///
    /// # Errors
    /// The library that fails reads cannot be compiled.
    pub fn install(cluster: &ChaosCluster) -> Result<DiskDamager> {
        let bad_sectors = BadSectors::create(&cluster.root().join("bad-sectors"))?;
        cluster.preload(&bad_sectors.library);
        cluster.set_variable(BadSectors::VARIABLE, &bad_sectors.directory);
        Ok(DiskDamager { cluster: cluster.clone(), bad_sectors, coverage: Arc::default() })
    }

    /// Damages up to three files of `role`. For `DamageOccasion::Resync`, this first waits until
    /// the server on its host is a learner. Returns a description.
    ///
    /// # Errors
    /// A file cannot be changed.
    pub fn damage(
        &self,
        role: Role,
        planned: DamageOccasion,
        observer: &Observer,
        seed: u64,
    ) -> Result<String> {
        let host = self.cluster.node_of(role);
        let is_learner = || {
            let servers = observer.status()?.servers;
            let is_learner =
                servers.iter().any(|it| Node::server(it.id) == host && it.learner_of > 0);
            is_learner.then_some(()).ok_or_else(|| format!("{host} is no learner"))
        };
        let is_resync = planned == DamageOccasion::Resync;
        // A cluster whose servers all have every key set adds no replica, for example.
        let has_begun = is_resync && wait::until("a resync", RESYNC_TIMEOUT, is_learner).is_ok();
        let (cases, description) = self.damage_files(role, planned, &mut Rng::new(seed))?;
        let has_missed = is_resync && !(has_begun && is_learner().is_ok());
        let occasion = if has_missed { DamageOccasion::Running } else { planned };
        cases
            .into_iter()
            .for_each(|case| lock(&self.coverage).add(DamageCase { occasion, ..case }));
        Ok(format!("{}: {description}", occasion.name()))
    }

    /// Prefers the cases that the run has had least often, so that few steps cover them all.
    fn damage_files(
        &self,
        role: Role,
        occasion: DamageOccasion,
        rng: &mut Rng,
    ) -> Result<(Vec<DamageCase>, String)> {
        let (state, mut files) = (self.cluster.state_of(role)?, Vec::new());
        list_files(state, &mut files);
        files.sort();
        let (mut coverage, mut cases, mut done) = (self.coverage(), Vec::new(), Vec::new());
        let wanted = rng.between(1, 3) as usize;
        while cases.len() < wanted {
            let types = files.iter().enumerate();
            let types = types.filter_map(|(index, path)| Some((index, DamagedFileType::of(path)?)));
            let candidates = types.flat_map(|(index, file)| {
                FileFault::ALL.map(|fault| (index, DamageCase { occasion, file, fault }))
            });
            let next = candidates.min_by_key(|&(_, case)| (coverage.rank(case), rng.next_u64()));
            let Some((index, case)) = next else { break };
            // A second fault in the same file could hide the first.
            let path = files.remove(index);
            let opened = File::options().read(true).write(true).open(&path);
            let offset = match opened.and_then(|it| case.fault.apply(&it, &self.bad_sectors, rng)) {
                // A checkpoint or a compaction has just deleted the file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                applied => applied.with_context(|| format!("damaging {}", path.display()))?,
            };
            let Some(offset) = offset else { continue };
            let name = path.strip_prefix(state).unwrap_or(&path).display();
            done.push(format!("{} at {offset} of {name}", case.fault.name()));
            coverage.add(case);
            cases.push(case);
        }
        Ok((cases, if done.is_empty() { "no file yet".to_owned() } else { done.join(", ") }))
    }

    /// The faults so far.
    pub fn coverage(&self) -> DamageCoverage {
        lock(&self.coverage).clone()
    }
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

/// Waits until the cluster is healthy, all metaservers vote, and a complete scrub has left no
/// damage.
///
/// # Errors
/// That takes too long.
pub fn await_repair(cluster: &ChaosCluster, observer: &Observer) -> Result<()> {
    wait::until("the repair of a damaged disk", REPAIR_TIMEOUT, || {
        is_healthy(&observer.status()?)?;
        if cluster.has_shared_hosts() {
            observer.check_voters()?;
        }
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
    //! Goal: only reports of damage are excused.
    //! Method: a report of a repair, and one of a loss.

    use super::*;

    #[test]
    fn lost_keys_are_not_excused() {
        assert!(is_damage_report("0 ERROR a table is damaged; keeping its intact rows"));
        assert!(!is_damage_report("0 ERROR no other replica has the damaged keys"));
    }
}
