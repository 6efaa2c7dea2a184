//! The role client: one command against a cluster.
//!
//! Results go to standard output, words about failures to standard error, and the outcome is the
//! exit code.

mod backup;
mod bundle;
mod certificates;
mod changes;
mod connected;
mod data;
mod data_size;
pub mod export;
mod gather;
mod import;
mod lease;
mod lock;
mod losses;
mod metaservers;
mod migrate;
mod moves;
mod operate;
mod planned;
mod report;
mod resp;
mod restart;
mod revoke;
mod settings;
mod several;
mod shortages;
mod signals;
mod silence;
mod status;
mod stop;
mod transaction;
mod watch;

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;

#[cfg(test)]
pub(crate) use backup::PIECE_BYTES_MAX;
pub use backup::{Keeping, Restore};
pub use connected::Connected;
pub use import::{Import, Layout, Leased, records};
pub use lease::Leasing;
pub use lock::{Purpose, Taking, needs_supervisor, supervise};
pub use resp::{Resp, serve_resp};
pub use revoke::RevokeCommand;
pub use settings::ConfigCommand;
pub use status::page_json;
pub use tandem_server::Format;
pub use transaction::Step;

use tandem_client::{
    Client, ClientOptions, ConnectError, Error, NotDone, ReadFrom, WatchFrom, WriteTo, block_on,
};
use tandem_config::ClusterConfig;
use tandem_protocol::limits::Limits;
use tandem_protocol::message::{Expect, Membership, MoveCommand};
use tandem_protocol::types::{Key, KeySet, Member, ServerId};
use tandem_server::process::{inherited, memory, open_files};
use tandem_server::{Exit, say};

/// The time that a command has, unless it is given another; where values are large, what they may
/// take is added.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The same for `wait`.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The same for `admin stop-cluster`: longer than the metaserver waits for its servers.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The same for `admin drain`, `admin set` and `admin restart`: data has to be copied.
const MOVE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The most that is read as a value. A cluster takes less, and says how much.
const INPUT_BYTES_MAX: u64 = 64 << 20;

/// Where a value comes from.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Input {
    Given(Bytes),
    File(PathBuf),
    Standard,
}

/// Which key sets to reopen.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReviveSets {
    One(KeySet),
    AllLost,
}

