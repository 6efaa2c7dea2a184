//! The arguments as people type them, and their help.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use encoding_rs::Encoding;

use super::moment::moment;
use super::options::{
    Given, duration, encoding, given, leased, lifetime, member, replicas, revision, separator,
    server, term, watch_interval,
};
use crate::client::WatchPosition;
use crate::protocol::message::CertificateId;
use crate::protocol::types::{KeySet, Member, Revision, ServerId};
use crate::roles::client::{Leased, ReviveSets};

/// The configuration, unless another is named.
pub(super) const CONFIG: &str = "cluster.toml";

/// The heading of the options that concern Redis's protocol.
const REDIS: &str = "Redis's protocol";

const EXAMPLES: &str = "\
Examples:
  tandem --role meta --config cluster.toml
  tandem --role server --config cluster.toml --id 1
  tandem --role meta rebuild --config cluster.toml
  tandem --role client put greeting hello
  tandem --role client get greeting
  tandem --role client put photo --file photo.jpg
  tandem --role client cas greeting --expect hello goodbye
  tandem --role client incr visits
  tandem --role client scan user/ --limit 10
  tandem --role client export > all.tsv
  tandem --role client import all.tsv
  tandem --role client wait --ready --timeout 30s
  tandem --role client status --watch 500ms
  tandem --role client admin backup ./backup-2026-11-26
  tandem --role client admin stop-cluster
  tandem --role client --resp 6379                          redis-cli and all Redis libraries

Keys and values are bytes. Text stands as it is; all else is written and shown as shells quote it:
$'caf\\xe9', $'two\\nlines'. They may begin with a dash: `put k -5`. A word such as --text is a
flag, unless it comes after `--`, as in `put k -- --text`, or an equals sign: `--expect=--text`.

Exit codes of the client:
  0 done   1 not found, or a comparison failed   2 usage
  3 unavailable, surely not done   4 outcome unknown   5 refused
With --exit-code `status` and `wait` have two more:
  6 all is served, and copies are missing   7 key sets are unavailable";

const IMPORT: &str = "\
Examples:
  tandem import ./src --prefix src/        every file, its path as the key
  tandem export user/ | tandem --config other.toml import -
  tandem import people.csv                 two columns, as spreadsheets save them
  tandem import old.tsv --encoding windows-1252
  consul kv export | tandem import -
  etcdctl get '' --prefix -w json | tandem import - --leased skip

