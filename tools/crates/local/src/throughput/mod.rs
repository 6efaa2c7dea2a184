//! The load loop that drives every system in the same way: N sessions with M operations in flight
//! each.
//!
//! ```text
//!   Source (which operation next) --> Pipeline::submit --> the system
//!   Found  (waits, counts)        <-- Pipeline::poll   <--
//! ```
//!
//! In a **closed** loop a session begins an operation when one ends. In an **open** loop operations
//! begin by the clock, and a wait counts from the time at which the operation was *due*. While a
//! system stalls, all operations that become due wait, and the figures show it. (A closed loop
//! would send nothing meanwhile: "coordinated omission".)

mod arrivals;
mod closed;
mod found;
mod open;
mod session;
mod source;
mod zipfian;

use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

pub use found::Found;
pub use open::IN_FLIGHT_MAX;
pub use session::pipeline;
pub use source::{Choice, KEY_BYTES, Mix, Source, Work, key};

/// The run counts as stuck if an answer takes this much longer than the run.
const STUCK_AFTER: Duration = Duration::from_secs(20);

/// One operation.
#[derive(Clone, Debug)]
pub enum Request {
    Get { key: Bytes },
    Put { key: Bytes, value: Bytes },
}

/// What the loop records of an operation in flight.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Ticket {
    /// When it began, or was due.
    pub begun: Time,
    pub kind: Kind,
    /// The key to write once this read is answered.
    pub then_write: Option<u64>,
}

/// The kinds of operations that the figures separate.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum Kind {
    Read,
    Write,
    ReadModifyWrite,
}

/// A session of a system, with operations in flight.
pub trait Pipeline {
    /// Begins an operation; it may be sent only with the next `poll`.
    fn submit(&mut self, request: Request, ticket: Ticket);

    /// Sends what was submitted, and adds the tickets of answered operations to `done`. Ready once
    /// there is one; pending while nothing is in flight.
    ///
    /// # Errors
    /// An operation failed, or its answer is wrong.
    fn poll(&mut self, context: &mut Context<'_>, done: &mut Vec<Ticket>) -> Poll<Result<()>>;
}

/// The length and the intensity of a run.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// Operations that each session keeps in flight. In an open loop, the size of a session's
    /// batch.
    pub outstanding: usize,
    /// Operations a second over all sessions; none for a closed loop.
    pub rate: Option<f64>,
    pub warm_up: Duration,
    pub length: Duration,
}

/// The window of a run: operations that end between `from` and `to` count.
#[derive(Clone, Copy, Debug)]
struct Window {
    from: Time,
    to: Time,
}

impl Window {
    fn begin(pace: &Pace) -> Window {
        let from = clock::now() + Span::from(pace.warm_up);
        Window { from, to: from + Span::from(pace.length) }
    }
}

/// Drives all pipelines of a run, each with a source of its own.
///
/// # Errors
/// An operation failed, or the system stopped answering.
pub async fn drive<P: Pipeline + 'static>(
    pipelines: Vec<P>,
    source: impl Fn(usize) -> Source,
    pace: Pace,
) -> Result<Found> {
    let window = Window::begin(&pace);
    let found = found::shared();
    let mut tasks = tokio::task::JoinSet::new();
    if let Some(rate) = pace.rate {
        let (pacer, inboxes) = arrivals::pacer(rate, pace.outstanding, pipelines.len(), window.to)?;
        for (number, (pipeline, inbox)) in pipelines.into_iter().zip(inboxes).enumerate() {
            let session = open::Session {
                pipeline,
                source: source(number),
                inbox,
                found: found.clone(),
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
                outstanding: pace.outstanding,
                found: found.clone(),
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
    match tokio::time::timeout(pace.warm_up + pace.length + STUCK_AFTER, all).await {
        Ok(ended) => ended?,
        Err(_) => bail!("operations were not answered for {STUCK_AFTER:?}"),
    }
    drop(tasks);
    let found = Rc::into_inner(found).context("a session outlived its run")?.into_inner();
    Ok(found)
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
    let all = Source::new(Work::Put, Choice::Sequential, keys, value.clone());
    let each = keys.div_ceil(sessions as u64);
    each_does(pipelines, |number| all.of_session(number, sessions, 0), each, outstanding).await
}

/// Each pipeline does `each` operations of its source, `outstanding` at a time.
///
/// # Errors
/// An operation failed.
pub async fn each_does<P: Pipeline + 'static>(
    pipelines: Vec<P>,
    source: impl Fn(usize) -> Source,
    each: u64,
    outstanding: usize,
) -> Result<()> {
    let mut tasks = tokio::task::JoinSet::new();
    for (number, pipeline) in pipelines.into_iter().enumerate() {
        tasks.spawn_local(closed::some(pipeline, source(number), each, outstanding));
    }
    while let Some(ended) = tasks.join_next().await {
        ended.context("a session panicked")??;
    }
    Ok(())
}
