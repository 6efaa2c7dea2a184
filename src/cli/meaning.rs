//! What the arguments mean.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use tandem_client::{ReadFrom, WatchFrom, WriteTo};
use tandem_config::loopback_example;
use tandem_protocol::message::{Expect, Membership, MoveCommand};
use tandem_protocol::text;
use tandem_protocol::types::{KeySet, ServerId};
use tandem_redis::Listen;
use tandem_server::Format;
use tandem_server::meta::REBUILD_WAIT;
use tandem_server::process_config::Overrides;

use super::arguments::{
    AckCopies, Admin, Arguments, CONFIG, Cas, Command, Config, Expected, LEASE_TTL, Lease,
    Metaserver, OneServer, OutputFormat, Prefix, ReadCopy, Reads, Role, RowStore, Servers, Source,
    Term,
};
use crate::run::{
    Action, ClientRequest, ConfigCommand, Import, Input, Keeping, Layout, Leasing, Purpose, Resp,
    Restore, RevokeCommand, Step, Taking,
};

/// What the arguments mean.
#[derive(Debug, PartialEq)]
pub(super) enum Invocation {
    Meta {
        config: PathBuf,
        id: Option<u16>,
        own: Overrides,
    },
    Rebuild {
        config: PathBuf,
        own: Overrides,
        wait: Duration,
        without: Vec<ServerId>,
        format: Format,
    },
    Server {
        config: PathBuf,
        id: ServerId,
        own: Overrides,
    },
    Export {
        config: PathBuf,
        id: Option<ServerId>,
        state: Option<PathBuf>,
        prefix: Bytes,
        format: Format,
    },
    Client {
        config: PathBuf,
        request: ClientRequest,
    },
    /// Takes commands from a terminal.
    Shell {
        config: PathBuf,
        name: Option<String>,
        timeout: Option<Duration>,
    },
    /// Serves programs that speak Redis's protocol.
    Resp {
        config: PathBuf,
        name: Option<String>,
        timeout: Option<Duration>,
        resp: Resp,
    },
    Completions {
        shell: clap_complete::Shell,
    },
    /// Writes the manual pages.
    Manual {
        folder: PathBuf,
    },
    /// Prints this text.
    Text(String),
}

