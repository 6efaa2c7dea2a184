//! Rules on the manual: its links resolve, and it stays short.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::files::{root, tracked};
use super::source::SourceFile;
use super::{Finding, Rule};

/// The manual's index, at which the words of all its pages are counted.
const INDEX: &str = "docs/README.md";

/// Where the Debian package installs the manual. Alerts and service units link to it.
const INSTALLED: &str = "usr/share/doc/tandem/";

const WORDS_MAX: [(&str, usize); 3] =
    [(INDEX, 70_000), ("README.md", 800), ("ARCHITECTURE.md", 3_000)];

/// Repeats a sample ten times.
macro_rules! ten {
    ($text:expr) => {
        concat!($text, $text, $text, $text, $text, $text, $text, $text, $text, $text)
    };
}

// The bad paths are written in two pieces, because the first rule also checks this file.
pub const RULES: &[Rule] = &[
    Rule {
        name: "broken link",
        remedy: "name a file and a heading that exist",
        check: broken_links,
        bad: &[
            ("README.md", "[a](nothing.md)\n"),
            ("README.md", "![a](nothing.png \"A title\")\n"),
            ("README.md", "<img src=\"nothing.png\">\n"),
            ("README.md", "[a]: nothing.md\n"),
            ("README.md", "A `long\nspan`, and a [long\nlink](nothing.md)\n"),
            ("README.md", "# A\n[a](#a-1)\n"),
            ("README.md", "```sh\n# A\n```\n[a](#a)\n"),
            ("docs/cli.md", "[a](Cargo.toml)\n"),
            ("docs/cli.md", "[a](metrics.md#nothing)\n"),
            ("ARCHITECTURE.md", concat!("`docs/", "nothing.md`\n")),
            ("src/a.rs", concat!("// See docs/", "internals/nothing.md.\n")),
            ("tools/a.yml", concat!("url: https://a.invalid/docs/cli.md", "#nothing\n")),
            ("tools/a.yml", concat!("url: file:///usr/share/doc/tandem/cli.md", "#nothing\n")),
        ],
        good: &[
            ("README.md", "[a](docs/cli.md#quoting), [b](src/), [c](https://a.invalid/b.md#c)\n"),
            ("README.md", "# The `[a_b]` [key](src/), 2.0\n[a](#the-a_b-key-20)\n"),
            ("README.md", "# A\n## A\n<a id=\"b\"></a>\n[a](#a), [a](#a-1), [b](#b)\n"),
            ("README.md", "`a[0](b)`\n\n  ```lua\n  a[0](b)\n  ```\n"),
            ("docs/cli.md", "[a](../Cargo.toml), [b](configuration.md#cluster)\n"),
            ("tools/a", "cp docs/*.md a # See docs/cli.md#quoting.\n"),
            ("tools/a.service", "# See /usr/share/doc/tandem/cli.md.\n"),
            ("src/a.rs", "a[0](b);\n"),
            ("CHANGELOG.md", concat!("`docs/", "nothing.md` is gone.\n")),
        ],
    },
    Rule {
        name: "word limit",
        remedy: "remove repetition, or move details to --help or to the code's comments",
        check: word_limit,
        bad: &[
            ("README.md", concat!(ten!(ten!("| a | b |\n- c\td ")), "e")),
            ("ARCHITECTURE.md", concat!(ten!(ten!(ten!("a b c "))), "d")),
            (INDEX, concat!(ten!(ten!(ten!(ten!("a b c d e f g ")))), "h")),
        ],
        good: &[
            ("README.md", ten!(ten!("| a | b |\n- c\td "))),
            ("ARCHITECTURE.md", ten!(ten!(ten!("a b c ")))),
            ("tools/README.md", ten!(ten!(ten!("a ")))),
        ],
    },
];

fn broken_links(file: &SourceFile) -> Vec<Finding> {
    let directory = Path::new(&file.path).parent().unwrap_or(Path::new(""));
    let mut targets = BTreeSet::new();
    if file.path.ends_with(".md") {
        targets.extend(links(&file.text).into_iter().map(|(line, it)| (line, directory, it)));
    }
    // A changelog also names pages that no longer exist.
    if !file.path.to_lowercase().contains("changelog") {
        for (line, text) in file.text_lines() {
            targets.extend(named_pages(text).map(|page| (line, Path::new(""), page)));
        }
    }
    let broken = targets.into_iter().filter(|(_, base, target)| !resolves(file, base, target));
    broken.map(|(line, _, it)| Finding { line, message: format!("there is no {it}") }).collect()
}