A line is a key, a tab and a value; binary data is written as $'caf\\xe9'. A header row can name the
columns key, value and ttl in any order. JSON objects are {\"key\": \"a\", \"value\": \"1\"}, with
key_hex and value_hex for binary data, and an optional ttl in seconds.
An import that stops early reports how many keys it stored, and can safely be repeated.";

const TRANSACTION: &str = "\
Examples:
  tandem txn 'expect {7}state open' 'put {7}state paid' 'incr {7}version'
  tandem txn 'absent {7}lock' 'put {7}lock me' -o json

All keys must be in one key set. With `hash_tags = true` in cluster.toml, keys with the same tag in
braces are.";

const LOCK: &str = "\
Examples:
  tandem lock backup -- /usr/local/bin/backup --all
  tandem lock deploy --wait 5m -- make deploy

The lock is the key NAME. It is renewed until the command and the processes that it started have
exited, and expires --ttl after its machine has died. SIGTERM, SIGINT, SIGHUP and SIGQUIT are passed
on to those processes. If the lock cannot be renewed, they get SIGTERM after less than half of
--ttl, and SIGKILL before the lock can expire. TANDEM_LOCK_TOKEN is a fencing token, which is higher
for each later holder.

The exit code is that of the command; 4 if it exited with 0 after it was told to stop because of the
lock; 1 if --wait is over; 3 if the cluster is unavailable.";

const LEASE: &str = "\
Examples:
  tandem lease grant web-1 --ttl 10s
  tandem put services/web/1 10.0.0.7:80 --lease web-1
  tandem lease keep-alive web-1                     while the service runs

Unless the lease is kept alive, it expires with its keys. A key leaves its lease when it is deleted
or written in any other way. A lease is the key lease/NAME, and clients maintain it: its keys do not
disappear atomically.";

const ELECT: &str = "\
Examples:
  tandem elect leader node-1         waits, prints node-1, and stays elected
  tandem elect leader --listen       prints each leader, and an empty line for a vacancy

A leader that loses its key, or cannot renew it in time, exits with code 5.";

const WATCH: &str = "\
Examples:
  tandem watch greeting
  tandem watch --prefix config/ --state      the keys that are there first
  tandem watch --prefix '' -o json           everything, for programs

A line is `put`, `delete` or `present`, the key and the value, with tabs between them. With -o json
each line is an object. `restart` means that changes were missed, for the reason on standard error:
discard what was printed so far; the existing keys follow. The watch prints the position for --from
when it exits. Once it has started, it waits through outages, regardless of --timeout.";

const EXPORT_KEYS: &str = "\
Examples:
  tandem export > all.tsv
  tandem export user/ -o json > users.jsonl
  tandem --role server export --state /var/lib/tandem/server-1

`import` stores what it prints, byte for byte. Lifetimes are not part of it. With --role server it
reads the state directory of a stopped server, without a cluster: the last resort. Several servers
hold copies of a key set: the newest revision of a key is the one to take. Where the disk fails,
copy the directory first.";

const REBUILD: &str = "\
Examples:
  tandem --role meta rebuild --config cluster.toml
  tandem --role meta rebuild --config cluster.toml --wait 2m -o json
  tandem --role meta rebuild --config cluster.toml --without 3

It needs an empty state directory of the metaserver, takes its place on its addresses, and waits
until every server of cluster.toml has answered, or for 30s. Servers may have run all the time, or
be started again on their disks; those with `spawn = true` it starts itself. It writes only if every
member of the newest configuration of every key set is there with its memory. Start the metaserver
afterwards.

Start each server on its own newest disk: which disk is an old copy only the lost state could tell.

With --without N the key sets that need server N are LOST at first. Once the metaserver runs,
`tandem admin recover --all --from M --accept-loss` goes on from the copies of another server.

Exit codes: 0 rebuilt   3 somebody did not answer, nothing was written   5 refused, nothing was
written";

const MIGRATE: &str = "\
Examples:
  tandem admin meta migrate --to etcd
  tandem admin meta migrate --to file

cluster.toml needs a section [etcd]. Afterwards write store = \"etcd\" or store = \"file\" into
[meta], and start the metaservers. What the state was moved from is put aside, so that no metaserver
starts with it by mistake. A move that was interrupted is finished by the same command.";

const RESTORE: &str = "\
Examples:
  tandem admin restore ./monday                               into an empty cluster
  tandem admin restore /backup/shop --prefix user/ --at 15m   bring back one deleted prefix
  tandem admin restore ./monday --over --dry-run              count what would be overwritten

A restore never deletes keys. It writes nothing until it has checked the whole backup.";

const ARCHIVE: &str = "\
Examples:
  tandem admin archive /backup/shop
  tandem admin verify-backup /backup/shop           which moments it has
  tandem admin restore /backup/shop --at 15m        as it was 15 minutes ago

A restored key set has all writes up to that moment, and none after it. If the archive was away for
more than ten minutes, or missed more changes than `watch_history` holds, it takes a new backup, and
the time between cannot be restored.";

const RECOVER: &str = "\
Examples:
  tandem --role client status                                 who holds an old copy
  tandem --role client admin recover 3 --from 1               how old it is
  tandem --role client admin recover 3 --from 1 --accept-loss
  tandem --role client admin recover --all --from 1 --accept-loss

A key set is lost when every member is proven dead or was fenced. What is on the disks of servers
stays there until the key set is reopened. Writes that came after the copy are gone for good.";

/// A strongly consistent key-value store that survives server failures.
#[derive(Debug, Parser)]
#[command(version = super::version())]
#[command(name = "tandem", after_help = EXAMPLES, subcommand_negates_reqs = true)]
pub(super) struct Arguments {
    /// What this process is.
    #[arg(long, value_enum, default_value = "client")]
    pub role: Role,

    /// The cluster's configuration.
    #[arg(long, global = true, default_value = CONFIG, value_name = "FILE", env = "TANDEM_CONFIG")]
    pub config: OsString,

    /// Which server this is; with --role meta, which of several metaservers.
    #[arg(long, value_name = "N", env = "TANDEM_ID", value_parser = given(str::parse::<u16>))]
    pub id: Option<Given<u16>>,

    /// Where others reach this server, instead of what the configuration says: a host for all of
    /// its workers, or an address with a port for each.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', env = "TANDEM_ADVERTISE")]
    pub advertise: Vec<String>,

    /// Where this server or metaserver keeps its state, instead of what the configuration says.
    #[arg(long, value_name = "DIR", env = "TANDEM_STATE")]
    pub state: Option<OsString>,

    /// Who to be: a client or admin of the configuration. By default the first that will do.
    #[arg(long = "as", global = true, value_name = "NAME", env = "TANDEM_AS")]
    pub name: Option<String>,

    /// How long a command may take, such as 500ms or 5s.
    #[arg(long, global = true, value_name = "TIME", env = "TANDEM_TIMEOUT")]
    #[arg(value_parser = given(duration))]
    pub timeout: Option<Given<Duration>>,

    /// With --role client: serve programs that speak Redis's protocol, on this port of this
    /// machine, on HOST:PORT, or on unix:PATH.
    #[arg(long, value_name = "ADDRESS", env = "TANDEM_RESP", help_heading = REDIS)]
    pub resp: Option<String>,

    /// The password that those programs must give; without one only this machine is served.
    #[arg(long, value_name = "FILE", env = "TANDEM_RESP_PASSWORD_FILE", help_heading = REDIS)]
    pub resp_password_file: Option<PathBuf>,

    /// Lets FLUSHALL delete all keys.
    #[arg(long, help_heading = REDIS)]
    pub resp_flush: bool,

    /// Lets the commands of a MULTI be done one by one where their keys are in several key sets,
    /// instead of refusing them as CROSSSLOT.
    #[arg(long, help_heading = REDIS)]
    pub resp_split: bool,

    /// Runs the commands of a pipeline concurrently, which is faster. Commands on different keys
    /// may then take effect in any order.
    #[arg(long, help_heading = REDIS)]
    pub resp_unordered: bool,

    /// The most unread replies that a connection buffers. Beyond this size, a client that does not
    /// read within --timeout is disconnected.
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = size)]
    #[arg(help_heading = REDIS)]
    pub resp_reply_buffer: usize,

    /// The most connections of those programs.
    #[arg(long, value_name = "N", default_value_t = 10_000, help_heading = REDIS)]
    pub resp_clients: usize,

    /// How results are printed: for people, or for programs.
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT", default_value = "table")]
    pub output: OutputFormat,

    #[command(subcommand)]
    pub command: Option<Command>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(super) enum Role {
    /// The metaserver: decides who holds which keys.
    Meta,
    /// A server: holds keys.
    Server,
    /// Runs one command against a cluster.
    Client,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(super) enum OutputFormat {
    /// Words and tables.
    Table,
    /// One JSON document.
    Json,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Print the value of KEY, byte for byte. Of several keys it prints a line each, with the key
    /// before the value.
    Get {
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<OsString>,
        #[command(flatten)]
        reads: Reads,
    },
    /// Store VALUE under KEY.
    #[command(override_usage = "tandem put [OPTIONS] <KEY> <VALUE>\n       \
                                tandem put [OPTIONS] <KEY> --file <FILE>")]
    Put {
        key: OsString,
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        lifetime: Lifetime,
        /// Delete it when this lease ends.
        #[arg(long, value_name = "NAME", conflicts_with_all = ["ttl", "ack"])]
        lease: Option<OsString>,
        #[command(flatten)]
        acks: Acks,
    },
    /// Delete KEY, or several; exit code 1 if one is not there.
    #[command(override_usage = "tandem delete [OPTIONS] <KEY>...\n       \
                                tandem delete [OPTIONS] --prefix <PREFIX> [--dry-run]")]
    Delete {
        #[arg(required_unless_present = "prefix", conflicts_with = "prefix", value_name = "KEY")]
        keys: Vec<OsString>,
        /// Delete all keys that start with PREFIX.
        #[arg(long, value_name = "PREFIX")]
        prefix: Option<OsString>,
        /// Only print the keys that would be deleted.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        acks: Acks,
    },
    /// Store VALUE, or delete, only if KEY is as expected; exit code 1 if it is not.
    #[command(override_usage = "tandem cas [OPTIONS] <KEY> \
                                <--expect <VALUE>|--revision <L.OP>|--absent> <VALUE|--delete>")]
    #[command(after_help = "Examples:\n  tandem cas lock --absent me\n  \
                            tandem cas lock --absent me --ttl 30s\n  \
                            tandem cas lock --expect me --delete\n  \
                            tandem cas page --revision 0.17 'new text'")]
    Cas(Cas),
    /// Add BY (1 if not given) to the number under KEY and print the sum.
    Incr {
        key: OsString,
        #[arg(default_value = "1")]
        by: OsString,
        #[command(flatten)]
        acks: Acks,
    },
    /// Do several steps at one moment, or none of them; exit code 1 if one expects something else.
    #[command(after_help = TRANSACTION)]
    Txn {
        /// `get KEY`, `put KEY VALUE`, `delete KEY`, `incr KEY [BY]`, `expect KEY VALUE` or
        /// `absent KEY`, each in quotes.
        #[arg(required = true, value_name = "STEP")]
        steps: Vec<OsString>,
    },
    /// List the keys that start with PREFIX, in order, with their values. Each page of a key set
    /// is consistent in itself; there is no snapshot over the whole.
    Scan {
        #[arg(default_value = "")]
        prefix: OsString,
        /// Stop after this many.
        #[arg(long)]
        limit: Option<u64>,
        #[arg(long)]
        keys_only: bool,
    },
    /// Print how long KEY is still there; exit code 1 if it is not.
    Ttl { key: OsString },
    /// Print how many keys start with PREFIX.
    Count {
        #[arg(default_value = "")]
        prefix: OsString,
    },
    /// Print the keys that start with PREFIX, with their values, for `import`.
    #[command(after_help = EXPORT_KEYS)]
    Export {
        #[arg(default_value = "")]
        prefix: OsString,
        /// With --role server: the state directory of a server.
        #[arg(long, value_name = "DIR")]
        state: Option<PathBuf>,
        /// With --role server: the server whose state directory the configuration names.
        #[arg(long, value_name = "N")]
        id: Option<u16>,
    },
    /// Store all files of a directory under their relative paths, or the lines of a file; - reads
    /// lines from standard input.
    #[command(after_help = IMPORT)]
    Import {
        path: PathBuf,
        /// Put before every key.
        #[arg(long, default_value = "")]
        prefix: OsString,
        /// Operations in flight.
        #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1024))]
        outstanding: u16,
        /// Lines are rows of a spreadsheet, with SEPARATOR between their two columns. Files called
        /// .csv are taken so.
        #[arg(long, value_name = "SEPARATOR", num_args = 0..=1, require_equals = true)]
        #[arg(default_missing_value = "", value_parser = given(separator))]
        csv: Option<Given<u8>>,
        /// How text is encoded, if it is neither UTF-8 nor UTF-16 with a byte order mark.
        #[arg(long, value_name = "NAME", value_parser = encoding)]
        encoding: Option<&'static Encoding>,
        /// Take every line as it stands: a key up to the first tab, and all behind it as the value.
        #[arg(long, conflicts_with_all = ["csv", "encoding"])]
        verbatim: bool,
        /// What to do with keys that have an etcd lease or a Consul session: skip them, keep them
        /// without a TTL, or store them with a TTL such as 60s. By default they are reported as
        /// not stored.
        #[arg(long, value_name = "skip|keep|TIME", value_parser = leased)]
        leased: Option<Leased>,
    },
    /// Keys that stay as long as their lease is kept alive.
    #[command(subcommand, after_help = LEASE)]
    Lease(Lease),
    /// Run COMMAND while this is the only one that holds the lock NAME.
    #[command(after_help = LOCK)]
    Lock {
        #[arg(value_name = "NAME")]
        lock: OsString,
        #[arg(required = true, value_name = "COMMAND")]
        command: Vec<OsString>,
        #[command(flatten)]
        term: Term,
    },
    /// Wait until this is the only one that is elected for NAME, print VALUE, and stay elected
    /// until Ctrl-C.
    #[command(after_help = ELECT)]
    #[command(override_usage = "tandem elect [OPTIONS] <NAME> <VALUE>\n       \
                                tandem elect [OPTIONS] <NAME> --listen")]
    Elect {
        #[arg(value_name = "NAME")]
        office: OsString,
        #[arg(required_unless_present = "listen", conflicts_with = "listen")]
        value: Option<OsString>,
        /// Print who is elected, whenever that changes.
        #[arg(long)]
        listen: bool,
        #[command(flatten)]
        term: Term,
    },
    /// Print every change of KEY, or of the keys that start with a prefix, as it happens. It goes
    /// on through failures of servers, and ends with Ctrl-C.
    #[command(after_help = WATCH)]
    #[command(override_usage = "tandem watch [OPTIONS] <KEY>\n       \
                                tandem watch [OPTIONS] --prefix <PREFIX>")]
    Watch {
        #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
        key: Option<OsString>,
        /// Watch all keys that start with PREFIX.
        #[arg(long, value_name = "PREFIX")]
        prefix: Option<OsString>,
        /// Resume from the POSITION that an earlier watch printed when it exited.
        #[arg(long, value_name = "POSITION", conflicts_with = "state")]
        from: Option<WatchPosition>,
        /// Print the existing keys first.
        #[arg(long)]
        state: bool,
        /// Exit after N events. A transaction is always printed completely.
        #[arg(long, value_name = "N")]
        limit: Option<u64>,
    },
    /// Show servers, key sets and the last recoveries with the time of each of their steps.
    Status {
        /// List every key set instead of a summary.
        #[arg(long)]
        sets: bool,
        /// Show it again every TIME (1s if not given) until Ctrl-C; with -o json one object a
        /// line.
        #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "1s")]
        #[arg(value_parser = watch_interval)]
        watch: Option<Duration>,
        #[command(flatten)]
        health: Health,
    },
    /// Wait until something is so.
    Wait {
        /// Every key set answers and has all its copies.
        #[arg(long, required = true)]
        ready: bool,
        #[command(flatten)]
        health: Health,
    },
    /// Change the cluster; needs an admin's certificate.
    #[command(subcommand)]
    Admin(Admin),
    /// With --role meta, where the metaserver's state directory is lost: asks all servers what they
    /// know, and writes that state again if it is safe; if not it says what is missing and writes
    /// nothing. Stop the metaserver first; leave the servers running, or start them again.
    #[command(after_help = REBUILD)]
    Rebuild {
        /// How long servers may take to answer.
        #[arg(long, value_name = "TIME", value_parser = duration)]
        wait: Option<Duration>,
        /// Do without this server, whose memory is lost for good. Writes that only it had are gone.
        #[arg(long, value_name = "SERVER", value_parser = server, value_delimiter = ',')]
        without: Vec<ServerId>,
        /// The metaserver's state directory, instead of what the configuration says.
        #[arg(long, value_name = "DIR")]
        state: Option<PathBuf>,
    },
    /// Print a cluster.toml for a cluster on this machine.
    ExampleConfig {
        /// The cluster's name.
        #[arg(long, default_value = "demo")]
        name: String,
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=1000))]
        servers: u16,
        /// The first of the ports that it takes.
        #[arg(long, default_value_t = 4700, value_parser = clap::value_parser!(u16).range(1..))]
        port: u16,
    },
    /// Print a script that completes these commands in SHELL.
    Completions { shell: clap_complete::Shell },
    /// Write the manual pages into DIR, such as ~/.local/share/man/man1.
    Manual {
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
}