/// What to do.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Action {
    Get {
        key: Key,
        from: ReadFrom,
    },
    Put {
        key: Key,
        value: Input,
        lifetime: Option<Duration>,
    },
    /// Stores a key that ends with a lease.
    PutLeased {
        key: Key,
        value: Input,
        lease: Key,
    },
    Lease(Leasing),
    Delete {
        key: Key,
    },
    /// Without a value it deletes.
    Cas {
        key: Key,
        expect: Expect,
        value: Option<Input>,
        lifetime: Option<Duration>,
    },
    Incr {
        key: Key,
        by: i64,
    },
    /// All steps at one moment, or none.
    Transact {
        steps: Vec<Step>,
    },
    Scan {
        prefix: Bytes,
        limit: Option<u64>,
        keys_only: bool,
    },
    GetSeveral {
        keys: Vec<Key>,
        from: ReadFrom,
    },
    /// Deletes keys, or all that start with a prefix.
    DeleteSeveral {
        keys: Vec<Key>,
        prefix: Option<Bytes>,
        /// Only prints them.
        dry_run: bool,
    },
    /// Tells how long a key is still there.
    Lifetime {
        key: Key,
    },
    /// Counts the keys that start with a prefix.
    Count {
        prefix: Bytes,
    },
    /// Takes a lock.
    Lock(Taking),
    /// Prints changes as they happen.
    Watch {
        prefix: Bytes,
        is_one_key: bool,
        from: WatchFrom,
        /// Ends after this many lines.
        limit: Option<u64>,
    },
    /// As `Scan`, for all keys with their values.
    Export {
        prefix: Bytes,
    },
    Import(Import),
    /// With `watch`, again and again, this often; with `judge` its exit code tells the health.
    Status {
        sets: bool,
        watch: Option<Duration>,
        judge: bool,
    },
    WaitReady {
        judge: bool,
    },
    Revive {
        sets: ReviveSets,
    },
    Fence {
        member: Member,
        accept_loss: bool,
    },
    Recover {
        sets: ReviveSets,
        from: ServerId,
        accept_loss: bool,
    },
    AcceptLoss {
        sets: ReviveSets,
    },
    Replace {
        server: ServerId,
    },
    /// Moves all key sets from a server, and waits until that is done.
    Drain {
        server: ServerId,
    },
    Membership(ServerId, Membership),
    Undrain {
        server: ServerId,
    },
    MovePrimary {
        set: KeySet,
        server: ServerId,
    },
    /// Changes the number of copies, and waits until that is done.
    SetCopies {
        copies: u16,
    },
    /// Evens out shares and load, and waits until that is done; or cancels that.
    Rebalance {
        cancel: bool,
    },
    /// Prints what a command would move.
    Plan(MoveCommand),
    /// Restarts these servers; without any, all processes of the cluster.
    Restart {
        servers: Vec<ServerId>,
        dry_run: bool,
    },
    StopCluster {
        accept_loss: bool,
    },
    Backup {
        folder: PathBuf,
    },
    /// Keeps every change from now on.
    Archive {
        folder: PathBuf,
        keeping: Keeping,
    },
    Restore(Restore),
    Config(ConfigCommand),
    Revoke(RevokeCommand),
    /// Needs no cluster.
    VerifyBackup {
        folder: PathBuf,
    },
    /// Gathers what helps to find the cause of trouble.
    DebugBundle {
        folder: PathBuf,
    },
    /// Moves the metaserver's state from its file to etcd, or back.
    MigrateMeta {
        to_etcd: bool,
        state: Option<PathBuf>,
    },
}

/// A command, by whom, and in which time.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ClientRequest {
    /// None = the first client of the configuration that may do it.
    pub name: Option<String>,
    pub timeout: Option<Duration>,
    pub format: Format,
    /// Which copies must have what it writes.
    pub writes: WriteTo,
    pub action: Action,
}

/// What a command runs with.
struct Context {
    client: Client,
    config: ClusterConfig,
    /// The client or administrator that runs the command.
    name: String,
    limits: Limits,
    timeout: Duration,
    format: Format,
    writes: WriteTo,
}

/// Why a command did not succeed: its exit code and, unless all was said, words.
struct Failure {
    exit: Exit,
    words: String,
}

impl Failure {
    fn usage(words: String) -> Failure {
        Failure { exit: Exit::Usage, words }
    }

    fn tell(self) -> Exit {
        if !self.words.is_empty() {
            say(format_args!("tandem: {}", self.words));
        }
        self.exit
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure { exit: exit_of(&error), words: error.to_string() }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        // The reader, such as `head`, has seen enough.
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Failure { exit: Exit::Done, words: String::new() };
        }
        Failure { exit: Exit::Usage, words: format!("cannot write the result: {error}") }
    }
}

fn exit_of(error: &Error) -> Exit {
    match error {
        Error::NotDone { why: NotDone::Refused(_), .. } | Error::Rejected { .. } => Exit::Refused,
        Error::NotDone { why: NotDone::Deadline { .. } | NotDone::TooMany { .. }, .. }
        | Error::NotDone { why: NotDone::Misfit, .. }
        | Error::Closed { sent: false, .. } => Exit::Unavailable,
        Error::Unknown { .. } | Error::Closed { sent: true, .. } => Exit::Unknown,
    }
}

/// Runs a command that needs no cluster; none if this one does.
#[must_use]
pub fn run_alone(request: &ClientRequest) -> Option<Exit> {
    let Action::VerifyBackup { folder } = &request.action else { return None };
    Some(backup::verify(folder, request.format).unwrap_or_else(Failure::tell))
}

