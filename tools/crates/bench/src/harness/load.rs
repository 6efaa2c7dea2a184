//! The description of a load, from which `tandem_local::throughput` drives any system.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use tandem_client::{Operation, Session, block_on};
use tandem_local::throughput::{
    self, KeyDistribution, OpGenerator, Pipeline, RunSettings, RunStats, WorkloadKind,
};

use super::background::StopSignal;

/// The workloads that comparisons measure, with their names.
pub const GET_AND_PUT: [(&str, WorkloadKind); 2] =
    [("get", WorkloadKind::Get), ("put", WorkloadKind::Put)];

/// The load at which latency is measured, and the load at which peak throughput is measured.
pub const SEQUENTIAL: LoadShape = LoadShape { sessions: 1, outstanding: 1 };
pub const PEAK: LoadShape = LoadShape { sessions: 50, outstanding: 16 };

/// A load in the notation "N x P".
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct LoadShape {
    /// Client sessions in one process.
    pub sessions: usize,
    /// Operations that each session keeps in flight.
    pub outstanding: usize,
}

impl std::fmt::Display for LoadShape {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}x{}", self.sessions, self.outstanding)
    }
}

impl std::str::FromStr for LoadShape {
    type Err = String;

    fn from_str(text: &str) -> Result<LoadShape, String> {
        let wrong = || format!("'{text}' is not a load such as 50x16 (sessions x in flight each)");
        let (sessions, outstanding) = text.split_once('x').ok_or_else(wrong)?;
        let number = |it: &str| it.parse().ok().filter(|it| (1..=10_000).contains(it));
        match (number(sessions), number(outstanding)) {
            (Some(sessions), Some(outstanding)) => Ok(LoadShape { sessions, outstanding }),
            _ => Err(wrong()),
        }
    }
}

/// One run of the load generator.
#[derive(Clone, Copy, Debug)]
pub struct LoadSpec {
    pub work: WorkloadKind,
    pub shape: LoadShape,
    pub choice: KeyDistribution,
    /// Operations per second of an open loop, in which `shape.outstanding` is the batch size.
    pub rate: Option<f64>,
    pub warm_up: Duration,
    pub length: Duration,
    pub seed: u64,
}

impl LoadSpec {
    /// A closed loop on uniformly random keys.
    pub fn new(work: WorkloadKind, shape: LoadShape, warm_up: Duration, length: Duration) -> Self {
        let choice = KeyDistribution::Uniform;
        LoadSpec { work, shape, choice, rate: None, warm_up, length, seed: 0 }
    }

    /// Runs the load with one pipeline for each session, on `keys` keys that all have `value`.
    pub async fn drive(self, pipelines: Pipelines, keys: u64, value: Bytes) -> Result<RunStats> {
        let LoadSpec { work, shape, choice, rate, warm_up, length, seed } = self;
        let in_flight = rate.map_or(shape.outstanding, |_| throughput::IN_FLIGHT_MAX);
        let all = OpGenerator::new(work, choice, keys, value).with_in_flight(in_flight);
        let source = |number| all.of_session(number, shape.sessions, seed);
        let settings = RunSettings { outstanding: shape.outstanding, rate, warm_up, length };
        throughput::drive(pipelines, source, settings).await
    }
}

/// The sessions of any system.
pub type Pipelines = Vec<Box<dyn Pipeline>>;

pub fn boxed(pipelines: impl IntoIterator<Item = impl Pipeline + 'static>) -> Pipelines {
    pipelines.into_iter().map(|pipeline| Box::new(pipeline) as _).collect()
}

/// Pipelines of Tandem's client library, whose reads expect values of `value_bytes`.
pub fn pipelines(sessions: impl IntoIterator<Item = Session>, value_bytes: usize) -> Pipelines {
    boxed(sessions.into_iter().map(|session| throughput::pipeline(session, value_bytes)))
}

/// Runs `operations` as one batch. All must succeed.
pub fn run_batch(session: &Session, operations: impl IntoIterator<Item = Operation>) -> Result<()> {
    for result in block_on(session.batch(operations.into_iter().collect())) {
        result?;
    }
    Ok(())
}

/// A closed loop of `operation(0)`, `operation(1)` and so on, until `stop` is set. Counts the
/// completions in `completed`.
pub fn keep_in_flight(
    session: &Session,
    in_flight: usize,
    completed: &AtomicU64,
    stop: &StopSignal,
    operation: impl Fn(u64) -> Operation,
) -> Result<()> {
    let mut pipeline = session.pipeline();
    let mut next = 0;
    let mut ended = Vec::new();
    while !stop.is_set() {
        while pipeline.in_flight() < in_flight {
            pipeline.submit(operation(next), next);
            next += 1;
        }
        block_on(pipeline.next_batch(&mut ended));
        completed.fetch_add(ended.len() as u64, Ordering::Relaxed);
        ended.drain(..).try_for_each(|(_, result)| result.map(drop))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    //! Goal: loads are formatted and parsed as "NxP".
    //! Method: valid and invalid examples.

    use super::*;

    #[test]
    fn loads_are_read_as_written() {
        let shape: LoadShape = "50x16".parse().expect("a load");
        assert_eq!(
            (shape, shape.to_string()),
            (LoadShape { sessions: 50, outstanding: 16 }, "50x16".into())
        );
        for text in ["", "50", "0x1", "1x0", "x", "1xx2", "-1x2"] {
            text.parse::<LoadShape>().expect_err("no load");
        }
    }
}
