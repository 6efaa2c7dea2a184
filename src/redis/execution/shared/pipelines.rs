//! The driver of the pipeline scheduler (rule 44): one task per thread, which runs the transactions
//! of the ordered pipelines of the thread's connections.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tandem_client::Session;
use tandem_client::engine::BatchOutcome;
use tandem_client::engine::{EngineError, ExceededLimit};
use tandem_os::clock;
use tandem_protocol::Machine;
use tandem_protocol::message::Batch;
use tandem_protocol::time::Span;
use tandem_session::coordinator::TransactionLimits;
use tandem_session::pipeline::{
    BatchFailure, BatchId, BatchOwner, ConnectionId, OrderedPipeline, PipelineScheduler,
    SchedulerEffect, SchedulerInput,
};
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;

use crate::commands::errors::{error_reply, is_unavailable};
use crate::commands::parsed::ParsedCommand;
use crate::memory::EXEMPT_BYTES;
use crate::plan::CommandSize;
use crate::random::random_number;

/// So many reads at a time may each take `unreserved_read_bytes`. Further ones get less.
const FULL_READS_MAX: usize = 16;

/// The number of read-only transactions of steps that all threads have in flight.
static READS_IN_FLIGHT: AtomicUsize = AtomicUsize::new(0);

pub type RespPipeline = OrderedPipeline<EngineError>;

/// A connection's commands that consist of steps and have not run yet. They fit in one group.
#[derive(Default)]
pub struct PipelineQueue {
    pub commands: Vec<ParsedCommand>,
    pub size: CommandSize,
}

/// The bytes that a transaction of steps may read without a reservation of memory. A pipeline that
/// reads more runs one command at a time, so this is a good part of the reply buffer.
fn unreserved_read_bytes(reply_bytes_max: usize) -> usize {
    (reply_bytes_max / 16).max(1 << 20)
}

/// Whether `execute_unreserved` has stopped a read at its limit.
pub fn needs_reservation(error: &EngineError, reply_bytes_max: usize) -> bool {
    *error == stopped_at(unreserved_read_bytes(reply_bytes_max))
}

fn stopped_at(bytes_max: usize) -> EngineError {
    EngineError::TooLarge(ExceededLimit::Bytes(u32::try_from(bytes_max).unwrap_or(u32::MAX)))
}

/// One of `READS_IN_FLIGHT`, and the bytes that it may read.
struct ReadAllowance(usize);

impl ReadAllowance {
    /// The size of a result is unknown in advance. The limit is inversely proportional to the
    /// number of reads in flight, so that their sum grows only with the logarithm of that number.
    fn new(bytes_max: usize) -> ReadAllowance {
        let reads = READS_IN_FLIGHT.fetch_add(1, Relaxed) + 1;
        let share = bytes_max.saturating_mul(FULL_READS_MAX) / reads;
        ReadAllowance(share.clamp(EXEMPT_BYTES, bytes_max))
    }
}

impl Drop for ReadAllowance {
    fn drop(&mut self) {
        READS_IN_FLIGHT.fetch_sub(1, Relaxed);
    }
}

/// Runs a batch without a reservation of memory. A large read fails: see `needs_reservation`.
pub(in crate::execution) async fn execute_unreserved(
    session: &Session,
    batch: Batch,
    patience: Option<Span>,
    reply_bytes_max: usize,
) -> Result<BatchOutcome, EngineError> {
    let full_bytes = unreserved_read_bytes(reply_bytes_max);
    let allowance = batch.is_read_only().then(|| ReadAllowance::new(full_bytes));
    let allowed_bytes = allowance.as_ref().map_or(full_bytes, |allowance| allowance.0);
    let limits = TransactionLimits { patience, read_bytes_max: Some(allowed_bytes) };
    match session.engine().execute_batch_within(batch, limits).await {
        // The caller does not know the allowance, so the error names the limit that it knows.
        Err(error) if error == stopped_at(allowed_bytes) => Err(stopped_at(full_bytes)),
        outcome => outcome,
    }
}

/// The connections' handle to the task, which ends when the handle is dropped.
pub struct PipelineRunner {
    /// Each connection has at most one submission.
    submissions: mpsc::UnboundedSender<PipelineSubmission>,
}

struct PipelineSubmission {
    connection: ConnectionId,
    pipeline: RespPipeline,
    owner: PipelineOwner,
}

