//! `import --follow`: loads a snapshot of the source, and then applies its replication stream.
//!
//! ```text
//!   primary --psync--> snapshot file --snapshot------------------> StreamApplier --> cluster
//!           --links--> spool --shard--> ReplicationStream <-repair-'
//! ```
//!
//! The process can be killed at any time. If any shard cannot continue, all are loaded again. This
//! thread may block, because the cluster's client and the links have threads of their own.

mod links;
mod psync;
mod repair;
mod shard;
mod snapshot;
mod spool;
mod warnings;

use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tandem_backup::import::{ImportOptions, RdbFile};
use tandem_backup::remote::RedisServer;
use tandem_backup::remote::info::InfoReport;
use tandem_backup::text::counted;
use tandem_backup::{BackupContext, BackupError, Stage};
use tandem_redis::follow::{
    FollowCheckpoint, FollowEnd, FollowOptions, FollowPhase, ShardPosition, StreamApplier,
    StreamPosition,
};
use tokio::runtime::Runtime;
use tokio::task::LocalSet;

use self::links::Links;
use self::psync::Discontinuity;
use self::shard::ShardFollower;
use self::warnings::Warnings;
use crate::cutover::is_fenced;
use crate::source::{Source, StreamHead, at, has_same_slots};

/// An idle importer looks for a cutover at this interval.
const IDLE_INTERVAL: Duration = Duration::from_millis(100);

const RETRY_DELAY: Duration = Duration::from_secs(1);

pub struct FollowTask<'a> {
    pub context: &'a BackupContext,
    pub import: &'a ImportOptions,
    pub server: &'a RedisServer,
    /// Discards an earlier import, and any other keys in the databases to copy.
    pub replaces: bool,
    /// Is called after every batch.
    pub report: &'a dyn Fn(FollowStatus),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum FollowStatus {
    Receiving,
    Loading { keys: u64 },
    Streaming(StreamStatus),
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct StreamStatus {
    pub is_disconnected: bool,
    pub lag_bytes: u64,
    /// How long the oldest write that is not applied has waited in this process.
    pub lag: Duration,
    pub stale_keys: u64,
    /// The commands since the start of this process.
    pub applied: u64,
    pub skipped: u64,
}

/// Why the streams have stopped.
#[derive(Clone)]
enum Interruption {
    /// The source could not be reached.
    Source(String),
    Resync(String),
    Ended(FollowEnd),
}

struct Follower<'a> {
    task: &'a FollowTask<'a>,
    source: Source,
    warnings: Arc<Warnings>,
    runtime: Runtime,
    tasks: LocalSet,
}

/// Returns after a cutover.
pub fn run(task: &FollowTask<'_>) -> Result<(), BackupError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let mut follower = Follower {
        task,
        source: Source::new(task.server, task.context.timeout),
        warnings: Arc::new(Warnings::new(task.context.frontend)),
        runtime: runtime.map_err(|error| BackupError::local(format!("cannot start: {error}")))?,
        tasks: LocalSet::new(),
    };
    let end = follower.follow();
    end.map_err(|error| BackupError {
        message: format!("cannot follow {}: {}", task.server.url, error.message),
        ..error
    })
}

impl Interruption {
    fn failed(cause: &dyn Display) -> Interruption {
        Interruption::Ended(FollowEnd::Failed(cause.to_string()))
    }

    fn slots_moved() -> Interruption {
        Interruption::Resync("slots have moved between the source's shards".to_owned())
    }
}

impl From<FollowEnd> for Interruption {
    fn from(end: FollowEnd) -> Interruption {
        if end == FollowEnd::SlotsMoved {
            Interruption::slots_moved()
        } else {
            Interruption::Ended(end)
        }
    }
}

impl From<io::Error> for Interruption {
    fn from(error: io::Error) -> Interruption {
        Interruption::Source(error.to_string())
    }
}