/// Prints what needs no cluster.
#[must_use]
pub fn print_alone(text: &[u8]) -> Exit {
    let mut out = io::stdout().lock();
    let printed = out.write_all(text).and_then(|()| out.flush());
    printed.map_or_else(|error| Failure::from(error).tell(), |()| Exit::Done)
}

/// Runs one command.
#[must_use]
pub fn run(config: &ClusterConfig, request: ClientRequest) -> Exit {
    run_with(config, request, connect, |client| {
        block_on(client.close());
    })
}

/// Runs one command with the client that `connect` gives, which `done` gets back.
fn run_with(
    config: &ClusterConfig,
    request: ClientRequest,
    connect: impl FnOnce(&ClusterConfig, &ClientRequest) -> Result<Client, ConnectError>,
    done: impl FnOnce(Client),
) -> Exit {
    if let Action::MigrateMeta { to_etcd, state } = request.action {
        return migrate::run(config, to_etcd, state, request.format).unwrap_or_else(Failure::tell);
    }
    if let Action::DebugBundle { folder } = &request.action {
        return bundle::run(config, &request, folder).unwrap_or_else(Failure::tell);
    }
    open_files::raise();
    if moves_much(&request.action) {
        // An archiver that waits for a processor records late commit times.
        if !matches!(request.action, Action::Archive { .. }) {
            inherited::let_others_first();
        }
        memory::stay_small();
    }
    let client = match connect(config, &request) {
        Ok(client) => client,
        Err(error) => {
            say(format_args!("tandem: {error}"));
            suggest_identities(config, &name_for(config, &request));
            return Exit::Usage;
        }
    };
    let limits = config.machine_limits();
    let timeout = request.timeout.unwrap_or(match request.action {
        Action::WaitReady { .. } => WAIT_TIMEOUT,
        Action::StopCluster { .. } => STOP_TIMEOUT,
        Action::Rebalance { cancel: false }
        | Action::Drain { .. }
        | Action::Membership(..)
        | Action::SetCopies { .. }
        | Action::Restart { .. } => MOVE_TIMEOUT,
        _ => TIMEOUT + Duration::from(limits.standstill()),
    });
    // Those that wait say what for by themselves.
    let waits = matches!(request.action, Action::WaitReady { .. } | Action::Status { .. });
    let silence = (!waits).then(|| silence::Watch::start(config, &client));
    let (format, writes) = (request.format, request.writes);
    let (config, name) = (config.clone(), name_for(config, &request));
    let context = Context { client, config, name, limits, timeout, format, writes };
    let performed = perform(&context, request.action);
    drop(silence);
    let exit = match performed {
        Ok(exit) => exit,
        // The client stopped by itself. That, not the operation that noticed it, is the cause.
        Err(failure) if context.client.has_stopped() => {
            let reason = block_on(context.client.stopped());
            Failure { words: format!("{reason}; {}", failure.words), ..failure }.tell()
        }
        Err(failure) if let Some(reason) = context.client.revocation() => {
            let words = format!("access denied: {reason}");
            if failure.exit == Exit::Unknown {
                Failure { words: format!("{words}; {}", failure.words), ..failure }.tell()
            } else {
                Failure { exit: Exit::Refused, words }.tell()
            }
        }
        Err(failure) => {
            let exit = failure.tell();
            let lost = matches!(exit, Exit::Unavailable | Exit::Unknown);
            if let Some(reason) = context.client.last_failure().filter(|_| lost) {
                say(format_args!("tandem: last connection error: {reason}"));
            }
            exit
        }
    };
    done(context.client);
    exit
}

/// Names the identities that have a certificate on this machine, if `name` has none.
fn suggest_identities(config: &ClusterConfig, name: &str) {
    let is_present = |name: &str| {
        let identity = config.client_or_admin(name);
        identity.map(|it| config.credential_files(&it).certificate.exists())
    };
    let all = config.clients().iter().chain(config.admins()).map(String::as_str);
    let present: Vec<&str> = all.filter(|it| is_present(it) == Some(true)).take(10).collect();
    if is_present(name) == Some(false) && !present.is_empty() {
        say(format_args!(
            "tandem: the command ran as \"{name}\"; this machine has certificates for: {}. Select \
             an identity with --as NAME",
            present.join(", ")
        ));
    }
}

