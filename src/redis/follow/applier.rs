//! Loads a snapshot, and then applies units of the stream in batches.

use std::collections::BTreeSet;

use bytes::Bytes;
use tandem_client::{Action, Client, Only, Ttl, Update, When};
use tandem_protocol::collections::Operation;
use tandem_protocol::collections::raw::{RawChunk, RawOperation};
use tandem_protocol::database::{Database, is_import_key};

use super::FollowEnd;
use super::batch::BatchPlanner;
use super::checkpoint::{FollowCheckpoint, FollowPhase, ShardPosition, message_of};
use super::index::KeyIndex;
use super::limit::BatchSize;
use super::stream::{ReplicatedCommand, ReplicationStream, StreamUnit};
use super::writer::{CheckpointWriter, CommitAttempt, FollowOptions};
use crate::commands::errors::error_reply;
use crate::commands::key_command::KeyOp;
use crate::execution::keyspace::database_range::DatabaseRange;
use crate::resp::reply::RespReply;

/// With these commands, a node of a Redis Cluster receives or drops the keys of moving slots.
const SLOT_COMMANDS: [&str; 5] = ["cluster", "flushslot", "restore-asking", "sflush", "trimslots"];

/// The skipped commands that have had a warning are remembered up to this number.
const WARNINGS_MAX: usize = 1_000;

/// A key of a snapshot, or a part of a collection.
pub struct SnapshotPart {
    pub key: Bytes,
    pub content: SnapshotContent,
    /// A Unix time in milliseconds. Only the last part of a collection has it.
    pub deadline_ms: Option<i64>,
}

pub enum SnapshotContent {
    String(Bytes),
    Elements(RawChunk),
    /// Tandem cannot store the key.
    Omitted,
}

/// It must run in a `LocalSet`.
pub struct StreamApplier {
    writer: CheckpointWriter,
    warned: BTreeSet<String>,
    /// The number of commands that this process has applied.
    pub applied: u64,
}

