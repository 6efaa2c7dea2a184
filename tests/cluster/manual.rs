//! The sessions in the README and the tutorial.
//!
//! Goal: every command in them works, and prints what the page shows.
//! Method: the `console` blocks of a page run in one shell, in a network and a process namespace of
//! their own. Numbers may differ, and a line `...` stands for any lines. `.ci/run` runs the
//! README's `tools/quickstart` and `tools/test`.

use std::path::Path;
use std::process::{Command, Stdio};

use super::BINARY;

/// Separates the outputs of two commands.
const MARK: &str = "@@ exit code ";

/// `redis-cli` is not a prerequisite of the tests. This function sends one command as it would, and
/// waits for the sidecar to listen, as a person typing does.
const PRELUDE: &str = r#"
ip link set lo up
redis-cli() {
    until exec 3<>/dev/tcp/127.0.0.1/6379; do :; done 2>/dev/null
    printf '%s\r\n' "$*" >&3
    read -r reply <&3
    [[ $reply = \$* ]] && read -r reply <&3 && echo "\"${reply%?}\""
}
"#;

/// A command of a page, and the lines that follow it.
struct Example {
    command: String,
    output: Vec<String>,
}

fn examples(page: &str) -> Vec<Example> {
    let mut examples: Vec<Example> = Vec::new();
    for block in page.split("```console\n").skip(1) {
        for line in block.lines().take_while(|line| *line != "```") {
            match line.strip_prefix("$ ") {
                Some(command) => examples.push(Example { command: command.into(), output: vec![] }),
                None => examples.last_mut().expect("a command first").output.push(line.into()),
            }
        }
    }
    examples
}

/// The words of a line, with every number as `0`, and every unit of size as `B`.
fn shape(line: &str) -> Vec<String> {
    let line = ["KiB", "MiB", "GiB", "TiB"]
        .iter()
        .fold(line.into(), |it: String, unit| it.replace(unit, "B"));
    let word = |word: &str| {
        let mut chars: Vec<char> = word
            .chars()
            .map(|it| if it.is_ascii_digit() || it == '.' { '0' } else { it })
            .collect();
        chars.dedup_by(|a, b| *a == '0' && *b == '0');
        chars.into_iter().collect()
    };
    line.split_whitespace().map(word).collect()
}

fn matches(expected: &[String], found: &[&str]) -> bool {
    match (expected.split_first(), found.split_first()) {
        (None, _) => found.is_empty(),
        (Some((line, rest)), _) if line == "..." => {
            (0..=found.len()).any(|skipped| matches(rest, &found[skipped..]))
        }
        (Some((line, rest)), Some((first, others))) => {
            shape(line) == shape(first) && matches(rest, others)
        }
        (Some(_), None) => false,
    }
}

fn run(page: &str) {
    let examples = examples(page);
    assert!(examples.len() >= 5, "the page has lost its session");
    let binaries = Path::new(BINARY).parent().expect("a directory");
    assert!(binaries.join("tandem-certs").exists(), "build tandem-certs, as tools/test does");
    let commands = examples.iter().map(|it| format!("{}\necho \"\n{MARK}$?\"\n", it.command));
    let script = PRELUDE.to_owned() + &commands.collect::<String>();
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let path = std::env::var("PATH").expect("a PATH");
    let output = Command::new("timeout")
        .args(["--signal=KILL", "120", "unshare", "--user", "--map-root-user", "--net", "--pid"])
        .args(["--fork", "--kill-child", "--mount-proc", "bash", "-c"])
        .arg(format!("exec 2>&1\n{script}"))
        .env("PATH", format!("{}:{path}", binaries.display()))
        .current_dir(directory.path())
        .stdin(Stdio::null())
        .output()
        .expect("timeout and unshare are installed");
    let text = String::from_utf8_lossy(&output.stdout);
    let mut lines = text.lines();
    for (index, Example { command, output: expected }) in examples.iter().enumerate() {
        let (mut found, mut code) = (Vec::new(), None);
        for line in lines.by_ref() {
            code = line.strip_prefix(MARK);
            if code.is_some() {
                break;
            }
            found.push(line);
        }
        found.retain(|line| !line.trim().is_empty());
        let expected: Vec<String> = expected.iter().filter(|it| !it.is_empty()).cloned().collect();
        let is_right = code == Some("0") && matches(&expected, &found);
        assert!(is_right, "command {index}, `{command}`, exit {code:?}: {found:#?}\n\n{text}");
    }
}

#[test]
fn the_session_in_the_readme_works() {
    run(include_str!("../../README.md"));
}

#[test]
fn the_tutorial_works() {
    run(include_str!("../../docs/tutorial.md"));
}

#[test]
fn output_that_differs_in_more_than_numbers_is_found() {
    let expected = ["stored, revision 0.1", "...", "done"].map(str::to_owned);
    assert!(matches(&expected, &["stored,  revision 0.27", "a", "b", "done"]));
    assert!(!matches(&expected, &["saved, revision 0.1", "done"]));
    assert!(!matches(&expected, &["stored, revision 0.1", "done", "more"]));
}
