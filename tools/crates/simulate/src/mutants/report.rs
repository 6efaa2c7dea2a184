//! The table of mutants: which ones were found, by which check, and after how many tries.

use serde_json::json;
use tandem_protocol::mutants::Mutant;

use crate::kills::{Kill, KillSite};

/// The result for one mutant.
#[derive(Clone, Debug)]
pub struct MutantResult {
    pub mutant: Mutant,
    pub kill: Option<Kill>,
    /// The message of the check.
    pub message: String,
    /// Seeds that were tried without success.
    pub tried: u64,
    /// The correct protocol broke a property in the same run, so the run proves nothing.
    pub alarm: Option<String>,
    /// The known kill does not find the mutant.
    pub moved: bool,
}

impl MutantResult {
    pub fn survivor(mutant: Mutant, tried: u64) -> MutantResult {
        MutantResult {
            mutant,
            kill: None,
            message: String::new(),
            tried,
            alarm: None,
            moved: false,
        }
    }

    pub fn killed(mutant: Mutant, kill: Kill, message: String) -> MutantResult {
        MutantResult { kill: Some(kill), message, ..MutantResult::survivor(mutant, 0) }
    }

    pub fn is_killed(&self) -> bool {
        self.kill.is_some() && self.alarm.is_none()
    }

    fn site(&self) -> String {
        match self.kill.as_ref().map(|it| &it.site) {
            Some(KillSite::Seed { seed, tried }) => format!("seed {seed}, {tried} tried"),
            Some(KillSite::Test(path)) => path.clone(),
            None => format!("{} seeds in vain", self.tried),
        }
    }
}

/// Prints the table, and if requested the JSON summary on the last line.
pub fn print(rows: &[MutantResult], json: bool) {
    println!("{:<26} {:<20} {:<28} what it breaks", "mutant", "killed by", "where");
    for row in rows {
        let check = match (&row.alarm, &row.kill) {
            (Some(_), _) => "FALSE ALARM",
            (None, Some(kill)) => &kill.check,
            (None, None) => "SURVIVES",
        };
        let (name, breaks) = (row.mutant.name(), row.mutant.breaks());
        println!("{name:<26} {check:<20} {:<28} {breaks}", row.site());
        if let Some(alarm) = &row.alarm {
            println!("    the sound protocol: {alarm}");
        }
    }
    let killed = rows.iter().filter(|it| it.is_killed()).count();
    let moved: Vec<_> = rows.iter().filter(|it| it.moved).map(|it| it.mutant.name()).collect();
    if !moved.is_empty() {
        let names = moved.join(",");
        println!("found in a new place: {names}; `tools/mutants --write` records that");
    }
    println!("{killed} of {} mutants killed", rows.len());
    if json {
        let rows: Vec<_> = rows
            .iter()
            .map(|row| {
                json!({
                    "mutant": row.mutant.name(),
                    "breaks": row.mutant.breaks(),
                    "killed": row.is_killed(),
                    "check": row.kill.as_ref().map(|it| it.check.clone()),
                    "where": row.site(),
                    "words": row.message,
                    "alarm": row.alarm,
                })
            })
            .collect();
        println!("{}", json!({ "mutants": rows.len(), "killed": killed, "rows": rows }));
    }
}
