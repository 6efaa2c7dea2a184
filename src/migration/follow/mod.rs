//! `import --follow`: loads a snapshot of the source, and then applies its replication stream.
//!
//! ```text
//!   primary --psync--> snapshot file --snapshot------------------> StreamApplier --> cluster
//!           --links--> spool --shard--> ReplicationStream <-repair-'
//! ```
//!
//! The process can be killed at any time. If any shard cannot continue, all are loaded again, but
//! only from servers that have all writes of the stored data. This thread may block, because the
//! cluster's client and the links have threads of their own.

mod admission;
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
use tandem_backup::remote::clock::ServerClock;
use tandem_backup::remote::info::InfoReport;
use tandem_backup::text::counted;
use tandem_backup::{BackupContext, BackupError, ClusterClock, Stage};
use tandem_client::Session;
use tandem_redis::follow::{
    FollowCheckpoint, FollowEnd, FollowOptions, FollowPhase, ShardPosition, StreamApplier,
    StreamPosition,
};
use tokio::runtime::Runtime;
use tokio::task::LocalSet;

use self::admission::FollowStart;
use self::links::Links;
use self::psync::Discontinuity;
use self::shard::{ShardFollower, ShardLag};
use self::snapshot::SnapshotBatch;
use self::warnings::Warnings;
use crate::source::{Source, SourcePrimary, StreamHead, at, has_same_slots};

/// An idle importer looks for a cutover at this interval.
const IDLE_INTERVAL: Duration = Duration::from_millis(100);

/// After this much silence, the importer confirms its last batch.
const CONFIRM_DELAY: Duration = Duration::from_millis(2);

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A cutover with the default limit on its pause starts below this lag.
const IN_SYNC_LAG: Duration = Duration::from_secs(1);
const IN_SYNC_BYTES: u64 = 1 << 20;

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
    /// The source may be further ahead than the lag shows.
    pub is_lag_unknown: bool,
    pub lag_bytes: u64,
    /// How long the oldest write that is not applied has waited in this process.
    pub lag: Duration,
    pub stale_keys: u64,
    /// The commands since the start of this process.
    pub applied: u64,
    /// The unsupported commands and snapshot items, and the keys that are omitted.
    pub skipped: u64,
}

impl StreamStatus {
    /// The state that the importer prints.
    pub fn state(&self) -> &'static str {
        if self.is_disconnected {
            "disconnected"
        } else if self.is_lag_unknown || self.lag >= IN_SYNC_LAG || self.lag_bytes >= IN_SYNC_BYTES
        {
            "catching up"
        } else {
            "in sync"
        }
    }

    fn add(&mut self, shard: &ShardLag) {
        self.is_disconnected |= !shard.is_connected;
        self.is_lag_unknown |= !shard.is_measured;
        self.lag_bytes += shard.bytes;
        self.lag = self.lag.max(shard.time);
    }
}

/// Why the streams have stopped.
#[derive(Clone)]
enum Interruption {
    /// The source could not be reached.
    Source(String),
    Resync(String),
    /// The source may lack writes that Tandem has, so a snapshot could delete their only copy.
    SourceLost(Discontinuity),
    Ended(FollowEnd),
    /// The import cannot start.
    Refused(BackupError),
}

struct Follower<'a> {
    task: &'a FollowTask<'a>,
    source: Source,
    warnings: Arc<Warnings>,
    session: Session,
    clock: ClusterClock,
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
        session: task.context.session(),
        clock: ClusterClock::default(),
        runtime: runtime.map_err(|error| BackupError::local(format!("cannot start: {error}")))?,
        tasks: LocalSet::new(),
    };
    let url = &task.server.url;
    let reword = |message: &str| {
        let cause = message.strip_prefix(&format!("cannot import {url}: ")).unwrap_or(message);
        format!("cannot follow {url}: {cause}")
    };
    follower.follow().map_err(|error| error.reworded(reword))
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
        match end {
            FollowEnd::SlotsMoved => Interruption::slots_moved(),
            end => Interruption::Ended(end),
        }
    }
}

