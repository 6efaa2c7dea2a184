//! Two restricted users of both sidecars: their keys, functions and subscribers (rules 72 and 73).
//!
//! The client of each sidecar works as one user, and then changes to the other user on the same
//! connection, which must see nothing of the first.

use std::sync::Mutex;

use anyhow::{Result, ensure};
use redis_protocol::resp2::types::OwnedFrame;
use tandem_local::CLIENT;

use super::connection::{CommandOutcome, RedisConnection, integer, ok, request};
use super::sidecars;
use super::workload::{CommandCounts, ReadKey, Workload, WorkloadClient};
use crate::apps::{AppContext, PREFIX};
use crate::threads::lock;

/// The client of sidecar `n` owns the user at index `n - 1`.
const USERS: [&str; 2] = ["shop", "blog"];

const PASSWORD: &str = "one";
const PASSWORD_SHA256: &str = "7692c3ad3540bb803c020b3aee66cd8887123234ea0c6e7143c0add73ff431ed";

/// A function is replaced in one of this many rounds.
const ROUNDS_PER_VERSION: u64 = 8;

/// The sections of `cluster.toml` that define the users' clients.
pub fn access_sections() -> String {
    let section = |user| {
        format!("[[client]]\nname = \"{user}\"\n[access.{user}]\nwrite = [\"{PREFIX}{user}/\"]\n")
    };
    USERS.map(section).concat() + "[access.\"*\"]\nwrite = [\"\"]\n"
}

/// The content of `--resp-users`.
pub fn users_file() -> String {
    let section =
        |user| format!("[[user]]\nname = \"{user}\"\npassword_sha256 = \"{PASSWORD_SHA256}\"\n");
    [CLIENT, USERS[0], USERS[1]].map(section).concat()
}

pub struct Users {
    context: AppContext,
    owners: [Mutex<UserProgress>; 2],
}

#[derive(Default)]
struct UserProgress {
    rounds: u64,
    /// The last versions of its function that were sent, and acknowledged.
    sent: u64,
    acknowledged: u64,
    subscriber: Option<RedisConnection>,
}

pub fn log_in(connection: &mut RedisConnection, user: &str) -> Result<()> {
    let replies = connection.pipeline(&[["AUTH", user, PASSWORD]])?;
    ensure!(ok(&replies[0]).is_some(), "AUTH {user}: {replies:?}");
    Ok(())
}

fn ask(connection: &mut RedisConnection, line: &str) -> Result<OwnedFrame> {
    Ok(connection.pipeline(&[request(line)])?.remove(0))
}

/// Until the metaserver has answered, a sidecar does not know where a user's functions are.
fn outcome<T>(
    reply: &OwnedFrame,
    parse: impl FnOnce(&OwnedFrame) -> Option<T>,
) -> Result<CommandOutcome<T>> {
    match reply {
        OwnedFrame::Error(text) if text.starts_with("NOPERM") => Ok(CommandOutcome::NotApplied),
        reply => CommandOutcome::of(reply, parse),
    }
}

fn subscribers(connection: &mut RedisConnection, channel: &str) -> Result<Option<u64>> {
    let reply = ask(connection, &format!("PUBSUB NUMSUB {channel}"))?;
    Ok(if let OwnedFrame::Array(pair) = reply { pair.last().and_then(integer) } else { None })
}

/// Counts a read that is allowed to lag, but that must be current after the last fault.
fn count_lagging(counts: &mut CommandCounts, is_current: bool) {
    counts.read(if is_current { CommandOutcome::Applied(()) } else { CommandOutcome::NotApplied });
}

impl Users {
    pub fn new(context: &AppContext) -> Users {
        Users { context: context.clone(), owners: Default::default() }
    }

    /// Subscribes again if the sidecar has closed the subscriber's connection.
    fn keep_subscriber(&self, own: &mut UserProgress, sidecar: u8, channel: &str) -> Result<()> {
        if own.subscriber.as_mut().is_some_and(|subscriber| ask(subscriber, "PING").is_ok()) {
            return Ok(());
        }
        let mut subscriber = sidecars::connect(&self.context, sidecar)?;
        log_in(&mut subscriber, USERS[usize::from(sidecar) - 1])?;
        let reply = ask(&mut subscriber, &format!("SUBSCRIBE {channel}"));
        own.subscriber = matches!(reply, Ok(OwnedFrame::Array(_))).then_some(subscriber);
        Ok(())
    }
}

impl UserProgress {
    /// Replaces the user's function now and then, and calls it through both sidecars.
    fn call_function(
        &mut self,
        client: &mut WorkloadClient,
        user: &str,
        counts: &mut CommandCounts,
    ) -> Result<()> {
        self.rounds += 1;
        if self.sent != self.acknowledged || self.rounds % ROUNDS_PER_VERSION == 1 {
            self.sent += 1;
            let code = format!(
                "#!lua name=own\nredis.register_function('{user}', function() return {} end)",
                self.sent
            );
            let replies = client.own.pipeline(&[["FUNCTION", "LOAD", "REPLACE", &code]])?;
            if counts.write(outcome(&replies[0], |_| Some(()))?).applied().is_some() {
                self.acknowledged = self.sent;
            }
        }
        if self.acknowledged == 0 {
            return Ok(());
        }
        let (call, current) = (format!("FCALL {user} 0"), self.acknowledged..=self.sent);
        if let Some(version) = counts.read(outcome(&ask(&mut client.own, &call)?, integer)?) {
            ensure!(current.contains(&version), "{call} ran version {version}, not {current:?}");
        }
        let version = outcome(&ask(&mut client.other, &call)?, integer)?.applied();
        count_lagging(counts, version.is_some_and(|version| current.contains(&version)));
        Ok(())
    }
}

impl Workload for Users {
    fn name(&self) -> &'static str {
        "users"
    }

    fn round(&self, client: &mut WorkloadClient) -> Result<CommandCounts> {
        let index = usize::from(client.sidecar) - 1;
        let (user, other, mut own) = (USERS[index], USERS[1 - index], lock(&self.owners[index]));
        let (key, mut counts) = (format!("{PREFIX}{user}/secret"), CommandCounts::default());
        log_in(&mut client.own, user)?;
        log_in(&mut client.other, user)?;
        counts.write(CommandOutcome::of(&ask(&mut client.own, &format!("SET {key} 1"))?, ok)?);
        own.call_function(client, user, &mut counts)?;
        self.keep_subscriber(&mut own, client.sidecar, &key)?;
        count_lagging(&mut counts, subscribers(&mut client.other, &key)? == Some(1));

        log_in(&mut client.own, other)?;
        for command in [format!("GETDEL {key}"), format!("FCALL {user} 0")] {
            let reply = ask(&mut client.own, &command)?;
            ensure!(matches!(reply, OwnedFrame::Error(_)), "{other}: {command}: {reply:?}");
        }
        let counted = subscribers(&mut client.own, &key)?;
        ensure!(counted == Some(0), "{other} counts {counted:?} subscribers of {key}");
        Ok(counts)
    }

    fn check(&self, read: ReadKey<'_>) -> Result<Vec<String>> {
        let mut failures = Vec::new();
        for key in USERS.map(|user| format!("{PREFIX}{user}/secret")) {
            if read(&key)? != "1" {
                failures.push(format!("'{key}' lacks the value that its user has written"));
            }
        }
        Ok(failures)
    }
}
