//! The `console` blocks of a page, and a shell in private namespaces that runs them.

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use crate::cluster::harness::BINARY;

/// Separates the outputs of two commands.
const SEPARATOR: &str = "@@ exit code ";

/// The mock hosts of the deployment guide, and a stand-in for `redis-cli`.
pub const MOCKS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/cli/hosts");

/// A documented command and its expected output.
pub struct Example {
    pub command: String,
    pub output: Vec<String>,
}

/// The examples of each `console` block. A block in a list is indented.
pub fn blocks(page: &str) -> Vec<Vec<Example>> {
    let parse = |block: &str| {
        let mut examples: Vec<Example> = Vec::new();
        for line in block.lines().map(str::trim_start).take_while(|line| *line != "```") {
            match line.strip_prefix("$ ") {
                Some(command) => examples.push(Example { command: command.into(), output: vec![] }),
                None if line.is_empty() => {}
                None => examples.last_mut().expect("a command first").output.push(line.into()),
            }
        }
        examples
    };
    page.split("```console\n").skip(1).map(parse).collect()
}

pub fn examples(page: &str) -> Vec<Example> {
    blocks(page).into_iter().flatten().collect()
}

/// The words of a line, with every number replaced by `0`.
fn normalize(line: &str) -> Vec<String> {
    let word = |word: &str| {
        let mut chars: Vec<char> =
            word.chars().map(|it| if it.is_ascii_digit() { '0' } else { it }).collect();
        chars.dedup_by(|a, b| *a == '0' && *b == '0');
        chars.into_iter().collect()
    };
    line.split_whitespace().map(word).collect()
}

pub fn matches(expected: &[String], found: &[&str]) -> bool {
    match (expected.split_first(), found.split_first()) {
        (None, _) => found.is_empty(),
        (Some((line, rest)), _) if line == "..." => {
            (0..=found.len()).any(|skipped| matches(rest, &found[skipped..]))
        }
        (Some((line, rest)), Some((first, others))) => {
            let is_same = match line.strip_suffix(" ...") {
                Some(start) => normalize(first).starts_with(&normalize(start)),
                None => normalize(line) == normalize(first),
            };
            is_same && matches(rest, others)
        }
        (Some(_), None) => false,
    }
}

/// A shell that exits, with all its processes, when this value is dropped or after five minutes.
pub struct Shell {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Shell {
    pub fn start(directory: &Path) -> Shell {
        let binaries = Path::new(BINARY).parent().expect("a directory");
        assert!(binaries.join("tandem-certs").exists(), "build tandem-certs, as tools/test does");
        let path = std::env::var("PATH").expect("a PATH");
        let mut process = Command::new("timeout")
            .args(["--signal=KILL", "300", "unshare", "--user", "--map-root-user", "--net"])
            .args(["--pid", "--fork", "--kill-child", "--mount-proc", "bash"])
            .env("PATH", format!("{}:{path}", binaries.display()))
            .env("TANDEM_SHARED_DISK", "1")
            .current_dir(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("timeout and unshare are installed");
        let output = BufReader::new(process.stdout.take().expect("a pipe")).lines();
        let mut shell = Shell { process, output };
        let prelude = format!("ip link set lo up; redis-cli() {{ '{MOCKS}/redis-cli' \"$@\"; }}");
        assert_eq!(shell.run(&prelude), Ok(Vec::new()), "user namespaces are required");
        shell
    }

    /// The lines that `command` prints, without empty ones; an error if it fails.
    pub fn run(&mut self, command: &str) -> Result<Vec<String>, String> {
        self.run_expecting("0", command)
    }

    /// Like `run`, for a command that must exit with `expected`.
    pub fn run_expecting(&mut self, expected: &str, command: &str) -> Result<Vec<String>, String> {
        let input = self.process.stdin.as_mut().expect("a pipe");
        let script = format!("{{ {command}\n}} </dev/null 2>&1; echo \"\n{SEPARATOR}$?\"\n");
        input.write_all(script.as_bytes()).map_err(|error| error.to_string())?;
        let mut lines = Vec::new();
        for line in self.output.by_ref().map_while(Result::ok) {
            match line.strip_prefix(SEPARATOR) {
                Some(code) if code == expected => return Ok(lines),
                Some(code) => return Err(format!("exit code {code}: {lines:#?}")),
                None if line.trim().is_empty() => {}
                // On a busy machine, any command may warn that it is still waiting.
                None if line.starts_with("tandem: no response yet") => {}
                None => lines.push(line),
            }
        }
        Err(format!("the shell has exited: {lines:#?}"))
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // Waiting closes the shell's input first, so it exits.
        let _ = self.process.wait();
    }
}
