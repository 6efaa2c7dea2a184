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

/// Only the encoder of `Failure` may write the codes on which retries depend.
const ERROR_CODES: &[&str] = &["\"TRYAGAIN", "\"UNCERTAIN"];

pub const RULES: &[Rule] = &[
    Rule {
        name: "sidecar layers",
        remedy: "move the item to a lower module (src/redis/lib.rs lists them)",
        check: upward_imports,
        bad: &[
            ("src/redis/commands/a.rs", "use crate::execution::executor::Executor;\n"),
            ("src/redis/plan.rs", "fn a() { crate::state::a() }\n"),
            ("src/redis/unlisted/a.rs", "\n"),
        ],
        good: &[
            ("src/redis/connection/a.rs", "use crate::execution::executor::Executor;\n"),
            ("src/redis/script/a.rs", "use crate::script::run;\n"),
        ],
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
    let path = file.path.strip_prefix("src/redis/").filter(|_| file.is_rust());
    let module = path.and_then(|path| path.split(['/', '.']).next());
    let Some(module) = module.filter(|module| *module != "lib") else { return Vec::new() };
    let Some(level) = LAYERS.iter().position(|layer| *layer == module) else {
        return vec![Finding { line: 1, message: "the module is not in LAYERS".to_owned() }];
    };
    let higher = Vec::from_iter(LAYERS[level + 1..].iter().map(|it| format!("crate::{it}::")));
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
