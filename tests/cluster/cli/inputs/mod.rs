//! Input as people really type and save it.
//!
//! Goal: ordinary input is taken as it is meant, or refused with its cause; nothing is misread in
//! silence, and no message names a value. Method: tables of shell commands against one cluster,
//! each with its exit code and what it says.

mod arguments;
mod configuration;
mod files;
mod help;

use std::process::{Command, Stdio};

use serde_json::Value;
use tandem_local::{Cluster, Plan};

use crate::cluster::harness::{BINARY, TestCluster, client, until_whole};

/// A shell command, its exit code, and a part of its output. After an equals sign it is the whole
/// output, and after an exclamation mark the output must not contain it.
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

/// Runs a shell command that finds the binary as `tandem`, and the configuration by its
/// environment.
fn shell(cluster: &Cluster, line: &str) -> (i32, String) {
    let mut command = Command::new("sh");
    let folder = cluster.directory();
    let path = std::env::var("PATH").unwrap_or_default();
    let binaries = std::path::Path::new(BINARY).parent().expect("a file is in a folder");
    command.env("PATH", format!("{}:{path}", binaries.display()));
    command.env("TANDEM_CONFIG", cluster.config().path()).env("TANDEM_TIMEOUT", "30s");
    command.current_dir(folder).stdin(Stdio::null());
    let output = command.args(["-c", &format!("{FUNCTIONS}{line}")]).output();
    let output = output.expect("there is a shell");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    (output.status.code().unwrap_or(-1), text)
}

fn wrong(cluster: &Cluster, &(line, exit, said): &Case) -> Option<String> {
    let (code, text) = shell(cluster, line);
    let is_said = match (said.strip_prefix('='), said.strip_prefix('!')) {
        (Some(all), _) => text == all,
        (None, Some(secret)) => !text.contains(secret),
        (None, None) => text.contains(said),
    };
    (code != exit || !is_said).then(|| format!("{line}\n  {code} instead of {exit}: {text:?}"))
}

#[test]
fn ordinary_input_is_understood_or_refused_with_its_cause() {
    let made = TestCluster::start(&Plan { key_sets: 4, ..Plan::default() });
    until_whole(&client(&made));
    let tables = [arguments::CASES, files::CASES, configuration::CASES];
    let count: usize = tables.iter().map(|it| it.len()).sum();
    assert!(count >= CASES_MIN, "{count} cases");
    let cases = tables.into_iter().flatten();
    let wrong: Vec<String> = cases.filter_map(|case| wrong(&made.cluster, case)).collect();
    assert!(wrong.is_empty(), "{} of {count}:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn an_import_without_a_cluster_stops_after_one_window() {
    let made = TestCluster::create(&Plan::default());
    let lines = "i=0; while [ $i -lt 500 ]; do i=$((i+1)); printf 'k%s\\tv\\n' $i; done";
    let line = format!("({lines}) | tandem -o json import - --timeout 1s --outstanding 16");
    let (code, text) = shell(&made.cluster, &line);
    assert_eq!(code, 3, "{text}");
    let mut documents = text.lines().filter_map(|it| serde_json::from_str::<Value>(it).ok());
    let summary = documents.find(|it| it["stopped"].is_string()).expect(&text);
    assert!(summary["done"] == 0 && summary["unknown"] == 0, "{text}");
    // It stops at the first timeout: after one window of writes, and the write that waited for it.
    assert!(summary["not_done"].as_u64().is_some_and(|it| (1..=17).contains(&it)), "{text}");
}
