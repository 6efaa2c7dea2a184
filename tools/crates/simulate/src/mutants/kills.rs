//! The file of known kills: for each mutant the check that found it, and the seed or test.
//!
//! Each mutant has one line: `name  check  seed:N tried:N` or `name  test  test:PATH`. The search
//! writes the file, and every change replays it. A change of the simulator may turn seeds into
//! other runs; a new search then replaces the kills that do not find their bug.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail};
use tandem_protocol::mutants::Mutant;

const HEAD: &str = "\
# What found each planted bug: its name, the check that was broken, and where. Written by
# `tools/mutants --write`, replayed by `tools/mutants`.
";

/// The run that found a bug.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum KillSite {
    /// The simulator's run of this seed, and how many seeds the search tried.
    Seed { seed: u64, tried: u64 },
    /// An ordinary test: the name of its program, and its path in that program.
    Test(String),
}

/// The check and the run that found a bug.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Kill {
    pub check: String,
    pub site: KillSite,
}

/// The known kills, one for each mutant.
#[derive(Clone, Debug, Default)]
pub struct Kills {
    by_mutant: BTreeMap<Mutant, Kill>,
}

impl Kills {
    /// Reads the file; a missing file means no kills.
    pub fn read(path: &Path) -> Result<Kills> {
        if !path.exists() {
            return Ok(Kills::default());
        }
        let text =
            fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
        let mut kills = Kills::default();
        for (index, line) in text.lines().enumerate() {
            if line.starts_with('#') || line.trim().is_empty() {
                continue;
            }
            let (mutant, kill) =
                parse(line).with_context(|| format!("{}:{}", path.display(), index + 1))?;
            kills.put(mutant, kill);
        }
        Ok(kills)
    }

    pub fn write(&self, path: &Path) -> Result<()> {
        let mut text = String::from(HEAD);
        for (mutant, Kill { check, site }) in &self.by_mutant {
            let site = match site {
                KillSite::Seed { seed, tried } => format!("seed:{seed} tried:{tried}"),
                KillSite::Test(path) => format!("test:{path}"),
            };
            writeln!(text, "{:<26} {check:<20} {site}", mutant.name())?;
        }
        fs::write(path, text).with_context(|| format!("writing {}", path.display()))
    }

    pub fn of(&self, mutant: Mutant) -> Option<&Kill> {
        self.by_mutant.get(&mutant)
    }

    pub fn put(&mut self, mutant: Mutant, kill: Kill) {
        self.by_mutant.insert(mutant, kill);
    }
}

fn parse(line: &str) -> Result<(Mutant, Kill)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [name, check, site, rest @ ..] = fields.as_slice() else {
        bail!("a kill is a name, a check and a place: fix or delete this line");
    };
    let mutant = Mutant::named(name).with_context(|| format!("no mutant is called '{name}'"))?;
    let site = match site.split_once(':') {
        Some(("seed", seed)) => {
            let tried = rest.first().and_then(|it| it.strip_prefix("tried:"));
            let tried = tried.context("how many seeds were tried is missing")?.parse()?;
            KillSite::Seed { seed: seed.parse()?, tried }
        }
        Some(("test", path)) => KillSite::Test(path.to_owned()),
        _ => bail!("'{site}' is neither seed:N nor test:PATH"),
    };
    Ok((mutant, Kill { check: (*check).to_owned(), site }))
}
