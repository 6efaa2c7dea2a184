//! Runs the steps of commands as one request or one batch, outside of a pipeline.

use bytes::Bytes;
use tandem_client::Only;
use tandem_client::engine::BatchOutcome;
use tandem_client::engine::EngineError;
use tandem_protocol::message::{Batch, Condition, StepResult};
use tandem_session::coordinator::TransactionLimits;

use crate::commands::key_command::{KeyCommand, KeyOp};
use crate::commands::parsed::{ParsedCommand, ReplyAggregation};
use crate::commands::reply_format::ReplyFormat;
use crate::execution::runner::{CommandResult, CommandRunner};
use crate::execution::shared::offload::build_reply;
use crate::execution::shared::pipelines::{execute_unreserved, needs_reservation};
use crate::execution::steps::coalescing::CoalescedCommands;
use crate::execution::steps::lease_ttls::LeaseTtlResolver;
use crate::resp::reply::RespReply;

impl CommandRunner {
    pub(in crate::execution) async fn send(&self, command: KeyCommand) -> CommandResult {
        let mut requests = CoalescedCommands::default();
        requests.add(command);
        requests.run(self, &mut self.session.engine().command_pipeline()).await;
        match requests.next_reply().expect("there was one command") {
            error @ RespReply::Error(_) => Err(error),
            reply => Ok(reply),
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
    pub(in crate::execution) async fn put_new(
        &self,
        pairs: Vec<(Bytes, Bytes)>,
    ) -> Result<RespReply, EngineError> {
        let absent =
            pairs.iter().map(|(key, _)| Condition::new(key.clone(), Only::Absent)).collect();
        let put =
            |(key, value)| KeyCommand { key, op: KeyOp::Put(value, None), format: ReplyFormat::Ok };
        let puts =
            ParsedCommand::Compound(pairs.into_iter().map(put).collect(), ReplyAggregation::Ok);
        Ok(RespReply::Integer(self.write_if(absent, &[puts]).await?.into()))
    }

    /// Applies commands of any size atomically, and returns whether the conditions hold.
    pub(in crate::execution) async fn write_if(
        &self,
        conditions: Vec<Condition>,
        commands: &[ParsedCommand],
    ) -> Result<bool, EngineError> {
        for command in commands {
            self.cluster.await_transactions(command).await;
        }
        let batch =
            Batch { conditions, steps: commands.iter().flat_map(ParsedCommand::steps).collect() };
        let outcome = self.session.engine().execute_batch_of_any_size(batch).await?;
        Ok(matches!(outcome, BatchOutcome::Committed { .. }))
    }

    /// Runs the steps of commands as one batch, which waits for locks instead of retrying. Returns
    /// none if a condition does not hold.
    pub async fn execute_steps(
        &self,
        commands: &[ParsedCommand],
        conditions: Vec<Condition>,
    ) -> Result<Option<Vec<StepResult>>, EngineError> {
        for command in commands {
            self.cluster.await_transactions(command).await;
        }
        let batch = || {
            let steps = commands.iter().flat_map(ParsedCommand::steps).collect();
            Batch { conditions: conditions.clone(), steps }
        };
        let execute = |read_bytes_max| {
            let limits = TransactionLimits { patience: None, read_bytes_max: Some(read_bytes_max) };
            self.session.engine().execute_batch_within(batch(), limits)
        };
        let buffer_bytes = self.cluster.options.reply_bytes_max;
        let reply_bytes_max = self.cluster.reply_bytes_max();
        let outcome = match self.session.engine().reserve_memory() {
            None => execute(reply_bytes_max).await,
            Some(reservation) => {
                // The size of the results is unknown in advance, so only a batch that exceeds a
                // small limit reserves memory and runs again.
                match execute_unreserved(&self.session, batch(), None, buffer_bytes).await {
                    Err(error) if needs_reservation(&error, buffer_bytes) => {
                        reservation.grow(reply_bytes_max, &self.session).await?;
                        execute(reply_bytes_max).await
                    }
                    outcome => outcome,
                }
            }
        };
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(error) if error.is_full() => {
                Box::pin(self.execute_in_reserve(batch(), error)).await?
            }
            Err(error) => return Err(error),
        };
        Ok(match outcome {
            BatchOutcome::Committed { mut results, .. } => {
                let operations = commands.iter().flat_map(ParsedCommand::operations);
                LeaseTtlResolver::default().resolve(&self.session, operations, &mut results).await;
                Some(results)
            }
            BatchOutcome::ConditionFailed { .. } => None,
        })
    }
}
