//! The list of the tree's files, and rules on files of any kind.

use std::path::Path;
use std::process::Command;

use super::source::SourceFile;
use super::{Finding, Rule};

pub const RULES: &[Rule] = &[
    Rule {
        name: "private key",
        remedy: "remove it from git and from its history, and issue new certificates \
                  (tandem-certs init --force)",
        check: private_key,
        bad: &[
            ("certs/a.key", concat!("-----BEGIN PRIVATE", " KEY-----\n")),
            ("src/a.rs", concat!("\"-----BEGIN EC PRIVATE", " KEY-----\"\n")),
        ],
        good: &[("certs/a.pem", "-----BEGIN CERTIFICATE-----\n")],
    },
    Rule {
        name: "trailing space",
        remedy: "run tools/fix",
        check: trailing_space,
        bad: &[("a.md", "a \n"), ("tools/a", "a\n\n\n"), ("a.toml", "a")],
        good: &[("a.md", "a\n"), ("a.md", "")],
    },
    Rule {
        name: "missing file",
        remedy: "name it by its path from the root, src/, src/protocol/ or tests/",
        check: named_files,
        bad: &[
            ("docs/internals/testing.md", "| 1 | `scenarios/nothing.txt` |\n"),
            ("ARCHITECTURE.md", "`meta/nothing.rs`, `meta/nowhere/`\n"),
        ],
        good: &[
            ("docs/internals/testing.md", "`scenarios/birth.txt`, `src/lib.rs` and `a_test`\n"),
            ("ARCHITECTURE.md", "`src/lib.rs`, `wire/mod.rs`, `src/net/` and `log/*.log`\n"),
        ],
    },
];

/// The root of the repository.
pub fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}

/// The text files that git tracks or would track.
///
/// # Panics
/// If git fails: tidy never passes without having read the tree.
pub fn tracked() -> Vec<SourceFile> {
    let root = root();
    let listed = Command::new("git")
        .args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"])
        .current_dir(root)
        .output()
        .expect("tidy needs git: install it");
    assert!(
        listed.status.success(),
        "git ls-files failed, and tidy needs a clone: {}",
        String::from_utf8_lossy(&listed.stderr)
    );
    String::from_utf8_lossy(&listed.stdout)
        .split('\0')
        .filter(|path| !path.is_empty() && *path != "Cargo.lock")
        .filter_map(|path| {
            // Git still lists a file whose deletion is not committed. Binary files have no lines to
            // check.
            let text = std::fs::read_to_string(root.join(path)).ok()?;
            Some(SourceFile::new(path, &text))
        })
        .collect()
}

fn private_key(file: &SourceFile) -> Vec<Finding> {
    file.text_lines()
        .filter(|(_, text)| {
            text.split_once("-----BEGIN ")
                .is_some_and(|(_, rest)| rest.contains(concat!("PRIVATE", " KEY-----")))
        })
        .map(|(line, _)| Finding { line, message: "a private key in the tree".to_owned() })
        .collect()
}

fn trailing_space(file: &SourceFile) -> Vec<Finding> {
    let mut findings: Vec<Finding> = file
        .text_lines()
        .filter(|(_, text)| text.ends_with([' ', '\t']))
        .map(|(line, _)| Finding { line, message: "space at the end of the line".to_owned() })
        .collect();
    let text = &file.text;
    if !text.is_empty() && (!text.ends_with('\n') || text.ends_with("\n\n")) {
        let line = text.lines().count();
        findings.push(Finding {
            line,
            message: "the file must end with exactly one newline".to_owned(),
        });
    }
    findings
}

/// Every file and directory that a document names must exist.
fn named_files(file: &SourceFile) -> Vec<Finding> {
    if !file.path.ends_with(".md") {
        return Vec::new();
    }
    let root = root();
    let own = Path::new(&file.path).parent().unwrap_or(Path::new(""));
    let directories = ["", "src", "src/protocol", "tests", "tools"].map(Path::new);
    let exists = |name: &str| {
        directories.iter().chain([&own]).any(|directory| root.join(directory).join(name).exists())
    };
    let is_path = |name: &&str| {
        let plain = |it: char| it.is_ascii_alphanumeric() || "_-./".contains(it);
        let directory = name.strip_suffix('/').is_some_and(|it| it.contains('/'));
        (name.ends_with(".rs") || name.ends_with(".txt") || directory) && name.chars().all(plain)
    };
    file.text_lines()
        .flat_map(|(line, text)| text.split('`').skip(1).step_by(2).map(move |it| (line, it)))
        .filter(|(_, name)| is_path(name) && !exists(name))
        .map(|(line, name)| Finding { line, message: format!("there is no {name}") })
        .collect()
}
