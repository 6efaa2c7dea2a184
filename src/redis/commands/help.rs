//! The `HELP` of the commands whose subcommands are implemented in several places, or have no
//! module of their own.

use crate::resp::reply::RespReply;

/// For each command, lines of a subcommand and its description.
const HELP: [(&str, &str); 7] = [
    (
        "CLIENT",
        "CACHING YES|NO: Track the keys of the next command, or do not.
         GETNAME, SETNAME <name>, SETINFO LIB-NAME|LIB-VER <value>: Read or set a client's labels.
         GETREDIR, TRACKINGINFO: Describe this client's tracking.
         ID, INFO: Return this client's ID, or its line of CLIENT LIST.
         KILL <filter>..., LIST [<filter>...]: Close or describe clients of this sidecar.
         NO-EVICT ON|OFF, NO-TOUCH ON|OFF, CAPA <name>...: Accepted, without an effect.
         REPLY ON|OFF|SKIP: Choose which replies are sent.
         TRACKING ON|OFF [<option>...]: Send invalidations for client-side caching.
         UNBLOCK <id> [TIMEOUT|ERROR]: End the wait of a blocked client.",
    ),
    (
        "COMMAND",
        "COUNT, LIST [FILTERBY <kind> <value>]: Count or name the supported commands.
         DOCS [<name>...]: Return no documentation.
         GETKEYS <command>, GETKEYSANDFLAGS <command>: Return the keys of a command line.
         INFO [<name>...]: Describe these commands, or all of them.",
    ),
    (
        "CONFIG",
        "GET <pattern>...: Return the matching parameters.
         SET <name> <value>...: Set parameters. Those that tune Redis's internals have no effect.
         RESETSTAT: Reset the counters of INFO.
         REWRITE: Fail, because there is no configuration file.",
    ),
    (
        "LATENCY",
        "DOCTOR: Say where to find latencies.
         HISTOGRAM [<command>...], HISTORY <event>, LATEST, RESET: Reply as without a monitor.",
    ),
    (
        "MEMORY",
        "DOCTOR, MALLOC-STATS: Say where to find the usage of the servers.
         PURGE: Do nothing.
         STATS: Return the size of the data, and the number of keys.
         USAGE <key> [SAMPLES <count>]: Return the size of a key and its value.",
    ),
    ("MODULE", "LIST: Return an empty list, because Tandem has no modules."),
    (
        "OBJECT",
        "ENCODING <key>: Return the encoding that Redis would use.
         FREQ <key>, IDLETIME <key>: Return 0 if the key exists.
         REFCOUNT <key>: Return 1 if the key exists.",
    ),
];

/// The reply to `command HELP`, in the layout of Redis.
#[must_use]
pub fn help(command: &str) -> RespReply {
    let (name, lines) = HELP.iter().find(|(name, _)| *name == command).copied().unwrap_or_default();
    let entries = lines.lines().filter_map(|line| line.trim_start().split_once(": "));
    let entries = entries.flat_map(|(usage, text)| [usage.to_owned(), format!("    {text}")]);
    let title = format!("{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    RespReply::array(std::iter::once(title).chain(entries).map(|it| RespReply::Status(it.into())))
}