impl From<Discontinuity> for Interruption {
    fn from(discontinuity: Discontinuity) -> Interruption {
        if discontinuity.may_lose_data() {
            Interruption::SourceLost(discontinuity)
        } else {
            Interruption::Resync(discontinuity.cause().to_owned())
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

    /// How far the cluster's TTL clock is ahead of this machine's wall clock.
    async fn cluster_ahead_ms(&self) -> Result<i64, Interruption> {
        // Every batch needs the checkpoint's key set, so this adds no cause of a stall.
        let key = self.source.scope(self.task.context.keyspace).checkpoint_key();
        self.clock.refresh(&self.session, &key).await.map_err(Interruption::Refused)?;
        Ok(self.clock.ahead_ms())
    }

    fn follow(&mut self) -> Result<(), BackupError> {
        let mut applier = match self.take_over(FollowStart::Continue) {
            Ok(applier) => applier,
            Err(interruption) => return result_of(interruption),
        };
        let mut needs_snapshot = applier.as_ref().is_none_or(|it| it.positions().is_empty());
        loop {
            let links = Links::new(&self.source, self.warnings.clone());
            let shards = match &applier {
                Some(applier) if !needs_snapshot => self.resume(&links, applier),
                _ => self.synchronize(&links, &mut applier),
            };
            needs_snapshot &= shards.is_err();
            let interruption = match (shards, &mut applier) {
                (Ok(shards), Some(applier)) => self.block_on(self.stream(&links, shards, applier)),
                (shards, _) => shards.err().expect("a stream has an applier"),
            };
            drop(links);
            match (interruption, &mut applier) {
                (Interruption::Source(cause), Some(_)) => {
                    self.warnings.warn(&format!("cannot reach the source: {cause}; retrying"));
                    std::thread::sleep(RETRY_DELAY);
                }
                (Interruption::Resync(cause), Some(_)) => {
                    self.task.context.frontend.warn(&format!("{cause}; loading a new snapshot"));
                    needs_snapshot = true;
                }
                // The new primary may lack only pings and messages, which `synchronize` finds out.
                (Interruption::SourceLost(Discontinuity::Diverged), Some(_)) if !needs_snapshot => {
                    self.warnings.warn("the source cannot continue its stream; checking its data");
                    needs_snapshot = true;
                }
                (Interruption::SourceLost(loss), Some(applier)) => {
                    return Err(source_lost(loss, applier.checkpoint()));
                }
                // Before the first write, the source's errors are final: the URL may be wrong.
                (interruption, _) => return result_of(interruption),
            }
        }
    }

    /// Returns none if the import needs a snapshot, unless `start` says that it has one. A running
    /// importer changes the checkpoint all the time, so this may need several attempts.
    fn take_over(&mut self, start: FollowStart) -> Result<Option<StreamApplier>, Interruption> {
        let FollowTask { context, import, replaces, .. } = *self.task;
        loop {
            let found = self.block_on(FollowCheckpoint::read(&context.session(), context.keyspace));
            let found =
                found.map_err(|cause| Interruption::Refused(BackupError::unavailable(cause)))?;
            let decided = admission::decide(context, &mut self.source, found.as_ref(), replaces);
            match decided.map_err(Interruption::Refused)? {
                FollowStart::Finished => return Err(FollowEnd::CutOver.into()),
                FollowStart::FromSnapshot if start == FollowStart::Continue => return Ok(None),
                FollowStart::FromSnapshot | FollowStart::Continue => {}
            }
            let warnings = self.warnings.clone();
            let options = FollowOptions {
                scope: self.source.scope(context.keyspace),
                timeout: context.timeout,
                skips_unsupported: import.skips_unsupported,
                warn: Box::new(move |message| warnings.warn(message)),
            };
            let taking = StreamApplier::take_over(context.client.clone(), options, found.as_ref());
            match self.block_on(taking) {
                Err(FollowEnd::Superseded | FollowEnd::CutOver) => {}
                result => return Ok(Some(result?)),
            }
        }
    }

    fn resume(
        &mut self,
        links: &Links,
        applier: &StreamApplier,
    ) -> Result<Vec<ShardFollower>, Interruption> {
        let primaries = self.source.unconfirmed_primaries()?;
        let positions = applier.positions();
        if !has_same_slots(&primaries, positions) {
            return Err(Interruption::slots_moved());
        }
        let mut shards = Vec::new();
        for (primary, position) in primaries.into_iter().zip(positions) {
            let mut connection = self.source.open(&primary.url)?;
            let from = head_of(position);
            let clock = ServerClock::read(&mut connection).map_err(|it| at(&primary.url, &it))?;
            let resumed =
                psync::resume(&mut connection, &from).map_err(|it| at(&primary.url, &it))?;
            let replication_id = resumed?;
            let link = links.add(primary, connection, StreamHead { replication_id, ..from }, clock);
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
        let mut files = Vec::new();
        let mut positions = Vec::new();
        let mut shards = Vec::new();
        let primaries = self.source.primaries()?;
        if let Some(note) = self.source.note_on(&primaries[0]) {
            self.warnings.warn(&note);
        }
        // Without an applier, the databases are empty or `--replace` discards their keys.
        let origins = applier.iter().flat_map(|applier| applier.checkpoint().origins());
        let origins = Vec::from_iter(origins.map(|origin| head_of(&origin)));
        let check =
            |reports: &[InfoReport]| psync::find_loss(reports, &origins).map_or(Ok(()), Err);
        // This check only avoids useless snapshots: a server may restart before it sends its own.
        check(&self.histories(&primaries)?)?;
        let mut histories = Vec::new();
        report(FollowStatus::Receiving);
        let progress = context.frontend.start(Stage::CopyRedis, None);
        for primary in primaries {
            let mut connection = self.source.open(&primary.url)?;
            let clock = ServerClock::read(&mut connection).map_err(|it| at(&primary.url, &it))?;
            let history = psync::read_history(&mut connection);
            histories.push(history.map_err(|error| at(&primary.url, &error))?);
            let started = psync::start(&mut connection, progress.clone());
            let (file, head) = started.map_err(|error| at(&primary.url, &error))?;
            let position = ShardPosition {
                slots: primary.slots_text(),
                replication_id: head.replication_id.clone(),
                applied: StreamPosition { offset: head.offset, database: 0 },
            };
            files.push(RdbFile { file, slots: primary.slots.clone(), clock });
            let link = links.add(primary, connection, head, clock);
            shards.push(ShardFollower::new(shards.len(), link, &position));
            positions.push(position);
        }
        drop(progress);
        check(&histories)?;
        links.monitor(&self.source);
        let cluster_ahead_ms = self.block_on(self.cluster_ahead_ms())?;
        std::thread::scope(|scope| {
            let mut keys = 0;
            let mut is_first = true;
            for batch in snapshot::parse(scope, import, context, files, self.clock.clone()) {
                let SnapshotBatch { parts, skipped } = batch.map_err(Interruption::Refused)?;
                match links.check() {
                    // The snapshot may now be the only copy, so it is loaded completely.
                    Ok(()) | Err(Interruption::SourceLost(_)) => {}
                    Err(interruption) => return Err(interruption),
                }
                report(FollowStatus::Loading { keys });
                if applier.is_none() {
                    // The cluster may have changed during the transfer, so this checks it again.
                    *applier = self.take_over(FollowStart::FromSnapshot)?;
                }
                let applier = applier.as_mut().expect("it was just created");
                if std::mem::take(&mut is_first) {
                    applier.set_cluster_ahead_ms(cluster_ahead_ms);
                    self.block_on(applier.discard_positions(&positions))?;
                    self.block_on(applier.delete_all())?;
                }
                self.block_on(applier.load(&parts, skipped))?;
                keys += parts.chunk_by(|one, other| one.key == other.key).count() as u64;
            }
            Ok::<_, Interruption>(())
        })?;
        let applier = applier.as_mut().expect("a valid snapshot has a first batch");
        self.block_on(applier.set_positions(positions))?;
        Ok(shards)
    }

    fn histories(&self, primaries: &[SourcePrimary]) -> io::Result<Vec<InfoReport>> {
        let read = |SourcePrimary { url, .. }: &SourcePrimary| {
            psync::read_history(&mut self.source.open(url)?).map_err(|error| at(url, &error))
        };
        primaries.iter().map(read).collect()
    }

    async fn stream(
        &self,
        links: &Links,
        mut shards: Vec<ShardFollower>,
        applier: &mut StreamApplier,
    ) -> Interruption {
        loop {
            match self.advance(links, &mut shards, applier).await {
                Ok(()) => {}
                Err(lost @ Interruption::SourceLost(_)) => {
                    return match drain(&mut shards, applier).await {
                        Err(Interruption::Ended(FollowEnd::Unapplied(cause))) => {
                            self.warnings.warn(&cause);
                            lost
                        }
                        Err(ended @ Interruption::Ended(_)) => ended,
                        _ => lost,
                    };
                }
                Err(interruption) => return interruption,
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
        applier.set_cluster_ahead_ms(self.cluster_ahead_ms().await?);
        links.check()?;
        let mut is_busy = false;
        let mut status = StreamStatus::default();
        for shard in shards.iter_mut() {
            is_busy |= shard.advance(applier).await?;
            is_busy |= shard.repair(applier, &self.source, &self.warnings);
            status.add(&shard.lag());
        }
        let horizon_ms = shards.iter().map(|shard| shard.horizon_ms).min().unwrap_or(0);
        applier.forget_deadlines_before(horizon_ms);
        status.applied = applier.applied;
        status.skipped = applier.checkpoint().skipped + applier.checkpoint().omitted_keys();
        status.stale_keys = applier.stale_keys().len() as u64;
        (self.task.report)(FollowStatus::Streaming(status));
        // A busy stream needs no confirmations, because a cutover pauses it first.
        if !is_busy && !links.wait(CONFIRM_DELAY) {
            applier.confirm().await?;
            if !links.wait(IDLE_INTERVAL) {
                applier.check_ownership().await?;
            }
        }
        Ok(())
    }
}

/// Applies all writes that have been received.
async fn drain(
    shards: &mut [ShardFollower],
    applier: &mut StreamApplier,
) -> Result<(), Interruption> {
    for shard in shards {
        while shard.advance(applier).await? {}
    }
    Ok(())
}

fn source_lost(loss: Discontinuity, checkpoint: &FollowCheckpoint) -> BackupError {
    let kept = match (&checkpoint.phase, checkpoint.stale_keys) {
        (FollowPhase::Loading, _) => "a part of a snapshot".to_owned(),
        (_, 0) => "the imported data".to_owned(),
        (_, stale) => format!("the imported data, with {}", counted(stale, "stale key")),
    };
    BackupError::refused(format!(
        "{}. Tandem keeps {kept}, which may be the only copy. To switch to it, delete the keys \
         tandem:import and tandem:import:ttls of database 15, and point the applications at a \
         sidecar. To delete it and copy the source again, repeat this command once with --replace",
        loss.cause()
    ))
}

fn result_of(interruption: Interruption) -> Result<(), BackupError> {
    Err(match interruption {
        Interruption::Ended(FollowEnd::CutOver) => return Ok(()),
        Interruption::Ended(FollowEnd::Unapplied(cause)) => BackupError::refused(format!(
            "{cause}; once that is fixed, the same command continues the import, and otherwise \
             --skip-unsupported skips it, or --replace starts again"
        )),
        Interruption::Ended(FollowEnd::Failed(cause)) => {
            BackupError::refused(format!("{cause}; the same command continues the import"))
        }
        Interruption::Ended(FollowEnd::Superseded | FollowEnd::SlotsMoved) => {
            BackupError::refused("another importer has taken over, or the checkpoint was deleted")
        }
        Interruption::Source(cause) | Interruption::Resync(cause) => BackupError::local(cause),
        Interruption::SourceLost(loss) => BackupError::refused(loss.cause()),
        Interruption::Refused(error) => error,
    })
}

fn head_of(position: &ShardPosition) -> StreamHead {
    StreamHead { replication_id: position.replication_id.clone(), offset: position.applied.offset }
}
