//! Tidy: tests for the conventions that the compiler and Clippy cannot check.
//!
//! Each rule is a row of a table: its name, the remedy, the check, and samples on which it must
//! fire or stay silent. The samples test the rule itself.
//!
//! ```text
//!   tracked files -> SourceFile {text, code} -> every Rule -> findings, one line each
//! ```

mod crate_graph;
mod files;
mod layout;
mod manifest;
mod manual;
mod sidecar_layers;
mod source;
mod words;

use source::SourceFile;

/// A violation of a rule.
#[derive(Clone, Debug, Eq, PartialEq)]
struct Finding {
    /// Counted from 1.
    line: usize,
    message: String,
}

/// A rule that checks one file at a time.
struct Rule {
    name: &'static str,
    /// How to fix a violation.
    remedy: &'static str,
    check: fn(&SourceFile) -> Vec<Finding>,
    /// Path and text on which it must fire.
    bad: &'static [(&'static str, &'static str)],
    /// Path and text on which it must stay silent.
    good: &'static [(&'static str, &'static str)],
}

fn rules() -> impl Iterator<Item = &'static Rule> {
    [
        layout::RULES,
        crate_graph::RULES,
        sidecar_layers::RULES,
        words::RULES,
        manifest::RULES,
        files::RULES,
        manual::RULES,
    ]
    .into_iter()
    .flatten()
}

/// One line for each finding: the location, the rule and the remedy.
fn report(rule: &Rule, file: &SourceFile) -> Vec<String> {
    (rule.check)(file)
        .into_iter()
        .map(|it| {
            format!("{}:{}: {}: {}; {}", file.path, it.line, rule.name, it.message, rule.remedy)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    //! Goal: the tree obeys every rule, and every rule can fail.
    //! Method: run each rule over its own samples, then over all files that git lists.

    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_rule_fires_on_its_bad_samples_and_only_there() {
        let mut names = BTreeSet::new();
        for rule in rules() {
            assert!(names.insert(rule.name), "two rules are called '{}'", rule.name);
            assert!(!rule.bad.is_empty(), "'{}' has no sample that it must reject", rule.name);
            for (path, text) in rule.bad {
                let findings = (rule.check)(&SourceFile::new(path, text));
                assert!(!findings.is_empty(), "'{}' accepts {path}:\n{text}", rule.name);
            }
            for (path, text) in rule.good {
                let findings = (rule.check)(&SourceFile::new(path, text));
                assert_eq!(findings, [], "'{}' rejects {path}:\n{text}", rule.name);
            }
        }
    }

    #[test]
    fn the_tree_obeys_all_rules() {
        let files = files::tracked();
        assert!(
            files.iter().any(|it| it.path == "src/lib.rs"),
            "git lists no src/lib.rs: tidy reads the files that git tracks, so run it in a clone"
        );
        let findings: Vec<String> =
            files.iter().flat_map(|file| rules().flat_map(|rule| report(rule, file))).collect();
        assert!(findings.is_empty(), "{} findings:\n{}", findings.len(), findings.join("\n"));
    }
}