fn connect(config: &ClusterConfig, request: &ClientRequest) -> Result<Client, ConnectError> {
    let mut options = ClientOptions::from_config(config, &name_for(config, request))?;
    if let Some(timeout) = request.timeout {
        options.timeout = timeout;
    }
    if is_brief(&request.action) {
        memory::stay_small();
        return Client::connect_briefly(options);
    }
    Client::connect(options)
}

/// Who a command is by: the first in the configuration that may do it, unless one was named.
fn name_for(config: &ClusterConfig, request: &ClientRequest) -> String {
    let (may, names) = match request.action {
        Action::Revive { .. }
        | Action::Recover { .. }
        | Action::AcceptLoss { .. }
        | Action::Replace { .. }
        | Action::Drain { .. }
        | Action::Membership(..)
        | Action::Undrain { .. }
        | Action::Rebalance { .. }
        | Action::Plan(_)
        | Action::MovePrimary { .. }
        | Action::SetCopies { .. }
        | Action::Restart { .. }
        | Action::Fence { .. }
        | Action::StopCluster { .. }
        | Action::Backup { .. }
        | Action::Archive { .. }
        | Action::Config(_)
        | Action::Revoke(_)
        | Action::Restore(_) => ("admin", config.admins()),
        _ => ("client", config.clients()),
    };
    match (&request.name, names.first()) {
        (Some(name), _) | (None, Some(name)) => name.clone(),
        (None, None) => format!("(any {may})"),
    }
}

/// Whether the command reads or writes a large part of the cluster, and has time.
fn moves_much(action: &Action) -> bool {
    matches!(
        action,
        Action::Export { .. }
            | Action::Import(_)
            | Action::Backup { .. }
            | Action::Archive { .. }
            | Action::Restore(_)
    )
}

/// Whether the command asks little and ends.
fn is_brief(action: &Action) -> bool {
    match action {
        Action::Scan { .. }
        | Action::Watch { .. }
        | Action::Lock(_)
        | Action::Lease(_)
        | Action::GetSeveral { .. }
        | Action::DeleteSeveral { .. }
        | Action::Count { .. }
        | Action::Export { .. }
        | Action::Import(_)
        | Action::Status { watch: Some(_), .. }
        | Action::Backup { .. }
        | Action::Archive { .. }
        | Action::Restore(_) => false,
        Action::Get { .. }
        | Action::Lifetime { .. }
        | Action::Put { .. }
        | Action::PutLeased { .. }
        | Action::Delete { .. }
        | Action::Cas { .. }
        | Action::Incr { .. }
        | Action::Transact { .. }
        | Action::Status { watch: None, .. }
        | Action::WaitReady { .. }
        | Action::Revive { .. }
        | Action::Fence { .. }
        | Action::Recover { .. }
        | Action::AcceptLoss { .. }
        | Action::Replace { .. }
        | Action::Drain { .. }
        | Action::Membership(..)
        | Action::Undrain { .. }
        | Action::Rebalance { .. }
        | Action::Plan(_)
        | Action::MovePrimary { .. }
        | Action::SetCopies { .. }
        | Action::Restart { .. }
        | Action::StopCluster { .. }
        | Action::Config(_)
        | Action::Revoke(_)
        | Action::VerifyBackup { .. }
        | Action::DebugBundle { .. }
        | Action::MigrateMeta { .. } => true,
    }
}

