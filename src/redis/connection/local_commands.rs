//! Commands that the sidecar handles itself: `HELLO`, `CLIENT`, `INFO`, `CONFIG` and
//! others.

use bytes::Bytes;

use super::RespConnection;
use super::client_commands::{self, checked_name};
use super::multi::{MultiState, WatchedKeys};
use super::pending::ClientReplyMode;
use super::subscriptions::Subscriptions;
use crate::commands::errors::not_an_integer;
use crate::commands::parsed::LocalCommand;
use crate::commands::subscribers::SubscriptionKind;
use crate::commands::{is_keyword, syntax_error};
use crate::introspection::{REDIS_VERSION, acl, command_info, config, info};
use crate::resp::number::integer;
use crate::resp::reply::{RespReply, RespVersion};
use crate::state::clients::ClientActivity;

impl RespConnection {
    pub(super) async fn run_local(&mut self, command: LocalCommand, args: &[Bytes]) -> RespReply {
        let result = match command {
            LocalCommand::Acl => acl::run(&self.server, &args[1..]),
            LocalCommand::Auth => self.auth(&args[1..]),
            LocalCommand::Client => {
                self.publish_activity();
                client_commands::run(&mut self.socket, &args[1..]).await
            }
            LocalCommand::Command => command_info::run(&args[1..]),
            LocalCommand::Config => config::run(&self.server, &args[1..]).await,
            LocalCommand::Discard => match self.multi.take() {
                Some(_) => {
                    self.watched = WatchedKeys::default();
                    Ok(RespReply::OK)
                }
                None => Err(RespReply::error("ERR DISCARD without MULTI")),
            },
            LocalCommand::Hello => self.hello(&args[1..]),
            LocalCommand::Info => Ok(info::run(&self.server, &args[1..]).await),
            LocalCommand::Monitor => {
                self.server.user.monitors.add(&self.socket.record.pushes);
                Ok(RespReply::OK)
            }
            LocalCommand::Multi => {
                self.multi = Some(MultiState::default());
                Ok(RespReply::OK)
            }
            LocalCommand::PubSub => {
                self.server.cluster.user().subscribers.describe(&args[1], &args[2..])
            }
            LocalCommand::Select(database) => {
                self.database = database;
                Ok(RespReply::OK)
            }
            LocalCommand::Quit => {
                self.socket.is_closing = true;
                Ok(RespReply::OK)
            }
            LocalCommand::Reset => {
                self.reset();
                Ok(RespReply::Simple("RESET"))
            }
            LocalCommand::Slowlog => self.server.user.slowlog.run(&args[1..]),
            LocalCommand::Unwatch => {
                self.watched = WatchedKeys::default();
                Ok(RespReply::OK)
            }
            LocalCommand::Wait => self.wait_replicas(&args[1..]).await,
            LocalCommand::Subscribe(_) | LocalCommand::Unsubscribe(_) => {
                let RespConnection { socket, runner, subscriptions, .. } = self;
                Ok(Box::pin(subscriptions.change_in_exec(socket, runner, command, &args[1..]))
                    .await)
            }
            LocalCommand::Exec | LocalCommand::Sync | LocalCommand::Watch => Err(syntax_error()),
        };
        result.unwrap_or_else(|error| error)
    }

    /// Makes the connection's state visible to `CLIENT LIST`.
    pub(super) fn publish_activity(&self) {
        self.socket.record.activity.set(ClientActivity {
            database: self.database.index(),
            channels: self.subscriptions.count(SubscriptionKind::Channel),
            patterns: self.subscriptions.count(SubscriptionKind::Pattern),
            shard_channels: self.subscriptions.count(SubscriptionKind::ShardChannel),
            queued: self.multi.as_ref().map(|it| it.command_count()),
            watched_keys: self.watched.count(),
            input_bytes: self.socket.input.buffered_bytes(),
            output_bytes: self.socket.output.buffer.len(),
            version: self.socket.version,
            redirect: self.socket.tracking.as_ref().map(|tracking| tracking.redirect_id()),
        });
    }

    /// Restores the state of a new connection.
    fn reset(&mut self) {
        self.socket.tracking = None;
        self.move_to(self.server.default_server());
        self.subscriptions = Subscriptions::default();
        self.multi = None;
        self.watched = WatchedKeys::default();
        self.database = self.server.cluster.options.database;
        self.server.user.monitors.remove(&self.socket.record.pushes);
        let socket = &mut self.socket;
        socket.tracking = None;
        socket.record.pushes.take();
        let mut labels = socket.record.labels.borrow_mut();
        labels.name.clear();
        labels.no_evict = false;
        labels.no_touch = false;
        socket.unanswered.set_mode(ClientReplyMode::On);
        socket.version = RespVersion::Resp2;
        socket.needs_auth = self.server.cluster.options.needs_auth();
    }

    fn hello(&mut self, args: &[Bytes]) -> Result<RespReply, RespReply> {
        let mut version = self.socket.version;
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
        let (mut login, mut name) = (None, None);
        while let Some(arg) = rest.next() {
            match rest.as_slice() {
                [user, password, ..] if is_keyword(arg, "auth") => {
                    login = Some([user.clone(), password.clone()]);
                    rest.nth(1);
                }
                [given, ..] if is_keyword(arg, "setname") => {
                    name = Some(checked_name(given)?);
                    rest.next();
                }
                _ => {
                    let arg = String::from_utf8_lossy(arg);
                    return Err(RespReply::error(format!(
                        "ERR Syntax error in HELLO option '{arg}'"
                    )));
                }
            }
        }
        if let Some(login) = login {
            self.auth(&login)?;
        }
        if self.socket.needs_auth {
            return Err(RespReply::error(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
                 HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client \
                 and select the RESP protocol version at the same time",
            ));
        }
        if let Some(name) = name {
            self.socket.record.labels.borrow_mut().name = name;
        }
        self.socket.version = version;
        let proto = if version == RespVersion::Resp2 { 2 } else { 3 };
        let pair = |name: &str, value| (RespReply::bulk(name), value);
        Ok(RespReply::Map(vec![
            pair("server", RespReply::bulk("redis")),
            pair("version", RespReply::bulk(REDIS_VERSION)),
            pair("proto", RespReply::Integer(proto)),
            pair("id", RespReply::Integer(self.socket.record.id as i64)),
            pair("mode", RespReply::bulk("standalone")),
            pair("role", RespReply::bulk("master")),
            pair("modules", RespReply::Array(Vec::new())),
        ]))
    }

    /// `WAIT`: the smallest number of secondaries of any key set. Secondaries have every
    /// acknowledged write.
    async fn wait_replicas(&self, args: &[Bytes]) -> Result<RespReply, RespReply> {
        for arg in args {
            if integer(arg).ok_or_else(not_an_integer)? < 0 {
                return Err(RespReply::error("ERR timeout is negative"));
            }
        }
        let view = self.server.cluster.client.view(self.server.cluster.options.timeout).await;
        let view = view.map_err(RespReply::no_effect)?;
        let configurations = view.sets.iter().filter_map(|it| it.configuration.as_ref());
        let fewest = configurations.map(|it| it.secondaries.len()).min();
        Ok(RespReply::Integer(fewest.unwrap_or(0) as i64))
    }
}