struct PipelineOwner {
    /// The session for the batches that have only this connection's commands.
    session: Session,
    done: oneshot::Sender<RespPipeline>,
}

impl PipelineRunner {
    /// Starts the task. Groups run on `session`, whose timeout is `timeout`.
    #[must_use]
    pub fn spawn(session: Session, timeout: Duration, reply_bytes_max: usize) -> PipelineRunner {
        let (submissions, receiver) = mpsc::unbounded_channel();
        spawn_local(drive(receiver, session, timeout, reply_bytes_max));
        PipelineRunner { submissions }
    }

    /// Runs a pipeline until its next commands have outcomes. Returns none during a shutdown.
    pub async fn run(
        &self,
        connection: ConnectionId,
        session: Session,
        pipeline: RespPipeline,
    ) -> Option<RespPipeline> {
        let (done, returned) = oneshot::channel();
        let owner = PipelineOwner { session, done };
        self.submissions.send(PipelineSubmission { connection, pipeline, owner }).ok()?;
        returned.await.ok()
    }
}

async fn drive(
    mut submissions: mpsc::UnboundedReceiver<PipelineSubmission>,
    group_session: Session,
    group_timeout: Duration,
    reply_bytes_max: usize,
) {
    let mut scheduler = PipelineScheduler::new(random_number());
    let mut owners: HashMap<ConnectionId, PipelineOwner> = HashMap::new();
    let mut running = FuturesUnordered::new();
    let mut received = Vec::new();
    let mut inputs = Vec::new();
    let mut effects = Vec::new();
    loop {
        let timeout = scheduler.deadline().map(|it| Duration::from(it.since(clock::now())));
        tokio::select! {
            biased;
            count = submissions.recv_many(&mut received, usize::MAX) => if count == 0 { return },
            Some(executed) = running.next() => inputs.push(executed),
            () = tokio::time::sleep(timeout.unwrap_or_default()), if timeout.is_some() => {}
        }
        // Collect all finished batches, so that the tick below sees them together.
        inputs.extend(std::iter::from_fn(|| running.next().now_or_never().flatten()));
        for PipelineSubmission { connection, pipeline, owner } in received.drain(..) {
            owners.insert(connection, owner);
            inputs.push(SchedulerInput::Submit { connection, pipeline });
        }
        let now = clock::now();
        for input in inputs.drain(..).chain([SchedulerInput::Tick]) {
            scheduler.handle(now, input, &mut effects);
        }
        for effect in effects.drain(..) {
            match effect {
                SchedulerEffect::Execute { id, batch, owner } => {
                    let shared_session = || {
                        let members = scheduler.members(id).map(|it| &owners[&it].session);
                        group_session.engine().with_recipients(
                            members.flat_map(|member| member.engine().recipients()).cloned(),
                        )
                    };
                    let (session, patience) = match owner {
                        BatchOwner::Connection(id) => (owners[&id].session.clone(), None),
                        BatchOwner::SameKey => (shared_session(), None),
                        BatchOwner::Group { patience } => (shared_session(), Some(patience)),
                    };
                    // A slow participant must leave time for the commit, or its outcome is unknown.
                    let patience = patience.map(|it| it.min((group_timeout / 2).into()));
                    running.push(execute(session, id, batch, patience, reply_bytes_max));
                }
                SchedulerEffect::Return { connection, pipeline } => {
                    let owner = owners.remove(&connection).expect("a pipeline has an owner");
                    // A connection stops waiting only during a shutdown.
                    let _ = owner.done.send(pipeline);
                }
            }
        }
    }
}

async fn execute(
    session: Session,
    id: BatchId,
    batch: Batch,
    patience: Option<Span>,
    reply_bytes_max: usize,
) -> SchedulerInput<EngineError> {
    let result = match execute_unreserved(&session, batch, patience, reply_bytes_max).await {
        Ok(BatchOutcome::Committed { results, .. }) => Ok(results),
        Ok(BatchOutcome::ConditionFailed { .. }) => unreachable!("a pipeline has no conditions"),
        Err(error) if !error.had_no_effect() => Err(BatchFailure::Unknown(error)),
        Err(error) if is_unavailable(&error_reply(&error)) => Err(BatchFailure::Unavailable(error)),
        Err(error) => Err(BatchFailure::Refused(error)),
    };
    SchedulerInput::Executed { id, result }
}
