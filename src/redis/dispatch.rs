//! Runs a connection's commands in the order sent.
//!
//! A command starts when the previous one has its reply. Consecutive commands on one key may share
//! an operation (`wave.rs`). With `--resp-unordered`, so do all single-key commands.

use bytes::Bytes;
use tandem_protocol::types::KeySet;

use super::commands::{Command, find, is, unknown};
use super::connection::Connection;
use super::plan::{Keys, Own, Plan};
use super::reply::Reply;
use super::request::Received;
use super::step::{Step, is_unavailable};
use super::subscriptions::Topic;
use super::{keyspace, multi_key};

/// The commands that had arrived when an earlier one timed out or had an unknown outcome.
///
/// The client sent them before it saw the error. After a failed write they must not take effect:
/// `DEL lock` would overtake `SET total`. After a failed read, those for the same key set fail at
/// once, or each of them would wait for the timeout again.
#[derive(Debug, Default)]
pub struct Backlog {
    /// The input offset at which these commands end.
    end: u64,
    follows_write: bool,
    unavailable: Vec<KeySet>,
}

impl Connection {
    pub(super) async fn dispatch(&mut self, received: Received) {
        self.port.count_command();
        let words = match received {
            Received::Command(words) => words,
            Received::TooLong => {
                let bytes_max = self.port.options.value_bytes_max;
                let message = "ERR string exceeds maximum allowed size: the limit is";
                return self.reject(Reply::Error(format!("{message} {bytes_max} bytes"))).await;
            }
        };
        // A web page can make a browser post to this port, with commands in the request's body.
        if is(&words[0], "post") || is(&words[0], "host:") {
            self.port.report_http_request();
            return self.abort();
        }
        let command = match self.admit(&words) {
            Ok(command) => command,
            Err(error) => return self.reject(error).await,
        };
        if self.queue.is_some() && !matches!(command.name, "discard" | "exec" | "quit" | "reset") {
            return match self.enqueue(command, words) {
                Ok(()) => self.reply(Reply::Word("QUEUED")).await,
                Err(error) => self.reject(error).await,
            };
        }
        let mut plan = self.plan(command, &words);
        let joins_wave = matches!(&plan, Plan::One(step) if self.joins_wave(step));
        if !joins_wave && !self.wave.is_empty() {
            self.flush().await;
            // An absolute expiry time is converted to a TTL when the command is planned.
            plan = self.plan(command, &words);
        }
        match plan {
            _ if self.closes => {}
            Plan::One(step) if joins_wave => self.wave.add(step),
            Plan::One(step) if !self.is_cancelled(Some(&step.key)) => {
                self.await_transactions(&step).await;
                self.wave.add(step);
            }
            Plan::Own(Own::Subscribe(topic), _) => self.subscribe(topic, &words[1..]).await,
            Plan::Own(Own::Unsubscribe(topic), _) => {
                for reply in self.subscriptions.remove(topic, &words[1..]) {
                    self.reply(reply).await;
                }
            }
            plan => {
                // Boxed, so that idle connections do not hold the memory of this large future.
                let reply = Box::pin(self.run(command, &words, plan)).await;
                self.reply(reply).await;
            }
        }
    }

