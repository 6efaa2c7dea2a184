//! Commits batches together with the checkpoint, each at most once, and learns every outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tandem_client::{Client, Commit, Only, Session};
use tandem_os::clock;
use tandem_protocol::database::Database;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::limits::INTENT_TIMEOUT_MIN;
use tandem_protocol::message::{
    Command, Condition, NamespaceAnswer, NamespaceRequest, Reply, Step, StepResult,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Span;

use super::FollowEnd;
use super::batch::{BatchPlanner, FollowBatch};
use super::checkpoint::{
    CheckpointDetails, FollowCheckpoint, FollowPhase, FollowScope, message_of, swap,
};
use super::fields::FIELD_CLOCK_TOLERANCE_MS;
use super::index::{JournalWrite, KeyHash, KeyIndex, TrackedState};
use super::limit::{BatchLimit, BatchSize};
use crate::commands::CommandCall;
use crate::commands::errors::{error_reply, is_unavailable};
use crate::commands::key_command::{KeyCommand, KeyOp};
use crate::commands::parsed::ParsedCommand;
use crate::commands::reply_format::ReplyFormat;
use crate::commands::scripts::limits::DEFAULT_SCRIPT_TIME;
use crate::commands::time::{wall_ms, with_frozen_time};
use crate::commands::transactional::Abort;
use crate::commands::user::UserState;
use crate::execution::alone::run_alone;
use crate::execution::cluster::{ClusterAccess, SharedExecution};
use crate::execution::keyspace::name_of;
use crate::execution::procedures::{Unit, apply_all, read_in_advance};
use crate::execution::runner::CommandRunner;
use crate::options::SidecarOptions;
use crate::random::random_number;
use crate::resp::failure::Failure;
use crate::resp::reply::RespReply;

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How much earlier than this machine a primary may see a TTL end.
const CLOCK_TOLERANCE_MS: i64 = 5_000;

/// A key that expires before the commit would fail its whole batch, so it counts as expired. The
/// margin is the duration of the last commit, and doubles after a conflict.
const MARGIN_MS_MIN: i64 = 20;
const MARGIN_MS_MAX: i64 = 30_000;

/// A TTL starts at its commit, so the TTLs of a slower commit are shortened afterwards. The limit
/// is below the tolerance of `verify`.
const TTL_DELAY_MAX: Span = Span::from_millis(2_000);

/// A correction can be slow too, but must not stop the import of a cluster that is always slow.
const TTL_CORRECTIONS_MAX: usize = 3;

/// The size of the journal's elements, and how many of them one request reads.
const JOURNAL_ELEMENT_BYTES_MAX: usize = 16 << 10;
const JOURNAL_READ_ELEMENTS: usize = 64;

/// The limit on what one transaction of the source reads, and on what it writes.
const TRANSACTION_BYTES_MAX: usize = 2 << 30;

/// The reply to `PTTL`.
const TTL_OF_MISSING_KEY: i64 = -2;

pub struct FollowOptions {
    pub scope: FollowScope,
    /// The timeout of each request. Requests are retried for as long as the cluster is unavailable.
    pub timeout: Duration,
    pub skips_unsupported: bool,
    pub warn: Box<dyn Fn(&str)>,
}

pub enum CommitAttempt {
    /// Has the error replies, with the indices of their commands.
    Committed(Vec<(usize, RespReply)>),
    /// Nothing was applied. The batch must be planned again.
    Retry,
    /// Nothing was applied, and a retry of the same batch cannot succeed.
    Refused(String),
}

/// A key whose state a batch reads after its commands.
struct KeyProbe {
    key: KeyHash,
    /// Its deadline, unless a command has removed the key or its TTL.
    deadline_ms: Option<i64>,
}

pub struct CheckpointWriter {
    runner: CommandRunner,
    pub options: FollowOptions,
    /// The stored value.
    pub checkpoint: FollowCheckpoint,
    pub index: KeyIndex,
    pub limit: BatchLimit,
    pub cluster_ahead_ms: i64,
    /// Set by a timeout, until a commit is fast again. Recovery aborts a slow two-phase commit
    /// whatever its timeout, unless it is staged (rules 39 and 61).
    stages_batches: bool,
    margin_ms: i64,
    /// The expiry times that slow commits have missed.
    late_deadlines: BTreeMap<Bytes, i64>,
}

impl CheckpointWriter {
    /// The databases that the import copies.
    pub fn databases(&self) -> Vec<Database> {
        let all = || self.runner.cluster.user().databases();
        self.options.scope.database.map_or_else(all, |database| vec![database])
    }

    /// Replaces the checkpoint `found`, which fences its importer.
    pub async fn take_over(
        client: Client,
        options: FollowOptions,
        found: Option<&FollowCheckpoint>,
    ) -> Result<CheckpointWriter, FollowEnd> {
        let execution = execution_options(options.timeout).in_keyspace(options.scope.keyspace);
        let shared = SharedExecution::new(UserState::new(execution.channel_database));
        if let Keyspace::Namespace(prefix) = options.scope.keyspace {
            let request = NamespaceRequest::List { known_version: 0 };
            let listed = client.ask_about_namespaces(request, options.timeout).await;
            if let NamespaceAnswer::List { mut namespaces, .. } =
                listed.map_err(FollowEnd::Failed)?
            {
                *shared.user.namespace.write() =
                    namespaces.live.remove(&prefix).map(|it| it.options);
            }
        }
        let cluster = ClusterAccess::new(shared, execution, client);
        let no_info = Rc::new(|_| Box::pin(async { RespReply::Null }) as _);
        let runner = CommandRunner::new(cluster.clone(), cluster.session.clone(), no_info);
        let continued = found.filter(|found| !found.phase.has_ended());
        let checkpoint = FollowCheckpoint {
            owner: random_number(),
            sequence: found.map_or(0, |found| found.sequence + 1),
            scope: options.scope.clone(),
            phase: continued.map_or(FollowPhase::Loading, |found| found.phase.clone()),
            stale_keys: continued.map_or(0, |found| found.stale_keys),
            skipped: continued.map_or(0, |found| found.skipped),
            details: Some(continued.and_then(|found| found.details.clone()).unwrap_or_default()),
        };
        let mut writer = CheckpointWriter {
            runner,
            options,
            checkpoint,
            index: KeyIndex::default(),
            limit: BatchLimit::default(),
            cluster_ahead_ms: 0,
            stages_batches: false,
            margin_ms: 0,
            late_deadlines: BTreeMap::new(),
        };
        writer.retry(async || cluster.partitioner().await).await?;
        writer.retry(async || swap(writer.session(), found, &writer.checkpoint).await).await?;
        // The swap may have lost to another importer, so the checkpoint is read back.
        writer.check_ownership().await?;
        writer.read_journal().await?;
        Ok(writer)
    }

    pub fn session(&self) -> &Session {
        &self.runner.session
    }

    /// Builds a batch at one instant, so that its TTLs agree with its deadlines.
    pub fn plan<T>(&self, build: impl FnOnce(&mut BatchPlanner<'_>) -> T) -> (FollowBatch, T) {
        with_frozen_time(|| {
            let mut planner = BatchPlanner {
                cluster: &self.runner.cluster,
                index: &self.index,
                scope: &self.options.scope,
                now_ms: wall_ms(),
                cluster_ahead_ms: self.cluster_ahead_ms,
                margin_ms: self.margin_ms,
                batch: FollowBatch::default(),
            };
            let result = build(&mut planner);
            (planner.batch, result)
        })
    }

    /// Commits what `build` plans, which must be independent of the time.
    pub async fn write(
        &mut self,
        phase: &FollowPhase,
        build: impl Fn(&mut BatchPlanner<'_>),
    ) -> Result<(), FollowEnd> {
        loop {
            let (batch, ()) = self.plan(&build);
            if self.try_write(batch, phase).await? {
                return Ok(());
            }
        }
    }

    /// Commits what `add` plans for each item, in as many batches as the limit requires.
    pub async fn write_each<T>(
        &mut self,
        phase: &FollowPhase,
        mut items: &[T],
        bytes_of: impl Fn(&T) -> usize,
        add: impl Fn(&mut BatchPlanner<'_>, &T),
    ) -> Result<(), FollowEnd> {
        while !items.is_empty() {
            let (count, size) =
                self.limit.select(items.iter().map(|item| BatchSize::of_command(bytes_of(item))));
            let (selected, rest) = items.split_at(count);
            let (mut batch, ()) =
                self.plan(|planner| selected.iter().for_each(|item| add(planner, item)));
            batch.size = Some(size);
            if self.try_write(batch, phase).await? {
                items = rest;
            }
        }
        Ok(())
    }

    /// Shortens the TTLs that slow commits have set. No later command may have changed their keys.
    pub async fn correct_late_ttls(&mut self) -> Result<(), FollowEnd> {
        for _ in 0..TTL_CORRECTIONS_MAX {
            if self.late_deadlines.is_empty() {
                break;
            }
            let late = Vec::from_iter(std::mem::take(&mut self.late_deadlines));
            let shorten = |planner: &mut BatchPlanner<'_>, (key, deadline_ms): &(Bytes, i64)| {
                planner.shorten_ttl(key, *deadline_ms);
            };
            let phase = self.checkpoint.phase.clone();
            self.write_each(&phase, &late, |(key, _)| key.len(), shorten).await?;
        }
        let keys = std::mem::take(&mut self.late_deadlines).len();
        if keys > 0 {
            (self.options.warn)(&format!(
                "commits are slow, so {keys} of the keys may expire later than at the source"
            ));
        }
        Ok(())
    }

    /// Returns false if the batch must be planned again. None of its commands may fail.
    async fn try_write(
        &mut self,
        batch: FollowBatch,
        phase: &FollowPhase,
    ) -> Result<bool, FollowEnd> {
        match self.commit(batch, phase.clone(), true).await? {
            CommitAttempt::Retry => Ok(false),
            CommitAttempt::Refused(cause) => Err(FollowEnd::Failed(cause)),
            CommitAttempt::Committed(errors) => match errors.first() {
                Some((_, error)) => Err(FollowEnd::Failed(message_of(error))),
                None => Ok(true),
            },
        }
    }

    /// Makes one attempt. A batch that exceeds the limits of a request is refused, unless it
    /// `may_be_large`, which is slower than dividing it.
    pub fn commit(
        &mut self,
        mut batch: FollowBatch,
        phase: FollowPhase,
        may_be_large: bool,
    ) -> LocalBoxFuture<'_, Result<CommitAttempt, FollowEnd>> {
        Box::pin(async move {
            let started = clock::now();
            let size = batch.size;
            let first_probe = batch.commands.len();
            let probes = self.add_probes(&mut batch);
            let mut if_successful = self.assume_failures(&mut batch);
            let needed_fields = std::mem::take(&mut batch.needed_fields);
            let deadlines = std::mem::take(&mut batch.deadlines);
            let element_bytes_max =
                self.session().engine().inline_bytes_max().min(JOURNAL_ELEMENT_BYTES_MAX);
            let mut journal =
                self.index.prepare(std::mem::take(&mut batch.changes), element_bytes_max);
            let mut next = self.next_checkpoint(&mut batch, &journal, phase);
            // A cutover waits for the next checkpoint, which counts those that remain stale.
            next.stale_keys -= if_successful.len() as u64;
            if !journal.appended.is_empty() {
                let appended = std::mem::take(&mut journal.appended);
                batch.commands.push(self.runner.cluster.parse(&journal_call(
                    &self.options.scope,
                    "RPUSH",
                    appended,
                )));
            }
            if journal.trimmed > 0 {
                let range = vec![journal.trimmed.to_string().into(), "-1".into()];
                batch.commands.push(self.runner.cluster.parse(&journal_call(
                    &self.options.scope,
                    "LTRIM",
                    range,
                )));
            }
            let put = KeyCommand::new(
                &next.scope.checkpoint_key(),
                KeyOp::Put(next.encode(), None),
                ReplyFormat::Ok,
            );
            batch.commands.push(ParsedCommand::SingleKey(put));

            let required = Vec::from_iter(batch.required.iter().cloned());
            let replies = match self.execute(batch, may_be_large).await {
                Ok(Some(replies)) => {
                    let duration = clock::now().since(started);
                    self.stages_batches &= duration >= INTENT_TIMEOUT_MIN;
                    self.margin_ms = (duration.as_millis() as i64).min(MARGIN_MS_MAX);
                    self.limit.grow();
                    replies
                }
                Ok(None) => {
                    self.check_ownership().await?;
                    self.find_missing(required).await?;
                    self.margin_ms = (2 * self.margin_ms).clamp(MARGIN_MS_MIN, MARGIN_MS_MAX);
                    return Ok(CommitAttempt::Retry);
                }
                Err(error) if !is_unavailable(&error) => {
                    return Ok(CommitAttempt::Refused(message_of(&error)));
                }
                Err(error) => {
                    // An outage and a batch that is too slow cause the same error.
                    self.stages_batches = true;
                    if let Some(size) = size {
                        self.limit.halve(size);
                    }
                    self.back_off(&error).await?;
                    let is_unknown = matches!(error, RespReply::Error(Failure::Unknown(_)));
                    if !(is_unknown && self.is_committed(&next).await?) {
                        return Ok(CommitAttempt::Retry);
                    }
                    // The batch has committed, but its replies are lost.
                    Vec::new()
                }
            };
            self.index.on_committed(journal, next.sequence);
            if clock::now().since(started) > TTL_DELAY_MAX {
                self.late_deadlines.extend(deadlines);
            }
            // The caller marks the keys of failed commands in the write that has these corrections.
            if !replies.is_empty() {
                let limit_ms = wall_ms() + FIELD_CLOCK_TOLERANCE_MS;
                let late =
                    needed_fields.iter().filter(|(_, deadline_ms)| **deadline_ms <= limit_ms);
                let late = BTreeSet::from_iter(late.map(|(key, _)| KeyHash::of(key)));
                if_successful.retain(|(key, _)| !late.contains(key));
                if_successful.into_iter().for_each(|(key, state)| self.index.correct(key, state));
            }
            for (probe, reply) in probes.into_iter().zip(replies.iter().skip(first_probe)) {
                self.on_probed(probe, reply);
            }
            self.checkpoint = next;
            let errors = replies.into_iter().enumerate();
            let errors = errors.filter(|(_, reply)| matches!(reply, RespReply::Error(_)));
            Ok(CommitAttempt::Committed(errors.collect()))
        })
    }

    fn next_checkpoint(
        &self,
        batch: &mut FollowBatch,
        journal: &JournalWrite,
        phase: FollowPhase,
    ) -> FollowCheckpoint {
        let mut next = self.checkpoint.next(phase);
        let details = next.details.get_or_insert_default();
        if let Some(loading) = batch.new_snapshot.take() {
            *details = CheckpointDetails { tracks_all_keys: true, loading, ..Default::default() };
            next.skipped = 0;
        } else if next.phase != FollowPhase::Loading {
            details.loading.clear();
        }
        if let Some(last_writes) = batch.last_writes.take() {
            details.last_writes = last_writes;
        }
        details.is_unconfirmed = batch.may_fail;
        details.tracks_all_keys |= batch.completes_index;
        details.omitted_keys = journal.omitted_keys;
        details.stale_since = journal.stale_since.unwrap_or(next.sequence);
        next.stale_keys = journal.stale_keys;
        next.skipped += batch.skipped;
        next
    }

    /// Ends the batch with a `PTTL` of each uncertain key. The replies may be lost, so the journal
    /// gets the state that is safe whatever they are.
    fn add_probes(&self, batch: &mut FollowBatch) -> Vec<KeyProbe> {
        let mut probes = Vec::new();
        for key in std::mem::take(&mut batch.uncertain) {
            let hash = KeyHash::of(&key);
            let state = batch.changes.get(&hash).cloned().unwrap_or_else(|| self.index.state(hash));
            let deadline_ms = match state {
                TrackedState::Exists => None,
                TrackedState::Expires(deadline_ms) => {
                    batch.changes.insert(hash, TrackedState::Exists);
                    Some(deadline_ms)
                }
                TrackedState::Untracked | TrackedState::Stale(_) | TrackedState::Omitted(_) => {
                    continue;
                }
            };
            let ttl = KeyCommand::new(&key, KeyOp::Stat, ReplyFormat::Ttl { seconds: false });
            batch.commands.push(ParsedCommand::SingleKey(ttl));
            probes.push(KeyProbe { key: hash, deadline_ms });
        }
        probes
    }

    /// Makes the keys of commands that may fail stale, because the replies may be lost, or this
    /// process may end before it has recorded an error. Returns their states after a success.
    fn assume_failures(&self, batch: &mut FollowBatch) -> Vec<(KeyHash, TrackedState)> {
        let mut if_successful = Vec::new();
        for key in std::mem::take(&mut batch.fallible) {
            let hash = KeyHash::of(&key);
            let state = batch.changes.get(&hash).cloned().unwrap_or_else(|| self.index.state(hash));
            if !matches!(state, TrackedState::Stale(_) | TrackedState::Omitted(_)) {
                // A slice would keep a whole buffer of the stream in memory.
                batch.changes.insert(hash, TrackedState::Stale(Bytes::copy_from_slice(&key)));
                if_successful.push((hash, state));
            }
        }
        if_successful
    }

    fn on_probed(&mut self, KeyProbe { key, deadline_ms }: KeyProbe, reply: &RespReply) {
        let now_ms = wall_ms();
        let state = match (reply, deadline_ms) {
            (RespReply::Integer(0..), Some(deadline)) => TrackedState::Expires(deadline),
            // The batch may have given the key a deadline that has already passed.
            (RespReply::Integer(TTL_OF_MISSING_KEY), Some(deadline))
                if deadline <= now_ms + CLOCK_TOLERANCE_MS =>
            {
                TrackedState::Expires(deadline.min(now_ms))
            }
            // The key was renamed, or has lost its last element.
            (RespReply::Integer(TTL_OF_MISSING_KEY), _) => TrackedState::Untracked,
            _ => return,
        };
        self.index.correct(key, state);
    }

    /// Fails unless the stored checkpoint is still this importer's.
    pub async fn check_ownership(&mut self) -> Result<(), FollowEnd> {
        match self
            .retry(async || {
                FollowCheckpoint::fetch(self.session(), self.options.scope.keyspace).await
            })
            .await?
        {
            Some(stored) if stored.phase.has_ended() => Err(FollowEnd::CutOver),
            Some(stored) if stored.owner == self.checkpoint.owner => {
                self.checkpoint = stored;
                Ok(())
            }
            _ => Err(FollowEnd::Superseded),
        }
    }

    /// Repeats an idempotent request for as long as the cluster is unavailable.
    pub async fn retry<T>(
        &self,
        mut request: impl AsyncFnMut() -> Result<T, RespReply>,
    ) -> Result<T, FollowEnd> {
        loop {
            match request().await {
                Ok(result) => return Ok(result),
                Err(error) => self.back_off(&error).await?,
            }
        }
    }

    async fn back_off(&self, error: &RespReply) -> Result<(), FollowEnd> {
        if !is_unavailable(error) || self.runner.cluster.client.has_stopped() {
            return Err(FollowEnd::Failed(message_of(error)));
        }
        (self.options.warn)(&format!("{}; retrying", message_of(error)));
        tokio::time::sleep(RETRY_DELAY).await;
        Ok(())
    }

    /// Learns the outcome of an attempt. If it has not been applied, it never will be.
    async fn is_committed(&mut self, attempted: &FollowCheckpoint) -> Result<bool, FollowEnd> {
        let old = self.checkpoint.clone();
        let fence = FollowCheckpoint { sequence: attempted.sequence + 1, ..old.clone() };
        self.retry(async || swap(self.session(), Some(&old), &fence).await).await?;
        self.check_ownership().await?;
        Ok(self.checkpoint == *attempted)
    }

    /// Returns the replies, or none if a condition does not hold or there was a conflict.
    async fn execute(
        &self,
        batch: FollowBatch,
        may_be_large: bool,
    ) -> Result<Option<Vec<RespReply>>, RespReply> {
        if !self.stages_batches && batch.commands.iter().all(ParsedCommand::consists_of_steps) {
            let exists =
                batch.required.iter().map(|key| Condition::new(key.clone(), Only::Present));
            // This condition fences a replaced importer, and a late attempt of this one (rule 69).
            let is_current = Condition::new(
                self.options.scope.checkpoint_key(),
                Only::Value(self.checkpoint.encode()),
            );
            let is_current = (!planted(Mutant::ImportUnfenced)).then_some(is_current);
            let conditions = exists.chain(is_current).collect();
            match self.runner.execute_steps(&batch.commands, conditions).await {
                Ok(None) => return Ok(None),
                Ok(Some(results)) => {
                    let mut results = results.into_iter();
                    let commands = batch.commands.into_iter();
                    return Ok(Some(commands.map(|command| command.reply(&mut results)).collect()));
                }
                Err(error) if error.is_oversized() && may_be_large => {}
                Err(error) => return Err(error_reply(&error)),
            }
        }
        Box::pin(self.execute_optimistically(batch)).await
    }

    async fn execute_optimistically(
        &self,
        FollowBatch { commands, mut read_keys, required, .. }: FollowBatch,
    ) -> Result<Option<Vec<RespReply>>, RespReply> {
        let mut transaction = self.session().engine().begin_transaction();
        let scope = &self.options.scope;
        read_keys
            .extend(required.iter().cloned().chain([scope.checkpoint_key(), scope.journal_key()]));
        read_keys.sort_unstable();
        read_keys.dedup();
        read_in_advance(&self.runner.cluster, read_keys, &mut transaction).await?;
        let stored =
            transaction.get(scope.checkpoint_key()).await.map_err(|error| error_reply(&error))?;
        let mut exists =
            |key| matches!(transaction.try_step(&Step::stat(key)), Ok(StepResult::Stat(_)));
        if stored != Some(self.checkpoint.encode()) || !required.into_iter().all(&mut exists) {
            return Ok(None);
        }
        let commands = commands
            .into_iter()
            .map(|command| (command, self.runner.cluster.options.database))
            .collect();
        let replies =
            match apply_all(&self.runner, commands, Unit::AllCommands, &mut transaction).await {
                Ok(replies) => replies,
                Err(_) if transaction.is_stale() => return Ok(None),
                Err(Abort::Failed(error)) => return Err(error),
                Err(abort) => unreachable!("no script has run: {abort:?}"),
            };
        let outcome = match self.stages_batches {
            true => transaction.commit_staged().await,
            false => transaction.commit().await,
        };
        let outcome = outcome.map_err(|error| error_reply(&error))?;
        Ok((outcome != Commit::Conflict).then_some(replies))
    }

    /// Marks those of the keys as stale that have expired, or were evicted or deleted in Tandem.
    async fn find_missing(&mut self, keys: Vec<Bytes>) -> Result<(), FollowEnd> {
        let stats = self.retry(async || {
            let stats = keys.iter().map(|key| Command::Stat { key: key.clone() });
            let replies = self.session().engine().execute_all(stats.collect()).await;
            replies.into_iter().collect::<Result<Vec<_>, _>>().map_err(|error| error_reply(&error))
        });
        let stats = stats.await?;
        for (key, stat) in keys.iter().zip(stats) {
            if matches!(stat, Reply::Absent { .. }) {
                let stale = TrackedState::Stale(Bytes::copy_from_slice(key));
                self.index.correct(KeyHash::of(key), stale);
            }
        }
        Ok(())
    }

    async fn read_journal(&mut self) -> Result<(), FollowEnd> {
        let mut rest = Vec::new();
        for start in (0..).step_by(JOURNAL_READ_ELEMENTS) {
            let range = [start, start + JOURNAL_READ_ELEMENTS - 1].map(|it| it.to_string().into());
            let read = self.retry(async || {
                let call = journal_call(&self.options.scope, "LRANGE", range.to_vec());
                run_alone(&self.runner, &call, self.runner.cluster.parse(&call)).await
            });
            let elements = match read.await? {
                RespReply::Array(elements) if elements.is_empty() => break,
                RespReply::Array(elements) => elements,
                error => return Err(FollowEnd::Failed(message_of(&error))),
            };
            for element in elements {
                if let RespReply::Bulk(element) = element {
                    self.index.replay(&element, &mut rest);
                }
            }
        }
        Ok(())
    }
}

fn journal_call(scope: &FollowScope, name: &'static str, args: Vec<Bytes>) -> CommandCall {
    let journal = scope.journal_key();
    let (database, key) = (Database::split(&journal).0, name_of(&journal));
    CommandCall::internal([vec![name.into(), key], args].concat(), database)
}

fn execution_options(timeout: Duration) -> SidecarOptions {
    SidecarOptions {
        password: None,
        database: Database::DEFAULT,
        channel_database: Database::DEFAULT,
        may_flush: false,
        flushable_databases: Vec::new(),
        has_users: false,
        is_unordered: false,
        reply_bytes_max: TRANSACTION_BYTES_MAX,
        script_time_max: DEFAULT_SCRIPT_TIME,
        script_bytes_max: 0,
        transaction_bytes_max: TRANSACTION_BYTES_MAX,
        slowlog_threshold: None,
        clients_max: 0,
        threads: NonZeroUsize::MIN,
        timeout,
    }
}
