//! Ends an import so that the source has no write that Tandem lacks.
//!
//! ```text
//!   small lag -> pause -> zero lag -> fence or hold -> zero lag -> end the import -> unpause
//! ```
//!
//! The first pause hides a failed attempt from the applications. Safety does not depend on it: the
//! offsets are read again after the source has been fenced. A lock excludes other cutovers, whose
//! failure would reopen the source.

mod servers;
mod stalled;
mod undo;

use std::fmt::Display;
use std::io;
use std::time::Duration;

use tandem_backup::remote::RedisServer;
use tandem_backup::remote::info::InfoReport;
use tandem_backup::text::counted;
use tandem_backup::{BackupContext, BackupError, SignalCheck};
use tandem_client::{ErrorKind, Lock, Session, block_on};
use tandem_os::clock;
use tandem_protocol::database::IMPORT_LOCK_KEY;
use tandem_redis::follow::{CutoverRecord, FollowCheckpoint, FollowPhase, FollowScope};

use self::servers::SourceNode;
use crate::elapsed;
use crate::functions::FunctionLibraries;
use crate::lag::{POLL_INTERVAL, StaleKeys, catch_up};
use crate::source::{ShardClient, Source};

pub use self::undo::undo;

/// The pause outlasts its limit by this much, so that a failed attempt can be undone first.
const PAUSE_MARGIN: Duration = Duration::from_secs(1);

/// A cutover that was killed delays the next one for this long.
const LOCK_TTL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
pub struct CutoverOptions {
    /// The attempt fails once writes have been paused for this long.
    pub pause_max: Duration,
    /// The primaries stay paused until the next cutover, instead of refusing writes.
    pub holds: bool,
    /// The data that Tandem is known to lack causes only a warning.
    pub accepts_differences: bool,
}

pub enum CutoverOutcome {
    Completed { paused: Duration },
    AlreadyCompleted,
}

struct Cutover<'a> {
    context: &'a BackupContext,
    options: CutoverOptions,
    source: Source,
    session: Session,
    shards: Vec<ShardClient>,
    /// The replicas come first.
    nodes: Vec<SourceNode>,
    lock: &'a Lock,
    signals: SignalCheck,
}

/// `context.timeout` limits the wait for a small lag, before writes are paused.
pub fn run(
    context: &BackupContext,
    server: &RedisServer,
    options: CutoverOptions,
) -> Result<CutoverOutcome, BackupError> {
    let cut_over = || {
        let session = context.session();
        check_intact(context, &session, options)?;
        let name = context.keyspace.qualify(&IMPORT_LOCK_KEY.into());
        let lock = block_on(session.try_lock(name, "cutover", LOCK_TTL))?;
        let busy = "another cutover is running, or was killed in the last 5 s";
        let mut lock = lock.ok_or_else(|| BackupError::unavailable(busy))?;
        block_on(lock.auto_renew())?;
        let outcome = Cutover::connect(context, server, options, &lock).and_then(|mut it| it.run());
        // Otherwise it expires.
        let _ = block_on(lock.release());
        outcome
    };
    cut_over().map_err(|error: BackupError| {
        error.reworded(|cause| format!("cannot cut over from {}: {cause}", server.url))
    })
}

/// The source may have the last copy of keys that Tandem has lost. Any such key fails a count.
fn check_intact(
    context: &BackupContext,
    session: &Session,
    options: CutoverOptions,
) -> Result<(), BackupError> {
    match block_on(session.count_keys()) {
        Err(error) if error.kind() == ErrorKind::DataLost => {}
        Err(error) if error.kind() != ErrorKind::PermissionDenied => return Err(error.into()),
        Ok(_) | Err(_) => return Ok(()),
    }
    let cause = differs(&["keys are damaged or lost, as `tandem status` shows".to_owned()]);
    if !options.accepts_differences {
        return Err(BackupError::refused(format!("{cause}; the source is unchanged")));
    }
    context.frontend.warn("Tandem has damaged or lost keys, of which the source may have a copy");
    Ok(())
}

fn unchanged(error: io::Error) -> BackupError {
    let message = format!("{error}; the source is unchanged");
    match error.kind() {
        io::ErrorKind::TimedOut => BackupError::unavailable(message),
        _ => BackupError::local(message),
    }
}

fn differs(differences: &[String]) -> String {
    format!(
        "Tandem lacks data of the source: {}. `tandem verify` lists the differences, and \
         --accept-differences cuts over despite them",
        differences.join("; ")
    )
}

fn failure(cause: impl Display) -> io::Error {
    io::Error::other(cause.to_string())
}