impl Invocation {
    /// # Errors
    /// Arguments that do not go together, in words for a person.
    pub(super) fn new(arguments: Arguments) -> Result<Invocation, String> {
        let resp = resp(&arguments)?;
        let Arguments {
            role, config, id, advertise, state, name, timeout, output, command, ..
        } = arguments;
        // An orchestrator may set a variable to nothing.
        let is_set = |it: &OsString| !it.is_empty();
        let config = Some(config).filter(is_set).map_or_else(|| CONFIG.into(), PathBuf::from);
        let advertise = advertise.into_iter().filter(|it| !it.is_empty()).collect();
        let own = Overrides { advertise, state: state.filter(is_set).map(PathBuf::from) };
        let name = name.filter(|it| !it.is_empty());
        let (id, timeout) = (id.and_then(|it| it.0), timeout.and_then(|it| it.0));
        let format = match output {
            OutputFormat::Table => Format::People,
            OutputFormat::Json => Format::Json,
        };
        match (role, command) {
            (Role::Client, None) if let Some(resp) = resp => {
                Ok(Invocation::Resp { config, name, timeout, resp })
            }
            _ if resp.is_some() => {
                Err("--resp runs the Redis sidecar; it takes no command and no other --role"
                    .to_owned())
            }
            (Role::Meta, Some(Command::Rebuild { wait, without, state })) => {
                let wait = wait.unwrap_or(REBUILD_WAIT);
                let own = Overrides { state: state.or(own.state), ..own };
                Ok(Invocation::Rebuild { config, own, wait, without, format })
            }
            (Role::Server, Some(Command::Export { prefix, state, id: named })) => {
                let (id, state) = (named.or(id).map(ServerId), state.or(own.state));
                let prefix = prefix_of(prefix)?;
                Ok(Invocation::Export { config, id, state, prefix, format })
            }
            (_, Some(Command::Version)) => Ok(Invocation::Text(match format {
                Format::People => format!("tandem {}\n", super::version()),
                Format::Json => {
                    let commit = super::version().split_once(" (");
                    let commit = commit.map(|it| it.1.trim_end_matches(')'));
                    let version = env!("CARGO_PKG_VERSION");
                    let version = serde_json::json!({ "version": version, "commit": commit });
                    format!("{version}\n")
                }
            })),
            (Role::Meta | Role::Server, Some(_)) => {
                Err("this command does not run with that --role; remove --role".to_owned())
            }
            (Role::Meta, None) => Ok(Invocation::Meta { config, id, own }),
            (Role::Server, None) => match id {
                Some(id @ 1..) => Ok(Invocation::Server { config, id: ServerId(id), own }),
                Some(0) | None => {
                    Err("--role server requires --id N, where N is 1 or greater".to_owned())
                }
            },
            (Role::Client, None) if std::io::stdin().is_terminal() => {
                Ok(Invocation::Shell { config, name, timeout })
            }
            (Role::Client, None) => Err("no command given, and the interactive shell requires a \
                                         terminal; see `tandem --help`"
                .to_owned()),
            (Role::Client, Some(Command::Completions { shell })) => {
                Ok(Invocation::Completions { shell })
            }
            (Role::Client, Some(Command::Manual { folder })) => Ok(Invocation::Manual { folder }),
            (Role::Client, Some(Command::ExampleConfig { name, servers, port })) => {
                if u32::from(port) + u32::from(servers) + 1 > u32::from(u16::MAX) {
                    let ports = u32::from(servers) + 2;
                    return Err(format!(
                        "--port {port} is too high: the cluster needs {ports} consecutive ports"
                    ));
                }
                Ok(Invocation::Text(loopback_example(&name, servers, port)))
            }
            (Role::Client, Some(command)) => {
                let writes = writes_of(&command);
                let action = action(command)?;
                let request = ClientRequest { name, timeout, format, writes, action };
                Ok(Invocation::Client { config, request })
            }
        }
    }
}

/// What the options of Redis's protocol say; none without `--resp`.
fn resp(arguments: &Arguments) -> Result<Option<Resp>, String> {
    let Some(address) = arguments.resp.as_deref().filter(|it| !it.is_empty()) else {
        return Ok(None);
    };
    let password_file = arguments.resp_password_file.clone();
    let password_file = password_file.filter(|it| !it.as_os_str().is_empty());
    Ok(Some(Resp {
        listen: listen(address)?,
        password_file,
        may_flush: arguments.resp_flush,
        may_split: arguments.resp_split,
        is_unordered: arguments.resp_unordered,
        reply_bytes_max: arguments.resp_reply_buffer,
        clients_max: arguments.resp_clients,
    }))
}

/// A port, an address or a socket's path.
fn listen(address: &str) -> Result<Listen, String> {
    let address = address.trim();
    if let Some(path) = address.strip_prefix("unix:") {
        return Ok(Listen::Unix(path.into()));
    }
    if address.parse::<u16>().is_ok() {
        return Ok(Listen::Tcp(format!("127.0.0.1:{address}")));
    }
    match address.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
            Ok(Listen::Tcp(address.to_owned()))
        }
        _ => Err(format!("--resp expects PORT, HOST:PORT or unix:PATH, not {address}")),
    }
}

