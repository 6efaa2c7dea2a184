//! The command-line arguments. Their doc comments are the text of `--help` and of the man pages.
//!
//! The first paragraph of a command's comment is its summary in the list of commands. A default
//! that clap does not know is written out at the end of the argument's description.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use encoding_rs::Encoding;
use tandem_client::WatchPosition;
use tandem_protocol::message::CertificateId;
use tandem_protocol::types::{KeySet, Member, Revision, ServerId};

use super::examples;
use super::moment::moment;
use super::options::{
    Given, duration, encoding, given, leased, lifetime, member, replicas, revision, separator,
    server, term, watch_interval,
};
use crate::run::{Leased, ReviveSets};

/// The default configuration file.
pub(super) const CONFIG: &str = "cluster.toml";

/// The TTL of `lease grant` without `--ttl`.
pub(super) const LEASE_TTL: Duration = Duration::from_secs(30);

const GLOBAL: &str = "Global options";
const DAEMON: &str = "Server and metaserver options";
const REDIS: &str = "Redis sidecar options";
const OFFLINE: &str = "Offline export options (with --role server)";

/// A strongly consistent, replicated key-value store.
///
/// Keys are divided into key sets (shards), which servers replicate. A metaserver assigns key sets
/// to servers and handles failover. Without a command, tandem starts an interactive shell.
#[derive(Debug, Parser)]
#[command(name = "tandem", version = super::version(), subcommand_negates_reqs = true)]
#[command(after_help = examples::TANDEM)]
#[command(override_usage = "tandem [OPTIONS] [COMMAND]\n       \
                            tandem --role meta [OPTIONS]\n       \
                            tandem --role server --id <N> [OPTIONS]\n       \
                            tandem --resp <ADDRESS> [OPTIONS]")]
pub(super) struct Arguments {
    /// Path of the cluster configuration file.
    #[arg(long, global = true, default_value = CONFIG, value_name = "FILE", env = "TANDEM_CONFIG")]
    #[arg(help_heading = GLOBAL)]
    pub config: OsString,

    /// Client or admin identity to use [default: the first client, or the first admin if needed]
    #[arg(long = "as", global = true, value_name = "NAME", env = "TANDEM_AS")]
    #[arg(help_heading = GLOBAL)]
    pub name: Option<String>,

    /// Request timeout, such as 500ms or 10s [default: 5s, or as stated for the command]
    #[arg(long, global = true, value_name = "TIME", env = "TANDEM_TIMEOUT")]
    #[arg(value_parser = given(duration), help_heading = GLOBAL)]
    pub timeout: Option<Given<Duration>>,

    /// Output format.
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT", default_value = "table")]
    #[arg(help_heading = GLOBAL)]
    pub output: OutputFormat,

    /// Run as a metaserver, a server or a client.
    #[arg(long, value_enum, default_value = "client", help_heading = DAEMON)]
    pub role: Role,

    /// ID of this server, or of this metaserver if there are several.
    #[arg(long, value_name = "N", env = "TANDEM_ID", value_parser = given(str::parse::<u16>))]
    #[arg(help_heading = DAEMON)]
    pub id: Option<Given<u16>>,

    /// Address at which other nodes reach this server: one host for all workers, or a
    /// comma-separated HOST:PORT for each worker [default: from cluster.toml]
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', env = "TANDEM_ADVERTISE")]
    #[arg(help_heading = DAEMON)]
    pub advertise: Vec<String>,

    /// State directory of this server or metaserver [default: from cluster.toml]
    #[arg(long, value_name = "DIR", env = "TANDEM_STATE", help_heading = DAEMON)]
    pub state: Option<OsString>,

    /// Run a sidecar that serves the Redis protocol on PORT (loopback), HOST:PORT or unix:PATH.
    #[arg(long, value_name = "ADDRESS", env = "TANDEM_RESP", help_heading = REDIS)]
    pub resp: Option<String>,

    /// File with the password that Redis clients must send [default: no password, and only local
    /// connections are accepted]
    #[arg(long, value_name = "FILE", env = "TANDEM_RESP_PASSWORD_FILE", help_heading = REDIS)]
    pub resp_password_file: Option<PathBuf>,

    /// Allow FLUSHALL, which deletes all keys.
    #[arg(long, help_heading = REDIS)]
    pub resp_flush: bool,

    /// Run a MULTI that spans key sets non-atomically, one command at a time, instead of rejecting
    /// it with CROSSSLOT.
    #[arg(long, help_heading = REDIS)]
    pub resp_split: bool,

