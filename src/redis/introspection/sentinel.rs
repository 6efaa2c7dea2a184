//! The commands with which the clients of Redis Sentinel find a server.
//!
//! Every sidecar serves all keys, so each one that reaches the cluster names itself as the primary.
//! A client whose sidecar has failed asks the next one. Nothing here reads data, so nothing needs a
//! password, as in a default Sentinel.

use std::collections::BTreeSet;

use bytes::Bytes;
use tandem_protocol::collections::glob;

use super::REDIS_VERSION;
use crate::commands::{is_keyword, quoted, wrong_arity};
use crate::resp::reply::{RespReply, RespVersion};

const SWITCH_CHANNEL: &str = "+switch-master";

/// The channels and patterns of one connection.
const SUBSCRIPTIONS_MAX: usize = 32;

/// The names of services that are remembered.
const REQUESTED_MAX: usize = 64;

#[derive(Clone, Debug)]
pub struct SentinelOptions {
    /// The services in `SENTINEL MASTERS`. A client may ask for any name.
    pub services: Vec<String>,
    /// `None` announces the address at which a client has reached the Sentinel port.
    pub announced_host: Option<String>,
    /// `None` announces the sidecar's own port.
    pub announced_port: Option<u16>,
}

/// What the connections share.
#[derive(Debug, Default)]
pub struct SentinelFacts {
    /// The hosts that run a server. Each of them usually runs a sidecar too.
    pub hosts: usize,
    /// The services that clients have asked for. Some ignore the messages about any other name.
    requested: BTreeSet<String>,
}

/// One connection to the Sentinel port.
pub struct SentinelSession {
    pub version: RespVersion,
    pub has_quit: bool,
    services: Vec<String>,
    run_id: String,
    host: String,
    port: u16,
    /// Each with whether it is a pattern.
    subscriptions: BTreeSet<(bool, Bytes)>,
}

impl SentinelSession {
    pub fn new(options: &SentinelOptions, run_id: u64, host: String, port: u16) -> SentinelSession {
        SentinelSession {
            version: RespVersion::Resp2,
            has_quit: false,
            services: options.services.clone(),
            run_id: format!("{run_id:040x}"),
            host: options.announced_host.clone().unwrap_or(host),
            port: options.announced_port.unwrap_or(port),
            subscriptions: BTreeSet::new(),
        }
    }

    /// The replies to a command. `args` is not empty.
    pub fn run(&mut self, args: &[Bytes], facts: &mut SentinelFacts) -> Vec<RespReply> {
        let name = quoted(&args[0]).to_lowercase();
        let is_subscriber = self.version == RespVersion::Resp2 && !self.subscriptions.is_empty();
        let reply = match (name.as_str(), &args[1..]) {
            ("sentinel", [command, rest @ ..]) => self.sentinel(command, rest, facts),
            ("subscribe" | "psubscribe", names @ [_, ..])
            | ("unsubscribe" | "punsubscribe", names) => return self.subscribe(&name, names),
            ("ping", rest @ ([] | [_])) if is_subscriber => {
                RespReply::bulks(["pong".into(), rest.first().cloned().unwrap_or_default()])
            }
            ("ping", []) => RespReply::Simple("PONG"),
            ("ping" | "echo", [message]) => RespReply::Bulk(message.clone()),
            ("hello", rest) => self.hello(rest.first()),
            ("role", []) => {
                let services = RespReply::array(self.services.iter().map(RespReply::bulk));
                RespReply::array([RespReply::bulk("sentinel"), services])
            }
            ("info", _) => self.info(facts),
            ("client", [command]) if is_keyword(command, "id") => RespReply::Integer(1),
            ("auth" | "client", [_, ..]) => RespReply::OK,
            ("quit", _) => {
                self.has_quit = true;
                RespReply::OK
            }
            ("sentinel" | "subscribe" | "psubscribe" | "ping" | "echo" | "role", _)
            | ("auth" | "client", _) => wrong_arity(&name),
            _ => RespReply::error(format!(
                "ERR unknown command '{name}': this is the Sentinel port, and the keys are at port \
                 {}",
                self.port
            )),
        };
        vec![reply]
    }

    /// The messages that make subscribers reconnect, because `lost_host` has failed.
    pub fn on_host_lost(&self, lost_host: &str, facts: &SentinelFacts) -> Vec<RespReply> {
        let SentinelSession { host, port, .. } = self;
        let mut messages = Vec::new();
        for (is_pattern, name) in &self.subscriptions {
            let header = if *is_pattern && glob::matches(name, SWITCH_CHANNEL.as_bytes()) {
                vec![RespReply::bulk("pmessage"), RespReply::Bulk(name.clone())]
            } else if name == SWITCH_CHANNEL {
                vec![RespReply::bulk("message")]
            } else {
                continue;
            };
            for service in BTreeSet::from_iter(self.services.iter().chain(&facts.requested)) {
                let text = format!("{service} {lost_host} {port} {host} {port}");
                let body = [RespReply::bulk(SWITCH_CHANNEL), RespReply::bulk(text)];
                messages.push(RespReply::Push([&header[..], &body].concat()));
            }
        }
        messages
    }