/// Whether `target`, which is relative to the directory `base`, exists. `file` contains the link.
fn resolves(file: &SourceFile, base: &Path, target: &str) -> bool {
    let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
    let has_anchor = |page: &str| anchor.is_empty() || anchors(page).contains(anchor);
    let location = root().join(base).join(path);
    match path {
        "" => has_anchor(&file.text),
        _ if path.ends_with(".md") => fs::read_to_string(location).is_ok_and(|it| has_anchor(&it)),
        _ => location.exists(),
    }
}

/// The pages that a line of any file names, each as its path in the repository with its anchor.
fn named_pages(line: &str) -> impl Iterator<Item = String> {
    let rests = line.split("docs/").skip(1).chain(line.split(INSTALLED).skip(1));
    rests.filter_map(|rest| {
        let is_part = |it: char| it.is_ascii_alphanumeric() || "_-./#".contains(it);
        let target = rest.split(|it| !is_part(it)).next()?.trim_end_matches('.');
        // The package installs `certs/README.md` under this name.
        let page = target.split('#').next().filter(|page| *page != "certificates.md")?;
        page.ends_with(".md").then(|| format!("docs/{target}"))
    })
}

/// The numbered lines of a page outside its fenced code blocks.
fn prose(page: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_fenced = false;
    (1..).zip(page.lines()).filter(move |(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        is_fenced ^= is_fence;
        !is_fenced && !is_fence
    })
}

/// The relative targets of a page's links, images and link definitions, with their lines.
fn links(page: &str) -> Vec<(usize, String)> {
    let mut targets = Vec::new();
    let mut is_code = false;
    for (number, line) in prose(page) {
        // A code span may continue on the next line, but not in the next paragraph.
        is_code &= !line.is_empty();
        let mut text = line.to_owned();
        text.retain(|it| {
            is_code ^= it == '`';
            !is_code
        });
        let defined = text.split_once("]: ").filter(|(label, _)| label.rfind('[') == Some(0));
        let inline = ["](", "src=\"", "href=\""].into_iter().flat_map(|it| text.split(it).skip(1));
        for rest in inline.chain(defined.map(|(_, rest)| rest)) {
            let target = rest.split([')', '"', ' ']).next().unwrap_or_default();
            if !target.contains(':') {
                targets.push((number, target.to_owned()));
            }
        }
    }
    targets
}

/// The anchors of a page: those that GitHub derives from its headings, and explicit ones.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for (_, line) in prose(page) {
        let explicit = line.split("<a id=\"").skip(1).filter_map(|rest| rest.split('"').next());
        anchors.extend(explicit.map(str::to_owned));
        let heading = line.strip_prefix('#').map(|rest| rest.trim_start_matches('#'));
        let Some(heading) = heading.and_then(|it| it.strip_prefix(' ')) else { continue };
        let slug = slug(heading);
        let mut anchor = slug.clone();
        let mut repeats = 0;
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
    anchors
}

/// A heading in lower case, with hyphens for spaces, and without punctuation or link targets.
fn slug(heading: &str) -> String {
    let mut parts = heading.trim().split("](");
    let mut text = parts.next().unwrap_or_default().to_owned();
    text.extend(parts.map(|part| part.split_once(')').map_or(part, |(_, after)| after)));
    text.retain(|it| it.is_alphanumeric() || "_- ".contains(it));
    text.to_lowercase().replace(' ', "-")
}

/// Counts as `wc -w` does, so the `|` of a table and the `-` of a list are words.
fn word_limit(file: &SourceFile) -> Vec<Finding> {
    let Some((_, limit)) = WORDS_MAX.iter().find(|(path, _)| *path == file.path) else {
        return Vec::new();
    };
    let words = |page: &SourceFile| page.text.split_whitespace().count();
    let (mut count, mut subject) = (words(file), "the page");
    if file.path == INDEX {
        let is_other_page = |path: &str| path.starts_with("docs/") && path.ends_with(".md");
        let others = tracked().into_iter().filter(|it| is_other_page(&it.path) && it.path != INDEX);
        count += others.map(|page| words(&page)).sum::<usize>();
        subject = "docs/";
    }
    let message = format!("{subject} has {count} words, and the limit is {limit}");
    Vec::from_iter((count > *limit).then_some(Finding { line: 1, message }))
}
