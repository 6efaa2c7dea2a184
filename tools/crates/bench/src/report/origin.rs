//! The origin of a report's figures: the builds, the machine and the parameters of the run.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tandem_local::command;

use super::Options;
use super::table::with_separators;
use crate::systems::redis::programs;

/// The facts that every table names.
#[derive(Clone, Debug)]
pub struct Origin {
    /// Tandem's version.
    pub version: String,
    pub commit: String,
    /// Tandem's build, such as "release" or "PGO".
    pub build: String,
    /// The peer's product and version.
    pub peer: String,
    pub machine: String,
    pub keys: u64,
    pub value_bytes: usize,
    pub rounds: u16,
    pub length: Duration,
}

impl Origin {
    /// Asks the `tandem` binary, the peer and the kernel.
    pub fn detect(binary: &Path, options: &Options) -> Result<Origin> {
        let text = command::run(Command::new(binary).arg("--version"))?;
        // For example, "tandem 0.2.0 (abc1234)".
        let mut words = text.split_whitespace().skip(1);
        let version = words.next().context("tandem printed no version")?;
        let commit = words.next().unwrap_or("unknown").trim_matches(['(', ')']);
        Ok(Origin {
            version: version.to_owned(),
            commit: commit.to_owned(),
            build: options.build.clone().unwrap_or_else(|| build_of(binary)),
            peer: programs::server_name()?,
            machine: machine()?,
            keys: options.keys,
            value_bytes: options.value,
            rounds: options.rounds,
            length: options.length,
        })
    }

    /// The note below a table.
    pub fn text(&self) -> String {
        let Origin { commit, build, peer, machine, value_bytes, rounds, .. } = self;
        let (keys, length) = (with_separators(self.keys), humantime::format_duration(self.length));
        format!(
            "Commit {commit} ({build} build) and {peer} on {machine}, with {keys} keys and \
             {value_bytes}-byte values. Medians of {rounds} interleaved rounds of {length}."
        )
    }

    pub fn json(&self) -> Value {
        json!({
            "version": self.version,
            "commit": self.commit,
            "build": self.build,
            "peer": self.peer,
            "machine": self.machine,
            "keys": self.keys,
            "value_bytes": self.value_bytes,
            "rounds": self.rounds,
            "length_s": self.length.as_secs_f64(),
        })
    }
}

/// Cargo and `tools/pgo` name the directory of a binary after its build.
fn build_of(binary: &Path) -> String {
    match binary.parent().and_then(Path::file_name) {
        Some(name) if name == "pgo" => "PGO".to_owned(),
        Some(name) => name.to_string_lossy().into_owned(),
        None => "unknown".to_owned(),
    }
}

fn machine() -> Result<String> {
    let cores = std::thread::available_parallelism().context("counting the cores")?;
    let read = |path: &str| std::fs::read_to_string(path).context(format!("reading {path}"));
    let (cpus, memory) = (read("/proc/cpuinfo")?, read("/proc/meminfo")?);
    // Some architectures report no model.
    let model = field(&cpus, "model name").unwrap_or(std::env::consts::ARCH);
    let kib = field(&memory, "MemTotal").and_then(|it| it.strip_suffix(" kB")?.parse::<f64>().ok());
    let gib = kib.context("/proc/meminfo has no MemTotal")? / f64::from(1 << 20);
    Ok(format!("{cores} cores ({model}) and {gib:.0} GiB of memory"))
}

/// The value of the first line "NAME: value".
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut fields = text.lines().filter_map(|it| it.split_once(':'));
    fields.find(|it| it.0.trim() == name).map(|it| it.1.trim())
}

#[cfg(test)]
mod tests {
    //! Goal: a report names its build and its machine.
    //! Method: the paths that `tools/bench` passes, and this machine.

    use super::*;

    #[test]
    fn the_build_and_the_machine_are_named() {
        let paths = ["target/pgo/tandem", "target/release/tandem", "tandem"];
        assert_eq!(paths.map(|it| build_of(Path::new(it))), ["PGO", "release", "unknown"]);
        assert!(machine().expect("Linux").ends_with(" GiB of memory"));
    }
}