impl<'a> Cutover<'a> {
    fn connect(
        context: &'a BackupContext,
        server: &RedisServer,
        options: CutoverOptions,
        lock: &'a Lock,
    ) -> Result<Cutover<'a>, BackupError> {
        let mut source = Source::new(server, context.timeout);
        let session = context.session();
        let mut shards = source.clients().map_err(unchanged)?;
        if let Some(note) = source.note_on(&shards[0].primary) {
            context.frontend.warn(&note);
        }
        let nodes = servers::connect(&source, &mut shards, context.frontend).map_err(unchanged)?;
        let signals = context.frontend.catch_signals()?;
        Ok(Cutover { context, options, source, session, shards, nodes, lock, signals })
    }

    fn run(&mut self) -> Result<CutoverOutcome, BackupError> {
        let found = block_on(FollowCheckpoint::read(&self.session, self.context.keyspace))
            .map_err(BackupError::unavailable)?;
        let found = match found {
            Some(FollowCheckpoint { phase: FollowPhase::CutOver(record), .. }) => {
                self.check_stopped(&record).map_err(unchanged)?;
                self.finish()?;
                return Ok(CutoverOutcome::AlreadyCompleted);
            }
            Some(found) if !found.phase.has_ended() => found,
            _ => {
                return Err(unchanged(failure(
                    "no import follows it yet; start `tandem import --follow` first, with \
                     the same --namespace",
                )));
            }
        };
        let current = self.prepare(&found.scope).map_err(unchanged)?;
        let differences = self.differences(&current, self.context.timeout).map_err(unchanged)?;
        if !differences.is_empty() && !self.options.accepts_differences {
            let cause = differs(&differences);
            return Err(BackupError::refused(format!("{cause}; the source is unchanged")));
        }

        let started = clock::now();
        let differences = self.stop_writes().map_err(|error| self.give_up(&error))?;
        let paused = elapsed(started);
        differences.iter().for_each(|difference| self.context.frontend.warn(difference));
        self.finish()?;
        Ok(CutoverOutcome::Completed { paused })
    }

    /// Checks what could fail during the pause, and waits for a lag of at most half its limit.
    fn prepare(&mut self, scope: &FollowScope) -> io::Result<FollowCheckpoint> {
        self.check_databases(scope)?;
        self.nodes.iter_mut().try_for_each(SourceNode::check)?;
        let started = clock::now();
        let mut has_warned = false;
        loop {
            self.check_may_continue()?;
            // Only the pause stops new stale keys.
            let lag_max = self.options.pause_max / 2;
            match catch_up(
                &self.session,
                self.context.keyspace,
                &mut self.shards,
                StaleKeys::Earlier,
                lag_max,
            ) {
                Err(error)
                    if error.kind() == io::ErrorKind::TimedOut
                        && elapsed(started) < self.context.timeout =>
                {
                    if !std::mem::replace(&mut has_warned, true) {
                        self.context.frontend.warn(&format!("waiting: {error}"));
                    }
                }
                result => return result,
            }
        }
    }

    /// What Tandem is known to lack, at a checkpoint that has caught up.
    fn differences(
        &mut self,
        checkpoint: &FollowCheckpoint,
        timeout: Duration,
    ) -> io::Result<Vec<String>> {
        let mut differences = Vec::new();
        if checkpoint.omitted_keys() > 0 {
            let keys = counted(checkpoint.omitted_keys(), "unsupported key");
            differences.push(format!("the import omits {keys}"));
        }
        if checkpoint.skipped > 0 {
            let items = counted(checkpoint.skipped, "unsupported item");
            differences
                .push(format!("the import has skipped {items} of the snapshot or the stream"));
        }
        let copies_functions = checkpoint.scope.database.is_none();
        match FunctionLibraries::of_source(&mut self.shards)? {
            Ok(source) if source.is_empty() => {}
            Ok(source) => {
                let own = FunctionLibraries::of_cluster(
                    &self.session.with_timeout(timeout),
                    self.context.keyspace,
                )?;
                let missing = source.missing_in(&own).into_iter();
                differences.extend(missing.map(|it| format!("{it} (copy it with FUNCTION LOAD)")));
            }
            Err(_) if copies_functions => {}
            Err(cause) => differences.push(cause),
        }
        Ok(differences)
    }

    /// Returns the differences that were accepted.
    fn stop_writes(&mut self) -> io::Result<Vec<String>> {
        let started = clock::now();
        let CutoverOptions { pause_max, holds, accepts_differences } = self.options;
        let left = || pause_max.saturating_sub(elapsed(started));
        self.shards.iter().try_for_each(|shard| shard.connection.set_read_timeout(pause_max))?;
        for node in self.nodes.iter_mut().filter(|node| node.is_primary) {
            node.set_timeout(left())?;
            node.pause(pause_max + PAUSE_MARGIN)?;
        }
        let scope = catch_up(
            &self.session,
            self.context.keyspace,
            &mut self.shards,
            StaleKeys::All,
            left(),
        )?
        .scope;
        self.check_may_continue()?;
        for node in &mut self.nodes {
            node.set_timeout(left())?;
            if holds && node.is_primary { node.hold()? } else { node.fence()? }
        }
        self.check_databases(&scope)?;
        // A failover since the lookup would have left another primary.
        let mut current = Source { timeout: pause_max / 4, ..self.source.clone() };
        let known = self.shards.iter().map(|shard| &shard.primary);
        if !current.unconfirmed_primaries()?.iter().eq(known) {
            return Err(failure("the source has failed over"));
        }

        let held = self.shards.iter_mut().filter(|_| holds).map(|it| Ok(it.head()?.replication_id));
        let servers =
            self.nodes.iter().map(|node| (node.url.host.clone(), node.url.port)).collect();
        let record = CutoverRecord { servers, held_ids: held.collect::<io::Result<_>>()? };
        let mut unknown = None;
        let mut differences = Vec::new();
        loop {
            // After an error, the checkpoint shows whether the import has ended.
            let time = if unknown.is_some() { left().max(PAUSE_MARGIN) } else { left() };
            let checkpoint = catch_up(
                &self.session,
                self.context.keyspace,
                &mut self.shards,
                StaleKeys::All,
                time,
            );
            let checkpoint = checkpoint.map_err(|error| unknown.take().unwrap_or(error))?;
            match checkpoint.phase {
                FollowPhase::CutOver(_) => return Ok(differences),
                FollowPhase::Reopened(_) => return Err(failure("it was undone")),
                _ => unknown.take().map_or_else(|| self.check_may_continue(), Err)?,
            }
            if !checkpoint.is_confirmed() {
                if left() < pause_max / 10 {
                    return Err(failure("the importer has not confirmed its last writes in time"));
                }
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
            differences = self.differences(&checkpoint, left())?;
            if !differences.is_empty() && !accepts_differences {
                return Err(failure(differs(&differences)));
            }
            let session = self.session.with_timeout(left());
            unknown = match block_on(checkpoint.end(&session, FollowPhase::CutOver(record.clone())))
            {
                Ok(true) => return Ok(differences),
                Ok(false) => None,
                Err(cause) => Some(failure(format!("{cause}; the import may have ended"))),
            };
        }
    }

    /// Reopens every server that responds, the primaries first.
    fn give_up(&mut self, error: &io::Error) -> BackupError {
        let nodes = self.nodes.iter_mut().rev();
        let reopened = nodes.map(|node| node.reconnect(&self.source).and_then(|()| node.reopen()));
        let reopened = Vec::from_iter(reopened);
        for (node, _) in self.nodes.iter_mut().rev().zip(&reopened).filter(|it| it.1.is_ok()) {
            node.close_stalled_clients(self.context.frontend);
        }
        let message = match reopened.into_iter().find_map(Result::err) {
            None => {
                format!("{error}; the source accepts writes, and the applications must not switch")
            }
            Some(other) => format!(
                "{error}; a server may refuse writes ({other}): run `tandem cutover --undo`"
            ),
        };
        match (self.signals)() {
            Ok(()) => BackupError::unavailable(message),
            Err(signal) => BackupError { message, ..signal },
        }
    }

    /// Requires that no primary has accepted writes since the recorded cutover.
    fn check_stopped(&mut self, record: &CutoverRecord) -> io::Result<()> {
        for (shard, node) in
            self.shards.iter_mut().zip(self.nodes.iter().filter(|it| it.is_primary))
        {
            if !node.was_fenced && !record.held_ids.contains(&shard.head()?.replication_id) {
                return Err(failure(
                    "an earlier cutover has ended the import, but this server accepts writes, \
                     which Tandem lacks; it has restarted, or is not that import's source",
                ));
            }
        }
        Ok(())
    }

    /// Makes the source refuse writes instead of pausing them, also after a restart.
    fn finish(&mut self) -> Result<(), BackupError> {
        if self.options.holds {
            return Ok(());
        }
        for node in self.nodes.iter_mut().rev() {
            let fenced = node.set_timeout(self.context.timeout).and_then(|()| node.fence());
            fenced.and_then(|()| node.release()).map_err(|error| {
                BackupError::unavailable(format!(
                    "the import has ended, but {error}; repeat this command"
                ))
            })?;
            if let Err(error) = node.save_settings() {
                self.context
                    .frontend
                    .warn(&format!("a restart will let this server accept writes: {error}"));
            }
        }
        self.nodes.iter_mut().for_each(|node| node.close_stalled_clients(self.context.frontend));
        Ok(())
    }

    fn check_databases(&mut self, scope: &FollowScope) -> io::Result<()> {
        let Some(own) = scope.database else { return Ok(()) };
        for shard in &mut self.shards {
            let databases = InfoReport::read(&mut shard.connection, "keyspace")?.databases();
            if let Some(other) = databases.iter().find(|number| **number != u64::from(own.index()))
            {
                return Err(failure(format!(
                    "a cutover stops the writes to all databases, but the import omits database \
                     {other}, which has keys; follow a URL without a database"
                )));
            }
        }
        Ok(())
    }

    fn check_may_continue(&self) -> io::Result<()> {
        (self.signals)().map_err(failure)?;
        if self.lock.is_held() {
            Ok(())
        } else {
            Err(failure("its lock in the cluster has expired"))
        }
    }
}