type KeyVisitor = fn(&mut BatchPlanner<'_>, &Bytes);

/// What a batch was planned from.
#[derive(Default)]
struct PlannedUnits<'a> {
    count: usize,
    size: BatchSize,
    /// The origin of each command of the batch.
    sources: Vec<&'a ReplicatedCommand>,
    /// The commands that Tandem cannot apply, with their unit and the cause.
    unsupported: Vec<(usize, &'a ReplicatedCommand, String)>,
}

impl SnapshotPart {
    #[must_use]
    pub fn bytes(&self) -> usize {
        let content = match &self.content {
            SnapshotContent::String(value) => value.len(),
            SnapshotContent::Elements(chunk) => {
                chunk.entries.iter().map(|(_, entry)| entry.bytes() as usize).sum()
            }
            SnapshotContent::Omitted => 0,
        };
        self.key.len() + content
    }
}

impl StreamApplier {
    /// The number of parts, and their size, that `load` should get at a time.
    pub const LOAD_PARTS_MAX: usize = BatchSize::MAX.commands;
    pub const LOAD_BYTES_MAX: usize = BatchSize::MAX.bytes;

    /// Starts an import, or continues that of the checkpoint `found` and fences its importer.
    ///
    /// # Errors
    /// `Superseded` if the checkpoint has changed since it was read.
    pub async fn take_over(
        client: Client,
        options: FollowOptions,
        found: Option<&FollowCheckpoint>,
    ) -> Result<StreamApplier, FollowEnd> {
        let writer = CheckpointWriter::take_over(client, options, found).await?;
        Ok(StreamApplier { writer, warned: BTreeSet::new(), applied: 0 })
    }

    /// The position of each shard. It is empty until a snapshot has been loaded.
    #[must_use]
    pub fn positions(&self) -> &[ShardPosition] {
        match &self.writer.checkpoint.phase {
            FollowPhase::Streaming(positions) => positions,
            _ => &[],
        }
    }

    /// The stored value.
    #[must_use]
    pub fn checkpoint(&self) -> &FollowCheckpoint {
        &self.writer.checkpoint
    }

    /// The stored keys that need `ReplicationStream::insert_repair`, oldest first.
    pub fn stale_keys(&self) -> impl ExactSizeIterator<Item = &Bytes> {
        self.writer.index.stale_keys()
    }

    /// How far the cluster's TTL clock is ahead of this machine's wall clock. The expiry times of
    /// the fields in snapshots and streams must refer to that clock.
    pub fn set_cluster_ahead_ms(&mut self, ahead_ms: i64) {
        self.writer.cluster_ahead_ms = ahead_ms;
    }

    #[must_use]
    pub fn cluster_ahead_ms(&self) -> i64 {
        self.writer.cluster_ahead_ms
    }

    /// No command that is still to be applied has found a key that expires before this Unix time.
    pub fn forget_deadlines_before(&mut self, time_ms: i64) {
        self.writer.index.set_horizon(time_ms);
    }

    /// # Errors
    /// The import has ended.
    pub async fn check_ownership(&mut self) -> Result<(), FollowEnd> {
        self.writer.check_ownership().await
    }

    /// Records that no applied command has an unrecorded error, which a cutover waits for.
    ///
    /// # Errors
    /// The import has ended.
    pub async fn confirm(&mut self) -> Result<(), FollowEnd> {
        if self.writer.checkpoint.is_confirmed() {
            return Ok(());
        }
        self.writer.write(&self.writer.checkpoint.phase.clone(), |_| {}).await
    }

    /// Discards the positions, so that no cutover completes until the snapshot at the positions
    /// `snapshot` has been loaded.
    ///
    /// # Errors
    /// The import has ended.
    pub async fn discard_positions(&mut self, snapshot: &[ShardPosition]) -> Result<(), FollowEnd> {
        self.writer.index = KeyIndex::default();
        let discard = |planner: &mut BatchPlanner<'_>| {
            planner.add_operation(planner.scope.journal_key(), KeyOp::Delete);
            planner.batch.new_snapshot = Some(snapshot.to_vec());
        };
        self.writer.write(&FollowPhase::Loading, discard).await
    }

    /// Deletes all keys that the import copies.
    ///
    /// # Errors
    /// The import has ended.
    pub async fn delete_all(&mut self) -> Result<(), FollowEnd> {
        let key = self.writer.options.scope.keyspace.functions_key();
        if self.writer.options.scope.database.is_none() {
            let delete =
                |planner: &mut BatchPlanner<'_>| planner.add_operation(key.clone(), KeyOp::Delete);
            self.writer.write(&FollowPhase::Loading, delete).await?;
        }
        self.delete(self.writer.databases(), &|_| true).await
    }

    /// Writes the next parts of a snapshot, after `discard_positions` and `delete_all`. `skipped`
    /// counts the unsupported items that are no `SnapshotContent::Omitted`.
    ///
    /// # Errors
    /// The import has ended.
    pub async fn load(&mut self, parts: &[SnapshotPart], skipped: u64) -> Result<(), FollowEnd> {
        let add = |planner: &mut BatchPlanner<'_>, part: &SnapshotPart| {
            let SnapshotPart { key, content, deadline_ms } = part;
            let ttl = deadline_ms.map_or(Ttl::Endless, |deadline| planner.ttl_until(deadline));
            let update =
                |action, value| KeyOp::Update(Update { only: Only::Always, action }, value);
            match content {
                _ if is_import_key(key) => planner.batch.skipped += 1,
                SnapshotContent::Omitted => planner.omit(key),
                SnapshotContent::String(value) => {
                    planner.add_operation(key.clone(), update(Action::Put(ttl), value.clone()));
                }
                SnapshotContent::Elements(chunk) => {
                    let append = Operation::Raw(RawOperation::Append(chunk.clone()));
                    let expire = (ttl != Ttl::Endless)
                        .then(|| update(Action::Expire(ttl, When::Always), Bytes::new()));
                    planner.track_fields(key, chunk.field_deadlines());
                    planner.add_elements(key, KeyOp::Collection(append.encode()), expire);
                }
            }
        };
        if skipped > 0 {
            let count = |planner: &mut BatchPlanner<'_>| planner.batch.skipped = skipped;
            self.writer.write(&FollowPhase::Loading, count).await?;
        }
        self.writer.write_each(&FollowPhase::Loading, parts, SnapshotPart::bytes, add).await?;
        self.writer.correct_late_ttls().await
    }

    /// Stores the positions of the snapshot that has been loaded, or new replication IDs.
    ///
    /// # Errors
    /// The import has ended.
    pub async fn set_positions(&mut self, positions: Vec<ShardPosition>) -> Result<(), FollowEnd> {
        self.writer.write(&FollowPhase::Streaming(positions), |_| {}).await
    }

    /// Makes one attempt to apply the first units of a shard's stream, and removes those applied.
    /// `has_name` returns whether the shard serves the named key.
    ///
    /// # Errors
    /// The import has ended.
    pub async fn apply(
        &mut self,
        shard: usize,
        has_name: &dyn Fn(&[u8]) -> bool,
        stream: &mut ReplicationStream,
    ) -> Result<(), FollowEnd> {
        if !self.writer.checkpoint.details.as_ref().is_some_and(|it| it.tracks_all_keys) {
            self.complete_index().await?;
        }
        let Some(first) = stream.units.front_mut() else { return Ok(()) };
        if first.commands.iter().any(|command| SLOT_COMMANDS.iter().any(|name| command.is(name))) {
            return Err(FollowEnd::SlotsMoved);
        }
        if let [flush] = &first.commands[..]
            && flush.is_flush()
        {
            let mut databases = self.writer.databases();
            databases.retain(|it| flush.is("flushall") || u64::from(it.index()) == flush.database);
            // The position advances afterwards, so a restart repeats an incomplete flush.
            self.delete(databases, has_name).await?;
            first.commands.clear();
        }
        let (mut batch, planned) = self.writer.plan(|planner| self.plan(planner, stream));
        if let Some((unit, command, cause)) = planned.unsupported.first()
            && !self.writer.options.skips_unsupported
        {
            if *unit == 0 {
                return Err(unapplied(command, cause));
            }
            // The earlier units are applied first.
            let earlier = stream.units.range(..unit).map(|unit| unit.size().commands);
            self.writer.limit.stop_after(earlier.sum());
            return Ok(());
        }
        let mut positions = self.positions().to_vec();
        positions[shard].applied = stream.units[planned.count - 1].end;
        let origins = self.writer.checkpoint.origins();
        let mut last_writes = Vec::from_iter(origins.iter().map(|origin| origin.applied.offset));
        if let Some(unit) = stream.units.range(..planned.count).rfind(|unit| unit.bytes > 0) {
            last_writes[shard] = unit.end.offset;
        }
        batch.last_writes = Some(last_writes);
        batch.size = Some(planned.size);
        batch.may_fail = !planned.sources.is_empty();
        let is_alone = planned.count == 1;
        let outcome =
            self.writer.commit(batch, FollowPhase::Streaming(positions), is_alone).await?;
        match outcome {
            CommitAttempt::Committed(errors) => {
                self.applied += planned.sources.len() as u64;
                planned
                    .unsupported
                    .iter()
                    .for_each(|(_, command, cause)| self.skip(command, cause));
                self.on_errors(&planned.sources, errors).await?;
                stream.units.drain(..planned.count);
                self.writer.correct_late_ttls().await?;
            }
            CommitAttempt::Retry => {}
            CommitAttempt::Refused(cause) if is_alone => {
                let Some(command) = planned.sources.first() else {
                    return Err(FollowEnd::Failed(cause));
                };
                let others = planned.sources.len() > 1;
                let others = if others { "in its transaction, " } else { "" };
                return Err(unapplied(command, &format!("{others}{cause}")));
            }
            // Smaller batches find the unit that has caused the refusal.
            CommitAttempt::Refused(_) => self.writer.limit.halve(planned.size),
        }
        Ok(())
    }

    fn plan<'a>(
        &self,
        planner: &mut BatchPlanner<'_>,
        stream: &'a ReplicationStream,
    ) -> PlannedUnits<'a> {
        let is_special = |command: &ReplicatedCommand| {
            command.is_flush() || SLOT_COMMANDS.iter().any(|name| command.is(name))
        };
        // `apply` handles a special unit when that is the first one.
        let later =
            stream.units.iter().skip(1).take_while(|unit| !unit.commands.iter().any(is_special));
        let candidates = stream.units.front().into_iter().chain(later);
        let (count, size) = self.writer.limit.select(candidates.map(StreamUnit::size));
        let mut planned = PlannedUnits { count, size, ..PlannedUnits::default() };
        for (index, unit) in stream.units.range(..count).enumerate() {
            for command in &unit.commands {
                if let Err(cause) = planner.add_replicated(command) {
                    planner.skip(command);
                    planned.unsupported.push((index, command, cause));
                }
                planned.sources.resize(planner.batch.commands.len(), command);
            }
        }
        planned
    }

    /// A command that has succeeded on the source has failed in a committed batch. Its keys are
    /// marked, so that they are read from the source again.
    async fn on_errors(
        &mut self,
        sources: &[&ReplicatedCommand],
        errors: Vec<(usize, RespReply)>,
    ) -> Result<(), FollowEnd> {
        let indices = Vec::from_iter(errors.iter().map(|(index, _)| *index));
        let mut failed = Vec::new();
        for (index, error) in errors {
            let cause = message_of(&error);
            let journal_error = || FollowEnd::Failed(format!("cannot write the journal: {cause}"));
            failed.push((*sources.get(index).ok_or_else(journal_error)?, cause));
        }
        let Some((command, cause)) = failed.first() else { return Ok(()) };
        let skips = self.writer.options.skips_unsupported;
        let record =
            |planner: &mut BatchPlanner<'_>| planner.mark_failures(sources, &indices, skips);
        self.writer.write(&self.writer.checkpoint.phase.clone(), record).await?;
        if !skips {
            return Err(unapplied(command, cause));
        }
        failed.iter().for_each(|(command, cause)| self.skip(command, cause));
        Ok(())
    }

    fn skip(&mut self, command: &ReplicatedCommand, cause: &str) {
        if self.warned.len() < WARNINGS_MAX && self.warned.insert(command.describe()) {
            (self.writer.options.warn)(&format!("skipping {}: {cause}", command.describe()));
        }
    }

    /// Adds the keys without a TTL to the index of a checkpoint of version 1.
    async fn complete_index(&mut self) -> Result<(), FollowEnd> {
        let databases = self.writer.databases();
        self.for_each_key(&databases, &|_| true, |planner, key| planner.mark_existing(key)).await?;
        let complete = |planner: &mut BatchPlanner<'_>| planner.batch.completes_index = true;
        self.writer.write(&self.writer.checkpoint.phase.clone(), complete).await
    }

    async fn delete(
        &mut self,
        databases: Vec<Database>,
        has_name: &dyn Fn(&[u8]) -> bool,
    ) -> Result<(), FollowEnd> {
        let delete: KeyVisitor = |planner, key| planner.add_operation(key.clone(), KeyOp::Delete);
        let mut omitted = Vec::from_iter(self.writer.index.omitted_keys().cloned());
        omitted.retain(|key| {
            let (database, name) = Database::split(key);
            databases.contains(&database) && has_name(name)
        });
        self.write_for_each(&omitted, delete).await?;
        self.for_each_key(&databases, has_name, delete).await
    }

    /// Commits what `visit` plans for each stored key of a shard.
    async fn for_each_key(
        &mut self,
        databases: &[Database],
        has_name: &dyn Fn(&[u8]) -> bool,
        visit: KeyVisitor,
    ) -> Result<(), FollowEnd> {
        let session = self.writer.session().clone();
        let failed = |error| error_reply(&error);
        for &database in databases {
            let range = async || DatabaseRange::new(&session, database, b"").await.map_err(failed);
            let mut scan = self.writer.retry(range).await?.scan();
            while let Some(mut keys) =
                self.writer.retry(async || scan.next(&session).await.map_err(failed)).await?
            {
                keys.retain(|key| !is_import_key(key) && has_name(Database::split(key).1));
                self.write_for_each(&keys, visit).await?;
            }
        }
        Ok(())
    }

    async fn write_for_each(&mut self, keys: &[Bytes], visit: KeyVisitor) -> Result<(), FollowEnd> {
        let phase = self.writer.checkpoint.phase.clone();
        self.writer.write_each(&phase, keys, Bytes::len, visit).await
    }
}

fn unapplied(command: &ReplicatedCommand, cause: &str) -> FollowEnd {
    FollowEnd::Unapplied(format!("cannot apply {}: {cause}", command.describe()))
}