    /// Run pipelined commands concurrently. This is faster, but commands on different keys may take
    /// effect in any order.
    #[arg(long, help_heading = REDIS)]
    pub resp_unordered: bool,

    /// Maximum size of unread replies per connection. A client that exceeds the limit and does not
    /// read within --timeout is disconnected.
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = size)]
    #[arg(help_heading = REDIS)]
    pub resp_reply_buffer: usize,

    /// Maximum number of Redis client connections.
    #[arg(long, value_name = "N", default_value_t = 10_000, help_heading = REDIS)]
    pub resp_clients: usize,

    #[command(subcommand)]
    pub command: Option<Command>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(super) enum Role {
    Meta,
    Server,
    Client,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(super) enum OutputFormat {
    Table,
    Json,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Print the value of one or more keys.
    ///
    /// The value of a single key is printed as raw bytes. With several keys or --prefix, each line
    /// has a key, a tab and a value. Exits with 1 if a named key does not exist.
    #[command(after_help = examples::GET)]
    #[command(override_usage = "tandem get [OPTIONS] <KEY>...\n       \
                                tandem get [OPTIONS] --prefix <PREFIX>")]
    Get {
        /// Keys to read.
        #[arg(required_unless_present = "prefix", conflicts_with = "prefix", value_name = "KEY")]
        keys: Vec<OsString>,
        /// Read all keys that start with PREFIX, as `scan` does.
        #[arg(long, value_name = "PREFIX", conflicts_with_all = ["read", "max_age"])]
        prefix: Option<OsString>,
        /// With --prefix: print at most N keys [default: no limit]
        #[arg(long, value_name = "N")]
        limit: Option<u64>,
        /// With --prefix: print keys without their values.
        #[arg(long)]
        keys_only: bool,
        #[command(flatten)]
        reads: Reads,
    },
    /// Set the value of a key.
    #[command(visible_alias = "set", after_help = examples::PUT)]
    #[command(override_usage = "tandem put [OPTIONS] <KEY> <VALUE>\n       \
                                tandem put [OPTIONS] <KEY> --file <FILE>")]
    Put {
        /// Key to write.
        key: OsString,
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        lifetime: Lifetime,
        /// Attach the key to this lease, so that the key expires with the lease [default: no lease]
        #[arg(long, value_name = "NAME", conflicts_with_all = ["ttl", "ack"])]
        lease: Option<OsString>,
        #[command(flatten)]
        acks: Acks,
    },
    /// Delete keys by name or by prefix.
    ///
    /// Exits with 1 if a named key does not exist. Deleting several keys is not atomic.
    #[command(visible_alias = "del", after_help = examples::DELETE)]
    #[command(override_usage = "tandem delete [OPTIONS] <KEY>...\n       \
                                tandem delete [OPTIONS] --prefix <PREFIX> [--dry-run]")]
    Delete {
        /// Keys to delete.
        #[arg(required_unless_present = "prefix", conflicts_with = "prefix", value_name = "KEY")]
        keys: Vec<OsString>,
        /// Delete all keys that start with PREFIX. An empty prefix deletes every key.
        #[arg(long, value_name = "PREFIX")]
        prefix: Option<OsString>,
        /// Print the keys that would be deleted, without deleting them.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        acks: Acks,
    },
    /// Compare and swap: write or delete a key if a condition holds.
    ///
    /// The comparison and the write are atomic. Exits with 1 if the condition fails.
    #[command(override_usage = "tandem cas [OPTIONS] <KEY> \
                                <--expect <VALUE>|--revision <REVISION>|--absent> \
                                <VALUE|--delete>")]
    #[command(after_help = examples::CAS)]
    Cas(Cas),
    /// Atomically increment an integer and print the result.
    ///
    /// The value is a signed 64-bit decimal integer. A missing key counts as 0, and an existing TTL
    /// is preserved.
    #[command(after_help = examples::INCR)]
    Incr {
        /// Key that holds the integer.
        key: OsString,
        /// Amount to add; may be negative.
        #[arg(default_value = "1")]
        by: OsString,
        #[command(flatten)]
        acks: Acks,
    },
    /// Run an atomic transaction on keys of one key set.
    ///
    /// All keys must belong to the same key set. If a condition fails, nothing is written and the
    /// exit code is 1.
    #[command(after_help = examples::TXN)]
    Txn {
        /// Operations and conditions, each quoted as one argument: 'get KEY', 'put KEY VALUE',
        /// 'delete KEY', 'incr KEY [BY]', 'expect KEY VALUE' or 'absent KEY'.
        #[arg(required = true, value_name = "STEP")]
        steps: Vec<OsString>,
    },
    /// List keys and values in key order.
    ///
    /// Keys are fetched in pages. Each page is consistent within its key set, but the scan as a
    /// whole is not a snapshot.
    #[command(after_help = examples::SCAN)]
    Scan {
        #[command(flatten)]
        prefix: Prefix,
        /// Print at most N keys [default: no limit]
        #[arg(long, value_name = "N")]
        limit: Option<u64>,
        /// Print keys without their values.
        #[arg(long)]
        keys_only: bool,
    },
    /// Print the remaining TTL of a key.
    ///
    /// Exits with 1 if the key does not exist.
    Ttl {
        /// Key to inspect.
        key: OsString,
    },
    /// Count all keys, or the keys with a prefix.
    Count {
        #[command(flatten)]
        prefix: Prefix,
    },
    /// Print keys and values in a format that `import` reads.
    ///
    /// Keys and values are preserved byte for byte. TTLs are not exported.
    #[command(after_help = examples::EXPORT)]
    Export {
        #[command(flatten)]
        prefix: Prefix,
        /// Read this state directory of a stopped server.
        #[arg(long, value_name = "DIR", help_heading = OFFLINE)]
        state: Option<PathBuf>,
        /// Read the state directory that cluster.toml lists for server N.
        #[arg(long, value_name = "N", help_heading = OFFLINE)]
        id: Option<u16>,
    },
    /// Load keys from a file, a directory or standard input.
    ///
    /// Reads TSV, CSV, JSON, and etcd or Consul exports. For a directory, each file is stored with
    /// its relative path as the key. An interrupted import reports how many keys it stored, and is
    /// safe to repeat.
    #[command(after_help = examples::IMPORT)]
    Import {
        /// File or directory to import, or - for standard input.
        path: PathBuf,
        /// Prepend PREFIX to every key.
        #[arg(long, default_value = "")]
        prefix: OsString,
        /// Maximum number of writes in flight, from 1 to 1024.
        #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1024))]
        #[arg(value_name = "N")]
        outstanding: u16,
        /// Parse the input as CSV, which is implied for files named *.csv [default: the separator
        /// is detected]
        #[arg(long, value_name = "SEPARATOR", num_args = 0..=1, require_equals = true)]
        #[arg(default_missing_value = "", value_parser = given(separator))]
        csv: Option<Given<u8>>,
        /// Character encoding of the input [default: UTF-8, or UTF-16 with a byte order mark]
        #[arg(long, value_name = "NAME", value_parser = encoding)]
        encoding: Option<&'static Encoding>,
        /// Disable format detection and unquoting: split each line at its first tab into a key and
        /// a value.
        #[arg(long, conflicts_with_all = ["csv", "encoding"])]
        verbatim: bool,
        /// How to import keys that have an etcd lease or a Consul session: skip them, keep them
        /// without a TTL, or set a TTL such as 60s [default: report them as not stored]
        #[arg(long, value_name = "skip|keep|TIME", value_parser = leased)]
        leased: Option<Leased>,
    },
    /// Manage leases, which let a group of keys expire together.
    ///
    /// A lease expires with its keys unless it is renewed. Deleting a key, or overwriting it
    /// without --lease, detaches the key from its lease. A lease is stored as the key lease/NAME
    /// and is maintained by clients, so its keys are not deleted atomically.
    #[command(subcommand, after_help = examples::LEASE)]
    Lease(Lease),
    /// Run a command while holding a distributed lock.
    ///
    /// The lock is renewed until COMMAND and all of its child processes have exited. COMMAND
    /// receives a fencing token in TANDEM_LOCK_TOKEN, which increases with each new holder.
    #[command(after_help = examples::LOCK)]
    #[command(override_usage = "tandem lock [OPTIONS] <NAME> -- <COMMAND>...")]
    Lock {
        /// Name of the lock, which is also the key that stores it.
        #[arg(value_name = "NAME")]
        lock: OsString,
        /// Command to run, with its arguments.
        #[arg(required = true, value_name = "COMMAND")]
        command: Vec<OsString>,
        #[command(flatten)]
        term: Term,
    },
    /// Campaign in a leader election, or observe the leader.
    ///
    /// Waits until this process is elected, prints VALUE, and remains the leader until Ctrl-C. A
    /// leader that loses its key, or cannot renew the key in time, exits with 5.
    #[command(after_help = examples::ELECT)]
    #[command(override_usage = "tandem elect [OPTIONS] <NAME> <VALUE>\n       \
                                tandem elect [OPTIONS] <NAME> --listen")]
    Elect {
        /// Name of the election, which is also the key that stores the leader.
        #[arg(value_name = "NAME")]
        office: OsString,
        /// Value to publish as the leader, such as a host name.
        #[arg(required_unless_present = "listen", conflicts_with = "listen")]
        value: Option<OsString>,
        /// Observe only: print the value of each new leader, and an empty line when there is no
        /// leader.
        #[arg(long)]
        listen: bool,
        #[command(flatten)]
        term: Term,
    },
    /// Stream changes to a key or a prefix.
    ///
    /// Runs until Ctrl-C, then prints a position from which --from can resume. Once started, a
    /// watch continues across failovers and outages, regardless of --timeout. Changes in different
    /// key sets are not ordered.
    #[command(after_help = examples::WATCH)]
    #[command(override_usage = "tandem watch [OPTIONS] <KEY>\n       \
                                tandem watch [OPTIONS] --prefix <PREFIX>")]
    Watch {
        /// Key to watch.
        #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
        key: Option<OsString>,
        /// Watch all keys that start with PREFIX.
        #[arg(long, value_name = "PREFIX")]
        prefix: Option<OsString>,
        /// Resume from the POSITION that an earlier watch printed on exit [default: now]
        #[arg(long, value_name = "POSITION", conflicts_with = "state")]
        from: Option<WatchPosition>,
        /// Print the existing keys first.
        #[arg(long)]
        state: bool,
        /// Exit after N events. A transaction is always printed completely [default: no limit]
        #[arg(long, value_name = "N")]
        limit: Option<u64>,
    },
    /// Show the health of servers and key sets, and recent failovers.
    #[command(after_help = examples::STATUS)]
    Status {
        /// List every key set instead of a summary.
        #[arg(long)]
        sets: bool,
        /// Refresh at this interval until Ctrl-C. With -o json, print one object per line [default:
        /// 1s if TIME is omitted]
        #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "1s")]
        #[arg(value_parser = watch_interval)]
        watch: Option<Duration>,
        #[command(flatten)]
        health: Health,
    },
    /// Wait until all key sets are available and fully replicated.
    ///
    /// The default timeout is 30s.
    #[command(after_help = examples::WAIT)]
    Wait {
        /// Wait until every key set is available and fully replicated.
        #[arg(long, required = true)]
        ready: bool,
        #[command(flatten)]
        health: Health,
    },
    /// Back up, scale, configure and repair the cluster.
    ///
    /// Commands that change or back up the cluster require an admin certificate.
    #[command(subcommand, override_usage = "tandem admin [OPTIONS] <COMMAND>")]
    Admin(Admin),
    /// Rebuild lost metaserver state from the servers (--role meta).
    ///
    /// Stop the metaserver first; its state directory must be empty. The rebuild listens on the
    /// metaserver's addresses, collects the state of every server in cluster.toml, and starts the
    /// servers that have `spawn = true`. Other servers can keep running or be restarted.
    ///
    /// The new state is written only if every member of each key set's latest configuration reports
    /// with its data intact. Otherwise the rebuild lists the missing servers and writes nothing.
    /// Start the metaserver afterwards.
    ///
    /// Run each server on its most recent state directory: without the lost state, an outdated
    /// directory cannot be detected.
    #[command(after_help = examples::REBUILD)]
    #[command(override_usage = "tandem --role meta rebuild [OPTIONS]")]
    Rebuild {
        /// How long to wait for all servers to report [default: 30s]
        #[arg(long, value_name = "TIME", value_parser = duration)]
        wait: Option<Duration>,
        /// Proceed without these servers, whose data is permanently lost. Writes that only they
        /// held are lost [default: none]
        #[arg(long, value_name = "SERVER", value_parser = server, value_delimiter = ',')]
        without: Vec<ServerId>,
        /// State directory of the metaserver [default: from cluster.toml]
        #[arg(long, value_name = "DIR")]
        state: Option<PathBuf>,
    },
    /// Print a cluster.toml for a single-machine cluster.
    ExampleConfig {
        /// Name of the cluster.
        #[arg(id = "cluster", long = "name", value_name = "NAME", default_value = "demo")]
        name: String,
        /// Number of servers, from 1 to 1000.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=1000))]
        #[arg(value_name = "N")]
        servers: u16,
        /// First UDP port. The metaserver uses two consecutive ports, and each server one more.
        #[arg(long, default_value_t = 4700, value_parser = clap::value_parser!(u16).range(1..))]
        port: u16,
    },
    /// Print a shell completion script.
    #[command(after_help = examples::COMPLETIONS)]
    Completions {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Write the man pages to a directory.
    Manual {
        /// Output directory, such as ~/.local/share/man/man1.
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Print the version of this binary.
    Version,
}

#[derive(Args, Debug)]
#[group(multiple = false)]
pub(super) struct Prefix {
    /// Include only keys that start with PREFIX [default: all keys]
    #[arg(value_name = "PREFIX")]
    pub positional: Option<OsString>,
    /// Same as the PREFIX argument.
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
}

#[derive(Args, Debug)]
pub(super) struct Term {
    /// TTL of the key: how long other clients wait if this process or its machine dies. At least
    /// 1s.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = term)]
    pub ttl: Duration,
    /// Exit with 1 if another client still holds NAME after TIME; 0s tries once [default: wait
    /// indefinitely]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub wait: Option<Duration>,
}

#[derive(Args, Debug)]
pub(super) struct Health {
    /// Exit with 6 if key sets are under-replicated, or with 7 if key sets are unavailable.
    #[arg(long)]
    pub exit_code: bool,
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(super) struct Source {
    /// Value to store, or - to read the value from standard input.
    pub value: Option<OsString>,
    /// Read the value from FILE.
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(super) struct Lifetime {
    /// Expire the key after TIME, such as 30s, measured by the primary's clock [default: no expiry]
    #[arg(long, value_name = "TIME", value_parser = lifetime)]
    pub ttl: Option<Duration>,
}

#[derive(Debug, Subcommand)]
pub(super) enum Lease {
    /// Create a named lease.
    ///
    /// Exits with 1 if the lease already exists. Unlike in etcdctl, the argument is a name and not
    /// a TTL, so a numeric name requires an explicit --ttl.
    Grant {
        /// Name of the new lease.
        #[arg(value_name = "NAME")]
        lease: OsString,
        /// Time until the lease expires unless it is renewed. At least 1s [default: 30s]
        #[arg(long, value_name = "TIME", value_parser = term)]
        ttl: Option<Duration>,
    },
    /// Renew a lease and its keys until Ctrl-C.
    ///
    /// Exits with 1 if the lease has expired or was revoked.
    KeepAlive {
        /// Name of the lease.
        #[arg(value_name = "NAME")]
        lease: OsString,
        /// Renew once and exit.
        #[arg(long)]
        once: bool,
    },
    /// Revoke a lease and delete its keys.
    Revoke {
        /// Name of the lease.
        #[arg(value_name = "NAME")]
        lease: OsString,
    },
    /// List all leases with their TTLs and keys.
    List,
}

#[derive(Debug, Subcommand)]
pub(super) enum Servers {
    /// Drain a server and prevent it from rejoining.
    ///
    /// Waits until the server's key sets have moved. The server is rejected at its next start, even
    /// with a valid certificate. The default timeout is 1h.
    Forbid(OneServer),
    /// Let a forbidden or removed server rejoin and receive key sets.
    ///
    /// The default timeout is 1h.
    Allow(OneServer),
}

#[derive(Args, Debug)]
pub(super) struct OneServer {
    /// Server ID, such as 3.
    #[arg(value_name = "SERVER", value_parser = server)]
    pub server: ServerId,
    /// Print the planned moves without making any change.
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Args, Debug)]
pub(super) struct Acks {
    /// Wait for every replica to acknowledge the write, or only for the primary. With `primary`,
    /// the write is lost if the primary fails before replicating it.
    #[arg(long, value_name = "REPLICAS", value_enum, default_value = "every")]
    pub ack: AckCopies,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(super) enum AckCopies {
    Every,
    Primary,
}

#[derive(Args, Debug)]
pub(super) struct Reads {
    /// Replica to read from. `any` allows follower reads. With `confirmed`, the primary first
    /// confirms its role with all replicas, so the read does not depend on clocks.
    #[arg(long, value_name = "MODE", value_enum, default_value = "primary")]
    pub read: ReadCopy,
    /// With --read any: maximum staleness of the value, such as 100ms [default: 0s, which is
    /// linearizable]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub max_age: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(super) enum ReadCopy {
    Primary,
    Any,
    Confirmed,
}

#[derive(Args, Debug)]
pub(super) struct Cas {
    /// Key to compare and write.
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
    /// Require that KEY has this value.
    #[arg(long, value_name = "VALUE")]
    pub expect: Option<OsString>,
    /// Require that KEY has this revision, such as 0.17, as printed by `get -o json`.
    #[arg(long, value_name = "REVISION", value_parser = revision)]
    pub revision: Option<Revision>,
    /// Require that KEY does not exist.
    #[arg(long)]
    pub absent: bool,
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(super) struct Wish {
    /// New value, or - to read the value from standard input.
    pub value: Option<OsString>,
    /// Delete KEY instead of writing a value.
    #[arg(long)]
    pub delete: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum Admin {
    /// Reopen lost key sets empty, discarding all of their data.
    ///
    /// This cannot be undone. If a server still has an outdated replica, use `admin recover`
    /// instead.
    Revive {
        #[command(flatten)]
        sets: Sets,
        /// Confirm that the data is permanently lost (required).
        #[arg(long, required = true)]
        accept_loss: bool,
    },
    /// Declare a server process dead and abandon its data.
    ///
    /// The cluster will never use the data of that process (incarnation) again. Make sure that
    /// the process has stopped: the cluster cannot verify this.
    Fence {
        /// Server ID and incarnation number as shown by `status`, such as s2.7.
        #[arg(value_parser = member)]
        member: Member,
        /// Fence the server even if it is running and key sets depend on it. Data that only this
        /// server holds is lost.
        #[arg(long)]
        accept_loss: bool,
    },
    /// Reopen lost key sets from an outdated replica.
    ///
    /// A key set is lost when all of its members are confirmed dead or fenced. Servers keep their
    /// outdated replicas on disk until the key set is reopened. Without --accept-loss, this command
    /// only reports the age of the replica.
    #[command(after_help = examples::RECOVER)]
    Recover {
        #[command(flatten)]
        sets: Sets,
        /// ID of the server that holds the outdated replica.
        #[arg(long, value_name = "SERVER", value_parser = server)]
        from: ServerId,
        /// Confirm that all writes newer than the replica are permanently lost.
        #[arg(long)]
        accept_loss: bool,
    },
    /// Clear the warning about lost writes; changes no data.
    ///
    /// When a key set has lost acknowledged writes, `status` reports the loss until you accept it.
    AcceptLoss {
        #[command(flatten)]
        sets: Sets,
    },
    /// Re-replicate a failed server's key sets on other servers now.
    ///
    /// Creates replacement replicas on other servers without waiting for `replace_after`. If the
    /// server returns, it receives key sets again.
    Replace {
        /// Server ID, such as 3.
        #[arg(value_name = "SERVER", value_parser = server)]
        server: ServerId,
    },
    /// Move all key sets off a server.
    ///
    /// Waits until the server is empty. Client requests do not fail during the moves, and the drain
    /// continues after Ctrl-C. The default timeout is 1h.
    #[command(after_help = examples::DRAIN)]
    Drain {
        /// Server ID, such as 3.
        #[arg(value_name = "SERVER", value_parser = server)]
        server: ServerId,
        /// Print the planned moves without making any change.
        #[arg(long)]
        dry_run: bool,
    },
    /// Balance replicas, primaries and load across servers.
    ///
    /// Waits until the moves finish. Client requests do not fail during the moves. The cluster
    /// rebalances automatically unless cluster.toml sets `balance = "manual"`. The default timeout
    /// is 1h.
    Rebalance {
        /// Print the planned moves without making any change.
        #[arg(long)]
        dry_run: bool,
        /// Cancel a rebalance that an earlier command left running. Moves in progress still finish.
        #[arg(long, conflicts_with = "dry_run")]
        cancel: bool,
    },
    /// Let a drained server receive key sets again.
    Undrain {
        /// Server ID, such as 3.
        #[arg(value_name = "SERVER", value_parser = server)]
        server: ServerId,
        /// Print the planned moves without making any change.
        #[arg(long)]
        dry_run: bool,
    },
    /// Remove a drained server; it rejoins if started again.
    ///
    /// The server must hold no key sets. `status` no longer lists the server, and the metaserver no
    /// longer starts it. The server rejoins if you start it again; `admin servers forbid` prevents
    /// that. The default timeout is 1h.
    Remove(OneServer),
    /// Forbid or allow a server's membership in the cluster.
    #[command(subcommand)]
    Servers(Servers),
    /// Transfer the primary role of a key set to another replica.
    ///
    /// Waits until the transfer finishes. Client requests do not fail during the transfer. After a
    /// metaserver restart, the primary may move again if primaries are unevenly distributed.
    MovePrimary {
        /// Key set number, as shown by `status --sets`.
        #[arg(value_name = "KEYSET")]
        set: u16,
        /// ID of the new primary, which must hold a replica of the key set.
        #[arg(value_name = "SERVER", value_parser = server)]
        server: ServerId,
        /// Print the planned moves without making any change.
        #[arg(long)]
        dry_run: bool,
    },
    /// Change the replication factor (replicas=N).
    ///
    /// Waits until every key set has the new number of replicas. Client requests do not fail during
    /// the change. Update cluster.toml to match. The default timeout is 1h.
    #[command(after_help = examples::SET)]
    Set {
        /// Setting to change. Only replicas=N is supported.
        #[arg(value_name = "NAME=VALUE", value_parser = replicas)]
        replicas: u16,
        /// Print the planned moves without making any change.
        #[arg(long)]
        dry_run: bool,
    },
    /// Restart servers one at a time, using the installed binary.
    ///
    /// Waits until all key sets are fully replicated again. Client requests do not fail during the
    /// restart. The default timeout is 1h.
    #[command(after_help = examples::RESTART)]
    #[command(override_usage = "tandem admin restart [OPTIONS] <SERVER>...\n       \
                                tandem admin restart [OPTIONS] --rolling")]
    Restart {
        /// IDs of the servers to restart.
        #[arg(value_name = "SERVER", value_parser = server)]
        #[arg(required_unless_present = "rolling", conflicts_with = "rolling")]
        servers: Vec<ServerId>,
        /// Restart all servers, then the metaserver.
        #[arg(long)]
        rolling: bool,
        /// Print the restart order without restarting anything.
        #[arg(long)]
        dry_run: bool,
    },
    /// Shut down all servers, then the metaserver.
    ///
    /// No key sets are moved. With the durable engine, all data is available again after a restart.
    /// The default timeout is 1m.
    StopCluster {
        /// Confirm the loss of all data. Required with the memory engine.
        #[arg(long)]
        accept_loss: bool,
    },
    /// Back up all keys online, as one snapshot per key set.
    ///
    /// Each key set is consistent at one revision, but key sets are captured at different times.
    #[command(after_help = examples::BACKUP)]
    Backup {
        /// Destination directory, which must be empty or not exist yet.
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Archive all changes continuously for point-in-time recovery.
    ///
    /// Takes a full backup, then records every change until Ctrl-C. Run this command as a service;
    /// after a restart, it resumes where it stopped.
    ///
    /// If archiving is interrupted for more than ten minutes, or misses more changes than
    /// `watch_history` retains, a new full backup is taken. Points in time within the gap cannot be
    /// restored.
    #[command(after_help = examples::ARCHIVE)]
    Archive {
        /// Archive directory.
        #[arg(value_name = "DIR")]
        folder: PathBuf,
        /// Retention period: how far back a restore can go.
        #[arg(long, value_name = "TIME", default_value = "7d")]
        #[arg(value_parser = duration)]
        keep: Duration,
        /// Interval between full backups. A restore replays the changes since the preceding full
        /// backup.
        #[arg(long, value_name = "TIME", default_value = "1d")]
        #[arg(value_parser = duration)]
        full_every: Duration,
    },
    /// Restore keys from a backup or an archive.
    ///
    /// The target cluster may have any number of key sets and servers. The entire backup is
    /// verified before the first write, and a restore never deletes keys. With --at, each key set
    /// is restored with all writes up to that time and no later writes.
    #[command(after_help = examples::RESTORE)]
    Restore {
        /// Backup or archive directory.
        #[arg(value_name = "DIR")]
        folder: PathBuf,
        /// Restore only keys that start with PREFIX. May be repeated [default: all keys]
        #[arg(long = "prefix", value_name = "PREFIX")]
        prefixes: Vec<OsString>,
        /// Overwrite existing keys, except keys with a TTL, which may be held locks or leases.
        /// Without this option, the cluster or each --prefix must be empty.
        #[arg(long)]
        over: bool,
        /// Like --over, but also overwrite keys with a TTL, including held locks and leases.
        #[arg(long)]
        over_ttl: bool,
        /// Count the keys that would be created, overwritten or skipped, without writing.
        #[arg(long)]
        dry_run: bool,
        /// Point in time to restore from an archive: '2026-12-23 09:30:00' (UTC),
        /// 2026-12-23T10:30:00+01:00, a Unix timestamp, or an age such as 15m [default: latest]
        #[arg(long, value_name = "TIME", value_parser = moment)]
        at: Option<u64>,
        /// Write rate limit per second, such as 100MiB, or 0 for no limit. Each write counts as at
        /// least 1KiB [default: no limit for an empty cluster, otherwise 8MiB]
        #[arg(long, value_name = "SIZE", value_parser = rate)]
        rate: Option<u64>,
    },
    /// Verify a backup or an archive and summarize its contents.
    ///
    /// Reads all of the data. No running cluster is needed.
    VerifyBackup {
        /// Backup or archive directory.
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Collect diagnostics for a bug report.
    ///
    /// The bundle contains the status, the configuration, metrics, and the most recent logs on this
    /// machine. It contains no keys, values or certificates.
    DebugBundle {
        /// Output directory.
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Show, compare or apply the cluster settings.
    ///
    /// The cluster settings are the servers, zones, clients, access rules, key rules and scaling
    /// policy.
    #[command(subcommand, after_help = examples::CONFIG)]
    Config(Config),
    /// Permanently revoke a certificate and close its connections.
    #[command(group = clap::ArgGroup::new("certificate").required(true))]
    Revoke {
        /// PEM file of the certificate.
        #[arg(value_name = "FILE", group = "certificate")]
        file: Option<PathBuf>,
        /// ID of the certificate, as printed by `tandem-certs`.
        #[arg(long, value_name = "ID", group = "certificate")]
        id: Option<CertificateId>,
        /// List the revoked certificates and the names that are locked out.
        #[arg(long, group = "certificate")]
        list: bool,
        /// Allow revoking your own certificate, or the active metaserver's.
        #[arg(long, conflicts_with = "list")]
        force: bool,
    },
    /// Migrate the metaserver's state between a file and etcd.
    #[command(subcommand)]
    Meta(Metaserver),
}

#[derive(Debug, Subcommand)]
pub(super) enum Config {
    /// Print the current settings and their version.
    Show,
    /// Print the changes that `apply` would make.
    ///
    /// Exits with 1 if the file differs from the current settings.
    Diff {
        /// Configuration file to compare [default: the --config file]
        file: Option<PathBuf>,
    },
    /// Replace the settings with those in a configuration file.
    ///
    /// Clients that the file no longer lists are locked out, and servers that it no longer lists
    /// are drained.
    Apply {
        /// Configuration file to apply [default: the --config file]
        file: Option<PathBuf>,
        /// Fail unless the settings are still at this version, as printed by `diff` [default: any
        /// version]
        #[arg(long, value_name = "VERSION")]
        if_version: Option<u64>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Metaserver {
    /// Move the metaserver's state from its file to etcd, or back.
    ///
    /// Stop all metaservers, and run this command on the metaserver's machine. Servers and clients
    /// keep running. cluster.toml must have an `[etcd]` section.
    ///
    /// Afterwards, set `store = "etcd"` or `store = "file"` in `[meta]` and start the metaservers.
    /// The old state is retired so that no metaserver can start from it by mistake. To finish an
    /// interrupted migration, run the same command again.
    Migrate {
        /// Destination: the etcd cluster in cluster.toml, or a file in the state directory.
        #[arg(long, value_enum, value_name = "STORE")]
        to: RowStore,
        /// State directory of the metaserver [default: from cluster.toml]
        #[arg(long, value_name = "DIR")]
        state: Option<PathBuf>,
    },
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(super) enum RowStore {
    Etcd,
    File,
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(super) struct Sets {
    /// Key set number, as shown by `status`.
    #[arg(value_name = "KEYSET")]
    pub set: Option<u16>,
    /// Apply to all affected key sets.
    #[arg(long)]
    pub all: bool,
}

impl Sets {
    pub fn chosen(&self) -> ReviveSets {
        self.set.map_or(ReviveSets::AllLost, |set| ReviveSets::One(KeySet(set)))
    }
}

/// A rate in bytes per second.
fn rate(text: &str) -> Result<u64, String> {
    let size = text.trim().trim_end_matches("/s");
    let bytes = size.parse().ok().or_else(|| tandem_config::bytes_of(size));
    bytes.ok_or_else(|| "expected a size such as 500KiB or 100MiB".to_owned())
}

/// A number of bytes, or a size such as `64MiB`.
fn size(text: &str) -> Result<usize, String> {
    let bytes = text.parse().ok().or_else(|| tandem_config::bytes_of(text));
    let bytes = bytes.and_then(|it| usize::try_from(it).ok()).filter(|it| *it > 0);
    bytes.ok_or_else(|| "expected a size such as 512KiB, 64MiB or 1GiB".to_owned())
}
