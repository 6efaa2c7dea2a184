//! Generates the reference pages of the manual from the definitions that the product uses.
//!
//! Goal: each page describes exactly the commands, settings or metrics that exist.
//! Method: generate each region between `<!--generated:NAME-->` and `<!--end-->`, and compare. The
//! rest of a page is written by hand. `TANDEM_GOLDEN=write tools/test -- reference` rewrites the
//! regions.

use std::collections::BTreeMap;
use std::path::Path;
use std::{env, fs};

use clap::{Arg, Command};
use tandem_config::schema::{Applies, DefaultValue, KeySchema, SECTIONS};
use tandem_server::metrics::catalog::{GROUPS, MetricDefinition, MetricKind};

use crate::command::CommandEntry;
use crate::{commands, parser};

const START: &str = "<!--generated:";
const END: &str = "<!--end-->";

const COLUMNS_MAX: usize = 140;

/// The text of each region of a page, by name.
type Regions<'a> = BTreeMap<&'a str, String>;

#[test]
fn the_command_line_page_is_current() {
    let root = parser::definition();
    let mut sections = Vec::new();
    list_commands(&root, commands::COMMANDS, "", "", &mut sections);
    let sections = sections.iter().map(|(heading, items)| format!("\n### {heading}\n\n{items}"));
    let (global, others): (Vec<_>, Vec<_>) =
        root.get_arguments().partition(|it| it.is_global_set());
    let variables = others.iter().filter_map(|option| {
        Some(format!("`{}` (`--{}`)", option.get_env()?.display(), option.get_long()?))
    });
    let regions = [
        ("commands", sections.collect()),
        ("options", global.into_iter().map(option_item).collect()),
        ("variables", wrap(&Vec::from_iter(variables).join(", "), "")),
    ];
    assert_current("cli.md", regions.into());
}

#[test]
fn the_page_of_redis_commands_is_current() {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (name, category) in tandem_redis::command_names() {
        // Most commands on keys have no category, so the few that have one are listed with them.
        let group = category.filter(|it| *it != "@keyspace").unwrap_or("general");
        groups.entry(group).or_default().push(format!("`{}`", name.to_uppercase()));
    }
    let regions = groups.into_iter().map(|(group, names)| (group, wrap(&names.join(", "), "")));
    assert_current("redis-commands.md", regions.collect());
}

#[test]
fn the_configuration_page_is_current() {
    let regions = SECTIONS.iter().map(|it| (it.name, it.keys.iter().map(key_item).collect()));
    assert_current("configuration.md", regions.collect());
}

#[test]
fn the_metrics_page_is_current() {
    let regions = GROUPS.iter().map(|(name, all)| (*name, all.iter().map(metric_item).collect()));
    assert_current("metrics.md", regions.collect());
}

#[test]
fn only_regions_are_replaced_and_each_occurs_once() {
    let regions = || Regions::from([("a", "new\n".to_owned())]);
    let page = |name: &str, text: &str| format!("Before\n{START}{name}-->\n{text}{END}\nAfter\n");
    assert_eq!(regenerate(&page("a", "old\n"), regions()), Ok(page("a", "new\n")));
    let unclosed = page("a", "").replace(END, "");
    for wrong in [String::new(), page("b", ""), page("a", "").repeat(2), unclosed] {
        assert!(regenerate(&wrong, regions()).is_err(), "{wrong}");
    }
}

