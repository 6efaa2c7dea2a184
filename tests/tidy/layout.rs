//! Rules on the shape of Rust files: columns, the opening sentence, the blocks of imports.

use super::source::SourceFile;
use super::{Finding, Rule};

const COLUMNS_MAX: usize = 100;

pub const RULES: &[Rule] = &[
    Rule {
        name: "columns",
        remedy: "break the line at 100 columns",
        check: columns,
        bad: &[("src/a.rs", LONG_LINE)],
        good: &[("src/a.rs", "// Short.\n"), ("src/a.toml", LONG_LINE)],
    },
    Rule {
        name: "opening",
        remedy: "open the file with '//!' and one sentence that says what it is",
        check: opening,
        bad: &[("src/a.rs", "use std::fmt;\n"), ("src/a.rs", "// A.\n"), ("src/a.rs", "")],
        good: &[("src/a.rs", "//! A.\n"), ("a.md", "")],
    },
    Rule {
        name: "import blocks",
        remedy: "write three blocks, separated by blank lines: std, other crates, this crate",
        check: import_blocks,
        bad: &[
            ("src/a.rs", "use crate::b;\n\nuse std::fmt;\n"),
            ("src/a.rs", "use std::fmt;\nuse bytes::Bytes;\n"),
            ("src/a.rs", "use std::fmt;\n\nuse std::io;\n"),
        ],
        good: &[
            ("src/a.rs", "use std::{\n    fmt,\n};\n\nuse bytes::Bytes;\n\nuse super::b;\n"),
            ("src/a.rs", "mod b;\n\nuse bytes::Bytes;\n\nuse b::C;\nuse crate::d;\n"),
            ("tests/a.rs", "use std::fmt;\n\nuse tandem::b;\n\nfn f() {\n    use std::io;\n}\n"),
            ("tests/a.rs", "use bytes::Bytes;\nuse tandem::b;\n\nuse super::c;\n"),
            ("tests/a.rs", "use bytes::Bytes;\n\nuse tandem::b;\nuse super::c;\n"),
        ],
    },
    Rule {
        name: "goal and method",
        remedy: "open the test module with 'Goal:' and 'Method:'",
        check: goal_and_method,
        bad: &[
            ("src/a.rs", "//! A.\n#[cfg(test)]\nmod tests {\n#[test]\nfn a() {}\n}\n"),
            ("tests/scenarios/a.txt", "# goal: see\ncluster servers=3\n"),
            ("tests/scenarios/a.txt", "cluster servers=3\n# goal: a\n# method: b\n"),
        ],
        good: &[
            ("src/a.rs", "//! Goal: a.\n//! Method: b.\n#[test]\nfn a() {}\n"),
            ("src/a.rs", "//! A.\n"),
            ("tests/scenarios/a.txt", "# goal: a\n# method: b\ncluster servers=3\n"),
        ],
    },
];

fn columns(file: &SourceFile) -> Vec<Finding> {
    if !file.is_rust() {
        return Vec::new();
    }
    file.text_lines()
        .filter(|(_, text)| text.chars().count() > COLUMNS_MAX)
        .map(|(line, text)| Finding { line, message: format!("{} columns", text.chars().count()) })
        .collect()
}

fn opening(file: &SourceFile) -> Vec<Finding> {
    if !file.is_rust() || file.text.starts_with("//! ") {
        return Vec::new();
    }
    vec![Finding { line: 1, message: "the file does not say what it is".to_owned() }]
}

/// The block of an import: 0 std, 1 crates, 2 the product's own.
fn block(path: &str, own_modules: &[&str]) -> usize {
    let first = path.split(|it: char| !it.is_alphanumeric() && it != '_').next();
    match first.unwrap_or_default() {
        "std" | "core" | "alloc" => 0,
        "crate" | "super" | "self" => 2,
        ours if own_modules.contains(&ours) => 2,
        _ => 1,
    }
}

/// Checks the imports at the top level of a file; imports inside functions are not checked.
fn import_blocks(file: &SourceFile) -> Vec<Finding> {
    let own_modules: Vec<&str> = file
        .code_lines()
        .filter_map(|(_, line)| line.trim_start_matches("pub ").strip_prefix("mod "))
        .map(|rest| rest.trim_end_matches([';', '{', ' ']))
        .collect();
    let mut findings = Vec::new();
    let mut last: Option<usize> = None;
    let mut blank_since = false;
    for (line, text) in file.code_lines().filter(|_| file.is_rust()) {
        blank_since |= text.trim().is_empty();
        let Some(path) = text.strip_prefix("use ") else { continue };
        let this = match block(path, &own_modules) {
            // For tools and tests the product is an external crate, which may also be in the last
            // block.
            _ if path.starts_with("tandem") => match last {
                Some(1) if blank_since => 2,
                Some(before) if !blank_since => before.max(1),
                _ => 1,
            },
            block => block,
        };
        let message = match last {
            Some(before) if this < before => Some("an earlier block comes after a later one"),
            Some(before) if this > before && !blank_since => Some("no blank line between blocks"),
            Some(before) if this == before && blank_since => Some("a blank line within a block"),
            _ => None,
        };
        findings.extend(message.map(|it| Finding { line, message: it.to_owned() }));
        last = Some(this);
        blank_since = false;
    }
    findings
}

fn goal_and_method(file: &SourceFile) -> Vec<Finding> {
    let missing = |message: &str| vec![Finding { line: 1, message: message.to_owned() }];
    if file.path.starts_with("tests/scenarios/") && file.path.ends_with(".txt") {
        let mut lines = file.text.lines();
        let opens = lines.next().is_some_and(|it| it.starts_with("# goal:"))
            && file
                .text
                .lines()
                .take_while(|it| it.starts_with('#'))
                .any(|it| it.starts_with("# method:"));
        return if opens {
            Vec::new()
        } else {
            missing("a transcript starts with its goal and method")
        };
    }
    let has_tests = file.is_rust() && file.code_lines().any(|(_, it)| it.trim() == "#[test]");
    let comments = file.text.to_lowercase();
    if has_tests && !(comments.contains("goal:") && comments.contains("method:")) {
        return missing("tests without goal and method");
    }
    Vec::new()
}

const LONG_LINE: &str = "// This line is written to be longer than a hundred columns, \
                         which is why it goes on and on and on and on.\n";
