//! Ends an import so that the source has no write that Tandem lacks.
//!
//! ```text
//!   small lag -> pause writes -> zero lag -> refuse writes -> zero lag -> end the import -> unpause
//! ```
//!
//! The pause hides a failed attempt from the applications. Safety does not depend on it: the offsets
//! are read again once the source refuses writes. A server refuses them because it needs more
//! replicas than it can have, which also holds for scripts, and for a replica that is promoted.

use std::io;
use std::time::Duration;

use tandem_backup::remote::RedisServer;
use tandem_backup::remote::connection::RedisConnection;
use tandem_backup::remote::info::InfoReport;
use tandem_backup::remote::url::RedisUrl;
use tandem_backup::{BackupContext, BackupError, Frontend, SignalCheck};
use tandem_client::{Session, block_on};
use tandem_os::clock;
use tandem_redis::follow::{FollowCheckpoint, FollowPhase};

use crate::elapsed;
use crate::lag::{StaleKeys, catch_up};
use crate::source::{ShardClient, Source, at, setting};

const REPLICAS_SETTING: &str = "min-replicas-to-write";

/// Is added to the setting, so that `reopen` needs no record of the former value.
const FENCE_REPLICAS: u64 = 1_000_000;

/// The scripts of Redis 6.2 ignore the setting, so such a server stays paused for ten years.
const ENDLESS_PAUSE_MS: u64 = 10 * 365 * 86_400_000;

/// The pause outlasts its limit by this much, so that a failed attempt can be undone first.
const PAUSE_MARGIN: Duration = Duration::from_secs(1);

/// How long a running importer may take to notice the cutover, and to delete its keys.
const IMPORTER_EXIT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
pub struct CutoverTimes {
    /// The attempt fails once writes have been paused for this long.
    pub pause_max: Duration,
    /// After the cutover, writes wait this long before they are refused. Clients that are
    /// disconnected meanwhile can send them to Tandem instead.
    pub hold: Duration,
}

pub enum CutoverOutcome {
    Completed { paused: Duration },
    AlreadyCompleted,
}

/// A server that is a primary, or may become one.
struct SourceNode {
    url: RedisUrl,
    connection: RedisConnection,
    is_primary: bool,
    needs_endless_pause: bool,
    /// The setting without the fence.
    replicas: u64,
    was_fenced: bool,
}

struct Cutover {
    source: Source,
    session: Session,
    shards: Vec<ShardClient>,
    /// The replicas come first.
    nodes: Vec<SourceNode>,
    pause_max: Duration,
    signals: SignalCheck,
}

/// Whether a cutover has made the server refuse writes.
pub(crate) fn is_fenced(connection: &mut RedisConnection) -> io::Result<bool> {
    Ok(setting(connection, REPLICAS_SETTING)?.is_some_and(|value| value >= FENCE_REPLICAS))
}

/// `context.timeout` limits the wait for a small lag, before writes are paused.
pub fn run(
    context: &BackupContext,
    server: &RedisServer,
    CutoverTimes { pause_max, hold }: CutoverTimes,
) -> Result<CutoverOutcome, BackupError> {
    let failure =
        |cause: &dyn std::fmt::Display| format!("cannot cut over from {}: {cause}", server.url);
    let unchanged = |error: io::Error| {
        let message = failure(&format_args!("{error}; the source is unchanged"));
        match error.kind() {
            io::ErrorKind::TimedOut => BackupError::unavailable(message),
            _ => BackupError::local(message),
        }
    };
    let (mut source, session) = (Source::new(server, context.timeout), context.session());
    let mut shards = source.clients().map_err(unchanged)?;
    let nodes = nodes_of(&source, &mut shards, context.frontend).map_err(unchanged)?;
    let found = block_on(FollowCheckpoint::read(&session));
    let found = found.map_err(|cause| unchanged(io::Error::new(io::ErrorKind::TimedOut, cause)))?;
    let Some(found) = found.filter(|found| found.phase != FollowPhase::CutOver) else {
        if nodes.iter().all(|node| node.was_fenced) {
            return Ok(CutoverOutcome::AlreadyCompleted);
        }
        let cause = "no import follows it; start `tandem import --follow` first";
        return Err(unchanged(io::Error::other(cause)));
    };
    let signals = context.frontend.catch_signals()?;
    let mut cutover = Cutover { source, session, shards, nodes, pause_max, signals };
    cutover.prepare(&found, context.timeout).map_err(unchanged)?;

    let started = clock::now();
    if let Err(error) = cutover.stop_writes() {
        let state = match reopen_all(&cutover.source, &mut cutover.nodes, false) {
            Ok(()) => "the source accepts writes, and the applications must not switch".to_owned(),
            Err(error) => {
                format!("the source may refuse writes ({error}): run `tandem cutover --undo`")
            }
        };
        let message = failure(&format_args!("{error}; {state}"));
        (cutover.signals)().map_err(|signal| BackupError { message: message.clone(), ..signal })?;
        return Err(BackupError::unavailable(message));
    }
    let paused = elapsed(started);
    cutover.finish(hold, context.frontend);
    Ok(CutoverOutcome::Completed { paused })
}

