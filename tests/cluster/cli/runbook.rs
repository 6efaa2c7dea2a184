//! The runbook and the alerts that link to it.
//!
//! Goal: every alert has a section, and the commands of every section resolve its incident.
//! Method: each file in `incidents/` is a transcript that causes several incidents on one cluster
//! of mock hosts, takes the remedies from the page, and checks the result. Its lines are:
//!
//! ```text
//! ## SECTION          starts an incident; all console blocks of that section must run
//! > next              runs the section's next block
//! > next exits N      likewise, but its commands must exit with N
//! > next eventually   likewise, but repeats each command until it prints the documented output
//! > replace OLD NEW   replaces an example value in the section's remaining commands
//! $ COMMAND           runs a command, which must succeed
//! ? COMMAND           repeats a command until it succeeds
//! # TEXT              a comment
//! ```
//!
//! The file `$printed` has the latest block's output. `hosts/incidents.sh` defines the helpers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;

use super::page_session::{Example, MOCKS, Shell, blocks, matches};
use crate::cluster::harness::{RECOVERY_TIMEOUT, preload, wait};

const URL_PREFIX: &str = "file:///usr/share/doc/tandem/runbook.md#";

fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The text below each heading of level 2 or 3, by its anchor.
fn sections() -> BTreeMap<String, String> {
    let page = read("docs/runbook.md").replace("\n### ", "\n## ");
    let mut parts = page.split("\n## ");
    assert!(parts.next().is_some_and(|introduction| blocks(introduction).is_empty()));
    let section = |part: &str| {
        let (heading, text) = part.split_once('\n').expect("text below the heading");
        (heading.to_lowercase().replace(' ', "-").replace('\'', ""), text.to_owned())
    };
    parts.map(section).collect()
}

/// A cluster of mock hosts, and the section that its operator follows.
struct Operator {
    shell: Shell,
    section: String,
    remaining: VecDeque<Vec<Example>>,
}

impl Operator {
    fn follow(&mut self, line: &str) {
        match Vec::from_iter(line.split(' '))[..] {
            [""] | ["#", ..] => {}
            ["##", anchor] => {
                self.finish_section();
                self.remaining = blocks(sections().get(anchor).expect(anchor)).into();
                anchor.clone_into(&mut self.section);
            }
            [">", "next"] => self.run_block("0", false),
            [">", "next", "exits", code] => self.run_block(code, false),
            [">", "next", "eventually"] => self.run_block("0", true),
            [">", "replace", old, ref new @ ..] => {
                for example in self.remaining.iter_mut().flatten() {
                    example.command = example.command.replace(old, &new.join(" "));
                }
            }
            ["$", ..] => self.run(&line[2..], "0", &["...".to_owned()], false),
            ["?", ..] => self.run(&line[2..], "0", &["...".to_owned()], true),
            _ => panic!("the transcript has an invalid line: {line}"),
        }
    }

    fn run_block(&mut self, code: &str, repeats: bool) {
        let block = self.remaining.pop_front();
        let block = block.unwrap_or_else(|| panic!("{} has no further block", self.section));
        self.shell.run(": > \"$printed\"").expect("the file is writable");
        for Example { command, output } in block {
            if let Some(job) = command.strip_suffix('&') {
                self.shell.run(&format!("{job} &>> \"$printed\" &")).expect("the job starts");
                self.run("cat \"$printed\"", "0", &output, true);
            } else {
                let recorded =
                    format!("{{ {command}; }} 2>&1 | tee -a \"$printed\"; (exit $PIPESTATUS)");
                self.run(&recorded, code, &output, repeats);
            }
        }
    }

    fn run(&mut self, command: &str, code: &str, expected: &[String], repeats: bool) {
        let subject = format!("{}: `{command}`", self.section);
        let mut check = || {
            let lines = self.shell.run_expecting(code, command)?;
            let found: Vec<&str> = lines.iter().map(String::as_str).collect();
            if matches(expected, &found) { Ok(lines) } else { Err(format!("{found:#?}")) }
        };
        let lines = if repeats {
            wait::until(&subject, RECOVERY_TIMEOUT, check)
        } else {
            check().unwrap_or_else(|error| panic!("{subject}: {error}"))
        };
        // The test runner shows this history if a later step fails.
        println!("{subject}\n{}", lines.join("\n"));
    }

    fn finish_section(&self) {
        assert!(self.remaining.is_empty(), "some commands of {} have not run", self.section);
    }
}

fn resolve(transcript: &str) {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    for name in ["clock", "slow_disk"] {
        preload::library(directory.path(), name);
    }
    let mut shell = Shell::start(directory.path());
    assert_eq!(shell.run(&format!("source '{MOCKS}/incidents.sh'")), Ok(Vec::new()));
    let mut operator = Operator { shell, section: "setup".to_owned(), remaining: VecDeque::new() };
    transcript.lines().for_each(|line| operator.follow(line));
    operator.finish_section();
}

/// Defines a test for each transcript, and `transcripts`, which returns exactly those.
macro_rules! incidents {
    ($($test:ident: $file:literal,)*) => {
        $(#[test]
        fn $test() {
            resolve(&read(concat!("tests/cluster/cli/incidents/", $file)));
        })*

        fn transcripts() -> Vec<String> {
            vec![$(read(concat!("tests/cluster/cli/incidents/", $file))),*]
        }
    };
}

incidents! {
    failed_processes_and_hosts_are_brought_back: "failures.txt",
    lost_and_damaged_data_is_recovered: "data_loss.txt",
    full_slow_and_unreachable_servers_serve_again: "resources.txt",
    warnings_and_a_stuck_migration_are_resolved: "warnings.txt",
}

#[test]
fn every_section_with_commands_has_an_incident() {
    let transcripts = transcripts().concat();
    let caused: BTreeSet<&str> =
        transcripts.lines().filter_map(|line| line.strip_prefix("## ")).collect();
    for (anchor, text) in sections() {
        let fences = text.matches("```").count();
        assert_eq!(fences, 2 * blocks(&text).len(), "{anchor} has a block that no test runs");
        assert_eq!(fences > 0, caused.contains(&anchor[..]), "the incidents of {anchor}");
    }
}

#[test]
fn every_alert_links_to_a_section_that_names_it() {
    let (rules, sections) = (read("tools/monitoring/alerts.yml"), sections());
    let mut alerts = BTreeSet::new();
    for rule in rules.split("- alert: ").skip(1) {
        let alert = rule.lines().next().expect("a name");
        let url = rule.lines().find_map(|line| line.trim().strip_prefix("runbook_url: "));
        let anchor = url.and_then(|url| url.trim_matches('"').strip_prefix(URL_PREFIX));
        let text = anchor.and_then(|anchor| sections.get(anchor));
        let text = text.unwrap_or_else(|| panic!("{alert} links to no section: {url:?}"));
        assert!(text.contains(&format!("`{alert}`")), "{url:?} does not name {alert}");
        alerts.insert(alert);
    }
    let quoted = sections.values().flat_map(|text| text.split('`').skip(1).step_by(2));
    let is_alert =
        |name: &&str| name.starts_with("Tandem") && name.chars().all(char::is_alphabetic);
    assert_eq!(quoted.filter(is_alert).collect::<BTreeSet<_>>(), alerts);
}
