//! Runs the commands of one connection on its session.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tandem_client::{BatchOutcome, Error, Only, Session};
use tandem_protocol::database::Database;
use tandem_protocol::message::{Batch, Condition, StepResult};
use tandem_protocol::types::KeySet;
use tandem_session::coordinator::TransactionLimits;
use tandem_session::pipeline::{ConnectionId, RecentKeySets};

use super::cluster::ClusterAccess;
use super::coalescing::CoalescedCommands;
use super::lease_ttls::LeaseTtlResolver;
use super::offload::build_reply;
use super::pipelines::{RespPipeline, execute_unreserved, needs_reservation};
use super::{keyspace, optimistic, script_groups};
use crate::commands::CommandCall;
use crate::commands::errors::error_reply;
use crate::commands::key_command::{KeyCommand, KeyOp};
use crate::commands::parsed::{AtomicCommand, KeyspaceCommand, ParsedCommand, ReplyAggregation};
use crate::commands::reply_format::ReplyFormat;
use crate::plan::{Mode, Route, StepsStrategy, plan};
use crate::resp::reply::RespReply;

/// An `Err` is a failure of the cluster or a limit of the sidecar. An error that depends on the
/// data, such as `WRONGTYPE`, is an ordinary reply.
pub type CommandResult = Result<RespReply, RespReply>;

/// Runs `INFO` with these sections, for a script.
pub type InfoSource = Rc<dyn Fn(Vec<Bytes>) -> LocalBoxFuture<'static, RespReply>>;

#[derive(Clone)]
pub struct Executor {
    pub cluster: Rc<ClusterAccess>,
    pub session: Session,
    /// The key sets whose commits the connection may share with others.
    pub recent_sets: Rc<RefCell<RecentKeySets>>,
    pub(super) info: InfoSource,
}

impl Executor {
    pub fn new(cluster: Rc<ClusterAccess>, session: Session, info: InfoSource) -> Executor {
        Executor { cluster, session, recent_sets: Rc::default(), info }
    }

    /// An executor of the same connection, with other timeouts.
    pub fn with_session(&self, session: Session) -> Executor {
        Executor { session, ..self.clone() }
    }

    /// A transaction counts as one key, because most keys of a script are the same every time.
    pub(super) fn note_used(&self, sets: &BTreeSet<KeySet>) {
        let Some(partitioner) = self.cluster.known_partitioner() else { return };
        let mut recent_sets = self.recent_sets.borrow_mut();
        recent_sets.advance(partitioner.count);
        sets.iter().for_each(|&set| recent_sets.insert(set));
    }

    /// Runs a pipeline until its next commands have outcomes. Returns none during a shutdown.
    pub async fn run_pipeline(
        &self,
        connection: ConnectionId,
        pipeline: RespPipeline,
    ) -> Option<RespPipeline> {
        self.cluster.pipelines.run(connection, self.session.clone(), pipeline).await
    }

    /// Runs a command that is not local, without blocking and without sharing its commit.
    pub async fn run_alone(&self, call: &CommandCall, parsed: ParsedCommand) -> CommandResult {
        use StepsStrategy::{Batch, Request};

        let mode = Mode { is_alone: true, ..self.cluster.mode() };
        match (plan(call, &parsed, mode), parsed) {
            (_, ParsedCommand::Reply(reply)) => Ok(reply),
            (Route::Keyspace, ParsedCommand::Keyspace(command)) => {
                keyspace::run(self, call.database, &command).await
            }
            (Route::Steps(Request), ParsedCommand::SingleKey(command)) => self.send(command).await,
            (Route::Steps(Batch), ParsedCommand::Atomic(AtomicCommand::PutNew(pairs))) => {
                self.put_new(pairs).await.map_err(|error| error_reply(&error))
            }
            (Route::Steps(Batch), parsed) => self.run_batch(parsed).await,
            _ => {
                let calls = std::slice::from_ref(call);
                let results = optimistic::run_calls(self, calls, &BTreeMap::new()).await?;
                let result = results.and_then(|mut all| all.pop()).expect("no key is watched");
                Ok(result.reply(&mut std::iter::empty()))
            }
        }
    }

    /// # Errors
    /// The command deletes all keys, which is disabled.
    pub(super) fn check_may_run(
        &self,
        database: Database,
        command: &KeyspaceCommand,
    ) -> Result<(), RespReply> {
        let options = &self.cluster.options;
        let remedy = match command {
            _ if options.may_flush => return Ok(()),
            KeyspaceCommand::DeleteAll => "--resp-flush".to_owned(),
            KeyspaceCommand::DeleteDatabase if !options.flushable_databases.contains(&database) => {
                format!("--resp-flush-databases {database}, or --resp-flush")
            }
            _ => return Ok(()),
        };
        Err(RespReply::error(format!(
            "ERR this command deletes all keys and is disabled; enable it with {remedy}"
        )))
    }