/// Adds the commands of `entries` to the section of their nearest heading.
fn list_commands(
    parent: &Command,
    entries: &[CommandEntry],
    prefix: &str,
    parent_heading: &'static str,
    sections: &mut Vec<(&'static str, String)>,
) {
    for entry in entries {
        let command = parent.find_subcommand(entry.name).expect("each entry is a subcommand");
        let heading = entry.heading.unwrap_or(parent_heading);
        let name = format!("{prefix}{}", entry.name);
        if !entry.subcommands.is_empty() {
            list_commands(command, entry.subcommands, &format!("{name} "), heading, sections);
            continue;
        }
        // The operations of a collection share one line.
        let operations = Vec::from_iter(command.get_subcommands().map(Command::get_name));
        let usage = format!("{name} {}", operations.join("|"));
        let aliases: String = command.get_visible_aliases().map(|it| format!(", `{it}`")).collect();
        let summary = command.get_about().expect("each command has a summary");
        let line = item(&format!("`{}`{aliases}: {summary}", usage.trim_end()));
        match sections.iter_mut().find(|(known, _)| *known == heading) {
            Some((_, items)) => *items += &line,
            None => sections.push((heading, line)),
        }
    }
}

fn option_item(option: &Arg) -> String {
    let short = option.get_short().map(|it| format!("`-{it}`, ")).unwrap_or_default();
    let long = option.get_long().expect("each global option has a long name");
    let values = option.get_value_names().unwrap_or_default();
    let values: String = values.iter().map(|name| format!(" {name}")).collect();
    let variable = option.get_env().map(|it| format!(" (`{}`)", it.display())).unwrap_or_default();
    let help = option.get_help().expect("each option has a description");
    let defaults = option.get_default_values().iter();
    let default: String = defaults.map(|it| format!(" [default: {}]", it.display())).collect();
    item(&format!("{short}`--{long}{values}`{variable}: {help}{default}"))
}

fn key_item(key: &KeySchema) -> String {
    let default = match key.default {
        DefaultValue::Required => "required".to_owned(),
        DefaultValue::Toml(value) => format!("`{value}`"),
        DefaultValue::Described(text) => text.to_owned(),
    };
    let applies = match key.applies {
        Applies::AtRestart => "",
        Applies::Immediately => ", *live*",
        Applies::OnApply => ", *apply*",
        Applies::ByCommand => ", *initial*",
        Applies::Never => ", *fixed*",
    };
    item(&format!("`{}` ({default}{applies}): {}", key.name, key.meaning))
}

/// `tests/cluster/harness/metrics.rs` compares these items with the metrics of real processes.
fn metric_item(metric: &MetricDefinition) -> String {
    let (kind, suffix) = match metric.kind {
        MetricKind::Counter => ("counter", "_total"),
        MetricKind::Gauge => ("gauge", ""),
        MetricKind::Histogram => ("histogram", ""),
    };
    let labels = match metric.labels {
        [] => String::new(),
        labels => format!("{{{}}}", labels.join(",")),
    };
    let mark = if metric.has_cluster_label() { "" } else { "†" };
    item(&format!("`{}{suffix}{labels}`{mark} ({kind}): {}", metric.name, metric.help))
}

/// An item of a Markdown list.
fn item(text: &str) -> String {
    wrap(&format!("- {text}"), "  ")
}

/// Breaks `text` into lines. All but the first start with `indent`.
fn wrap(text: &str, indent: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < COLUMNS_MAX => *line += &format!(" {word}"),
            Some(_) => lines.push(format!("{indent}{word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines.join("\n") + "\n"
}

/// Replaces the regions of `page`, which must have each of `regions` exactly once.
fn regenerate(page: &str, mut regions: Regions<'_>) -> Result<String, String> {
    let mut parts = page.split(START);
    let mut current = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = part.split_once("-->\n").ok_or("a marker is malformed")?;
        let (_, after) = rest.split_once(END).ok_or(format!("the region {name} lacks {END}"))?;
        let text =
            regions.remove(name).ok_or(format!("the region {name} is unknown or repeated"))?;
        current += &format!("{START}{name}-->\n{text}{END}{after}");
    }
    match regions.keys().next() {
        Some(name) => Err(format!("add the lines {START}{name}--> and {END}")),
        None => Ok(current),
    }
}

fn assert_current(name: &str, regions: Regions<'_>) {
    let path = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs")).join(name);
    let page = fs::read_to_string(&path).expect("the page exists");
    let current = regenerate(&page, regions).unwrap_or_else(|error| panic!("{name}: {error}"));
    if env::var_os("TANDEM_GOLDEN").is_some_and(|value| value == "write") {
        return fs::write(&path, current).expect("the page is writable");
    }
    assert!(
        page == current,
        "docs/{name} is outdated; run `TANDEM_GOLDEN=write tools/test -- reference`. The first \
         difference: {:#?}",
        page.lines().zip(current.lines()).find(|(old, new)| old != new)
    );
}