fn perform(context: &Context, action: Action) -> Result<Exit, Failure> {
    match action {
        Action::Get { key, from } => data::get(context, key, from),
        Action::Lifetime { key } => data::lifetime(context, key),
        Action::Put { key, value, lifetime } => data::put(context, key, read(value)?, lifetime),
        Action::PutLeased { key, value, lease } => {
            data::put_leased(context, key, read(value)?, &lease)
        }
        Action::Lease(leasing) => lease::run(context, leasing),
        Action::Delete { key } => data::delete(context, key),
        Action::Cas { key, expect, value, lifetime } => {
            data::cas(context, key, expect, value.map(read).transpose()?, lifetime)
        }
        Action::Incr { key, by } => data::incr(context, key, by),
        Action::Transact { steps } => transaction::run(context, &steps),
        Action::Scan { prefix, limit, keys_only } => data::scan(context, &prefix, limit, keys_only),
        Action::Lock(taking) => lock::run(context, taking),
        Action::GetSeveral { keys, from } => several::get(context, keys, from),
        Action::DeleteSeveral { keys, prefix, dry_run } => {
            several::delete(context, keys, prefix, dry_run)
        }
        Action::Count { prefix } => several::count(context, prefix),
        Action::Watch { prefix, is_one_key, from, limit } => {
            changes::run(context, prefix, is_one_key, from, limit)
        }
        Action::Export { prefix } => data::export(context, &prefix),
        Action::Import(import) => import::run(context, &import),
        Action::Status { sets, watch: None, judge } => operate::status(context, sets, judge),
        Action::Status { sets, watch: Some(every), .. } => watch::run(context, sets, every),
        Action::WaitReady { judge } => operate::wait_ready(context, judge),
        Action::Revive { sets } => operate::revive(context, sets),
        Action::Fence { member, accept_loss } => operate::fence(context, member, accept_loss),
        Action::Recover { sets, from, accept_loss } => {
            losses::recover(context, sets, from, accept_loss)
        }
        Action::AcceptLoss { sets } => losses::accept(context, sets),
        Action::Replace { server } => shortages::replace(context, server),
        Action::Drain { server } => moves::drain(context, server),
        Action::Rebalance { cancel: false } => moves::rebalance(context),
        Action::Rebalance { cancel: true } => moves::cancel(context),
        Action::Plan(command) => moves::plan(context, command),
        Action::Membership(server, wish) => moves::membership(context, server, wish),
        Action::Undrain { server } => moves::undrain(context, server),
        Action::MovePrimary { set, server } => moves::move_primary(context, set, server),
        Action::SetCopies { copies } => moves::set_copies(context, copies),
        Action::Restart { servers, dry_run } => restart::run(context, &servers, dry_run),
        Action::StopCluster { accept_loss } => stop::stop_cluster(context, accept_loss),
        Action::Backup { folder } => backup::take(context, &folder),
        Action::Archive { folder, keeping } => backup::archive(context, &folder, keeping),
        Action::Restore(restore) => backup::restore(context, &restore),
        Action::Revoke(command) => revoke::run(context, command),
        Action::Config(command) => settings::run(context, command),
        Action::VerifyBackup { folder } => backup::verify(&folder, context.format),
        Action::DebugBundle { .. } | Action::MigrateMeta { .. } => Err(Failure::usage(
            "internal error: this command does not use a cluster connection".to_owned(),
        )),
    }
}

fn read(input: Input) -> Result<Bytes, Failure> {
    let (name, from): (_, Box<dyn Read>) = match input {
        Input::Given(value) => return Ok(value),
        Input::Standard => ("standard input".to_owned(), Box::new(io::stdin())),
        Input::File(path) => {
            let name = path.display().to_string();
            let file = std::fs::File::open(path);
            (name.clone(), Box::new(file.map_err(|error| unreadable(&name, &error))?))
        }
    };
    let mut value = Vec::new();
    let read = from.take(INPUT_BYTES_MAX + 1).read_to_end(&mut value);
    read.map_err(|error| unreadable(&name, &error))?;
    if value.len() as u64 > INPUT_BYTES_MAX {
        let words = format!(
            "the value in {name} is too large: the limit is at most {} MiB",
            INPUT_BYTES_MAX >> 20
        );
        return Err(Failure { exit: Exit::Refused, words });
    }
    Ok(value.into())
}

fn unreadable(name: &str, error: &io::Error) -> Failure {
    Failure::usage(format!("cannot read {name}: {error}"))
}
