//! Finds the programs of Valkey, or else of Redis, and runs their benchmark and their client.

use std::env;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use bytes::BytesMut;
use tandem_local::{command, resp};

use crate::harness::load::LoadShape;

/// The path of `valkey-server` or `redis-server`.
///
/// # Errors
/// Neither is installed.
pub fn server() -> Result<PathBuf> {
    find("server", &directories())
}

/// The product and the version of the server, such as "Valkey 9.1.0".
///
/// # Errors
/// The server is not installed, or prints no version.
pub fn server_name() -> Result<String> {
    let text = run(&server()?, "--version", &[])?;
    name_in(&text).with_context(|| format!("the server printed no version: {text}"))
}

fn name_in(version: &str) -> Option<String> {
    let product = version.split_whitespace().next()?;
    let number = version.split_whitespace().find_map(|it| it.strip_prefix("v="))?;
    Some(format!("{product} {number}"))
}

/// `PATH`, and the directory that `.ci/install` fills.
fn directories() -> Vec<PathBuf> {
    let target = env::var_os("CARGO_TARGET_DIR").map_or_else(|| "target".into(), PathBuf::from);
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).chain([target.join("tools/bin")]).collect()
}

fn find(program: &str, directories: &[PathBuf]) -> Result<PathBuf> {
    let names = [format!("valkey-{program}"), format!("redis-{program}")];
    let mut paths = names.iter().flat_map(|name| directories.iter().map(move |it| it.join(name)));
    paths.find(|it| it.is_file()).with_context(|| {
        format!("neither {} nor {} is installed: run .ci/install interop", names[0], names[1])
    })
}

/// `redis-benchmark` and `redis-cli`, for a number of keys with values of one size.
#[derive(Clone, Debug)]
pub struct RedisTools {
    benchmark: PathBuf,
    cli: PathBuf,
    keys: u64,
    value_bytes: usize,
}

impl RedisTools {
    /// Finds the tools, preferably next to the server.
    ///
    /// # Errors
    /// A tool is not installed.
    pub fn find(keys: u64, value_bytes: usize) -> Result<RedisTools> {
        // `.ci/install` links only the server into its directory.
        let server = server().ok().and_then(|it| it.canonicalize().ok());
        let beside_server = server.as_deref().and_then(Path::parent).map(Path::to_path_buf);
        let directories: Vec<PathBuf> = beside_server.into_iter().chain(directories()).collect();
        let (benchmark, cli) = (find("benchmark", &directories)?, find("cli", &directories)?);
        Ok(RedisTools { benchmark, cli, keys, value_bytes })
    }

    /// `valkey-benchmark` or `redis-benchmark`.
    #[must_use]
    pub fn benchmark_name(&self) -> String {
        self.benchmark.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Sends `commands` commands of `test` ("get" or "set"), and returns commands per second.
    ///
    /// # Errors
    /// A reply is an error.
    pub fn benchmark(&self, port: u16, test: &str, shape: LoadShape, commands: u64) -> Result<f64> {
        let LoadShape { sessions, outstanding } = shape;
        let RedisTools { keys, value_bytes, .. } = self;
        let arguments = format!(
            "-h 127.0.0.1 -p {port} -t {test} -c {sessions} -P {outstanding} -n {commands} \
             -r {keys} -d {value_bytes} --csv"
        );
        let text = run(&self.benchmark, &arguments, &[])?;
        rate_in(&text).with_context(|| format!("{} printed no rate: {text}", self.benchmark_name()))
    }

    /// Commands that set every key of the benchmark in turn, until there are `count` commands.
    #[must_use]
    pub fn sets(&self, count: u64) -> BytesMut {
        let (mut input, value) = (BytesMut::new(), vec![b'v'; self.value_bytes]);
        for number in 0..count {
            let key = format!("key:{:012}", number % self.keys.max(1));
            resp::encode(&mut input, &[&b"SET"[..], key.as_bytes(), &value]);
        }
        input
    }

    /// Runs `redis-cli --pipe`.
    ///
    /// # Errors
    /// A reply is an error.
    pub fn pipe(&self, port: u16, input: &[u8]) -> Result<()> {
        run(&self.cli, &format!("-h 127.0.0.1 -p {port} --pipe"), input).map(drop)
    }
}

/// The rate is infinite if the run took less than a millisecond.
fn rate_in(csv: &str) -> Option<f64> {
    let rate: f64 = csv.lines().last()?.split(',').nth(1)?.trim_matches('"').parse().ok()?;
    rate.is_finite().then_some(rate)
}

/// Returns the standard output of a program.
fn run(program: &Path, arguments: &str, input: &[u8]) -> Result<String> {
    command::run_with_input(Command::new(program).args(arguments.split(' ')), |mut stdin| {
        stdin.write_all(input)
    })
}

#[cfg(test)]
mod tests {
    //! Goal: the version and the rate are read from the programs' output.
    //! Method: output of Valkey 9.1.

    use super::*;

    #[test]
    fn the_server_is_named_as_it_names_itself() {
        let version = "Valkey server v=9.1.0 sha=30d80890:0 malloc=jemalloc-5.3.0 bits=64\n";
        assert_eq!(name_in(version).as_deref(), Some("Valkey 9.1.0"));
        assert_eq!(name_in("usage: valkey-server"), None);
    }

    #[test]
    fn only_a_finished_benchmark_has_a_rate() {
        let header = "\"test\",\"rps\",\"avg_latency_ms\"\n";
        let with_rate = |rate| rate_in(&format!("{header}\"GET\",\"{rate}\",\"5.271\"\n"));
        assert_eq!(with_rate("114285.71"), Some(114_285.71));
        assert_eq!((rate_in(header), with_rate("inf")), (None, None));
    }
}