/// Lets the source accept writes again. Returns whether it has refused them.
pub fn undo(
    server: &RedisServer,
    timeout: Duration,
    frontend: &dyn Frontend,
) -> Result<bool, BackupError> {
    let mut source = Source::new(server, timeout);
    let mut reopen = || {
        let mut shards = source.clients()?;
        let mut nodes = nodes_of(&source, &mut shards, frontend)?;
        nodes.retain(|node| node.was_fenced);
        reopen_all(&source, &mut nodes, true).map(|()| !nodes.is_empty())
    };
    reopen().map_err(|error| BackupError::local(format!("cannot reopen {}: {error}", server.url)))
}

impl Cutover {
    /// Checks what could fail during the pause, and waits for a lag of at most half its limit.
    fn prepare(&mut self, found: &FollowCheckpoint, timeout: Duration) -> io::Result<()> {
        for shard in &mut self.shards {
            let databases = InfoReport::read(&mut shard.connection, "keyspace")?.databases();
            let is_omitted = |number: &&u64| {
                found.scope.database.is_some_and(|own| u64::from(own.index()) != **number)
            };
            if let Some(other) = databases.iter().find(is_omitted) {
                return Err(io::Error::other(format!(
                    "a cutover stops the writes to all databases, but the import omits database \
                     {other}, which has keys; follow a URL without a database"
                )));
            }
        }
        for node in &mut self.nodes {
            if setting(&mut node.connection, "min-replicas-max-lag")? == Some(0) {
                let cause = "min-replicas-max-lag is 0, so it cannot refuse writes; set it to 10";
                return Err(at(&node.url, &io::Error::other(cause)));
            }
            // These change nothing, and fail without the permission.
            node.set_replicas(node.replicas + if node.was_fenced { FENCE_REPLICAS } else { 0 })?;
            if !node.was_fenced {
                node.call("CLIENT UNPAUSE")?;
            }
            node.connection.set_read_timeout(self.pause_max + PAUSE_MARGIN)?;
        }
        for shard in &self.shards {
            shard.connection.set_read_timeout(self.pause_max + PAUSE_MARGIN)?;
        }
        let started = clock::now();
        loop {
            self.check_signals()?;
            let lag_max = self.pause_max / 2;
            match catch_up(&self.session, &mut self.shards, StaleKeys::Allowed, lag_max) {
                Err(error)
                    if error.kind() == io::ErrorKind::TimedOut && elapsed(started) < timeout => {}
                result => return result.map(drop),
            }
        }
    }

    fn stop_writes(&mut self) -> io::Result<()> {
        let (started, pause_max) = (clock::now(), self.pause_max);
        let left = || pause_max.saturating_sub(elapsed(started));
        let pause = format!("CLIENT PAUSE {} WRITE", (pause_max + PAUSE_MARGIN).as_millis());
        self.nodes
            .iter_mut()
            .filter(|node| node.is_primary)
            .try_for_each(|node| node.call(&pause))?;
        catch_up(&self.session, &mut self.shards, StaleKeys::Repaired, left())?;
        self.check_signals()?;
        self.nodes.iter_mut().try_for_each(SourceNode::fence)?;

        // A failover since the lookup would have left another primary, or a write on a replica.
        let mut current = Source { timeout: pause_max / 4, ..self.source.clone() };
        if !current.primaries()?.iter().eq(self.shards.iter().map(|shard| &shard.primary)) {
            return Err(io::Error::other("the source has failed over"));
        }
        let mut failure = None;
        loop {
            // After an error, the checkpoint shows whether the import has ended.
            let time = if failure.is_some() { left().max(PAUSE_MARGIN) } else { left() };
            let checkpoint = catch_up(&self.session, &mut self.shards, StaleKeys::Repaired, time);
            let checkpoint = checkpoint.map_err(|error| failure.take().unwrap_or(error))?;
            if checkpoint.phase == FollowPhase::CutOver {
                return Ok(());
            }
            failure.map_or_else(|| self.check_signals(), Err)?;
            failure = match block_on(checkpoint.cut_over(&self.session.with_timeout(left()))) {
                Ok(true) => return Ok(()),
                Ok(false) => None,
                Err(cause) => Some(io::Error::other(format!(
                    "{cause}; if the import ends nevertheless, start it again with --replace"
                ))),
            };
        }
    }