impl Follower<'_> {
    fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.tasks.block_on(&self.runtime, work)
    }

    fn follow(&mut self) -> Result<(), BackupError> {
        let session = self.task.context.session();
        if !self.block_on(session.supports_format_3(b""))? {
            return Err(BackupError::refused(
                "it needs format 3; run `tandem admin finalize-format`",
            ));
        }
        let mut applier = None;
        match self.stored_checkpoint()? {
            Some(found) if found.phase == FollowPhase::CutOver && !self.task.replaces => {
                return self.delete_checkpoint();
            }
            _ if self.task.replaces => {}
            Some(found) => {
                self.check_same_source(&found)?;
                match self.take_over() {
                    Ok(resumed) => applier = Some(resumed),
                    Err(end) => return self.on_end(end, true),
                }
            }
            None => self.check_empty()?,
        }
        loop {
            let links = Links::new(&self.source, self.warnings.clone());
            let shards = match &applier {
                Some(applier) if !applier.positions().is_empty() => self.resume(&links, applier),
                _ => self.synchronize(&links, &mut applier),
            };
            let interruption = match (shards, &mut applier) {
                (Ok(shards), Some(applier)) => self.block_on(self.stream(&links, shards, applier)),
                (shards, _) => shards.err().expect("a stream has an applier"),
            };
            drop(links);
            match (interruption, &mut applier) {
                (Interruption::Ended(end), applier) => return self.on_end(end, applier.is_some()),
                // Nothing has been written, and the URL may be wrong.
                (Interruption::Source(cause) | Interruption::Resync(cause), None) => {
                    return Err(BackupError::local(cause));
                }
                (Interruption::Source(cause), Some(_)) => {
                    self.warnings.warn(&format!("cannot reach the source: {cause}; retrying"));
                    std::thread::sleep(RETRY_DELAY);
                }
                (Interruption::Resync(cause), Some(applier)) => {
                    self.task.context.frontend.warn(&format!("{cause}; loading a new snapshot"));
                    if let Err(end) = self.block_on(applier.discard_positions()) {
                        return self.on_end(end, true);
                    }
                }
            }
        }
    }

    fn on_end(&self, end: FollowEnd, has_started: bool) -> Result<(), BackupError> {
        match end {
            FollowEnd::CutOver => self.delete_checkpoint(),
            FollowEnd::Failed(cause) if has_started => Err(BackupError::refused(format!(
                "{cause}; the import has stopped, and the same command continues it"
            ))),
            FollowEnd::Failed(cause) => Err(BackupError::local(cause)),
            FollowEnd::Superseded | FollowEnd::SlotsMoved => Err(BackupError::refused(
                "another importer has taken over, or the checkpoint was deleted",
            )),
        }
    }

    fn stored_checkpoint(&self) -> Result<Option<FollowCheckpoint>, BackupError> {
        let read = self.block_on(FollowCheckpoint::read(&self.task.context.session()));
        read.map_err(BackupError::unavailable)
    }

    fn delete_checkpoint(&self) -> Result<(), BackupError> {
        let found = self.stored_checkpoint()?.filter(|found| found.phase == FollowPhase::CutOver);
        let Some(found) = found else { return Ok(()) };
        self.block_on(found.delete(&self.task.context.session())).map_err(BackupError::unavailable)
    }

    /// A snapshot replaces all keys of its databases.
    fn check_empty(&self) -> Result<(), BackupError> {
        let (session, database) = (self.task.context.session(), self.source.scope().database);
        match self.block_on(session.count_keys_in(database))? {
            0 => Ok(()),
            keys => Err(BackupError::refused(format!(
                "the cluster has {}{}, which only --replace deletes; after a cutover, the import \
                 must not run again",
                counted(keys, "key"),
                database.map_or(String::new(), |database| format!(" in database {database}"))
            ))),
        }
    }

    /// Another URL may continue an import only if its servers have the import's history.
    fn check_same_source(&mut self, found: &FollowCheckpoint) -> Result<(), BackupError> {
        let scope = self.source.scope();
        let mut has_history = || {
            let FollowPhase::Streaming(positions) = &found.phase else { return Ok(false) };
            let (mut clients, mut is_related) = (self.source.clients()?, true);
            for (client, position) in clients.iter_mut().zip(positions) {
                let report = InfoReport::read(&mut client.connection, "replication")?;
                is_related &= Discontinuity::of(&report, &head_of(position))
                    != Some(Discontinuity::Unrelated);
            }
            io::Result::Ok(is_related)
        };
        if found.scope == scope
            || found.scope.database == scope.database
                && has_history().map_err(|error| BackupError::local(error.to_string()))?
        {
            return Ok(());
        }
        Err(BackupError::refused(format!(
            "the cluster has an unfinished import of {}, which only --replace discards",
            found.scope.source
        )))
    }

    /// A running importer changes the checkpoint all the time, so this may need several attempts.
    fn take_over(&self) -> Result<StreamApplier, FollowEnd> {
        let (context, mut had_checkpoint) = (self.task.context, false);
        loop {
            let found =
                self.stored_checkpoint().map_err(|error| FollowEnd::Failed(error.message))?;
            if had_checkpoint && found.is_none() {
                return Err(FollowEnd::Superseded);
            }
            had_checkpoint = found.is_some();
            let warnings = self.warnings.clone();
            let options = FollowOptions {
                scope: self.source.scope(),
                timeout: context.timeout,
                skips_unsupported: self.task.import.skips_unsupported,
                warn: Box::new(move |message| warnings.warn(message)),
            };
            match self.block_on(StreamApplier::take_over(
                context.client.clone(),
                options,
                found.as_ref(),
            )) {
                Err(FollowEnd::Superseded) => {}
                result => return result,
            }
        }
    }

    fn resume(
        &mut self,
        links: &Links,
        applier: &StreamApplier,
    ) -> Result<Vec<ShardFollower>, Interruption> {
        let (primaries, positions) = (self.source.primaries()?, applier.positions());
        if !has_same_slots(&primaries, positions) {
            return Err(Interruption::slots_moved());
        }
        let mut shards = Vec::new();
        for (primary, position) in primaries.into_iter().zip(positions) {
            let (mut connection, from) = (self.source.open(&primary.url)?, head_of(position));
            let resumed =
                psync::resume(&mut connection, &from).map_err(|it| at(&primary.url, &it))?;
            let replication_id =
                resumed.map_err(|it| Interruption::Resync(it.cause().to_owned()))?;
            let link = links.add(primary, connection, StreamHead { replication_id, ..from });
            shards.push(ShardFollower::new(shards.len(), link, position));
        }
        self.warnings.warn("continuing the import from its checkpoint");
        links.monitor(&self.source);
        Ok(shards)
    }

    /// Replaces the data by new snapshots. Nothing is written until they have been checked.
    fn synchronize(
        &mut self,
        links: &Links,
        applier: &mut Option<StreamApplier>,
    ) -> Result<Vec<ShardFollower>, Interruption> {
        let FollowTask { context, import, report, .. } = *self.task;
        let (mut files, mut positions, mut shards) = (Vec::new(), Vec::new(), Vec::new());
        let primaries = self.source.primaries()?;
        report(FollowStatus::Receiving);
        let progress = context.frontend.start(Stage::CopyRedis, None);
        for primary in primaries {
            let mut connection = self.source.open(&primary.url)?;
            if is_fenced(&mut connection)? {
                let cause = "a cutover has ended its writes, so Tandem has newer data; to start \
                             again, run `tandem cutover --undo` first";
                return Err(Interruption::failed(&cause));
            }
            let started = psync::start(&mut connection, progress.clone());
            let (file, head) = started.map_err(|error| at(&primary.url, &error))?;
            let position = ShardPosition {
                slots: primary.slots_text(),
                replication_id: head.replication_id.clone(),
                applied: StreamPosition { offset: head.offset, database: None },
            };
            files.push(RdbFile { file, slots: primary.slots.clone() });
            shards.push(ShardFollower::new(
                shards.len(),
                links.add(primary, connection, head),
                &position,
            ));
            positions.push(position);
        }
        drop(progress);
        links.monitor(&self.source);
        std::thread::scope(|scope| {
            let (mut keys, mut is_first) = (0, true);
            for batch in snapshot::parse(scope, import, context, files) {
                let parts = batch.map_err(|error| Interruption::failed(&error))?;
                links.check()?;
                report(FollowStatus::Loading { keys });
                if applier.is_none() {
                    self.delete_checkpoint().map_err(|error| Interruption::failed(&error))?;
                    *applier = Some(self.take_over()?);
                }
                let applier = applier.as_mut().expect("it was just created");
                if std::mem::take(&mut is_first) {
                    self.block_on(applier.discard_positions())?;
                    self.block_on(applier.delete_all())?;
                }
                self.block_on(applier.load(&parts))?;
                keys += parts.chunk_by(|one, other| one.key == other.key).count() as u64;
            }
            Ok::<_, Interruption>(())
        })?;
        let applier = applier.as_mut().expect("a valid snapshot has a first batch");
        self.block_on(applier.set_positions(positions))?;
        Ok(shards)
    }

    async fn stream(
        &self,
        links: &Links,
        mut shards: Vec<ShardFollower>,
        applier: &mut StreamApplier,
    ) -> Interruption {
        loop {
            if let Err(interruption) = self.advance(links, &mut shards, applier).await {
                return interruption;
            }
        }
    }

    /// Applies one batch of each shard, or waits for one.
    async fn advance(
        &self,
        links: &Links,
        shards: &mut [ShardFollower],
        applier: &mut StreamApplier,
    ) -> Result<(), Interruption> {
        links.check()?;
        let (mut is_busy, mut status) = (false, StreamStatus::default());
        for shard in shards.iter_mut() {
            is_busy |= shard.advance(applier).await?;
            is_busy |= shard.repair(applier, &self.source, &self.warnings);
            let lag = shard.lag();
            status.is_disconnected |= !lag.is_connected;
            (status.lag_bytes, status.lag) =
                (status.lag_bytes + lag.bytes, status.lag.max(lag.time));
        }
        applier.forget_deadlines_before(
            shards.iter().map(|shard| shard.horizon_ms).min().unwrap_or(0),
        );
        (status.applied, status.skipped) = (applier.applied, applier.skipped);
        status.stale_keys = applier.stale_keys().len() as u64;
        (self.task.report)(FollowStatus::Streaming(status));
        if !is_busy && !links.wait(IDLE_INTERVAL) {
            applier.check_ownership().await?;
        }
        Ok(())
    }
}

fn head_of(position: &ShardPosition) -> StreamHead {
    StreamHead { replication_id: position.replication_id.clone(), offset: position.applied.offset }
}