fn action(command: Command) -> Result<Action, String> {
    let key_of = |key| bytes("KEY", key);
    let keys_of = |keys: Vec<OsString>| keys.into_iter().map(key_of).collect::<Result<Vec<_>, _>>();
    Ok(match command {
        Command::Get { prefix: Some(prefix), limit, keys_only, .. } => {
            Action::Scan { prefix: bytes("--prefix", prefix)?, limit, keys_only }
        }
        Command::Get { limit: Some(_), .. } | Command::Get { keys_only: true, .. } => {
            return Err("--limit and --keys-only require --prefix".to_owned());
        }
        Command::Get { keys, reads, .. } => {
            let from = reads_of(&reads)?;
            match keys_of(keys)?.as_slice() {
                [key] => Action::Get { key: key.clone(), from },
                keys => Action::GetSeveral { keys: keys.to_vec(), from },
            }
        }
        Command::Put { key, source, lifetime, lease, .. } => {
            let (key, value) = (key_of(key)?, input(source)?);
            match lease {
                Some(lease) => Action::PutLeased { key, value, lease: bytes("--lease", lease)? },
                None => Action::Put { key, value, lifetime: lifetime.ttl },
            }
        }
        Command::Lease(lease) => Action::Lease(leasing(lease)?),
        Command::Delete { keys, prefix, dry_run, .. } => {
            let prefix = prefix.map(|it| bytes("--prefix", it)).transpose()?;
            match (keys_of(keys)?.as_slice(), prefix) {
                ([key], None) if !dry_run => Action::Delete { key: key.clone() },
                (keys, prefix) => Action::DeleteSeveral { keys: keys.to_vec(), prefix, dry_run },
            }
        }
        Command::Ttl { key } => Action::Lifetime { key: key_of(key)? },
        Command::Count { prefix } => Action::Count { prefix: prefix_of(prefix)? },
        Command::Cas(cas) => compare_and_swap(cas)?,
        Command::Incr { key, by, .. } => Action::Incr { key: key_of(key)?, by: number(&by)? },
        Command::Txn { steps } => {
            let step = |it: OsString| Step::read(it.as_bytes());
            Action::Transact { steps: steps.into_iter().map(step).collect::<Result<_, _>>()? }
        }
        Command::Scan { prefix, limit, keys_only } => {
            Action::Scan { prefix: prefix_of(prefix)?, limit, keys_only }
        }
        Command::Lock { lock, command, term } => {
            Action::Lock(taking(lock, term, Purpose::Run(command))?)
        }
        Command::Elect { office, value, term, .. } => {
            let purpose = match value {
                Some(value) => Purpose::Hold { value: bytes("VALUE", value)? },
                None => Purpose::Listen,
            };
            Action::Lock(taking(office, term, purpose)?)
        }
        Command::Watch { key, prefix, from, state, limit } => {
            let from = match from {
                Some(position) => WatchFrom::Position(position),
                None if state => WatchFrom::State,
                None => WatchFrom::Now,
            };
            let (is_one_key, prefix) = match (key, prefix) {
                (Some(key), _) => (true, bytes("KEY", key)?),
                (None, prefix) => (false, bytes("--prefix", prefix.unwrap_or_default())?),
            };
            Action::Watch { prefix, is_one_key, from, limit }
        }
        Command::Export { state: None, id: None, prefix } => {
            Action::Export { prefix: prefix_of(prefix)? }
        }
        Command::Export { .. } => {
            return Err("--state and --id read the state directory of a stopped server; use \
                        `tandem --role server export`"
                .to_owned());
        }
        Command::Import { path, prefix, outstanding, csv, encoding, verbatim, leased } => {
            let layout = match csv {
                _ if verbatim => Layout::Verbatim,
                Some(separator) => Layout::Cells(separator.0),
                None => Layout::Recognised,
            };
            let (prefix, outstanding) = (bytes("--prefix", prefix)?, usize::from(outstanding));
            let leased = leased.unwrap_or_default();
            Action::Import(Import { path, prefix, outstanding, layout, encoding, leased })
        }
        Command::Status { sets, watch, health } => {
            Action::Status { sets, watch, judge: health.exit_code }
        }
        Command::Wait { health, .. } => Action::WaitReady { judge: health.exit_code },
        Command::Admin(admin) => administer(admin)?,
        Command::Completions { .. }
        | Command::Manual { .. }
        | Command::ExampleConfig { .. }
        | Command::Version => {
            return Err("this command does not connect to a cluster".to_owned());
        }
        Command::Rebuild { .. } => {
            return Err(
                "rebuild runs as the metaserver; use `tandem --role meta rebuild`".to_owned()
            );
        }
    })
}

/// Which copies must have a write.
fn writes_of(command: &Command) -> WriteTo {
    let acks = match command {
        Command::Put { acks, .. } | Command::Delete { acks, .. } | Command::Incr { acks, .. } => {
            acks
        }
        Command::Cas(cas) => &cas.acks,
        _ => return WriteTo::Every,
    };
    match acks.ack {
        AckCopies::Every => WriteTo::Every,
        AckCopies::Primary => WriteTo::Primary,
    }
}

