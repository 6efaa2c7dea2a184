//! Runs the ordinary tests of the pure crates with a planted bug, which `TANDEM_MUTANT` selects.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use tandem_protocol::mutants::Mutant;

/// The compiled tests. The path of a test starts with its program's name, such as `replication::`.
pub struct TestPrograms {
    by_name: BTreeMap<String, PathBuf>,
    /// A bug can make a test loop forever.
    seconds_max: u64,
}

impl TestPrograms {
    pub fn new(files: &[PathBuf], seconds_max: u64) -> TestPrograms {
        // Cargo names a program after its crate and a hash: `tandem_replication-0c54a77b`.
        let named = |file: &PathBuf| {
            let (name, _hash) = file.file_name()?.to_str()?.split_once('-')?;
            Some((name.trim_start_matches("tandem_").to_owned(), file.clone()))
        };
        TestPrograms { by_name: files.iter().filter_map(named).collect(), seconds_max }
    }

    /// Runs one test, and returns its panic message if it fails. `None` if there is no such test.
    pub fn run(&self, path: &str, mutant: Option<Mutant>) -> Option<Result<(), String>> {
        let (program, test) = path.split_once("::")?;
        let output = self.output(program, &["--exact", test], mutant)?;
        if output.contains("test result: ok. 1 passed") {
            return Some(Ok(()));
        }
        let mut lines = output.lines().skip_while(|line| !line.contains("panicked at"));
        lines.nth(1).map(|message| Err(message.to_owned()))
    }

    /// The paths of the tests that fail with `mutant`. A program runs only when they are needed.
    pub fn failures(&self, mutant: Mutant) -> impl Iterator<Item = String> {
        // The random worlds take much longer than all other tests together.
        let quick =
            self.by_name.keys().map(|name| (name.as_str(), &["--skip", "simulation::"][..]));
        quick.chain([("pure", &["simulation::"][..])]).flat_map(move |(program, arguments)| {
            let output = self.output(program, arguments, Some(mutant)).unwrap_or_default();
            let failed = |line: &str| {
                let test = line.strip_prefix("test ")?.strip_suffix(" ... FAILED")?;
                Some(format!("{program}::{test}"))
            };
            Vec::from_iter(output.lines().filter_map(failed))
        })
    }

    fn output(&self, program: &str, arguments: &[&str], mutant: Option<Mutant>) -> Option<String> {
        let mut command = Command::new("timeout");
        command.arg(self.seconds_max.to_string()).arg(self.by_name.get(program)?).args(arguments);
        command.env_remove("TANDEM_MUTANT").envs(mutant.map(|it| ("TANDEM_MUTANT", it.name())));
        let output = command.output().expect("coreutils are installed");
        Some(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