    /// Looks up a command, and makes the checks that Redis makes before it queues one.
    fn admit(&self, words: &[Bytes]) -> Result<&'static Command, Reply> {
        let command = find(&words[0]).ok_or_else(|| unknown(words))?;
        command.check_arity(words)?;
        let name = command.name;
        if self.is_stranger && !matches!(name, "auth" | "hello" | "quit" | "reset") {
            return Err(Reply::error("NOAUTH Authentication required."));
        }
        let is_allowed = name.ends_with("subscribe") || matches!(name, "ping" | "quit" | "reset");
        if self.is_subscriber() && !is_allowed {
            return Err(Reply::Error(format!(
                "ERR Can't execute '{name}': only (P)SUBSCRIBE / (P)UNSUBSCRIBE / PING / QUIT / \
                 RESET are allowed in this context"
            )));
        }
        Ok(command)
    }

    /// In RESP2 a subscriber cannot distinguish replies from messages, so it has few commands.
    fn is_subscriber(&self) -> bool {
        self.version == super::reply::Version::Two && !self.subscriptions.is_empty()
    }

    /// Refuses a command, which also aborts the transaction that it belongs to.
    async fn reject(&mut self, error: Reply) {
        self.flush().await;
        if let Some(queue) = &mut self.queue {
            queue.abort();
        }
        self.reply(error).await;
    }

    /// What a command does now. An invalid argument becomes an error reply.
    pub(super) fn plan(&self, command: &Command, words: &[Bytes]) -> Plan {
        if command.name == "ping" && self.is_subscriber() {
            let text = Reply::Text(words.get(1).cloned().unwrap_or_default());
            return Plan::Reply(Reply::List(vec![Reply::text("pong"), text]));
        }
        let checked = command.plan(words).and_then(|plan| {
            if matches!(plan, Plan::One(_) | Plan::Each(..) | Plan::Together(_)) {
                command.keys_of(words).try_for_each(|key| self.port.check_key(key))?;
            }
            Ok(plan)
        });
        checked.unwrap_or_else(Plan::Reply)
    }

    /// Whether a step can run together with the commands before it.
    fn joins_wave(&self, step: &Step) -> bool {
        let port = &self.port;
        !self.wave.is_empty()
            && self.wave.accepts(step, port.options.is_unordered, port.options.value_bytes_max)
            && !(step.deed.is_write() && port.key_locks.is_locked(&step.key))
    }

    /// Lets a write wait for the transactions on its key, which would otherwise never commit under
    /// a stream of writes.
    async fn await_transactions(&self, step: &Step) {
        let locks = &self.port.key_locks;
        if step.deed.is_write() && locks.is_locked(&step.key) {
            // The write is correct without the lock, so it proceeds after a timeout too.
            let turn = locks.lock([step.key.clone()].into());
            drop(Box::pin(tokio::time::timeout(self.port.options.timeout, turn)).await);
        }
    }

    /// Runs the commands of the wave, and buffers their replies.
    pub(super) async fn flush(&mut self) {
        if self.wave.is_empty() {
            return;
        }
        self.wave.run(&mut self.pipeline).await;
        if let Some((key, is_write)) = self.wave.unavailable() {
            Box::pin(self.cancel_backlog(Some(&key).filter(|_| !is_write))).await;
        }
        while let Some(reply) = self.wave.next_reply() {
            self.reply(reply).await;
        }
    }

    /// Runs a command that is not part of a wave.
    pub(super) async fn run(
        &mut self,
        command: &'static Command,
        words: &[Bytes],
        plan: Plan,
    ) -> Reply {
        let result = match plan {
            Plan::Reply(reply) => return reply,
            Plan::Own(Own::Exec, _) => self.exec().await,
            Plan::Own(Own::Watch, _) => self.watch(&words[1..]).await,
            Plan::Own(own, _) => return self.own(own, words).await,
            Plan::One(step) if self.is_cancelled(Some(&step.key)) => {
                self.backlog.follows_write |= step.deed.is_write();
                return cancelled();
            }
            _ if self.is_cancelled(None) => return cancelled(),
            Plan::One(step) => {
                self.wave.add(step);
                self.wave.run(&mut self.pipeline).await;
                match self.wave.next_reply().expect("the wave had one step") {
                    error @ Reply::Error(_) => Err(error),
                    reply => Ok(reply),
                }
            }
            Plan::Each(steps, join) => multi_key::run(&self.port, &self.session, steps, join).await,
            Plan::Keys(Keys::DeleteAll) if !self.port.options.may_flush => Err(Reply::error(
                "ERR this command deletes all keys and is disabled; enable it with --resp-flush",
            )),
            Plan::Keys(keys) => keyspace::run(&self.session, &self.port.cursors, &keys).await,
            Plan::Together(_) | Plan::Eval(_) => self.commit_one(command, words).await,
        };
        if result.as_ref().is_err_and(is_unavailable) && !self.is_cancelled(None) {
            self.cancel_backlog(None).await;
        }
        result.unwrap_or_else(|error| error)
    }

    /// Cancels the commands that have arrived: all of them, or after a failed read of `key` those
    /// for its key set.
    async fn cancel_backlog(&mut self, read_of: Option<&Bytes>) {
        if self.port.options.is_unordered {
            return;
        }
        if self.input.parsed_offset() > self.backlog.end {
            self.backlog = Backlog::default();
        }
        let set = match read_of {
            Some(key) => self.port.spread().await.ok().map(|it| it.key_set(key)),
            None => None,
        };
        self.backlog.unavailable.extend(set);
        self.backlog.follows_write |= set.is_none();
        self.input.read_ahead(&self.port);
        self.backlog.end = self.input.received_offset();
    }

    /// Whether the current command must fail without running. `key` is its only key, if known.
    pub(super) fn is_cancelled(&self, key: Option<&Bytes>) -> bool {
        let Backlog { end, follows_write, unavailable } = &self.backlog;
        let set = || Some(self.port.known_spread()?.key_set(key?));
        self.input.parsed_offset() <= *end
            && (*follows_write || set().is_some_and(|it| unavailable.contains(&it)))
    }

    async fn subscribe(&mut self, topic: Topic, names: &[Bytes]) {
        for name in names {
            match Box::pin(self.subscriptions.add(&self.port, &self.session, topic, name)).await {
                Ok(confirmation) => self.reply(confirmation).await,
                Err(error) => return self.reply(error).await,
            }
        }
    }
}

#[must_use]
pub fn cancelled() -> Reply {
    Reply::error("TRYAGAIN not executed, because an earlier command of the pipeline failed")
}