/// Which copy answers.
fn reads_of(reads: &Reads) -> Result<ReadFrom, String> {
    match (reads.read, reads.max_age) {
        (ReadCopy::Any, age) => Ok(ReadFrom::Any { age_max: age.unwrap_or_default() }),
        (ReadCopy::Primary, None) => Ok(ReadFrom::Primary),
        (ReadCopy::Confirmed, None) => Ok(ReadFrom::Confirmed),
        (ReadCopy::Primary | ReadCopy::Confirmed, Some(_)) => {
            Err("--max-age requires --read any; reads from the primary are never stale".to_owned())
        }
    }
}

fn compare_and_swap(Cas { key, expect, wish, lifetime, .. }: Cas) -> Result<Action, String> {
    if wish.delete && lifetime.ttl.is_some() {
        return Err("--ttl cannot be used with --delete".to_owned());
    }
    let expect = match expect {
        Expected { expect: Some(value), .. } => Expect::Value(bytes("--expect", value)?),
        Expected { revision: Some(revision), .. } => Expect::Revision(revision),
        Expected { .. } => Expect::Absent,
    };
    let value = wish.value.map(|value| input(Source { value: Some(value), file: None }));
    let (key, value) = (bytes("KEY", key)?, value.transpose()?);
    Ok(Action::Cas { key, expect, value, lifetime: lifetime.ttl })
}

fn leasing(lease: Lease) -> Result<Leasing, String> {
    let name = |lease| bytes("NAME", lease);
    Ok(match lease {
        Lease::Grant { lease, ttl: None } if is_number(&lease) => {
            let number = lease.display();
            return Err(format!(
                "`lease grant` takes a lease name, but {number} looks like a TTL\n\n  \
                 For a TTL of {number} seconds: tandem lease grant NAME --ttl {number}s\n  \
                 For a lease named {number}: tandem lease grant {number} --ttl {}s",
                LEASE_TTL.as_secs()
            ));
        }
        Lease::Grant { lease, ttl: None } if is_duration(&lease) => {
            let ttl = lease.display();
            return Err(format!(
                "`lease grant` takes a lease name, but {ttl} looks like a TTL; write `tandem lease \
                 grant NAME --ttl {ttl}`, or pass --ttl to use {ttl} as the name"
            ));
        }
        Lease::Grant { lease, ttl } => {
            Leasing::Grant { name: name(lease)?, lifetime: ttl.unwrap_or(LEASE_TTL) }
        }
        Lease::KeepAlive { lease, once } => Leasing::KeepAlive { name: name(lease)?, once },
        Lease::Revoke { lease } => Leasing::Revoke { name: name(lease)? },
        Lease::List => Leasing::List,
    })
}

fn is_duration(word: &OsString) -> bool {
    word.to_str().is_some_and(|it| humantime::parse_duration(it).is_ok())
}

fn is_number(word: &OsString) -> bool {
    !word.is_empty() && word.as_bytes().iter().all(u8::is_ascii_digit)
}

/// The prefix in either of its spellings. Without one, the empty prefix selects all keys.
fn prefix_of(Prefix { positional, prefix }: Prefix) -> Result<Bytes, String> {
    bytes("PREFIX", positional.or(prefix).unwrap_or_default())
}

fn taking(name: OsString, term: Term, purpose: Purpose) -> Result<Taking, String> {
    let Term { ttl: lifetime, wait } = term;
    Ok(Taking { name: bytes("NAME", name)?, lifetime, wait, purpose })
}

fn membership(one: &OneServer, wish: Membership) -> Action {
    match one.dry_run {
        true => Action::Plan(MoveCommand::Membership(one.server, wish)),
        false => Action::Membership(one.server, wish),
    }
}

