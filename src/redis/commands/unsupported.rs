//! The commands of Redis, Valkey and their modules that Tandem refuses, each with an alternative.

use super::{find, is_keyword};

/// Completes "Tandem does not have ...". A name that ends in a dot is the prefix of a module.
const UNSUPPORTED: &[(&str, &str)] = &[
    ("this command; use DUMP and RESTORE, or `tandem export --to`", "migrate"),
    ("this command, because a database is a prefix of its keys; use MOVE", "swapdb"),
    ("this command; use several commands in MULTI or a script", "digest increx msetex"),
    ("this command; use XACK, XCLAIM and XDEL", "xackdel xdelex xnack"),
    ("idempotent producers; use XADD with an explicit ID", "xcfgset xidmprecord"),
    (
        "arrays; use a list or a hash",
        "arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget \
         armset arnext arop arring arscan arseek arset",
    ),
    (
        "vector sets; keep them in another store",
        "vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr \
         vsim",
    ),
    (
        "modules; use strings, collections and scripts",
        "bf. cf. cms. ft. graph. json. search. tdigest. topk. ts. module|load module|loadex \
         module|unload",
    ),
    (
        "users that commands can change; edit the file of --resp-users, and [access] in \
         cluster.toml",
        "acl|deluser acl|load acl|save acl|setuser",
    ),
    (
        "permissions for commands; use ACL LIST",
        "acl|cat acl|dryrun acl|genpass acl|getuser acl|log",
    ),
    ("this command; stop the sidecar instead", "client|pause client|unpause"),
    ("this command; use `tandem import`", "client|import-source"),
    ("this command; use SLOWLOG", "latency|graph"),
    (
        "Redis replication, because it replicates and fails over by itself; to migrate, use \
         `tandem import --follow`",
        "failover replicaof slaveof",
    ),
    ("Sentinel on this port; use the port of --resp-sentinel, which is usually 26379", "sentinel"),
    (
        "cluster mode, because a sidecar serves all keys; use a standalone client",
        "asking clusterscan restore-asking sflush trimslots",
    ),
    ("this command; send SIGTERM to the sidecar", "shutdown"),
    ("this command; use SLOWLOG and INFO", "commandlog hotkeys"),
    ("Redis's debugging commands; use `tandem status`", "debug lolwut pfdebug pfselftest"),
];

fn listed(name: &[u8]) -> Option<&'static str> {
    let module = name.split_inclusive(|byte| *byte == b'.').next().unwrap_or_default();
    let has_name = |names: &str| {
        names.split(' ').any(|known| is_keyword(name, known) || is_keyword(module, known))
    };
    UNSUPPORTED.iter().find(|(_, names)| has_name(names)).map(|(feature, _)| *feature)
}

/// What follows Redis's error for a command that Tandem does not have, named as in
/// `missing_feature`.
pub fn advice(name: &str) -> Option<String> {
    listed(name.as_bytes()).map(|feature| format!("(Tandem does not have {feature})"))
}

/// Why an application cannot use a command, which is named as in `INFO commandstats`, such as
/// `get` or `client|list`. Returns none if it can.
#[must_use]
pub fn missing_feature(name: &str) -> Option<&'static str> {
    let command = name.split('|').next().unwrap_or(name).as_bytes();
    let unknown = find(command).is_none().then_some("this command");
    listed(name.as_bytes()).or_else(|| listed(command)).or(unknown)
}
