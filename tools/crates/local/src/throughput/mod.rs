//! The load generator that drives every system in the same way: N sessions with M operations in
//! flight each.
//!
//! ```text
//!   OpGenerator (next operation)    --> Pipeline::submit --> the system
//!   RunStats    (latencies, counts) <-- Pipeline::poll   <--
//! ```
//!
//! In a **closed** loop, each completion starts the next operation. In an **open** loop, operations
//! start on a fixed schedule, and latency is measured from the time at which an operation was
//! *due*. This avoids coordinated omission: while a system stalls, a closed loop would send
//! nothing, whereas here every operation that becomes due records the stall.

mod arrivals;
mod closed;
mod generator;
mod open;
mod session;
mod stats;
mod zipfian;

use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

pub use generator::{
    KEY_BYTES, KeyDistribution, OpGenerator, SplitMix, WorkloadKind, YcsbMix, key,
};
pub use open::IN_FLIGHT_MAX;
pub use session::pipeline;
pub use stats::RunStats;

/// A run is stuck if it exceeds its planned length by this much.
const STUCK_AFTER: Duration = Duration::from_secs(20);

/// One operation.
#[derive(Clone, Debug)]
pub enum Request {
    Get { key: Bytes },
    Put { key: Bytes, value: Bytes },
}

/// The bookkeeping of an operation in flight.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct OpTicket {
    /// When the operation started, or was due.
    pub begun: Time,
    pub kind: OpKind,
    /// The key to write once this read is answered.
    pub then_write: Option<u64>,
}

/// The kinds of operations that are reported separately.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum OpKind {
    Read,
    Write,
    ReadModifyWrite,
}

/// A session of a system, with operations in flight.
pub trait Pipeline {
    /// Queues an operation; it may be sent only by the next `poll`.
    fn submit(&mut self, request: Request, ticket: OpTicket);

    /// Sends the queued operations, and adds the tickets of completed operations to `done`. Ready
    /// once there is at least one; pending while nothing is in flight.
    ///
    /// # Errors
    /// An operation failed, or its response is wrong.
    fn poll(&mut self, context: &mut Context<'_>, done: &mut Vec<OpTicket>) -> Poll<Result<()>>;
}

impl Pipeline for Box<dyn Pipeline> {
    fn submit(&mut self, request: Request, ticket: OpTicket) {
        (**self).submit(request, ticket);
    }

    fn poll(&mut self, context: &mut Context<'_>, done: &mut Vec<OpTicket>) -> Poll<Result<()>> {
        (**self).poll(context, done)
    }
}

/// The length and the intensity of a run.
#[derive(Clone, Copy, Debug)]
pub struct RunSettings {
    /// Operations that each session keeps in flight. In an open loop, the size of a session's
    /// batch.
    pub outstanding: usize,
    /// Operations per second over all sessions; none for a closed loop.
    pub rate: Option<f64>,
    pub warm_up: Duration,
    pub length: Duration,
}

/// The measurement window of a run, which excludes the warm-up.
#[derive(Clone, Copy, Debug)]
struct Window {
    from: Time,
    to: Time,
}

impl Window {
    fn begin(run_settings: &RunSettings) -> Window {
        let from = clock::now() + Span::from(run_settings.warm_up);
        Window { from, to: from + Span::from(run_settings.length) }
    }
}

/// Drives all pipelines of a run, each with a source of its own.
///
/// # Errors
/// An operation failed, or the system stopped answering.
pub async fn drive<P: Pipeline + 'static>(
    pipelines: Vec<P>,
    source: impl Fn(usize) -> OpGenerator,
    run_settings: RunSettings,
) -> Result<RunStats> {
    let window = Window::begin(&run_settings);
    let stats = stats::shared();
    let mut tasks = tokio::task::JoinSet::new();
    if let Some(rate) = run_settings.rate {
        let (pacer, inboxes) =
            arrivals::pacer(rate, run_settings.outstanding, pipelines.len(), window.to)?;
        for (number, (pipeline, inbox)) in pipelines.into_iter().zip(inboxes).enumerate() {
            let session = open::Session {
                pipeline,
                source: source(number),
                inbox,
                stats: stats.clone(),
                window,
            };
            tasks.spawn_local(session.run());
        }
        tasks.spawn_local(pacer.run());
    } else {
        for (number, pipeline) in pipelines.into_iter().enumerate() {
            let session = closed::Session {
                pipeline,
                source: source(number),
                outstanding: run_settings.outstanding,
                stats: stats.clone(),
                window,
            };
            tasks.spawn_local(session.run());
        }
    }
    let all = async {
        while let Some(ended) = tasks.join_next().await {
            ended.context("a session panicked")??;
        }
        anyhow::Ok(())
    };
    match tokio::time::timeout(run_settings.warm_up + run_settings.length + STUCK_AFTER, all).await
    {
        Ok(ended) => ended?,
        Err(_) => bail!("operations were not answered for {STUCK_AFTER:?}"),
    }
    drop(tasks);
    let stats = Rc::into_inner(stats).context("a session outlived its run")?.into_inner();
    Ok(stats)
}

/// Stores the keys 0 to `keys - 1`, each once, or twice where the ranges of two sessions meet.
///
/// # Errors
/// A write failed, or the system stopped answering.
pub async fn fill<P: Pipeline + 'static>(
    pipelines: Vec<P>,
    keys: u64,
    value: &Bytes,
    outstanding: usize,
) -> Result<()> {
    let sessions = pipelines.len();
    let all = OpGenerator::new(WorkloadKind::Put, KeyDistribution::Sequential, keys, value.clone());
    let each = keys.div_ceil(sessions as u64);
    run_each(pipelines, |number| all.of_session(number, sessions, 0), each, outstanding).await
}

/// Runs `each` operations on every pipeline, `outstanding` at a time.
///
/// # Errors
/// An operation failed.
pub async fn run_each<P: Pipeline + 'static>(
    pipelines: Vec<P>,
    source: impl Fn(usize) -> OpGenerator,
    each: u64,
    outstanding: usize,
) -> Result<()> {
    let mut tasks = tokio::task::JoinSet::new();
    for (number, pipeline) in pipelines.into_iter().enumerate() {
        tasks.spawn_local(closed::run_count(pipeline, source(number), each, outstanding));
    }
    while let Some(ended) = tasks.join_next().await {
        ended.context("a session panicked")??;
    }
    Ok(())
}
