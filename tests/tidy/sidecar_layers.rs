//! Rules on the sidecar's modules: no import runs upward, and no decision tests an error's text.

use super::source::SourceFile;
use super::{Finding, Rule};

/// The modules of `src/redis`, lowest first. A module may import only earlier ones.
const LAYERS: &[&str] = &[
    "random",
    "options",
    "memory",
    "resp",
    "commands",
    "plan",
    "script",
    "executor",
    "execution",
    "follow",
    "pubsub",
    "state",
    "introspection",
    "connection",
    "server",
];

/// The modules of `src/redis/execution`, in the same order.
const EXECUTION_LAYERS: &[&str] = &[
    "shared",
    "cluster",
    "functions",
    "runner",
    "steps",
    "keyspace",
    "procedures",
    "alone",
    "multi",
    "blocking",
];

/// Only the encoder of `Failure` may write the codes on which retries depend.
const ERROR_CODES: &[&str] = &["\"TRYAGAIN", "\"UNCERTAIN"];

pub const RULES: &[Rule] = &[
    Rule {
        name: "sidecar layers",
        remedy: "move the item to a lower module (src/redis/lib.rs lists them)",
        check: upward_imports,
        bad: &[
            ("src/redis/commands/a.rs", "use crate::execution::runner::CommandRunner;\n"),
            ("src/redis/plan.rs", "fn a() { crate::state::a() }\n"),
            ("src/redis/unlisted/a.rs", "\n"),
        ],
        good: &[
            ("src/redis/connection/a.rs", "use crate::execution::runner::CommandRunner;\n"),
            ("src/redis/script/a.rs", "use crate::script::run;\n"),
        ],
    },
    Rule {
        name: "execution layers",
        remedy: "move the item to a lower module (src/redis/execution/mod.rs lists them)",
        check: upward_imports_in_execution,
        bad: &[
            ("src/redis/execution/steps/a.rs", "use crate::execution::procedures::run;\n"),
            ("src/redis/execution/runner.rs", "use super::alone::run_alone;\n"),
            ("src/redis/execution/unlisted.rs", "\n"),
        ],
        good: &[("src/redis/execution/alone.rs", "use super::procedures::run;\n")],
    },
    Rule {
        name: "sidecar error codes",
        remedy: "create or match a variant of Failure (src/redis/resp/failure.rs)",
        check: error_codes,
        bad: &[("src/redis/execution/a.rs", "text.starts_with(\"TRYAGAIN\")\n")],
        good: &[("src/redis/resp/failure.rs", "write!(f, \"TRYAGAIN {cause}\")\n")],
    },
];

fn upward_imports(file: &SourceFile) -> Vec<Finding> {
    higher_layers(file, "src/redis/", LAYERS, &["crate"])
}

fn upward_imports_in_execution(file: &SourceFile) -> Vec<Finding> {
    higher_layers(file, "src/redis/execution/", EXECUTION_LAYERS, &["execution", "super"])
}

/// Finds the paths from one of `roots` to a module of `directory` that is above the file's own.
fn higher_layers(
    file: &SourceFile,
    directory: &str,
    layers: &[&str],
    roots: &[&str],
) -> Vec<Finding> {
    let path = file.path.strip_prefix(directory).filter(|_| file.is_rust());
    let module = path.and_then(|path| path.split(['/', '.']).next());
    let Some(module) = module.filter(|module| !["lib", "mod"].contains(module)) else {
        return Vec::new();
    };
    let Some(level) = layers.iter().position(|layer| *layer == module) else {
        return vec![Finding { line: 1, message: "the module has no layer".to_owned() }];
    };
    let paths = |layer| roots.iter().map(move |root| format!("{root}::{layer}::"));
    let higher = Vec::from_iter(layers[level + 1..].iter().flat_map(paths));
    let higher = Vec::from_iter(higher.iter().map(String::as_str));
    super::words::occurrences(file.product_lines(), &higher)
}

fn error_codes(file: &SourceFile) -> Vec<Finding> {
    let is_checked = file.path.starts_with("src/redis/") && !file.path.ends_with("resp/failure.rs");
    if !is_checked || !file.is_rust() {
        return Vec::new();
    }
    // `product_lines` blanks string literals, so it only gives the number of lines.
    let lines = file.text_lines().take(file.product_lines().count());
    super::words::occurrences(lines, ERROR_CODES)
}