    /// Nothing here can undo the cutover, so failures are warnings.
    fn finish(&mut self, hold: Duration, frontend: &dyn Frontend) {
        for node in self.nodes.iter_mut().filter(|node| !node.needs_endless_pause) {
            let pause = format!("CLIENT PAUSE {} WRITE", hold.as_millis());
            // The first pause also ends by itself.
            let _ = node.call(if hold.is_zero() || !node.is_primary {
                "CLIENT UNPAUSE"
            } else {
                &pause
            });
        }
        for node in &mut self.nodes {
            if let Err(error) = node.call("CONFIG REWRITE") {
                frontend.warn(&format!("this server will accept writes after a restart: {error}"));
            }
        }
        let started = clock::now();
        while let Ok(Some(checkpoint)) = block_on(FollowCheckpoint::read(&self.session))
            && checkpoint.phase == FollowPhase::CutOver
        {
            if elapsed(started) > IMPORTER_EXIT_TIMEOUT {
                // The next import deletes the keys if this fails.
                return drop(block_on(checkpoint.delete(&self.session)));
            }
            std::thread::sleep(IMPORTER_EXIT_TIMEOUT / 100);
        }
    }

    fn check_signals(&self) -> io::Result<()> {
        (self.signals)().map_err(io::Error::other)
    }
}

impl SourceNode {
    fn open(source: &Source, url: &RedisUrl, is_primary: bool) -> io::Result<SourceNode> {
        let mut connection = source.open(url)?;
        let report =
            InfoReport::read(&mut connection, "server").map_err(|error| at(url, &error))?;
        let needs_endless_pause =
            report.field("redis_version").is_some_and(|it| it.starts_with("6."));
        let value = setting(&mut connection, REPLICAS_SETTING)?.ok_or_else(|| {
            let cause = "it refuses CONFIG GET; allow CONFIG and CLIENT for this user, or stop the \
                         applications, run `tandem verify`, and stop the import";
            at(url, &io::Error::other(cause))
        })?;
        let (replicas, was_fenced) = (value % FENCE_REPLICAS, value >= FENCE_REPLICAS);
        let url = url.clone();
        Ok(SourceNode { url, connection, is_primary, needs_endless_pause, replicas, was_fenced })
    }

    fn call(&mut self, command: &str) -> io::Result<()> {
        self.connection.call(command).map(drop).map_err(|error| at(&self.url, &error))
    }

    fn set_replicas(&mut self, replicas: u64) -> io::Result<()> {
        self.call(&format!("CONFIG SET {REPLICAS_SETTING} {replicas}"))
    }

    fn fence(&mut self) -> io::Result<()> {
        self.set_replicas(self.replicas + FENCE_REPLICAS)?;
        if self.needs_endless_pause {
            self.call(&format!("CLIENT PAUSE {ENDLESS_PAUSE_MS} WRITE"))?;
        }
        Ok(())
    }

    fn reopen(&mut self) -> io::Result<()> {
        self.set_replicas(self.replicas)?;
        self.call("CLIENT UNPAUSE")
    }
}

/// Reopens every server that responds, the primaries first, and returns the first error.
fn reopen_all(source: &Source, nodes: &mut [SourceNode], persists: bool) -> io::Result<()> {
    let mut result = Ok(());
    for node in nodes.iter_mut().rev() {
        // The old connection may still get the reply to a command that has timed out.
        let reopened = source.open(&node.url).and_then(|connection| {
            node.connection = connection;
            node.reopen()
        });
        result = result.and(reopened);
        if persists {
            // A server that cannot rewrite its file has not saved the fence either.
            let _ = node.call("CONFIG REWRITE");
        }
    }
    result
}

/// Connects to the replicas and the primaries.
fn nodes_of(
    source: &Source,
    shards: &mut [ShardClient],
    frontend: &dyn Frontend,
) -> io::Result<Vec<SourceNode>> {
    let is_primary = |url: &&RedisUrl| shards.iter().any(|shard| shard.primary.url == **url);
    let mut replicas = Vec::from_iter(source.nodes.iter().filter(|url| !is_primary(url)).cloned());
    if let [ShardClient { primary, connection, .. }] = shards
        && primary.slots.is_none()
    {
        let report = InfoReport::read(connection, "replication")?;
        let listed = report.fields().filter(|(name, _)| name.starts_with("slave"));
        replicas.extend(listed.filter_map(|(_, line)| {
            let part = |name| line.split(',').find_map(|part| part.strip_prefix(name));
            // An importer announces no port.
            let port = part("port=")?.parse().ok().filter(|port| *port != 0)?;
            Some(primary.url.at(part("ip=")?, port))
        }));
    }
    let has_failover = source.server.url.sentinel.is_some() || !source.nodes.is_empty();
    let mut nodes = Vec::new();
    for url in &replicas {
        match SourceNode::open(source, url, false) {
            Ok(node) => nodes.push(node),
            Err(error) if has_failover => return Err(error),
            Err(error) => frontend.warn(&format!("a replica is left unchanged: {error}")),
        }
    }
    for shard in shards {
        nodes.push(SourceNode::open(source, &shard.primary.url, true)?);
    }
    Ok(nodes)
}