#[derive(Args, Debug)]
pub(super) struct Term {
    /// How long the others wait if this machine dies, at least 1s.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = term)]
    pub ttl: Duration,
    /// Wait at most this long for another holder, then exit with code 1; 0s tries once.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub wait: Option<Duration>,
}

#[derive(Args, Debug)]
pub(super) struct Health {
    /// Exit with 6 while copies are missing, and with 7 while key sets are unavailable.
    #[arg(long)]
    pub exit_code: bool,
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(super) struct Source {
    /// The value itself; - reads it from standard input.
    pub value: Option<OsString>,
    /// Read the value from this file.
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(super) struct Lifetime {
    /// Delete the value again after TIME, such as 30s, by the clock of the key's primary.
    #[arg(long, value_name = "TIME", value_parser = lifetime)]
    pub ttl: Option<Duration>,
}

#[derive(Debug, Subcommand)]
pub(super) enum Lease {
    /// Begin the lease NAME; exit code 1 if there is one.
    Grant {
        #[arg(value_name = "NAME")]
        lease: OsString,
        /// How long it lasts without being kept alive.
        #[arg(long, value_name = "TIME", default_value = "30s", value_parser = term)]
        ttl: Duration,
    },
    /// Renew the lease NAME and its keys again and again until Ctrl-C; exit code 1 once it has
    /// ended.
    KeepAlive {
        #[arg(value_name = "NAME")]
        lease: OsString,
        /// Renew it once.
        #[arg(long)]
        once: bool,
    },
    /// End the lease NAME, and delete its keys.
    Revoke {
        #[arg(value_name = "NAME")]
        lease: OsString,
    },
    /// Print all leases, each with its length and its keys.
    List,
}

#[derive(Debug, Subcommand)]
pub(super) enum Servers {
    /// Move its key sets to others, wait until that is done, and refuse it at its next start.
    Forbid(OneServer),
    /// Take back `forbid` or `remove`. It gets its share.
    Allow(OneServer),
}

#[derive(Args, Debug)]
pub(super) struct OneServer {
    /// The server's number.
    #[arg(value_name = "SERVER", value_parser = server)]
    pub server: ServerId,
    /// Only print which key sets would move.
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Args, Debug)]
pub(super) struct Acks {
    /// Which copies have the write when the command ends. One that only the primary has is lost if
    /// that server fails a moment later.
    #[arg(long, value_name = "COPIES", value_enum, default_value = "every")]
    pub ack: AckCopies,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(super) enum AckCopies {
    /// All copies.
    Every,
    /// The key's primary.
    Primary,
}

#[derive(Args, Debug)]
pub(super) struct Reads {
    /// Which copy answers.
    #[arg(long, value_name = "COPY", value_enum, default_value = "primary")]
    pub read: ReadCopy,
    /// With `--read any`: how old the value may be, such as 100ms. Without it nothing that was
    /// stored before is missed.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub max_age: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(super) enum ReadCopy {
    /// The key's primary.
    Primary,
    /// Any server that has a copy.
    Any,
    /// The primary, once all other copies have confirmed its role. That relies on no clock.
    Confirmed,
}

#[derive(Args, Debug)]
pub(super) struct Cas {
    pub key: OsString,
    #[command(flatten)]
    pub expect: Expected,
    #[command(flatten)]
    pub wish: Wish,
    #[command(flatten)]
    pub lifetime: Lifetime,
    #[command(flatten)]
    pub acks: Acks,
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(super) struct Expected {
    /// The value that KEY must have.
    #[arg(long, value_name = "VALUE")]
    pub expect: Option<OsString>,
    /// The revision that KEY must have, as get -o json prints it.
    #[arg(long, value_name = "L.OP", value_parser = revision)]
    pub revision: Option<Revision>,
    /// KEY must not exist.
    #[arg(long)]
    pub absent: bool,
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(super) struct Wish {
    /// The new value; - reads it from standard input.
    pub value: Option<OsString>,
    /// Delete KEY.
    #[arg(long)]
    pub delete: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum Admin {
    /// Reopen lost key sets, EMPTY. What they held is gone for good.
    Revive {
        #[command(flatten)]
        sets: Sets,
        /// Say that you accept the loss; without it nothing is done.
        #[arg(long, required = true)]
        accept_loss: bool,
    },
    /// Declare an incarnation dead, such as s2.7. Make sure first that its process is: the
    /// cluster takes your word.
    Fence {
        #[arg(value_parser = member)]
        member: Member,
        /// Fence it also while it runs and key sets depend on it: what only it holds is lost.
        #[arg(long)]
        accept_loss: bool,
    },
    /// Go on with a lost key set from the old copy that a server's disk holds. Without
    /// --accept-loss it only says how old that is.
    #[command(after_help = RECOVER)]
    Recover {
        #[command(flatten)]
        sets: Sets,
        /// The server whose copy it is.
        #[arg(long, value_name = "SERVER", value_parser = server)]
        from: ServerId,
        /// Say that you accept the loss of what was written after that copy.
        #[arg(long)]
        accept_loss: bool,
    },
    /// Say that you know which acknowledged writes of a key set are gone; `status` names them until
    /// then.
    AcceptLoss {
        #[command(flatten)]
        sets: Sets,
    },
    /// Have other servers make the copies of one that is gone for good, without waiting for
    /// `replace_after`. If it comes back, it gets its share again.
    Replace {
        /// The server's number.
        #[arg(value_name = "SERVER", value_parser = server)]
        server: ServerId,
    },
    /// Move all key sets from a server to the others, and wait until it holds none. No request
    /// fails. Ctrl-C ends only the waiting.
    Drain {
        /// The server's number.
        #[arg(value_name = "SERVER", value_parser = server)]
        server: ServerId,
        /// Only print which key sets would move.
        #[arg(long)]
        dry_run: bool,
    },
    /// Even out key sets, primaries and load now, and wait until that is done. No request fails.
    /// The cluster does so by itself unless cluster.toml says `balance = "manual"`.
    Rebalance {
        /// Only print which key sets would move.
        #[arg(long)]
        dry_run: bool,
        /// End an earlier rebalancing whose command is over. Moves under way are finished.
        #[arg(long, conflicts_with = "dry_run")]
        cancel: bool,
    },
    /// Let a drained server hold key sets again. It gets its share.
    Undrain {
        /// The server's number.
        #[arg(value_name = "SERVER", value_parser = server)]
        server: ServerId,
        /// Only print which key sets would move.
        #[arg(long)]
        dry_run: bool,
    },
    /// Forget a server that holds nothing: `status` does not list it, and the metaserver does not
    /// start it. It joins again if it is started.
    Remove(OneServer),
    /// Keep a server out of the cluster although it has a certificate, or let it in again.
    #[command(subcommand)]
    Servers(Servers),
    /// Make a server that has a copy of a key set its primary, and wait until it is. No request
    /// fails. After a restart of the metaserver another one may lead it, if servers lead uneven
    /// numbers.
    MovePrimary {
        /// The key set's number.
        #[arg(value_name = "KEYSET")]
        set: u16,
        /// The server's number.
        #[arg(value_name = "SERVER", value_parser = server)]
        server: ServerId,
        /// Only print which key sets would move.
        #[arg(long)]
        dry_run: bool,
    },
    /// Change a setting of the running cluster, such as `replicas=3`, and wait until it holds for
    /// every key set. No request fails. Write it into cluster.toml as well.
    Set {
        /// `replicas=N`: copies of each key set.
        #[arg(value_name = "NAME=VALUE", value_parser = replicas)]
        replicas: u16,
        /// Only print which key sets would move.
        #[arg(long)]
        dry_run: bool,
    },
    /// Restart servers one after the other, each as the program that is in its place now, and wait
    /// until all copies are there again. No request fails.
    #[command(override_usage = "tandem admin restart [OPTIONS] <SERVER>...\n       \
                                tandem admin restart [OPTIONS] --rolling")]
    Restart {
        /// The servers' numbers.
        #[arg(value_name = "SERVER", value_parser = server)]
        #[arg(required_unless_present = "rolling", conflicts_with = "rolling")]
        servers: Vec<ServerId>,
        /// Restart all servers, and the metaserver after them.
        #[arg(long)]
        rolling: bool,
        /// Only print the order.
        #[arg(long)]
        dry_run: bool,
    },
    /// End every server as it is, and then the metaserver. What durable servers hold is there
    /// again when all are started again.
    StopCluster {
        /// Where servers keep nothing: say that you accept the loss of everything.
        #[arg(long)]
        accept_loss: bool,
    },
    /// Write all keys into DIR, each key set as it is at one revision, while the cluster serves.
    /// DIR must be empty or new.
    Backup {
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Keep a backup in DIR and every change after it, until Ctrl-C, so that `admin restore` can go
    /// back to any moment. Run it as a service; after a pause it goes on where it was.
    #[command(after_help = ARCHIVE)]
    Archive {
        #[arg(value_name = "DIR")]
        folder: PathBuf,
        /// How far back moments can be restored.
        #[arg(long, value_name = "TIME", default_value = "7d")]
        #[arg(value_parser = duration)]
        keep: Duration,
        /// Take another backup after TIME. A restore reads the changes since the last one.
        #[arg(long, value_name = "TIME", default_value = "1d")]
        #[arg(value_parser = duration)]
        full_every: Duration,
    },
    /// Write the keys of a backup or an archive into a cluster, whatever its key sets and servers.
    #[command(after_help = RESTORE)]
    Restore {
        #[arg(value_name = "DIR")]
        folder: PathBuf,
        /// Restore only the keys with this prefix. May be repeated.
        #[arg(long = "prefix", value_name = "PREFIX")]
        prefixes: Vec<OsString>,
        /// Overwrite existing keys, except those with a TTL: they may be held locks or leases.
        /// Without it the cluster, or each --prefix, must have no keys.
        #[arg(long)]
        over: bool,
        /// Like --over, and also overwrite keys with a TTL, including held locks and leases.
        #[arg(long)]
        over_ttl: bool,
        /// Write nothing; count the keys that would be created, overwritten or skipped.
        #[arg(long)]
        dry_run: bool,
        /// The moment to restore from an archive: '2026-12-23 09:30:00' (UTC),
        /// 2026-12-23T10:30:00+01:00, a Unix time, or how long ago, such as 15m. The default is
        /// the latest moment.
        #[arg(long, value_name = "TIME", value_parser = moment)]
        at: Option<u64>,
        /// Write at most SIZE a second, such as 100MiB; 0 = no limit. A write counts for at least
        /// 1KiB. The default is no limit for an empty cluster, and 8MiB for one that holds keys.
        #[arg(long, value_name = "SIZE", value_parser = rate)]
        rate: Option<u64>,
    },
    /// Read all of a backup, and tell what it holds; needs no cluster.
    VerifyBackup {
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Write into DIR what helps to find the cause of trouble: status, configuration, metrics, and
    /// the ends of the logs on this machine. It has no keys, no values and no certificates.
    DebugBundle {
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Show, compare or change the cluster settings: servers, zones, clients, access rules, key
    /// rules and scaling.
    #[command(subcommand)]
    Config(Config),
    /// Revoke a certificate permanently, and close its connections.
    #[command(group = clap::ArgGroup::new("certificate").required(true))]
    Revoke {
        /// The certificate's PEM file.
        #[arg(value_name = "FILE", group = "certificate")]
        file: Option<PathBuf>,
        /// The certificate's ID, as `tandem-certs` prints it.
        #[arg(long, value_name = "ID", group = "certificate")]
        id: Option<CertificateId>,
        /// Print the revoked certificates and the names that are locked out.
        #[arg(long, group = "certificate")]
        list: bool,
        /// Allow revoking your own certificate, or the active metaserver's.
        #[arg(long, conflicts_with = "list")]
        force: bool,
    },
    /// Work on the metaserver's own state.
    #[command(subcommand)]
    Meta(Metaserver),
}

#[derive(Debug, Subcommand)]
pub(super) enum Config {
    /// Print the settings that are in effect, and their version.
    Show,
    /// Print what `apply` would change. Exits with 1 if the file differs from the settings.
    Diff {
        /// The cluster.toml to compare [default: the file of --config]
        file: Option<PathBuf>,
    },
    /// Replace the settings with those of a file. Clients that it no longer lists are locked out,
    /// and servers that it no longer lists are drained.
    Apply {
        /// The cluster.toml to apply [default: the file of --config]
        file: Option<PathBuf>,
        /// Fail unless the settings are still at this version, as printed by `diff`.
        #[arg(long, value_name = "VERSION")]
        if_version: Option<u64>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Metaserver {
    /// Move the metaserver's state from its file to etcd, or back. Run it on the metaserver's
    /// machine while no metaserver runs; servers and clients go on meanwhile.
    #[command(after_help = MIGRATE)]
    Migrate {
        #[arg(long, value_enum)]
        to: RowStore,
        /// The metaserver's state directory, instead of what the configuration says.
        #[arg(long, value_name = "DIR")]
        state: Option<PathBuf>,
    },
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(super) enum RowStore {
    /// The etcd of the section [etcd].
    Etcd,
    /// The state directory.
    File,
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(super) struct Sets {
    /// The key set's number.
    #[arg(value_name = "KEYSET")]
    pub set: Option<u16>,
    /// All key sets that are lost.
    #[arg(long)]
    pub all: bool,
}

impl Sets {
    pub fn chosen(&self) -> ReviveSets {
        self.set.map_or(ReviveSets::AllLost, |set| ReviveSets::One(KeySet(set)))
    }
}

/// Bytes a second.
fn rate(text: &str) -> Result<u64, String> {
    let size = text.trim().trim_end_matches("/s");
    let bytes = size.parse().ok().or_else(|| crate::config::bytes_of(size));
    bytes.ok_or_else(|| "it is no size such as 500KiB or 100MiB".to_owned())
}

/// A number of bytes, or a size such as `64MiB`.
fn size(text: &str) -> Result<usize, String> {
    let bytes = text.parse().ok().or_else(|| crate::config::bytes_of(text));
    let bytes = bytes.and_then(|it| usize::try_from(it).ok()).filter(|it| *it > 0);
    bytes.ok_or_else(|| "expected a size such as 512KiB, 64MiB or 1GiB".to_owned())
}
