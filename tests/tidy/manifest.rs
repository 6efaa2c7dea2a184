//! Rules on `Cargo.toml` files: every dependency has a comment that justifies it.

use super::source::SourceFile;
use super::{Finding, Rule};

pub const RULES: &[Rule] = &[Rule {
    name: "dependency",
    remedy: "add the reason as a comment: name = \"1\"  # why",
    check: reasons,
    bad: &[
        ("Cargo.toml", "[dependencies]\nbytes = \"1\"\n"),
        ("tools/crates/a/Cargo.toml", "[dev-dependencies]\na = { path = \"#\" } #\n"),
        ("Cargo.toml", "[workspace.dependencies]\nbytes = \"1\"\n"),
        ("Cargo.toml", "[target.'cfg(unix)'.dependencies]\na = \"1\"\n"),
    ],
    good: &[
        ("Cargo.toml", "[package]\nname = \"a\"\n\n[dependencies]\n# Pure.\na = \"1\"  # why so\n"),
        ("src/a/Cargo.toml", "[dependencies]\na.workspace = true\n"),
        ("tests/a.toml", "[dependencies]\na = \"1\"\n"),
    ],
}];

/// An entry in one of the dependency tables of a manifest.
pub struct Dependency<'a> {
    pub name: &'a str,
    pub line: usize,
    pub is_dev: bool,
    text: &'a str,
}

/// The dependencies that `file` declares; none if it is not a manifest.
pub fn dependencies(file: &SourceFile) -> Vec<Dependency<'_>> {
    if file.path.rsplit('/').next() != Some("Cargo.toml") {
        return Vec::new();
    }
    let mut found = Vec::new();
    let mut table = "";
    for (line, text) in file.text_lines() {
        if let Some(header) = text.strip_prefix('[') {
            table = header.trim_end().trim_end_matches(']');
        } else if table.ends_with("dependencies") && text.contains('=') && !text.starts_with('#') {
            let name = text.split(['=', '.', ' ']).next().unwrap_or_default();
            found.push(Dependency {
                name,
                line,
                is_dev: table.ends_with("dev-dependencies"),
                text,
            });
        }
    }
    found
}

/// An inherited dependency has its reason in the workspace's manifest.
fn reasons(file: &SourceFile) -> Vec<Finding> {
    let has_reason = |text: &str| text.rsplit_once("# ").is_some_and(|it| !it.1.trim().is_empty());
    dependencies(file)
        .into_iter()
        .filter(|it| !it.text.contains("workspace = true") && !has_reason(it.text))
        .map(|it| Finding { line: it.line, message: format!("'{}' has no reason", it.name) })
        .collect()
}
