//! Rules on the dependencies of the product's crates.
//!
//! Cargo prevents cycles and undeclared imports. These rules fix the layering, which a one-line
//! change to a manifest could otherwise undo. `tools/client-deps` checks indirect dependencies.

use super::manifest::dependencies;
use super::source::SourceFile;
use super::{Finding, Rule};

/// The directories of the crates that do no I/O. `tools/lib.sh` lists those in `src/` too.
pub const PURE_CRATES: &[&str] = &[
    "src/collections/",
    "src/protocol/",
    "src/session/",
    "src/replication/",
    "src/metaserver/",
    "src/store/",
    "tools/crates/sim/",
];

/// Each crate's directory, and the workspace crates that it may depend on.
const LAYERS: &[(&str, &str)] = &[
    ("src/collections/", ""),
    ("src/protocol/", "collections"),
    ("src/session/", "protocol"),
    ("src/replication/", "protocol"),
    ("src/metaserver/", "protocol"),
    ("src/store/", "protocol replication"),
    ("src/os/", "protocol"),
    ("src/config/", "protocol"),
    ("src/net/", "protocol os"),
    ("src/pki/", "protocol os config net"),
    ("src/disk/", "protocol replication store os"),
    ("src/client/", "protocol session os config net"),
    ("src/rdb/", "protocol"),
    ("src/backup/", "protocol session os config net client rdb"),
    ("src/redis/", "protocol session os client rdb"),
    ("src/migration/", "protocol os client rdb backup redis"),
    ("src/server/", "protocol replication metaserver store os config net disk"),
    (
        "src/cli/",
        "protocol replication metaserver store os config net pki disk client backup redis server \
         migration",
    ),
    ("tools/crates/sim/", "protocol session replication metaserver store"),
    ("tests/application/", "client"),
    ("tests/pure/", "protocol session replication metaserver store sim"),
    ("tests/tidy/", ""),
];

/// The only third-party crates that a pure crate may use.
const PURE_LIBRARIES: &[&str] =
    &["base64", "bytes", "hashbrown", "postcard", "serde", "xxhash-rust"];

/// Libraries that are confined to some crates. None of those is a dependency of the client, except
/// for `net`.
const CONFINED: &[(&[&str], &[&str])] = &[
    (&["quinn", "quinn-proto", "socket2"], &["src/net/"]),
    (&["x509-parser"], &["src/net/", "src/pki/"]),
    (&["rcgen"], &["src/pki/"]),
    (&["rustls"], &["src/net/", "src/pki/", "src/backup/", "src/server/"]),
    (&["mlua"], &["src/redis/"]),
    (&["fjall", "lsm-tree", "redb"], &["src/disk/"]),
    (&["hyper", "indicatif", "ureq"], &["src/server/", "src/cli/"]),
    (&["clap"], &["src/cli/"]),
    (&["rustyline"], &["src/cli/"]),
];

/// The state machines, which make all decisions.
const STATE_MACHINES: &[&str] =
    &["tandem_replication::replica", "tandem_replication::worker", "tandem_session::session"];

pub const RULES: &[Rule] = &[
    Rule {
        name: "crate graph",
        remedy: "move the code to a crate that may depend on both (tests/tidy/crate_graph.rs)",
        check: crate_graph,
        bad: &[
            ("src/protocol/Cargo.toml", "[dependencies]\ntandem-net.workspace = true\n"),
            ("src/metaserver/Cargo.toml", "[dependencies]\ntokio.workspace = true\n"),
            ("src/client/Cargo.toml", "[dependencies]\ntandem-sim.workspace = true\n"),
            ("src/client/Cargo.toml", "[dependencies]\nquinn = { workspace = true }\n"),
            ("src/config/Cargo.toml", "[build-dependencies]\nclap.workspace = true\n"),
            ("tests/tidy/Cargo.toml", "[dev-dependencies]\ntandem = { path = \"../..\" }\n"),
            ("src/unlisted/Cargo.toml", "[package]\n"),
        ],
        good: &[
            ("src/client/Cargo.toml", "[dependencies]\ntandem-net.workspace = true\n"),
            ("src/net/Cargo.toml", "[dependencies]\nquinn.workspace = true\n"),
            ("src/protocol/Cargo.toml", "[dev-dependencies]\ntempfile.workspace = true\n"),
            ("tools/crates/bench/Cargo.toml", "[dependencies]\nquinn.workspace = true\n"),
        ],
    },
    Rule {
        name: "state machine import",
        remedy: "storage and networking execute effects; leave decisions to the state machines",
        check: state_machine_imports,
        bad: &[
            ("src/disk/a.rs", "use tandem_replication::replica::Replica;\n"),
            ("src/net/a.rs", "use tandem_session::session::Session;\n"),
        ],
        good: &[
            ("src/disk/a.rs", "use tandem_replication::effect::StoreEffect;\n"),
            ("src/server/a.rs", "use tandem_replication::worker::Worker;\n"),
        ],
    },
];

fn crate_graph(file: &SourceFile) -> Vec<Finding> {
    let Some(directory) = file.path.strip_suffix("Cargo.toml") else { return Vec::new() };
    let Some((_, layers)) = LAYERS.iter().find(|it| it.0 == directory) else {
        let unlisted = Finding { line: 1, message: "the crate is not in LAYERS".to_owned() };
        return directory.starts_with("src/").then_some(unlisted).into_iter().collect();
    };
    let is_allowed = |name: &str| match name.strip_prefix("tandem") {
        Some(rest) => layers.split(' ').any(|it| rest.strip_prefix('-') == Some(it)),
        None if PURE_CRATES.contains(&directory) => PURE_LIBRARIES.contains(&name),
        None => CONFINED
            .iter()
            .all(|(names, users)| !names.contains(&name) || users.contains(&directory)),
    };
    dependencies(file)
        .into_iter()
        // A test package has only dev-dependencies. Those of the product are unrestricted.
        .filter(|it| !it.is_dev || directory.starts_with("tests/"))
        .filter(|it| !is_allowed(it.name))
        .map(|it| Finding { line: it.line, message: format!("must not depend on '{}'", it.name) })
        .collect()
}

fn state_machine_imports(file: &SourceFile) -> Vec<Finding> {
    let is_below =
        ["src/net/", "src/store/", "src/disk/"].iter().any(|it| file.path.starts_with(it));
    if !file.is_rust() || !is_below {
        return Vec::new();
    }
    super::words::occurrences(file.product_lines(), STATE_MACHINES)
}
