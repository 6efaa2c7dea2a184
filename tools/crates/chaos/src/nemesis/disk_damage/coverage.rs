//! Counts the disk faults of a run, by occasion, type of file and kind.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::{Value, json};

use super::file_fault::FileFault;

/// The state of a host when its disk is damaged.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum DamageOccasion {
    Running,
    Stopped,
    /// Its server is a learner, both before and after the damage.
    Resync,
    PowerCut,
}

impl DamageOccasion {
    const ALL: [DamageOccasion; 4] = [
        DamageOccasion::Running,
        DamageOccasion::Stopped,
        DamageOccasion::Resync,
        DamageOccasion::PowerCut,
    ];

    pub fn name(self) -> &'static str {
        match self {
            DamageOccasion::Running => "running",
            DamageOccasion::Stopped => "stopped",
            DamageOccasion::Resync => "during a resync",
            DamageOccasion::PowerCut => "after a power cut",
        }
    }
}

/// The files that are damaged.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum DamagedFileType {
    Log,
    Table,
    VoterFile,
    /// The mirror of a voter file (rule 66).
    Mirror,
}

impl DamagedFileType {
    const ALL: [DamagedFileType; 4] = [
        DamagedFileType::Log,
        DamagedFileType::Table,
        DamagedFileType::VoterFile,
        DamagedFileType::Mirror,
    ];

    pub fn of(path: &Path) -> Option<DamagedFileType> {
        match path.file_name()?.to_str()? {
            "majority" => Some(DamagedFileType::VoterFile),
            ".majority.new" => Some(DamagedFileType::Mirror),
            _ if path.parent()?.ends_with("tables") => Some(DamagedFileType::Table),
            _ => (path.extension()? == "log").then_some(DamagedFileType::Log),
        }
    }

    fn name(self) -> &'static str {
        match self {
            DamagedFileType::Log => "log",
            DamagedFileType::Table => "table",
            DamagedFileType::VoterFile => "metaserver's file",
            DamagedFileType::Mirror => "metaserver's mirror",
        }
    }
}

/// One disk fault, without its place.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub struct DamageCase {
    pub occasion: DamageOccasion,
    pub file: DamagedFileType,
    pub fault: FileFault,
}

/// The disk faults that a run has injected.
#[derive(Clone, Debug, Default)]
pub struct DamageCoverage(Vec<DamageCase>);

impl DamageCoverage {
    pub fn add(&mut self, case: DamageCase) {
        self.0.push(case);
    }

    /// How often `case` has occurred, and then how often its fault has. The lowest is due next.
    pub fn rank(&self, case: DamageCase) -> (usize, usize) {
        (self.count(|it| *it == case), self.count(|it| it.fault == case.fault))
    }

    fn count(&self, is_counted: impl Fn(&DamageCase) -> bool) -> usize {
        self.0.iter().filter(|it| is_counted(it)).count()
    }

    /// The totals, including the zeros, under the names that the JSON summary uses.
    fn totals(&self) -> [(&'static str, Vec<(&'static str, usize)>); 3] {
        let by_kind = FileFault::ALL.map(|of| (of.name(), self.count(|it| it.fault == of)));
        let by_file = DamagedFileType::ALL.map(|of| (of.name(), self.count(|it| it.file == of)));
        let by_occasion =
            DamageOccasion::ALL.map(|of| (of.name(), self.count(|it| it.occasion == of)));
        [("kind", by_kind.into()), ("file", by_file.into()), ("occasion", by_occasion.into())]
    }

    pub fn value(&self) -> Value {
        let totals = self.totals().map(|(name, counts)| (name, BTreeMap::from_iter(counts)));
        json!(BTreeMap::from(totals))
    }

    /// The totals, and the kinds of faults for each occasion and type of file that has occurred.
    pub fn lines(&self) -> Vec<String> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let list = |counts: &[(&str, usize)]| {
            Vec::from_iter(counts.iter().map(|(name, count)| format!("{name} {count}"))).join(", ")
        };
        let total =
            |(name, counts): (_, Vec<_>)| format!("disk faults by {name}: {}", list(&counts));
        let mut lines = Vec::from(self.totals().map(total));
        for occasion in DamageOccasion::ALL {
            for file in DamagedFileType::ALL {
                let count = |fault| self.count(|it| *it == DamageCase { occasion, file, fault });
                let counts = FileFault::ALL.map(|fault| (fault.name(), count(fault)));
                if counts.iter().any(|&(_, count)| count > 0) {
                    let name = format!("{}, {}:", file.name(), occasion.name());
                    lines.push(format!("  {name:<39} {}", list(&counts)));
                }
            }
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the summary shows what a run has covered, and what it has not.
    //! Method: two faults during a resync.

    use super::*;

    #[test]
    fn the_totals_include_what_is_missing() {
        let (mut coverage, occasion) = (DamageCoverage::default(), DamageOccasion::Resync);
        for path in ["log/01.log", "log/01.parity", "keyspaces/1/tables/7"] {
            let Some(file) = DamagedFileType::of(Path::new(path)) else { continue };
            coverage.add(DamageCase { occasion, file, fault: FileFault::UnreadableSector });
        }
        let (value, lines) = (coverage.value(), coverage.lines());
        assert_eq!((&value["kind"]["EIO"], &value["file"]["table"]), (&json!(2), &json!(1)));
        let occasions = "running 0, stopped 0, during a resync 2, after a power cut 0";
        assert_eq!(lines[2], format!("disk faults by occasion: {occasions}"));
        assert_eq!(lines.len(), 5);
    }
}
