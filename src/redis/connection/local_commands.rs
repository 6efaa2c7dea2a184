//! Commands that the sidecar handles itself: `HELLO`, `CLIENT`, `INFO`, `CONFIG` and
//! others.

use bytes::Bytes;

use super::RespConnection;
use super::client_commands::{self, checked_name};
use super::multi::{MultiState, WatchedKeys};
use super::pending::ClientReplyMode;
use super::subscriptions::Subscriptions;
use crate::commands::parsed::LocalCommand;
use crate::commands::subscribers::SubscriptionKind;
use crate::commands::{is_keyword, syntax_error};
use crate::execution::runner::CommandResult;
use crate::introspection::{REDIS_VERSION, acl, command_info, config, info, persistence};
use crate::resp::number::integer;
use crate::resp::reply::{RespReply, RespVersion};
use crate::state::clients::ClientActivity;

impl RespConnection {
    pub(super) async fn run_local(
        &mut self,
        command: LocalCommand,
        args: &[Bytes],
    ) -> CommandResult {
        match command {
            LocalCommand::Acl => return acl::run(&self.server, &args[1..]),
            LocalCommand::Auth => return self.auth(&args[1..]).await,
            LocalCommand::Client => {
                self.publish_activity();
                return client_commands::run(&mut self.socket, &args[1..]).await;
            }
            LocalCommand::Command => return command_info::run(&args[1..]),
            LocalCommand::Config => return config::run(&self.server, &args[1..]).await,
            LocalCommand::Discard => {
                self.multi.take().ok_or_else(|| RespReply::error("ERR DISCARD without MULTI"))?;
                self.watched = WatchedKeys::default();
            }
            LocalCommand::Hello => {
                let result = self.hello(&args[1..]).await;
                if let Err(error) = &result {
                    Box::pin(self.on_refused(args, error)).await;
                }
                return result;
            }
            LocalCommand::Info => return Ok(info::run(&self.server, &args[1..]).await),
            LocalCommand::MemoryStats => return Ok(info::memory_stats(&self.server).await),
            LocalCommand::Monitor => self.server.user.monitors.add(&self.socket.record.pushes),
            LocalCommand::Multi => self.multi = Some(MultiState::default()),
            LocalCommand::PubSub => {
                return self.server.cluster.user().subscribers.describe(&args[1], &args[2..]);
            }
            LocalCommand::Select(number) => self.database = self.database.select(number),
            LocalCommand::Quit => self.socket.is_closing = true,
            LocalCommand::Reset => {
                self.reset();
                return Ok(RespReply::Simple("RESET"));
            }
            LocalCommand::Save => return persistence::save(&self.server, args).await,
            LocalCommand::Slowlog => return self.server.user.slowlog.run(&args[1..]),
            LocalCommand::Unwatch => self.watched = WatchedKeys::default(),
            LocalCommand::Wait => {
                return persistence::wait(&self.server, &args[1..]).await.map(RespReply::Integer);
            }
            LocalCommand::WaitAof => return persistence::wait_aof(&self.server, &args[1..]).await,
            LocalCommand::Subscribe(_) | LocalCommand::Unsubscribe(_) => {
                let RespConnection { socket, runner, subscriptions, .. } = self;
                let change = subscriptions.apply(socket, runner, command, &args[1..]);
                // These get here only within `EXEC`, where a command has exactly one reply.
                let replies = <[RespReply; 1]>::try_from(Box::pin(change).await);
                return Ok(replies.map_or_else(RespReply::Array, |[only]| only));
            }
            LocalCommand::Exec | LocalCommand::Sync | LocalCommand::Watch => {
                return Err(syntax_error());
            }
        }
        Ok(RespReply::OK)
    }

    /// Makes the connection's state visible to `CLIENT LIST`.
    pub(super) fn publish_activity(&self) {
        self.socket.record.activity.set(ClientActivity {
            database: self.database.index(),
            channels: self.subscriptions.count(SubscriptionKind::Channel),
            patterns: self.subscriptions.count(SubscriptionKind::Pattern),
            shard_channels: self.subscriptions.count(SubscriptionKind::ShardChannel),
            queued: self.multi.as_ref().map(|it| it.calls().len()),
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
        socket.record.pushes.take();
        let mut labels = socket.record.labels.borrow_mut();
        labels.name.clear();
        labels.no_evict = false;
        labels.no_touch = false;
        socket.unanswered.set_mode(ClientReplyMode::On);
        socket.version = RespVersion::Resp2;
        socket.needs_auth = self.server.cluster.options.needs_auth();
    }

    async fn hello(&mut self, args: &[Bytes]) -> Result<RespReply, RespReply> {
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
        let mut login = None;
        let mut name = None;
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
            self.auth(&login).await?;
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
        Ok(RespReply::fields([
            ("server", RespReply::bulk("redis")),
            ("version", RespReply::bulk(REDIS_VERSION)),
            ("proto", RespReply::Integer(proto)),
            ("id", RespReply::Integer(self.socket.record.id as i64)),
            ("mode", RespReply::bulk("standalone")),
            ("role", RespReply::bulk("master")),
            ("modules", RespReply::Array(Vec::new())),
        ]))
    }
}
