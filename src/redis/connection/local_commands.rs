//! Commands that the sidecar handles itself: `AUTH`, `HELLO`, `CLIENT`, `INFO`, `CONFIG` and
//! others.

use bytes::Bytes;
use tandem_os::clock;

use super::RespConnection;
use super::multi::{MultiState, WatchedKeys};
use crate::commands::parsed::LocalCommand;
use crate::commands::{
    COMMANDS, CommandSpec, KeySpec, find, is_keyword, syntax_error, wrong_arity,
};
use crate::execution::errors::not_an_integer;
use crate::glob;
use crate::resp::number::integer;
use crate::resp::reply::{RespReply, RespVersion};

/// The Redis version that the sidecar reports.
const REDIS_VERSION: &str = "7.2.0";

/// The parameters of `CONFIG GET`. Client libraries query some of them when they connect.
const SETTINGS: &[(&str, &str)] = &[
    ("appendonly", "yes"),
    ("databases", "1"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("notify-keyspace-events", "KEg$"),
    ("save", ""),
    ("timeout", "0"),
];

impl RespConnection {
    pub(super) async fn run_local(&mut self, command: LocalCommand, args: &[Bytes]) -> RespReply {
        let result = match command {
            LocalCommand::Auth => self.auth(&args[1..]),
            LocalCommand::Client => self.client(&args[1..]),
            LocalCommand::Command => describe_commands(&args[1..]),
            LocalCommand::Config => config(&args[1..]),
            LocalCommand::Discard => match self.multi.take() {
                Some(_) => {
                    self.watched = WatchedKeys::default();
                    Ok(RespReply::OK)
                }
                None => Err(RespReply::error("ERR DISCARD without MULTI")),
            },
            LocalCommand::Hello => self.hello(&args[1..]),
            LocalCommand::Info => Ok(self.info(&args[1..])),
            LocalCommand::Multi => {
                self.multi = Some(MultiState::default());
                Ok(RespReply::OK)
            }
            LocalCommand::Quit => {
                self.is_closing = true;
                Ok(RespReply::OK)
            }
            LocalCommand::Reset => {
                self.reset();
                Ok(RespReply::Simple("RESET"))
            }
            LocalCommand::Unwatch => {
                self.watched = WatchedKeys::default();
                Ok(RespReply::OK)
            }
            LocalCommand::Wait => self.wait_replicas(&args[1..]).await,
            LocalCommand::Exec
            | LocalCommand::Watch
            | LocalCommand::Subscribe(_)
            | LocalCommand::Unsubscribe(_) => Err(syntax_error()),
        };
        result.unwrap_or_else(|error| error)
    }

    fn auth(&mut self, args: &[Bytes]) -> Result<RespReply, RespReply> {
        let wrong =
            || RespReply::error("WRONGPASS invalid username-password pair or user is disabled.");
        match (args, &self.server.options.password) {
            ([_], None) => Err(RespReply::error(
                "ERR AUTH <password> called without any password configured for the default user. \
                 Are you sure your configuration is correct?",
            )),
            ([user, _], _) if user != "default" => Err(wrong()),
            ([given] | [_, given], Some(password)) if !constant_time_eq(given, password) => {
                Err(wrong())
            }
            ([_] | [_, _], _) => {
                self.needs_auth = false;
                Ok(RespReply::OK)
            }
            _ => Err(syntax_error()),
        }
    }

    fn hello(&mut self, args: &[Bytes]) -> Result<RespReply, RespReply> {
        let mut version = self.version;
        let mut rest = args.iter();
        if let Some(arg) = rest.next() {
            version = match integer(arg) {
                Some(2) => RespVersion::Resp2,
                Some(3) => RespVersion::Resp3,
                Some(_) => return Err(RespReply::error("NOPROTO unsupported protocol version")),
                None => {
                    let message = "ERR Protocol version is not an integer or out of range";
                    return Err(RespReply::error(message));
                }
            };
        }
        let mut name = None;
        while let Some(arg) = rest.next() {
            match rest.as_slice() {
                [user, password, ..] if is_keyword(arg, "auth") => {
                    self.auth(&[user.clone(), password.clone()])?;
                    rest.nth(1);
                }
                [given, ..] if is_keyword(arg, "setname") => {
                    name = Some(checked_name(given)?);
                    rest.next();
                }
                _ => {
                    let arg = String::from_utf8_lossy(arg);
                    return Err(RespReply::Error(format!(
                        "ERR Syntax error in HELLO option '{arg}'"
                    )));
                }
            }
        }
        if self.needs_auth {
            return Err(RespReply::error(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
                 HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client \
                 and select the RESP protocol version at the same time",
            ));
        }
        self.name = name.unwrap_or_else(|| self.name.clone());
        self.version = version;
        let proto = if version == RespVersion::Resp2 { 2 } else { 3 };
        let pair = |name: &str, value| (RespReply::bulk(name), value);
        Ok(RespReply::Map(vec![
            pair("server", RespReply::bulk("redis")),
            pair("version", RespReply::bulk(REDIS_VERSION)),
            pair("proto", RespReply::Integer(proto)),
            pair("id", RespReply::Integer(self.id as i64)),
            pair("mode", RespReply::bulk("standalone")),
            pair("role", RespReply::bulk("master")),
            pair("modules", RespReply::Array(Vec::new())),
        ]))
    }

    fn client(&mut self, args: &[Bytes]) -> Result<RespReply, RespReply> {
        let describe = |it: &RespConnection| {
            let name = String::from_utf8_lossy(&it.name).into_owned();
            let resp = if it.version == RespVersion::Resp2 { 2 } else { 3 };
            format!("id={} name={name} db=0 resp={resp}\n", it.id)
        };
        match args {
            [arg] if is_keyword(arg, "id") => Ok(RespReply::Integer(self.id as i64)),
            [arg] if is_keyword(arg, "getname") => Ok(match self.name.is_empty() {
                true => RespReply::Null,
                false => RespReply::Bulk(self.name.clone()),
            }),
            [arg, name] if is_keyword(arg, "setname") => {
                self.name = checked_name(name)?;
                Ok(RespReply::OK)
            }
            [arg, _, _] if is_keyword(arg, "setinfo") => Ok(RespReply::OK),
            [arg] if is_keyword(arg, "info") => Ok(RespReply::bulk(describe(self))),
            [arg, ..] if is_keyword(arg, "list") => Ok(RespReply::bulk(describe(self))),
            [arg, how]
                if (is_keyword(arg, "no-evict") || is_keyword(arg, "no-touch"))
                    && is_switch(how) =>
            {
                Ok(RespReply::OK)
            }
            [arg, how] if is_keyword(arg, "reply") && is_keyword(how, "on") => Ok(RespReply::OK),
            [arg, ..] => {
                let arg = String::from_utf8_lossy(arg);
                Err(RespReply::Error(format!("ERR CLIENT {arg} is not supported")))
            }
            [] => Err(wrong_arity("client")),
        }
    }

    fn info(&self, wanted: &[Bytes]) -> RespReply {
        let server = &self.server;
        let up = clock::now().since(server.since).0 / 1_000_000_000;
        let process = std::process::id();
        let version = env!("CARGO_PKG_VERSION");
        let (clients, commands) = (server.clients.get(), server.commands.get());
        let sections = [
            (
                "Server",
                format!(
                    "redis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\n\
                     tandem_version:{version}\r\nprocess_id:{process}\r\n\
                     uptime_in_seconds:{up}\r\n"
                ),
            ),
            ("Clients", format!("connected_clients:{clients}\r\n")),
            ("Memory", "maxmemory:0\r\nmaxmemory_policy:noeviction\r\n".to_owned()),
            ("Persistence", "loading:0\r\naof_enabled:1\r\n".to_owned()),
            ("Stats", format!("total_commands_processed:{commands}\r\n")),
            ("Replication", "role:master\r\nconnected_slaves:0\r\n".to_owned()),
            ("Cluster", "cluster_enabled:0\r\n".to_owned()),
        ];
        let is_wanted = |name: &str| {
            let all =
                |it: &Bytes| ["all", "default", "everything"].iter().any(|all| is_keyword(it, all));
            wanted.is_empty() || wanted.iter().any(|it| is_keyword(it, name) || all(it))
        };
        let selected = sections.iter().filter(|(name, _)| is_wanted(name));
        let text: Vec<String> =
            selected.map(|(name, lines)| format!("# {name}\r\n{lines}")).collect();
        RespReply::bulk(text.join("\r\n"))
    }

    /// `WAIT`: the smallest number of secondaries of any key set. Secondaries have every
    /// acknowledged write.
    async fn wait_replicas(&self, args: &[Bytes]) -> Result<RespReply, RespReply> {
        for arg in args {
            if integer(arg).ok_or_else(not_an_integer)? < 0 {
                return Err(RespReply::error("ERR timeout is negative"));
            }
        }
        let view = self.server.client.view(self.server.options.timeout).await;
        let view = view.map_err(|reason| RespReply::Error(format!("TRYAGAIN {reason}")))?;
        let configurations = view.sets.iter().filter_map(|it| it.configuration.as_ref());
        let fewest = configurations.map(|it| it.secondaries.len()).min();
        Ok(RespReply::Integer(fewest.unwrap_or(0) as i64))
    }
}

/// Constant-time comparison.
fn constant_time_eq(one: &[u8], other: &[u8]) -> bool {
    let differ = one.iter().zip(other).fold(0, |all, (one, other)| all | (one ^ other));
    one.len() == other.len() && differ == 0
}

fn is_switch(arg: &[u8]) -> bool {
    is_keyword(arg, "on") || is_keyword(arg, "off")
}

fn checked_name(name: &Bytes) -> Result<Bytes, RespReply> {
    if name.iter().all(|it| (b'!'..=b'~').contains(it)) {
        return Ok(Bytes::copy_from_slice(name));
    }
    let message = "ERR Client names cannot contain spaces, newlines or special characters.";
    Err(RespReply::error(message))
}

fn config(args: &[Bytes]) -> Result<RespReply, RespReply> {
    match args {
        [arg, patterns @ ..] if is_keyword(arg, "get") && !patterns.is_empty() => {
            let is_asked = |name: &str| {
                let matches = |it: &Bytes| glob::matches(&it.to_ascii_lowercase(), name.as_bytes());
                patterns.iter().any(matches)
            };
            let found = SETTINGS.iter().filter(|(name, _)| is_asked(name));
            let pair =
                |&(name, value): &(&str, &str)| (RespReply::bulk(name), RespReply::bulk(value));
            Ok(RespReply::Map(found.map(pair).collect()))
        }
        // Applications enable notifications before they subscribe. Notifications are always
        // enabled.
        [arg, name, _] if is_keyword(arg, "set") && is_keyword(name, "notify-keyspace-events") => {
            Ok(RespReply::OK)
        }
        [arg] if is_keyword(arg, "resetstat") => Ok(RespReply::OK),
        _ => Err(RespReply::error(
            "ERR only CONFIG GET is supported; change settings in cluster.toml",
        )),
    }
}

fn describe_commands(args: &[Bytes]) -> Result<RespReply, RespReply> {
    match args {
        [] => Ok(RespReply::Array(COMMANDS.iter().map(command_info).collect())),
        [arg] if is_keyword(arg, "count") => Ok(RespReply::Integer(COMMANDS.len() as i64)),
        [arg, ..] if is_keyword(arg, "docs") => Ok(RespReply::Map(Vec::new())),
        [arg] if is_keyword(arg, "list") => {
            Ok(RespReply::Array(COMMANDS.iter().map(|it| RespReply::bulk(it.name)).collect()))
        }
        [arg] if is_keyword(arg, "info") => describe_commands(&[]),
        [arg, names @ ..] if is_keyword(arg, "info") => {
            let known = |it: &Bytes| find(it).map_or(RespReply::NullArray, command_info);
            Ok(RespReply::Array(names.iter().map(known).collect()))
        }
        [arg, args @ ..] if is_keyword(arg, "getkeys") && !args.is_empty() => {
            let command =
                find(&args[0]).ok_or_else(|| RespReply::error("ERR Invalid command specified"))?;
            command.check_arity(args)?;
            let keys: Vec<RespReply> =
                command.keys_of(args).cloned().map(RespReply::Bulk).collect();
            if keys.is_empty() {
                return Err(RespReply::error("ERR The command has no key arguments"));
            }
            Ok(RespReply::Array(keys))
        }
        _ => Err(RespReply::error(
            "ERR unknown subcommand or wrong number of arguments for 'command'",
        )),
    }
}

fn command_info(command: &CommandSpec) -> RespReply {
    let KeySpec { first, last, stride } = command.keys;
    let flag = if command.is_write { "write" } else { "readonly" };
    let number = |it: i32| RespReply::Integer(i64::from(it));
    RespReply::Array(vec![
        RespReply::bulk(command.name),
        number(command.arity),
        RespReply::Array(vec![RespReply::Simple(flag)]),
        number(first),
        number(last),
        number(stride),
    ])
}