fn administer(admin: Admin) -> Result<Action, String> {
    Ok(match admin {
        Admin::Revive { sets, .. } => Action::Revive { sets: sets.chosen() },
        Admin::Recover { sets, from, accept_loss } => {
            Action::Recover { sets: sets.chosen(), from, accept_loss }
        }
        Admin::AcceptLoss { sets } => Action::AcceptLoss { sets: sets.chosen() },
        Admin::Replace { server } => Action::Replace { server },
        Admin::Remove(one) => membership(&one, Membership::Removed),
        Admin::Servers(Servers::Forbid(one)) => membership(&one, Membership::Forbidden),
        Admin::Servers(Servers::Allow(one)) => membership(&one, Membership::Joined),
        Admin::Drain { server, dry_run: true } => {
            Action::Plan(MoveCommand::Drain { server, drained: true })
        }
        Admin::Undrain { server, dry_run: true } => {
            Action::Plan(MoveCommand::Drain { server, drained: false })
        }
        Admin::MovePrimary { set, server, dry_run: true } => {
            Action::Plan(MoveCommand::ChoosePrimary { set: KeySet(set), server })
        }
        Admin::Set { replicas, dry_run: true } => {
            Action::Plan(MoveCommand::SetCopies { copies: replicas })
        }
        Admin::Rebalance { dry_run: true, .. } => Action::Plan(MoveCommand::Rebalance),
        Admin::Drain { server, .. } => Action::Drain { server },
        Admin::Undrain { server, .. } => Action::Undrain { server },
        Admin::MovePrimary { set, server, .. } => Action::MovePrimary { set: KeySet(set), server },
        Admin::Set { replicas, .. } => Action::SetCopies { copies: replicas },
        Admin::Rebalance { cancel, .. } => Action::Rebalance { cancel },
        Admin::Fence { member, accept_loss } => Action::Fence { member, accept_loss },
        Admin::Restart { servers, rolling: _, dry_run } => Action::Restart { servers, dry_run },
        Admin::StopCluster { accept_loss } => Action::StopCluster { accept_loss },
        Admin::Backup { folder } => Action::Backup { folder },
        Admin::Archive { folder, keep, full_every } => {
            Action::Archive { folder, keeping: Keeping { keep, full_every } }
        }
        Admin::Restore { folder, prefixes, over, over_ttl, dry_run, at, rate } => {
            let prefixes = prefixes.into_iter().map(|prefix| bytes("PREFIX", prefix));
            let prefixes = prefixes.collect::<Result<_, _>>()?;
            let (directory, over) = (folder, over || over_ttl);
            Action::Restore(Restore { directory, prefixes, over, over_ttl, dry_run, at, rate })
        }
        Admin::Config(Config::Show) => Action::Config(ConfigCommand::Show),
        Admin::Config(Config::Diff { file }) => Action::Config(ConfigCommand::Diff { file }),
        Admin::Config(Config::Apply { file, if_version }) => {
            Action::Config(ConfigCommand::Apply { file, if_version })
        }
        Admin::Revoke { file, id, force, list: _ } => Action::Revoke(match (file, id) {
            (Some(file), _) => RevokeCommand::File { file, force },
            (None, Some(id)) => RevokeCommand::Id { id, force },
            (None, None) => RevokeCommand::List,
        }),
        Admin::VerifyBackup { folder } => Action::VerifyBackup { folder },
        Admin::DebugBundle { folder } => Action::DebugBundle { folder },
        Admin::Meta(Metaserver::Migrate { to, state }) => {
            Action::MigrateMeta { to_etcd: to == RowStore::Etcd, state }
        }
    })
}

fn input(source: Source) -> Result<Input, String> {
    match source {
        Source { file: Some(path), .. } => Ok(Input::File(path)),
        Source { value: Some(value), .. } if value == "-" => Ok(Input::Standard),
        Source { value, .. } => bytes("VALUE", value.unwrap_or_default()).map(Input::Given),
    }
}

/// The bytes that a person means by a word. The error names no part of it: it may be a secret.
fn bytes(name: &str, word: OsString) -> Result<Bytes, String> {
    if !text::is_quoted(word.as_bytes()) {
        return Ok(word.into_vec().into());
    }
    let read = text::read(word.as_bytes());
    read.map(|it| it.into_owned().into()).map_err(|wrong| format!("{name}: {wrong}"))
}

fn number(word: &OsString) -> Result<i64, String> {
    let number = word.to_str().and_then(|it| it.trim().parse().ok());
    number.ok_or_else(|| format!("BY must be an integer from {} to {}", i64::MIN, i64::MAX))
}
