//! Checks that the installed binary could replace this process.
//!
//! A later version accepts everything that this one does. An earlier version is asked itself, with
//! commands that 0.2.0 has already and that change nothing. Only their output counts, because
//! another thread may reap the child.

use std::ffi::{OsStr, OsString};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tandem_disk::features::StorageFeature;
use tandem_protocol::types::ServerId;

/// The major, minor and patch number.
type Version = [u64; 3];

/// No earlier version can run a cluster at format 3 (rule 35).
const OLDEST: Version = [0, 2, 0];

/// The most output of one command that is read.
const OUTPUT_BYTES_MAX: u64 = 64 << 10;

/// What the next process would start from.
#[derive(Clone, Debug)]
pub struct RestartInputs {
    pub arguments: Vec<OsString>,
    pub config: PathBuf,
    /// An ID that the file does not list.
    pub unlisted_server: ServerId,
    pub storage_features: Vec<StorageFeature>,
}

/// Returns the text of the version of `program`.
///
/// # Errors
/// The reason why `program` would exit instead of serving.
pub fn check(program: &Path, inputs: Option<&RestartInputs>) -> Result<String> {
    let printed = run(program, ["--version"]).context("the installed binary cannot be run")?;
    let text = printed.lines().find_map(|line| line.strip_prefix("tandem "));
    let (text, version) = text
        .and_then(|text| Some((text, parse_version(text)?)))
        .context("the installed binary cannot be run: the file is not a working tandem binary")?;
    ensure!(
        version >= OLDEST,
        "the installed binary has version {text}, and versions before 0.2.0 cannot open the data; \
         install a later version"
    );
    if let Some(inputs) = inputs
        && Some(version) < parse_version(env!("CARGO_PKG_VERSION"))
    {
        check_rollback(program, inputs)
            .with_context(|| format!("the installed binary, version {text}, could not start"))?;
    }
    Ok(text.to_owned())
}

fn check_rollback(program: &Path, inputs: &RestartInputs) -> Result<()> {
    // The parser reports an unknown option that precedes `--version`.
    let arguments = inputs.arguments.iter().map(OsString::as_os_str);
    let printed = run(program, arguments.chain([OsStr::new("--version")]))?;
    ensure!(printed.starts_with("tandem "), "it rejects the options: {}", one_line(&printed));

    // An unlisted server loads the file, and exits before it opens a directory or a port.
    let id = inputs.unlisted_server.0.to_string();
    let arguments = ["--role", "server", "--id", &id, "--config"].map(OsStr::new);
    let printed = run(program, arguments.into_iter().chain([inputs.config.as_os_str()]))?;
    ensure!(
        printed.contains(&format!("does not list server {id}")),
        "it rejects the configuration: {}",
        one_line(&printed)
    );

    let printed = run(program, ["version", "-o", "json"])?;
    let described: Value = serde_json::from_str(&printed).unwrap_or_default();
    let known = described["storage_features"].as_array().map_or(&[][..], Vec::as_slice);
    for name in inputs.storage_features.iter().map(|feature| feature.name()) {
        ensure!(
            known.iter().any(|it| it == name),
            "it cannot read this server's data, which has the storage feature `{name}`; to roll \
             back, stop the server while all key sets are fully replicated, and start it with an \
             empty state directory"
        );
    }
    Ok(())
}

/// Returns the standard output and the standard error together.
fn run(
    program: &Path,
    arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
) -> io::Result<String> {
    let (reader, writer) = io::pipe()?;
    // The `Command` is dropped here, and with it this process's ends of the pipe.
    let mut child = Command::new(program)
        .args(arguments)
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .spawn()?;
    let mut output = Vec::new();
    let read = reader.take(OUTPUT_BYTES_MAX).read_to_end(&mut output);
    // Another thread may have reaped it.
    let _ = child.wait();
    read.map(|_| String::from_utf8_lossy(&output).into_owned())
}

/// Parses text such as `0.2.0 (86ef554)`.
fn parse_version(text: &str) -> Option<Version> {
    let mut numbers = text.split(['.', ' ', '-', '+']).map(|number| number.parse().ok());
    Some([numbers.next()??, numbers.next()??, numbers.next()??])
}

fn one_line(text: &str) -> String {
    Vec::from_iter(text.split_whitespace()).join(" ")
}

#[cfg(test)]
mod tests {
    //! Goal: a restart is refused exactly if the installed version could not start.
    //! Method: shell scripts that respond as the released binaries do.

    use super::*;

    const SCRIPT: &str = r#"#!/bin/sh
case "$*" in
    *--newer*) echo "error: unexpected argument '--newer' found" >&2 ;;
    *--version) echo "tandem VERSION (abc1234)" ;;
    version*) echo '{"storage_features": ["lost-writes"]}' ;;
    *newer.toml) echo "tandem: unknown key scrub_interval" >&2 ;;
    *) echo "tandem: $6 does not list server $4; the listed servers are 1" >&2 ;;
esac
"#;

    fn outcome(version: &str, option: &str, config: &str, feature: StorageFeature) -> String {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let program = directory.path().join("tandem");
        // A descriptor of this process could leak into another test's child, and fail the `exec`.
        let install = r#"printf %s "$1" > "$0" && chmod +x "$0""#;
        let mut shell = Command::new("sh");
        shell.args(["-c", install]).arg(&program).arg(SCRIPT.replace("VERSION", version));
        shell.output().expect("the script is installed");
        let inputs = RestartInputs {
            arguments: vec![option.into()],
            config: config.into(),
            unlisted_server: ServerId(9),
            storage_features: vec![feature],
        };
        check(&program, Some(&inputs)).unwrap_or_else(|error| format!("{error:#}"))
    }

    #[test]
    fn only_a_version_that_could_start_is_accepted() {
        use StorageFeature::{DamagedRanges, LostWrites};
        assert_eq!(outcome("0.2.0", "--id=1", "a.toml", LostWrites), "0.2.0 (abc1234)");
        assert_eq!(outcome("0.10.0", "--newer", "newer.toml", DamagedRanges), "0.10.0 (abc1234)");
        for (refusal, cause) in [
            (outcome("0.1.2", "--id=1", "a.toml", LostWrites), "versions before 0.2.0"),
            (outcome("new", "--id=1", "a.toml", LostWrites), "not a working tandem binary"),
            (outcome("0.2.0", "--newer", "a.toml", LostWrites), "unexpected argument"),
            (outcome("0.2.0", "--id=1", "newer.toml", LostWrites), "unknown key scrub_interval"),
            (outcome("0.2.0", "--id=1", "a.toml", DamagedRanges), "`damaged-ranges`"),
        ] {
            assert!(refusal.contains(cause), "{refusal}");
        }
    }
}
