//! Realistic user input: arguments, import files and configuration files.
//!
//! Goal: ordinary input is either interpreted as intended or rejected with a reason. Nothing is
//! silently misread, and no error message reveals a value.
//! Method: run tables of shell commands against one cluster, and check exit codes and output.

mod arguments;
mod configuration;
mod files;
mod help;

use std::process::{Command, Stdio};

use serde_json::Value;
use tandem_local::{Cluster, ClusterSpec};

use crate::cluster::harness::{BINARY, TestCluster};

/// A shell command, its exit code, and a substring of its output. With the prefix `=`, the output
/// must match exactly; with the prefix `!`, it must not contain the substring.
type Case = (&'static str, i32, &'static str);

/// The tables have at least this many cases.
const CASES_MIN: usize = 200;

/// Shell functions that many cases use.
const FUNCTIONS: &str = r#"
saved() { printf "$1" >a; tandem import a; }
read_c() { tandem --config c.toml get greeting; }
edited() { sed "$1" "$TANDEM_CONFIG" >c.toml; tandem --config c.toml status; }
added() { (cat "$TANDEM_CONFIG"; printf '%s\n' "$@") >c.toml; tandem --config c.toml status; }
exec 2>&1
"#;

/// Runs a shell command with `tandem` on its `PATH` and `TANDEM_CONFIG` set.
fn shell(cluster: &Cluster, line: &str) -> (i32, String) {
    // A command that never ends fails with exit code 124, instead of blocking the test run.
    let mut command = Command::new("timeout");
    command.args(["--kill-after=10s", "3m", "sh"]);
    let directory = cluster.directory();
    let path = std::env::var("PATH").unwrap_or_default();
    let binaries = std::path::Path::new(BINARY).parent().expect("a file is in a directory");
    command.env("PATH", format!("{}:{path}", binaries.display()));
    command.env("TANDEM_CONFIG", cluster.config().path()).env("TANDEM_TIMEOUT", "30s");
    command.current_dir(directory).stdin(Stdio::null());
    let output = command.args(["-c", &format!("{FUNCTIONS}{line}")]).output();
    let output = output.expect("there is a shell");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    (output.status.code().unwrap_or(-1), text)
}

fn mismatch(cluster: &Cluster, &(line, exit, printed): &Case) -> Option<String> {
    let (code, text) = shell(cluster, line);
    let matches = match (printed.strip_prefix('='), printed.strip_prefix('!')) {
        (Some(all), _) => {
            // On a busy machine, any command may warn that it is still waiting.
            let lines = text.split_inclusive('\n');
            lines.filter(|it| !it.starts_with("tandem: no response yet")).collect::<String>() == all
        }
        (None, Some(secret)) => !text.contains(secret),
        (None, None) => text.contains(printed),
    };
    (code != exit || !matches).then(|| format!("{line}\n  {code} instead of {exit}: {text:?}"))
}

#[test]
fn ordinary_input_is_accepted_or_rejected_with_a_reason() {
    let cluster =
        TestCluster::start_healthy(&ClusterSpec { key_sets: 4, ..ClusterSpec::default() });
    let tables = [arguments::CASES, files::CASES, configuration::CASES];
    let count: usize = tables.iter().map(|it| it.len()).sum();
    assert!(count >= CASES_MIN, "{count} cases");
    let cases = tables.into_iter().flatten();
    let wrong: Vec<String> = cases.filter_map(|case| mismatch(&cluster, case)).collect();
    assert!(wrong.is_empty(), "{} of {count}:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn an_import_without_a_cluster_stops_after_one_window() {
    let cluster = TestCluster::create(&ClusterSpec::default());
    let lines = "i=0; while [ $i -lt 500 ]; do i=$((i+1)); printf 'k%s\\tv\\n' $i; done";
    let line = format!("({lines}) | tandem -o json import - --timeout 1s --outstanding 16");
    let (code, text) = shell(&cluster, &line);
    assert_eq!(code, 3, "{text}");
    let mut documents = text.lines().filter_map(|it| serde_json::from_str::<Value>(it).ok());
    let summary = documents.find(|it| it["stopped"].is_string()).expect(&text);
    assert!(summary["done"] == 0 && summary["unknown"] == 0, "{text}");
    // It stops at the first timeout: after one window of writes, and the write that waited for it.
    assert!(summary["not_done"].as_u64().is_some_and(|it| (1..=17).contains(&it)), "{text}");
}
