//! Runs a command that must be atomic as a transaction of its own, outside a pipeline.

use std::collections::BTreeMap;

use bytes::Bytes;
use tandem_client::{BatchOutcome, Error, Only};
use tandem_protocol::message::{Batch, Condition, StepResult};

use super::RespConnection;
use super::multi::QueuedCommand;
use crate::commands::CommandSpec;
use crate::commands::errors::error_reply;
use crate::commands::key_command::{KeyCommand, KeyOp};
use crate::commands::parsed::{AtomicCommand, ParsedCommand, ReplyAggregation};
use crate::commands::reply_format::ReplyFormat;
use crate::execution::format1;
use crate::execution::lease_ttls::LeaseTtlResolver;
use crate::execution::offload::build_reply;
use crate::resp::reply::RespReply;
use crate::state::transaction_limits;

/// Two values of this size fit in every batch, with the longest key and its index rows.
const EXCHANGED_VALUE_BYTES_MAX: usize = 3 << 19;

impl RespConnection {
    /// Runs a compound command, an atomic command or a script. It neither depends on `WATCH` nor
    /// ends it.
    pub(super) async fn run_atomically(
        &self,
        command: &'static CommandSpec,
        args: &[Bytes],
        parsed: ParsedCommand,
    ) -> Result<RespReply, RespReply> {
        match parsed {
            ParsedCommand::Compound(..)
                if !self.may_exceed_batch(&parsed) && self.server.fetch_format_2().await? =>
            {
                self.run_compound(parsed).await
            }
            ParsedCommand::Compound(operations, aggregation)
                if aggregation != ReplyAggregation::First =>
            {
                format1::run(&self.server, &self.session, operations, aggregation).await
            }
            ParsedCommand::Atomic(AtomicCommand::PutNew(pairs))
                if self.server.fetch_format_2().await? =>
            {
                self.put_new(pairs).await.map_err(|error| error_reply(&error))
            }
            _ => {
                let commands =
                    [QueuedCommand { command, args: args.into(), database: self.database }];
                let results = self.run_optimistically(&commands, BTreeMap::new()).await?;
                let result = results.and_then(|mut it| it.pop()).expect("no key is watched");
                Ok(result.reply(&mut std::iter::empty()))
            }
        }
    }

    /// Whether a command such as `GETSET` may be too large for a batch, which must hold both the
    /// old and the new value (rule 48). An optimistic transaction holds only the new one.
    pub(super) fn may_exceed_batch(&self, parsed: &ParsedCommand) -> bool {
        matches!(parsed, ParsedCommand::Compound(_, ReplyAggregation::First))
            && self.server.value_bytes_max() > EXCHANGED_VALUE_BYTES_MAX
    }

    pub(super) async fn run_compound(&self, parsed: ParsedCommand) -> Result<RespReply, RespReply> {
        match (self.execute_steps(std::slice::from_ref(&parsed), Vec::new()).await, parsed) {
            (Ok(results), parsed) => {
                let is_write = parsed.has_write_step();
                let reply = build_reply(parsed, &mut results.expect("there is no condition")).await;
                Ok(if is_write { reply } else { self.server.limit_reply(reply) })
            }
            (Err(error), parsed) if parsed.is_oversized(&error) => {
                Box::pin(self.run_oversized(parsed)).await
            }
            (Err(error), ParsedCommand::Compound(operations, aggregation))
                if self.server.options.allow_split
                    && error.transaction_limit().is_some()
                    && aggregation != ReplyAggregation::First =>
            {
                format1::run(&self.server, &self.session, operations, aggregation).await
            }
            (Err(error), _) => Err(error_reply(&error)),
        }
    }

    /// `MSETNX`. A failed condition fails the whole batch, so this cannot be part of a larger one.
    async fn put_new(&self, pairs: Vec<(Bytes, Bytes)>) -> Result<RespReply, Error> {
        let absent =
            pairs.iter().map(|(key, _)| Condition::new(key.clone(), Only::Absent)).collect();
        let put =
            |(key, value)| KeyCommand { key, op: KeyOp::Put(value, None), format: ReplyFormat::Ok };
        let puts =
            ParsedCommand::Compound(pairs.into_iter().map(put).collect(), ReplyAggregation::Ok);
        let results = self.execute_steps(&[puts], absent).await?;
        Ok(RespReply::Integer(results.is_some().into()))
    }

    /// Runs the steps of commands as one batch, which waits for locks instead of retrying. Returns
    /// none if a condition does not hold.
    pub(super) async fn execute_steps(
        &self,
        commands: &[ParsedCommand],
        conditions: Vec<Condition>,
    ) -> Result<Option<Vec<StepResult>>, Error> {
        for command in commands {
            self.await_transactions(command).await;
        }
        let batch =
            Batch { conditions, steps: commands.iter().flat_map(|it| it.steps()).collect() };
        let limits = transaction_limits(&self.server.session, self.server.options.reply_bytes_max);
        Ok(match self.session.execute_batch_within(batch, limits).await? {
            BatchOutcome::Committed { mut results, .. } => {
                let operations = commands.iter().flat_map(ParsedCommand::operations);
                LeaseTtlResolver::default().resolve(&self.session, operations, &mut results).await;
                Some(results)
            }
            BatchOutcome::ConditionFailed { .. } => None,
        })
    }
}