    fn sentinel(&self, command: &[u8], args: &[Bytes], facts: &mut SentinelFacts) -> RespReply {
        let command = quoted(command).to_lowercase();
        if let [service] = args
            && facts.requested.len() < REQUESTED_MAX
            && service.iter().all(u8::is_ascii_graphic)
        {
            facts.requested.insert(quoted(service).to_string());
        }
        match (command.as_str(), args) {
            ("get-master-addr-by-name" | "get-primary-addr-by-name", [_]) => {
                RespReply::array([&self.host, &self.port.to_string()].map(RespReply::bulk))
            }
            ("masters" | "primaries", []) => {
                RespReply::array(self.services.iter().map(|name| self.describe(name, facts)))
            }
            ("master" | "primary", [name]) => self.describe(&quoted(name), facts),
            // A client keeps the addresses that it was configured with, and reads from the primary.
            ("replicas" | "slaves" | "sentinels", [_]) => RespReply::array([]),
            ("myid", []) => RespReply::bulk(&self.run_id),
            ("ckquorum", [_]) => RespReply::OK,
            _ => RespReply::error(format!(
                "ERR unknown subcommand or wrong number of arguments for 'sentinel|{command}'. \
                 Tandem fails over by itself, and answers only the commands that find a server"
            )),
        }
    }

    fn describe(&self, service: &str, facts: &SentinelFacts) -> RespReply {
        let (port, others) = (self.port.to_string(), facts.hosts.saturating_sub(1).to_string());
        let fields = [
            ("name", service),
            ("ip", &self.host),
            ("port", &port),
            ("runid", &self.run_id),
            ("flags", "master"),
            ("role-reported", "master"),
            ("num-slaves", "0"),
            ("num-other-sentinels", &others),
            ("quorum", "1"),
        ];
        RespReply::fields(fields.map(|(name, value)| (name, RespReply::bulk(value))))
    }

    fn info(&self, facts: &SentinelFacts) -> RespReply {
        let SentinelSession { host, port, run_id, services, .. } = self;
        let mut lines = vec![
            format!("# Server\r\nredis_version:{REDIS_VERSION}\r\nredis_mode:sentinel"),
            format!("run_id:{run_id}\r\n\r\n# Sentinel\r\nsentinel_masters:{}", services.len()),
        ];
        lines.extend(services.iter().enumerate().map(|(index, name)| {
            let counts = format!("slaves=0,sentinels={}", facts.hosts);
            format!("master{index}:name={name},status=ok,address={host}:{port},{counts}")
        }));
        RespReply::Verbatim { format: *b"txt", text: (lines.join("\r\n") + "\r\n").into() }
    }

    fn hello(&mut self, version: Option<&Bytes>) -> RespReply {
        self.version = match version.map(|number| &number[..]) {
            None => self.version,
            Some(b"2") => RespVersion::Resp2,
            Some(b"3") => RespVersion::Resp3,
            Some(_) => return RespReply::error("NOPROTO unsupported protocol version"),
        };
        RespReply::fields([
            ("server", RespReply::bulk("redis")),
            ("version", RespReply::bulk(REDIS_VERSION)),
            ("proto", RespReply::Integer(if self.version == RespVersion::Resp3 { 3 } else { 2 })),
            ("id", RespReply::Integer(1)),
            ("mode", RespReply::bulk("sentinel")),
            ("modules", RespReply::array([])),
        ])
    }

    fn subscribe(&mut self, command: &str, names: &[Bytes]) -> Vec<RespReply> {
        let (is_pattern, is_removal) = (command.starts_with('p'), command.contains("un"));
        let mut names = Vec::from_iter(names.iter().map(|name| Bytes::copy_from_slice(name)));
        if !is_removal && self.subscriptions.len() + names.len() > SUBSCRIPTIONS_MAX {
            return vec![RespReply::error("ERR too many subscriptions for a Sentinel connection")];
        }
        if names.is_empty() {
            let of_kind = self.subscriptions.iter().filter(|(kind, _)| *kind == is_pattern);
            names.extend(of_kind.map(|(_, name)| name.clone()));
        }
        let confirmation = |name, count: usize| {
            let count = RespReply::Integer(count as i64);
            RespReply::Push(vec![RespReply::bulk(command), RespReply::value(name), count])
        };
        if names.is_empty() {
            return vec![confirmation(None, self.subscriptions.len())];
        }
        let change = |name: Bytes| {
            if is_removal {
                self.subscriptions.remove(&(is_pattern, name.clone()));
            } else {
                self.subscriptions.insert((is_pattern, name.clone()));
            }
            confirmation(Some(name), self.subscriptions.len())
        };
        names.into_iter().map(change).collect()
    }
}