    async fn send(&self, command: KeyCommand) -> CommandResult {
        let mut requests = CoalescedCommands::default();
        requests.add(command);
        requests.run(self, &mut self.session.command_pipeline()).await;
        match requests.next_reply().expect("there was one command") {
            error @ RespReply::Error(_) => Err(error),
            reply => Ok(reply),
        }
    }

    /// Runs a command that consists of steps as a transaction of its own.
    pub async fn run_batch(&self, parsed: ParsedCommand) -> CommandResult {
        match (self.execute_steps(std::slice::from_ref(&parsed), Vec::new()).await, parsed) {
            (Ok(results), parsed) => {
                Ok(self.reply_to(parsed, &mut results.expect("there is no condition")).await)
            }
            (Err(error), parsed) if error.is_oversized() => {
                Box::pin(script_groups::run_oversized(self, parsed)).await
            }
            (Err(error), _) => Err(error_reply(&error)),
        }
    }

    /// Converts the results of a command's steps to its reply, and leaves `results` empty. A write
    /// has been applied, so only the reply to a read can be replaced by an error.
    pub async fn reply_to(
        &self,
        parsed: ParsedCommand,
        results: &mut Vec<StepResult>,
    ) -> RespReply {
        let is_write = parsed.has_write_step();
        let reply = build_reply(parsed, results).await;
        if is_write { reply } else { self.cluster.limit_reply(reply) }
    }

    /// `MSETNX`.
    async fn put_new(&self, pairs: Vec<(Bytes, Bytes)>) -> Result<RespReply, Error> {
        let absent =
            pairs.iter().map(|(key, _)| Condition::new(key.clone(), Only::Absent)).collect();
        let put =
            |(key, value)| KeyCommand { key, op: KeyOp::Put(value, None), format: ReplyFormat::Ok };
        let puts =
            ParsedCommand::Compound(pairs.into_iter().map(put).collect(), ReplyAggregation::Ok);
        Ok(RespReply::Integer(self.write_if(absent, &[puts]).await?.into()))
    }

    /// Applies commands of any size atomically, and returns whether the conditions hold.
    pub(super) async fn write_if(
        &self,
        conditions: Vec<Condition>,
        commands: &[ParsedCommand],
    ) -> Result<bool, Error> {
        for command in commands {
            self.cluster.await_transactions(command).await;
        }
        let batch =
            Batch { conditions, steps: commands.iter().flat_map(ParsedCommand::steps).collect() };
        let outcome = self.session.execute_batch_of_any_size(batch).await?;
        Ok(matches!(outcome, BatchOutcome::Committed { .. }))
    }

    /// Runs the steps of commands as one batch, which waits for locks instead of retrying. Returns
    /// none if a condition does not hold.
    pub async fn execute_steps(
        &self,
        commands: &[ParsedCommand],
        conditions: Vec<Condition>,
    ) -> Result<Option<Vec<StepResult>>, Error> {
        for command in commands {
            self.cluster.await_transactions(command).await;
        }
        let batch = || {
            let steps = commands.iter().flat_map(ParsedCommand::steps).collect();
            Batch { conditions: conditions.clone(), steps }
        };
        let execute = |read_bytes_max| {
            let limits = TransactionLimits { patience: None, read_bytes_max: Some(read_bytes_max) };
            self.session.execute_batch_within(batch(), limits)
        };
        let (buffer_bytes, reply_bytes_max) =
            (self.cluster.options.reply_bytes_max, self.cluster.reply_bytes_max());
        let outcome = match self.session.reserve_memory() {
            None => execute(reply_bytes_max).await,
            Some(reservation) => {
                match execute_unreserved(&self.session, batch(), None, buffer_bytes).await {
                    Err(error) if needs_reservation(&error, buffer_bytes) => {
                        reservation.grow(reply_bytes_max, &self.session).await?;
                        execute(reply_bytes_max).await
                    }
                    outcome => outcome,
                }
            }
        };
        Ok(match outcome? {
            BatchOutcome::Committed { mut results, .. } => {
                let operations = commands.iter().flat_map(ParsedCommand::operations);
                LeaseTtlResolver::default().resolve(&self.session, operations, &mut results).await;
                Some(results)
            }
            BatchOutcome::ConditionFailed { .. } => None,
        })
    }
}
